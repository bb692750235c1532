//! `magpie start`: runs one node in the foreground.
//!
//! [`magpie_node`] is the node itself. This module adds what belongs to the process: the log, signals, resource limits, the service manager, restarts
//! and the exit code.

mod allocator;
mod fail_stop;
mod file_limit;
mod logging;
mod memory_limit;
pub(crate) mod reload_socket;
mod restart;
mod service_manager;
mod signals;
#[cfg(tokio_unstable)]
mod task_times;

use std::process::ExitCode;

use clap::Args;
use magpie_node::config::{ConfigArgs, NodeConfig};
use magpie_node::{Error, Metrics, Node};
use tracing::{info, warn};

use logging::{LogFilter, LogQueue};
use service_manager::ServiceManager;
use signals::Signals;

/// A bug or a disk failure stopped the node.
const EXIT_BROKEN: u8 = 70;
/// This data directory must not be started again.
const EXIT_FENCED: u8 = 71;
/// The data is intact, but needs a newer release.
const EXIT_NEWER_FORMAT: u8 = 72;

/// An empty directory is right only for a minority of the nodes. For a majority, these directories may be all that is left.
const FENCED_ADVICE: &str = "Do not delete the directory. If the other nodes are ready, move it away and start with an empty one, which replaces this \
                             node. Otherwise a restore may need it: follow docs/guides/recovery.md";

/// The flags of `magpie start`.
#[derive(Args, Debug)]
pub(crate) struct StartArgs {
    #[command(flatten)]
    config: ConfigArgs,
    /// Stop without draining when standard input closes, so that no child outlives `magpie dev`
    #[arg(long, hide = true)]
    stop_with_stdin: bool,
    /// For the Compose files: this many nodes divide the memory of the machine, if `memory_max` is `auto`
    #[arg(long, hide = true, default_value_t = 1, value_parser = clap::value_parser!(u16).range(1..))]
    nodes_on_machine: u16,
    /// For benchmarks: connect this many idle clients over streams within the process
    #[arg(long, hide = true, default_value_t = 0)]
    in_memory_clients: usize,
}

impl StartArgs {
    pub(crate) fn run(self) -> anyhow::Result<ExitCode> {
        magpie_platform::process::restore_name();
        let mut config = NodeConfig::load(&self.config.layers())?;
        config.cluster.build = String::from(env!("MAGPIE_COMMIT"));
        let (log, log_filter) = logging::install(config.log_format, &config.log_level)?;
        for warning in &config.adjusted {
            warn!("{warning}");
        }
        memory_limit::apply(&mut config, self.nodes_on_machine);
        fail_stop::install(EXIT_BROKEN, log.clone());
        let result = serve(
            config,
            log_filter,
            self.stop_with_stdin,
            self.in_memory_clients,
        );
        Ok(exit_code(result, &log))
    }
}

fn serve(
    mut config: NodeConfig,
    log_filter: LogFilter,
    with_stdin: bool,
    in_memory_clients: usize,
) -> Result<(), Error> {
    file_limit::apply(&mut config);
    let connections_max = &mut config.broker.listener.max_connections;
    *connections_max = connections_max.saturating_add(in_memory_clients);
    let metrics = Metrics::install().map_err(|error| Error::Start(error.to_string()))?;
    let collector = allocator::Collector::new(config.cluster.memory_max);
    memory_limit::start_budget(&mut config, collector.clone())?;
    // With a delay, a busy node takes half as much memory again, and an idle one stays at its peak.
    mimalloc::option_set(mimalloc::sys::mi_option_purge_delay, 0);
    let for_workers = collector.clone();
    let mut builder = tokio::runtime::Builder::new_multi_thread();
    #[cfg(tokio_unstable)]
    task_times::install(&mut builder);
    let runtime = builder
        .enable_all()
        .on_thread_park(move || for_workers.collect())
        .build()
        .map_err(|error| Error::Start(error.to_string()))?;
    runtime.spawn(collector.run());
    let result = runtime.block_on(run_node(
        config,
        metrics,
        log_filter,
        with_stdin,
        in_memory_clients,
    ));
    // Everything durable is on disk, so the remaining tasks need not finish.
    runtime.shutdown_background();
    result
}

async fn run_node(
    config: NodeConfig,
    metrics: Metrics,
    log_filter: LogFilter,
    with_stdin: bool,
    in_memory_clients: usize,
) -> Result<(), Error> {
    let manager = ServiceManager::from_environment();
    // First of all: until a handler is installed, its signal kills the process.
    let signals = Signals::install(with_stdin).map_err(|error| Error::Start(error.to_string()))?;
    let is_standby = config.cluster.is_standby;
    let (node, handle) = Node::bind(config, metrics).await?;
    tokio::spawn(signals.forward(handle.clone(), manager.clone()));
    tokio::spawn(log_filter.follow(handle.log_level()));
    tokio::spawn(reload_socket::serve(handle.clone()));
    if in_memory_clients > 0 {
        tokio::spawn(magpie_bench::in_memory::run(
            handle.clone(),
            in_memory_clients,
        ));
    }
    tokio::spawn(manager.report(handle, is_standby));
    node.run().await
}

/// Reports how the node ended. Does not return if the process can restart itself.
fn exit_code(result: Result<(), Error>, log: &LogQueue) -> ExitCode {
    let (why, code) = match result {
        Ok(()) => {
            info!("stopped");
            log.finish("");
            return ExitCode::SUCCESS;
        }
        Err(Error::Start(why)) => (why, 1),
        Err(Error::DeclaredDown(_) | Error::DiskFull(_)) => (restart::exec(log), EXIT_BROKEN),
        Err(Error::Disk(why)) => (why, EXIT_BROKEN),
        // This reason names its own procedure.
        Err(Error::Fenced(why)) if why.contains("docs/guides/recovery.md#") => (why, EXIT_FENCED),
        Err(Error::Fenced(why)) => (format!("{why}. {FENCED_ADVICE}"), EXIT_FENCED),
        Err(Error::NewerFormat(why)) => (why, EXIT_NEWER_FORMAT),
    };
    // If this cannot be written, the exit code still reports the failure.
    log.finish(&format!("magpie: {why}\n"));
    ExitCode::from(code)
}
