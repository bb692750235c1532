//! Restarts the node with `exec` after the cluster declared it down or its disk filled up. The process id stays, so a supervisor notices nothing.

use std::os::unix::process::CommandExt as _;
use std::process::Command;

use tracing::info;

use super::logging::LogQueue;

/// Starts a new incarnation, which keeps nothing in memory from the one that was declared down. A node thus recovers from a network partition
/// without an operator. On Linux it runs the same release again, even if a newer one has been installed: the operator decides when to upgrade. Returns only
/// if `exec` fails, with the reason.
pub(super) fn exec(log: &LogQueue) -> String {
    info!("the node restarts as a new incarnation");
    log.finish("");
    let mut arguments = std::env::args_os();
    let own_name = arguments.next().unwrap_or_default();
    let program = magpie_platform::process::running_binary();
    let error = Command::new(&program).arg0(own_name).args(arguments).exec();
    format!("{} cannot be started again: {error}", program.display())
}
