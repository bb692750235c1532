//! Holds the log for a member that is absent or behind, which then needs no snapshot.
//!
//! The leader knows what its members lack. Its heartbeats pass that on, because a follower may be
//! the leader when the member returns. The hold only saves work, so it yields to its limits, to
//! erasure, and to a disk that is filling up.

use std::sync::atomic::{AtomicU64, Ordering};

use openraft::RaftMetrics;

use super::config::Config;
use super::entry::Types;
use super::log_store::LogStore;

/// The lowest index that a member of one group may lack.
pub(super) struct NeededFrom(AtomicU64);

impl NeededFrom {
    pub(super) const fn new(index: u64) -> Self {
        Self(AtomicU64::new(index))
    }

    pub(super) fn get(&self) -> u64 {
        self.0.load(Ordering::Relaxed)
    }

    /// Takes the index from a heartbeat.
    pub(super) fn follow(&self, index: u64) {
        self.0.store(index, Ordering::Relaxed);
    }

    /// Derives the index from the members' progress, if this replica leads. A member that has not
    /// replied in this term keeps the index where it is.
    pub(super) fn measure(&self, metrics: &RaftMetrics<Types>) {
        let members = metrics.replication.iter().flat_map(|it| it.values());
        let needed = members.map(|matched| matched.map_or_else(|| self.get(), |it| it.index + 1));
        if let Some(index) = needed.min() {
            self.0.store(index, Ordering::Relaxed);
        }
    }
}

/// The first index that must not be purged; `None` if nothing is held.
pub(super) fn held_from(store: &LogStore, config: &Config, retain_bytes: u64) -> Option<u64> {
    let needed = store.needed_from().get();
    let share = config.log_hold_bytes_max / store.groups_on_disk().max(1) as u64;
    let bytes_max = retain_bytes.saturating_add(share);
    // A member that lacks even one purged entry needs a snapshot, so the rest is of no use to it.
    let is_held = !config.log_hold.is_zero()
        && needed >= store.range().start
        && store.growth().settled(bytes_max, config.log_hold) < Some(needed)
        && store.free_space().bytes() >= config.log_hold_bytes_max
        && !store.free_space().is_tight();
    is_held.then_some(needed)
}

/// About how many bytes a member lacks, if this log still has all of them.
pub(super) fn held_bytes(store: &LogStore) -> u64 {
    let needed = store.needed_from().get();
    if needed < store.range().start {
        return 0;
    }
    store.growth().bytes_from(needed)
}
