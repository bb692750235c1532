//! `magpie health`: the health check for containers.

use std::path::PathBuf;
use std::process::ExitCode;
use std::time::Duration;

use clap::Args;
use magpie_admin_client::{Check, NodeHttp};
use magpie_node::config::ConfigArgs;

/// The flags of `magpie health`.
#[derive(Args, Debug)]
pub(crate) struct HealthArgs {
    /// The node's HTTP address, or `https://HOST:PORT` [default: `http_listen` of the node's configuration]
    #[arg(long, value_name = "ADDR:PORT", env = "MAGPIE_HTTP_LISTEN")]
    http: Option<String>,
    /// Use HTTPS, and trust the CA certificates in this PEM file instead of the system's
    #[arg(long, value_name = "FILE", requires = "http")]
    cafile: Option<PathBuf>,
    /// Check liveness instead of readiness; use this to decide on restarts. A node that has no quorum or is draining is alive but not ready
    #[arg(long)]
    live: bool,
    /// Check that the node is ready and has caught up since its start; wait for this before you restart the next node
    #[arg(long, conflicts_with = "live")]
    synced: bool,
    /// Check that stopping the node now would cost no Raft group its majority, and that no replica is still copying history from it
    #[arg(long, conflicts_with_all = ["live", "synced"])]
    stoppable: bool,
}

impl HealthArgs {
    pub(crate) fn run(self) -> anyhow::Result<ExitCode> {
        let http = match self.http {
            Some(http) => http,
            None => ConfigArgs::from_environment().layers().http_listen(),
        };
        let (check, good, bad) = match (self.live, self.synced, self.stoppable) {
            (true, _, _) => (Check::Live, "alive", "not alive"),
            (_, true, _) => (Check::Synced, "synced", "not synced"),
            (_, _, true) => (Check::Stoppable, "stoppable", "not stoppable"),
            _ => (Check::Ready, "ready", "not ready"),
        };
        let node = NodeHttp::open(&http, self.cafile.as_deref(), None, Duration::from_secs(3))?;
        let (is_good, why) = node.health(check)?;
        if is_good {
            println!("{good}");
            return Ok(ExitCode::SUCCESS);
        }
        anyhow::bail!("{bad}: {why}")
    }
}
