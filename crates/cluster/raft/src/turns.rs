//! Lets a node's groups take turns at the work that needs much memory, so that their peaks do not
//! add up.

use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use tokio::sync::{Mutex, OwnedMutexGuard};

/// A checkpoint stops waiting when the turn has had the same holder for this long. On a full disk,
/// the holder may wait for the space that another group's checkpoint would free.
const STALLED_AFTER: Duration = Duration::from_secs(10);

/// The turn lasts until this is dropped.
pub(super) type Turn = OwnedMutexGuard<()>;

/// Take a turn only while holding the group's checkpoint lock. A group whose checkpoint is pinned
/// would otherwise hold up the others.
#[derive(Default)]
pub(super) struct Turns {
    checkpoint: Arc<Mutex<()>>,
    /// How often `checkpoint` was taken.
    checkpoints: AtomicU64,
    install: Arc<Mutex<()>>,
}

impl Turns {
    /// Waits for the turn to copy rows for a checkpoint. Returns `None` if its holder has stalled.
    pub(super) async fn checkpoint(&self) -> Option<Turn> {
        let mut waiting = pin!(Arc::clone(&self.checkpoint).lock_owned());
        loop {
            let before = self.checkpoints.load(Ordering::Relaxed);
            if let Ok(turn) = tokio::time::timeout(STALLED_AFTER, &mut waiting).await {
                self.checkpoints.fetch_add(1, Ordering::Relaxed);
                return Some(turn);
            }
            if self.checkpoints.load(Ordering::Relaxed) == before {
                return None;
            }
        }
    }

    /// Waits for the turn to hold a snapshot's state beside the one that it replaces.
    pub(super) async fn install(&self) -> Turn {
        Arc::clone(&self.install).lock_owned().await
    }
}

#[cfg(test)]
mod tests {
    use futures::future::join_all;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn checkpoints_wait_for_a_long_queue_but_not_for_a_stalled_holder() {
        let turns = Turns::default();
        let write = async |_| {
            let turn = turns.checkpoint().await;
            tokio::time::sleep(STALLED_AFTER * 3 / 4).await;
            turn.is_some()
        };
        assert_eq!(join_all((0..8).map(write)).await, [true; 8]);

        let stalled = turns.checkpoint().await;
        assert!(stalled.is_some() && turns.checkpoint().await.is_none());
    }
}
