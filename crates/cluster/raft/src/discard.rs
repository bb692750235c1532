//! Compaction on request, which erasure needs.

use std::sync::atomic::Ordering;

use magpie_state::StateMachine;

use super::group::RaftGroup;

impl<M: StateMachine> RaftGroup<M> {
    /// Asks for a checkpoint that includes the index `checkpoint`, and for a purge up to `purge` however short and new the log is. Returns
    /// whether both are done, no snapshot is being received, and the staging slot is empty. Call it again until then.
    pub async fn discard(&self, purge: u64, checkpoint: u64) -> bool {
        let shared = &self.inner.shared;
        shared.discarded.fetch_max(purge, Ordering::Relaxed);
        if self.checkpointed() < checkpoint {
            self.checkpoint().await;
            return false;
        }
        self.inner.store.range().start > purge
            && shared.staging.try_lock().is_ok_and(|is_used| !*is_used)
    }
}
