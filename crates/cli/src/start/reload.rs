//! SIGHUP: what can change while the node runs is read again.

use magpie_cluster::Cluster;
use tokio::signal::unix::{Signal, SignalKind, signal};
use tracing::{error, warn};

/// A listener for the signal. From when one exists, the signal does not end the process.
pub(super) struct Reloads(Signal);

impl Reloads {
    /// # Errors
    /// If the system takes no handler.
    pub(super) fn new() -> std::io::Result<Self> {
        Ok(Self(signal(SignalKind::hangup())?))
    }

    /// Calls `reload`, which may block, after each signal; at once if one has come since [`new`](Self::new).
    pub(super) async fn run(mut self, reload: impl FnOnce() + Clone + Send + 'static) {
        while self.0.recv().await.is_some() {
            if let Err(error) = tokio::task::spawn_blocking(reload.clone()).await {
                warn!(%error, "nothing was read again");
            }
        }
    }
}

/// Reloads the certificate between nodes. A node may need the new one to find its cluster at all.
pub(super) fn cluster_tls(cluster: &Cluster) {
    if let Err(problem) = cluster.reload_tls() {
        error!("{problem}; the certificate from before stays");
    }
}
