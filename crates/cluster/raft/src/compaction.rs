//! Log compaction: the task that decides when a group writes a checkpoint and how far its log is purged.
//!
//! Both policies go by bytes and time, and openraft carries them out. Which messages are still needed is decided in `delivery`, and arrives
//! here only as the state machine's purge bound and the readers' hold.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use magpie_state::StateMachine;
use magpie_task::Live;
use openraft::async_runtime::watch::WatchReceiver as _;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

use super::any_driver::Raft;
use super::config::Config;
use super::driver::AppliedState;
use super::log_hold;
use super::log_store::LogStore;

/// A group that has applied nothing since its checkpoint evaluates the policies so many times less often.
const IDLE_FACTOR: u32 = 5;
/// While disk space is tight, a checkpoint is due so many times sooner.
const TIGHT_FACTOR: u32 = 8;

pub(super) struct Compaction<M: StateMachine> {
    pub(super) raft: Raft,
    pub(super) shared: Arc<AppliedState<M>>,
    pub(super) store: LogStore,
    pub(super) config: Arc<Config>,
    /// See [`RaftGroup::retain_log`](crate::RaftGroup::retain_log).
    pub(super) retained: Arc<Live<(u64, Duration)>>,
    /// See [`GroupParts::hold`](crate::GroupParts::hold).
    pub(super) hold: Arc<AtomicU64>,
}

impl<M: StateMachine> Compaction<M> {
    /// Evaluates both policies periodically, until the group stops.
    pub(super) async fn run(self, stop: CancellationToken) {
        let mut applied = self.shared.applied();
        let mut last_checkpoint = Instant::now();
        loop {
            tokio::select! {
                () = stop.cancelled() => return,
                () = magpie_task::tick(self.config.retention_every) => {}
            }
            applied.mark_unchanged();
            let is_dirty = self.shared.is_dirty();
            // A trigger fails only if the group has stopped, which `RaftGroup::fatal` reports.
            if is_dirty && self.is_checkpoint_due(last_checkpoint.elapsed()) {
                last_checkpoint = Instant::now();
                let _ = self.raft.trigger().snapshot().await;
            }
            self.store
                .needed_from()
                .measure(&self.raft.metrics().borrow_watched());
            if let Some(upto) = self.purge_upto() {
                let _ = self.raft.trigger().purge_log(upto).await;
            } else if !is_dirty {
                // Only the age of the entries changes meanwhile.
                let rest = magpie_task::tick(self.config.retention_every * IDLE_FACTOR);
                tokio::select! {
                    () = stop.cancelled() => return,
                    _ = applied.changed() => {}
                    () = rest => {}
                }
            }
        }
    }

    /// Whether to replace a checkpoint of this age. While disk space is tight, checkpoints come
    /// early: they end their earmarks, and they let deletes free space.
    fn is_checkpoint_due(&self, age: Duration) -> bool {
        // If all of a node's groups wrote their checkpoints at once, heartbeats would wait for the CPU and the disk.
        let every = self.config.checkpoint_every / 64 * (64 - self.store.group().0 % 16);
        let unsaved = self.shared.unsaved.lock();
        let command_bytes = unsaved.command_bytes();
        let row_bytes = unsaved.row_bytes();
        drop(unsaved);
        let is_due = |bytes, factor: u32| {
            bytes >= self.config.checkpoint_bytes / u64::from(factor) || age >= every / factor
        };
        is_due(command_bytes, 1)
            || (self.store.free_space().is_tight() && is_due(row_bytes, TIGHT_FACTOR))
            || self.shared.wants_checkpoint()
    }

    /// The last index that may be purged now; `None` if there is nothing to purge.
    fn purge_upto(&self) -> Option<u64> {
        let growth = self.store.growth();
        let (bytes, age) = *self.retained.get();
        let settled = growth.settled(bytes, age);
        let settled = settled.and_then(|settled| {
            let held = log_hold::held_from(&self.store, &self.config, bytes).unwrap_or(u64::MAX);
            magpie_failpoint::case!("the log is held for a member", held <= settled);
            Some(settled.min(held.checked_sub(1)?))
        });
        let discarded = self.shared.discarded.load(Ordering::Relaxed);
        let wanted = settled.max((discarded > 0).then_some(discarded))?;
        let held = self.hold.load(Ordering::Relaxed).saturating_sub(1);
        let beyond_hold = growth
            .index_before_bytes(self.config.log_hold_bytes_max)
            .unwrap_or(0);
        let checkpointed = self.shared.latest.meta().last_log_id?.index;
        let archived = match self.shared.with_state(M::is_archived) {
            true => self.shared.archived.load(Ordering::Relaxed),
            false => u64::MAX,
        };
        let upto = wanted
            .min(archived)
            .min(held.max(beyond_hold))
            .min(checkpointed)
            .min(self.shared.purge_bound())
            // Purge only durable entries. On a full disk, a purge of entries that are still queued would wait behind them and free nothing.
            .min(self.store.durable_next().saturating_sub(1));
        (upto >= self.store.range().start).then_some(upto)
    }
}
