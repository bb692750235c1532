//! The `magpie` binary: parses the command line and runs the command. Each command, or family of commands, has its own module.

#[macro_use]
extern crate magpie_terminal;

mod backups;
mod block_pool;
mod check_config;
mod command_line;
mod completions;
mod ctl;
mod dev;
mod health;
mod import;
mod init;
mod inspect;
mod progress_bar;
mod reference;
mod restore;
mod start;
mod stored_backup;

use std::process::ExitCode;

use clap::{CommandFactory as _, Parser, Subcommand};
use magpie_bench::BenchArgs;
use magpie_client_tools::{PubArgs, RrArgs, SubArgs, mark_values};

use block_pool::BlockPool;

/// Most messages are freed on another thread than the one that allocated them, which the system's allocator does slowly (ADR 40).
#[global_allocator]
static ALLOCATOR: BlockPool<mimalloc::MiMalloc> = BlockPool::new(mimalloc::MiMalloc);

/// A clustered MQTT broker, with its clients and tools.
#[derive(Parser)]
#[command(name = "magpie", version = version(), arg_required_else_help = true)]
struct Cli {
    #[command(subcommand)]
    command: Command,
}

/// The release, the commit if it is known, and the newest data format.
fn version() -> &'static str {
    let format = magpie_cluster::Config::default().newest;
    let commit = match env!("MAGPIE_COMMIT") {
        "" => String::new(),
        commit => format!("commit {commit}, "),
    };
    // clap needs a static string, and the leak is a few bytes, once.
    format!(
        "{} ({commit}data format {format})",
        env!("CARGO_PKG_VERSION")
    )
    .leak()
}

#[derive(Subcommand)]
enum Command {
    /// Run one node in the foreground.
    Start(start::StartArgs),
    /// Run a local cluster for development and testing.
    Dev(dev::DevArgs),
    /// Write the configuration files, secrets and certificates of a secure cluster.
    ///
    /// Each node gets a directory with its files and a script that installs them. Beside these are
    /// the private CA, and files for HAProxy, Prometheus and `magpie ctl`. Nothing is overwritten:
    /// to add a node or to renew certificates, read the directory with --from and write a new one.
    Init(Box<init::InitArgs>),
    /// Publish messages.
    Pub(Box<PubArgs>),
    /// Subscribe to topics and print what arrives.
    Sub(Box<SubArgs>),
    /// Publish a request and print the response.
    Rr(Box<RrArgs>),
    /// Generate load against an MQTT broker and measure it.
    Bench(Box<BenchArgs>),
    /// Operate a node and its cluster.
    Ctl(Box<ctl::CtlArgs>),
    /// Make the first node of a new cluster from a backup, or from the data directories of stopped nodes.
    Restore(restore::RestoreArgs),
    /// Turn messages and memberships from another system into a backup, for `magpie restore`.
    Import(import::ImportArgs),
    /// List or remove the backups in a directory or an S3 prefix.
    #[command(subcommand)]
    Backups(backups::BackupsCommand),
    /// Check whether a node is ready; exit code 0 if it is.
    Health(health::HealthArgs),
    /// Verify a backup or the data directory of a stopped node, and summarize it.
    Inspect(inspect::InspectArgs),
    /// Validate a configuration and report all its problems.
    CheckConfig(check_config::CheckConfigArgs),
    /// Print a shell completion script.
    Completions(completions::CompletionsArgs),
    /// Write a manual page for each command.
    ManPages(completions::ManPagesArgs),
    /// Print docs/reference/configuration.md.
    #[command(hide = true)]
    ConfigReference,
    /// Print docs/reference/commands.md.
    #[command(hide = true, name = "command-reference")]
    HelpReference,
}

/// Each `run` returns the command's exit code. An error is printed as one sentence, with exit code 1.
fn main() -> ExitCode {
    let words = mark_values(std::env::args_os());
    let result = match command_line::parse::<Cli>(&words).command {
        Command::Pub(args) => args.run(),
        Command::Sub(args) => args.run(),
        Command::Rr(args) => args.run(),
        Command::Bench(args) => args.run(),
        Command::Start(args) => args.run(),
        Command::Dev(args) => args.run(),
        Command::Init(args) => args.run(),
        Command::Ctl(args) => args.run(),
        Command::Restore(args) => args.run(),
        Command::Import(args) => args.run(),
        Command::Backups(command) => command.run(),
        Command::Health(args) => args.run(),
        Command::Inspect(args) => args.run(),
        Command::CheckConfig(args) => args.run(),
        Command::Completions(args) => args.run(Cli::command()),
        Command::ManPages(args) => args.run(Cli::command()),
        Command::ConfigReference => Ok(print_page(&magpie_node::config::reference())),
        Command::HelpReference => Ok(print_page(&reference::commands(&Cli::command()))),
    };
    result.unwrap_or_else(|error| {
        eprintln!("magpie: {error:#}");
        ExitCode::from(1)
    })
}

fn print_page(page: &str) -> ExitCode {
    print!("{page}");
    ExitCode::SUCCESS
}
