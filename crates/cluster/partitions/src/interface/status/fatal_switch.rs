//! The signal that this node must stop after a fatal error. Any task can trip it; the owner of the node waits for it and shuts down.

use std::sync::Arc;

use tokio::sync::watch;

use crate::Fatal;

const LOG: &str = "magpie_cluster::interface::status::fatal_switch";

/// Holds the first fatal error. Cheap to clone.
#[derive(Clone)]
pub struct FatalSwitch {
    cause: Arc<watch::Sender<Option<Fatal>>>,
}

impl Default for FatalSwitch {
    fn default() -> Self {
        Self {
            cause: Arc::new(watch::Sender::new(None)),
        }
    }
}

impl FatalSwitch {
    /// Signals that the node must stop. Only the first cause is logged and kept.
    pub fn trip(&self, cause: Fatal) {
        self.cause.send_if_modified(|known| {
            let is_first = known.is_none();
            if is_first {
                tracing::error!(target: LOG, %cause, "fatal error, stopping the node");
                *known = Some(cause);
            }
            is_first
        });
    }

    /// Whether the node must stop.
    pub fn is_tripped(&self) -> bool {
        self.cause.borrow().is_some()
    }

    /// Resolves when the node must stop.
    pub async fn tripped(&self) -> Fatal {
        let mut cause = self.cause.subscribe();
        loop {
            if let Some(cause) = cause.borrow_and_update().clone() {
                return cause;
            }
            if cause.changed().await.is_err() {
                std::future::pending::<()>().await;
            }
        }
    }
}
