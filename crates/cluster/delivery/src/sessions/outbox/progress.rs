//! Lets an attach wait until an outbox batch is committed in its target partition.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use magpie_partitions::groups::Groups;
use magpie_partitions::stream::OutboxBatchId;
use magpie_state::PartitionId;
use magpie_state::partition::PartitionState;
use parking_lot::Mutex;
use tokio::sync::{Notify, watch};

const LOOK_AGAIN_AFTER: Duration = Duration::from_secs(1);

/// The progress of the outboxes that this node sends. Cheap to clone.
#[derive(Clone, Default)]
pub struct OutboxProgress {
    table: Arc<Mutex<Table>>,
}

#[derive(Default)]
struct Table {
    /// The number of the last batch known to be committed in the target, by source and target.
    committed: HashMap<(PartitionId, PartitionId), watch::Sender<u64>>,
    /// Wakes the outbox task of a source partition when an attach is waiting.
    awaited: HashMap<PartitionId, Arc<Notify>>,
}

impl OutboxProgress {
    pub(super) fn record_committed(&self, source: PartitionId, target: PartitionId, seq: u64) {
        let mut table = self.table.lock();
        let committed = table.committed.entry((source, target)).or_default();
        committed
            .send_if_modified(|committed| std::mem::replace(committed, seq.max(*committed)) < seq);
    }

    /// Resolves when an attach is waiting for a batch in the outbox of `source`.
    pub(super) async fn is_awaited(&self, source: PartitionId) {
        self.awaited(source).notified().await;
    }

    /// Returns true when the batch is committed in its target, or false if this node does not lead the source or loses its leadership.
    pub async fn wait(&self, groups: &Groups, batch: OutboxBatchId) -> bool {
        let Some(group) = groups.partition(batch.source) else {
            return false;
        };
        if group.wait_applied(batch.index).await.is_err() {
            return false;
        }
        let mut committed = {
            let mut table = self.table.lock();
            let committed = table
                .committed
                .entry((batch.source, batch.target))
                .or_default();
            committed.subscribe()
        };
        let is_waiting = |state: &PartitionState| state.outbox().contains(batch.target, batch.seq);
        let mut leadership = group.watch_leadership();
        while group.with_state(is_waiting) {
            if !leadership.borrow_and_update().is_here {
                return false;
            }
            self.awaited(batch.source).notify_one();
            tokio::select! {
                // The sender lives in the table.
                _ = committed.wait_for(|committed| *committed >= batch.seq) => return true,
                _ = leadership.changed() => {}
                // An earlier leader may have sent the batch, in which case there is no local notification.
                () = tokio::time::sleep(LOOK_AGAIN_AFTER) => {}
                () = group.stopped() => return false,
            }
        }
        true
    }

    fn awaited(&self, source: PartitionId) -> Arc<Notify> {
        Arc::clone(self.table.lock().awaited.entry(source).or_default())
    }
}
