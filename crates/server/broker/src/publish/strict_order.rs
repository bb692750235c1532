//! For a bridge from another cluster, no message is accepted after one that was refused and will be sent again.
//!
//! The bridge can then keep many messages of a topic in flight, and none overtakes another. It reconnects after a refusal. The same
//! holds for the last moments of any connection that a failed publish check or a limit is about to close.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use magpie_cluster::{Cluster, Exception, Submission, Submitted};
use magpie_state::PartitionId;
use magpie_state::partition::Rejection;
use tokio::sync::oneshot;

/// The refusals on one connection.
#[derive(Debug, Default)]
pub(crate) struct StrictOrder {
    /// The ACL has denied a message, or it exceeds a limit. Those before it are still submitted.
    is_denied: AtomicBool,
    /// A message was refused when its turn came. Those that are queued behind it are refused too.
    is_held_back: AtomicBool,
    /// A submission was not committed, or met the ceiling of memory.
    has_failed: AtomicBool,
}

impl StrictOrder {
    pub(crate) fn deny(&self) {
        self.is_denied.store(true, Ordering::Relaxed);
    }

    pub(crate) fn hold_back(&self) {
        self.is_held_back.store(true, Ordering::Relaxed);
        self.deny();
    }

    pub(crate) fn is_held_back(&self) -> bool {
        self.is_held_back.load(Ordering::Relaxed)
    }

    /// Whether new messages must be refused.
    pub(crate) fn is_refusing(&self) -> bool {
        self.is_denied.load(Ordering::Relaxed) || self.has_failed.load(Ordering::Relaxed)
    }

    /// Submits to each partition only when its previous submission is committed. Resolves when all have their results.
    pub(super) async fn submit(
        self: Arc<Self>,
        cluster: &Cluster,
        submissions: Vec<(PartitionId, Submission)>,
    ) {
        let mut open: Vec<(PartitionId, oneshot::Receiver<()>)> = Vec::new();
        for (partition, mut submission) in submissions {
            if let Some(at) = open.iter().position(|it| it.0 == partition) {
                let _ = open.swap_remove(at).1.await;
            }
            let done = submission.done;
            if self.has_failed.load(Ordering::Relaxed) {
                done(Submitted::NotProposed);
                continue;
            }
            let (this, (ending, ended)) = (Arc::clone(&self), oneshot::channel());
            submission.done = Box::new(move |submitted| {
                if will_be_retried(&submitted) {
                    this.has_failed.store(true, Ordering::Relaxed);
                }
                done(submitted);
                drop(ending);
            });
            open.push((partition, ended));
            // It fails only when the node is stopping. The dropped submissions answer their tickets with an unknown outcome.
            if cluster.submit(partition, submission).await.is_err() {
                return;
            }
        }
        for (_, ended) in open {
            let _ = ended.await;
        }
    }
}

fn will_be_retried(submitted: &Submitted) -> bool {
    let Submitted::Committed(committed) = submitted else {
        return true;
    };
    let mut exceptions = committed.exceptions.iter();
    exceptions.any(|(_, it)| {
        matches!(
            it,
            Exception::Rejected(Rejection::MemoryFull | Rejection::IndexFull | Rejection::DiskFull)
        )
    })
}
