//! Writes the log to standard error, as text or JSON.

mod escaped;
mod queue;

use std::io::IsTerminal;

use anyhow::Context as _;
use tokio::sync::watch;
use tracing_subscriber::layer::SubscriberExt as _;
use tracing_subscriber::util::SubscriberInitExt as _;
use tracing_subscriber::{EnvFilter, Registry, reload};

use self::escaped::{EscapedFields, EscapedLines};
pub(super) use self::queue::LogQueue;
use magpie_node::config::LogFormat;

/// These libraries log many times a second while another node is down or this one stops; the node logs such events once itself. Likewise,
/// rustls warns of every oddity in a handshake, which any client can repeat. The operator's filter comes after this one and overrides it.
const QUIET: &str = "openraft=error,openraft::core::heartbeat=off,openraft::raft::raft_inner=off,openraft::raft::stream_append=off,h2=error,rskafka=off,rustls=error";

/// Installs the global subscriber. The process must [finish](LogQueue::finish) the queue before it ends.
///
/// # Errors
/// If there is one already, or `level` is not a valid filter.
pub(super) fn install(format: LogFormat, level: &str) -> anyhow::Result<(LogQueue, LogFilter)> {
    let (filter, handle) = reload::Layer::new(filter_of(level)?);
    let registry = tracing_subscriber::registry().with(filter);
    let queue = LogQueue::start(std::io::stderr()).context("the log cannot be set up")?;
    let writer = queue.clone();
    let lines = tracing_subscriber::fmt::layer()
        // Otherwise it writes its own errors to standard error, which can block or panic.
        .log_internal_errors(false);
    let installed = match format {
        LogFormat::Text => registry
            .with(
                lines
                    .with_writer(move || writer.clone())
                    .with_ansi(is_coloured())
                    .fmt_fields(EscapedFields),
            )
            .try_init(),
        LogFormat::Json => registry
            .with(
                lines
                    .with_writer(move || EscapedLines(writer.clone()))
                    .json()
                    .flatten_event(true),
            )
            .try_init(),
    };
    installed.context("the log cannot be set up")?;
    Ok((queue, LogFilter(handle)))
}

/// The filter of the installed subscriber.
pub(super) struct LogFilter(reload::Handle<EnvFilter, Registry>);

impl LogFilter {
    /// Applies each new level, until the node stops.
    pub(super) async fn follow(self, mut level: watch::Receiver<String>) {
        while level.changed().await.is_ok() {
            let filter = filter_of(&level.borrow_and_update());
            if let Err(error) = filter.and_then(|it| Ok(self.0.reload(it)?)) {
                tracing::error!("the log level stays as it was: {error:#}");
            }
        }
    }
}

fn filter_of(level: &str) -> anyhow::Result<EnvFilter> {
    let level = with_cluster_parts(level);
    EnvFilter::try_new(format!("{QUIET},{level}")).context("log_level")
}

/// Extends a filter, so that a directive for `magpie_cluster` also covers Raft and the calls between
/// nodes. Of two directives for one target the later wins, so the operator's own come last.
fn with_cluster_parts(filter: &str) -> String {
    let mut extended = String::new();
    for directive in filter.split(',') {
        if let Some(rest) = directive.strip_prefix("magpie_cluster")
            && (rest.is_empty() || rest.starts_with(['=', '[']))
        {
            extended.extend(["magpie_raft", rest, ",magpie_rpc", rest, ","]);
        }
    }
    extended + filter
}

/// Colours are used on a terminal, unless `NO_COLOR` is set. `magpie dev` forces them for its children if it runs on a terminal itself.
fn is_coloured() -> bool {
    let is_set =
        |name| std::env::var_os(name).is_some_and(|value| !value.is_empty() && value != "0");
    !is_set("NO_COLOR") && (is_set("CLICOLOR_FORCE") || std::io::stderr().is_terminal())
}

#[cfg(test)]
mod tests {
    use tracing::Level;
    use tracing_subscriber::filter::Targets;

    use super::*;

    #[test]
    fn the_level_of_the_cluster_covers_its_parts() {
        for (filter, target, is_covered) in [
            ("info,magpie_cluster=debug", "magpie_raft::group", true),
            ("info,magpie_cluster=debug", "magpie_rpc::guard", true),
            ("info,magpie_cluster=debug", "magpie_broker", false),
            ("magpie_cluster", "magpie_raft::group", true),
            ("debug,magpie_cluster=warn", "magpie_raft::group", false),
            ("magpie_cluster::sinks=debug", "magpie_raft", false),
            ("magpie_rpc=warn,magpie_cluster=debug", "magpie_rpc", false),
        ] {
            let targets: Targets = with_cluster_parts(filter).parse().expect("a valid filter");
            let found = targets.would_enable(target, &Level::DEBUG);
            assert_eq!(found, is_covered, "{filter} and {target}");
        }
    }
}
