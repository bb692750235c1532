//! The memory of a partition's replica, as operators see it.

use magpie_state::NodeId;
use magpie_state::partition::{MemoryShare, StateMemory};

/// The estimated memory of a replica, in bytes.
#[derive(Debug, Clone, Copy, Default)]
pub struct ReplicaMemory {
    /// The replicated state.
    pub state: StateMemory,
    /// The index of queued messages.
    pub index: u64,
    /// The partition's share, or this node's until the leader has committed one; `None` if it is unlimited.
    pub share: Option<MemoryShare>,
    /// The member that has less memory than all others, if there is one.
    pub smallest: Option<NodeId>,
}

impl ReplicaMemory {
    /// Each part by its name in the metrics.
    pub const fn parts(&self) -> [(&'static str, u64); 7] {
        [
            ("sessions", self.state.sessions),
            ("memberships", self.state.memberships),
            ("retained", self.state.retained),
            ("scheduled", self.state.scheduled),
            ("keys", self.state.keys),
            ("pending", self.state.pending),
            ("queued", self.index),
        ]
    }

    /// The used part of the share. Growth is refused at about 1.
    pub fn used(&self) -> Option<f64> {
        let share = self.share?;
        let state = self.state.total();
        let of_share = share.used(state, self.index) as f64 / share.bytes.max(1) as f64;
        Some(of_share.max(state as f64 / share.state_max.max(1) as f64))
    }

    /// Whether the replica is small, so that only other partitions can have filled its share.
    pub fn is_small(&self) -> bool {
        let share = self.share;
        share.is_some_and(|it| it.used(self.state.total(), self.index) < it.equal / 2)
    }
}
