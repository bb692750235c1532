//! Decides whether a member has the memory and the disk space for another replica.
//!
//! The limits for a new replica are well below those at which a move is given up, so that no
//! member is chosen and rejected in turns.

use std::collections::BTreeMap;

use super::{Observed, Obstacle};
use crate::control::{ControlState, MemoryOffer};
use crate::{NodeId, PartitionId};

/// With a new replica, a member stays below these parts of its memory budget and of its disk.
pub(super) const MEMORY_PERCENT: i128 = 85;
pub(super) const DISK_PERCENT: i128 = 80;
/// With less free space than this, a node copies no history, and soon refuses messages.
const FREE_BYTES_MIN: i128 = 256 << 20;
/// Other programs may have filled a large disk. Replicas still fit there if this much is free, and
/// they take at most a hundredth of the free space.
const AMPLE_BYTES: i128 = 1 << 30;

/// The memory and disk space of the members, once all placed replicas are copied.
pub(super) struct Room<'a> {
    state: &'a ControlState,
    observed: &'a Observed,
    /// The disk space of each partition's largest replica.
    sizes: BTreeMap<PartitionId, u64>,
    taken: BTreeMap<NodeId, Taken>,
}

/// The bytes of one member's replicas. The sums are wide, because the sizes come from peers.
#[derive(Default, Clone, Copy)]
struct Taken {
    memory: i128,
    disk: i128,
    /// The part of `disk` that the member's reported free space does not reflect yet.
    uncopied: i128,
}

impl<'a> Room<'a> {
    pub(super) fn new(state: &'a ControlState, observed: &'a Observed) -> Self {
        let mut sizes = BTreeMap::new();
        for (node, capacity) in &observed.capacities {
            for (partition, bytes) in &capacity.replica_bytes {
                let placed = state.placement.get(partition);
                let is_current = state.is_up(*node)
                    && (placed.is_some_and(|it| it.contains(node))
                        || observed.moving.contains_key(partition));
                // A stale replica may be much larger than its partition is now, but a silent
                // partition may have no other.
                if is_current || observed.silent.contains(partition) {
                    let size: &mut u64 = sizes.entry(*partition).or_default();
                    *size = (*size).max(*bytes);
                }
            }
        }
        Self {
            state,
            observed,
            sizes,
            taken: BTreeMap::new(),
        }
    }

    /// Counts a replica that a member gains (`sign` is 1) or loses (-1).
    pub(super) fn count(&mut self, node: NodeId, partition: PartitionId, sign: i128) {
        let taken = self.taken_with(node, partition, sign);
        self.taken.insert(node, taken);
    }

    /// The memory budget of a member; `u64::MAX` if it has no limit.
    pub(super) fn budget(&self, node: NodeId) -> u64 {
        let offered = self.state.budget(node).map(|it| it.bytes);
        let reported = || self.observed.capacities.get(&node)?.memory_bytes;
        offered.or_else(reported).unwrap_or(u64::MAX)
    }

    /// Why a member cannot take a replica. Without `keeps_margin`, the replica only has to fit.
    pub(super) fn shortage(
        &self,
        node: NodeId,
        partition: PartitionId,
        keeps_margin: bool,
    ) -> Option<Obstacle> {
        let taken = self.taken_with(node, partition, 1);
        let budget = self.budget(node);
        let memory = taken.memory + i128::from(self.state.memory_claim(budget));
        let lacks_margin = memory * 100 > i128::from(budget) * MEMORY_PERCENT;
        if exceeds(taken, budget) || (keeps_margin && lacks_margin) {
            return Some(Obstacle::Memory);
        }
        let capacity = self.observed.capacities.get(&node)?;
        let free = i128::from(capacity.free_bytes) - taken.uncopied;
        let has_margin = free * 100 >= i128::from(capacity.disk_bytes) * (100 - DISK_PERCENT)
            || (free >= AMPLE_BYTES && free >= taken.disk * 100);
        (free < FREE_BYTES_MIN || (keeps_margin && !has_margin)).then_some(Obstacle::Disk)
    }

    /// Whether a member cannot finish copying the replicas that are placed on it.
    pub(super) fn is_exhausted(&self, node: NodeId) -> bool {
        let taken = self.taken.get(&node).copied().unwrap_or_default();
        // A partial copy takes space before its size is reported, so only the measurement counts.
        let capacity = self.observed.capacities.get(&node);
        exceeds(taken, self.budget(node))
            || capacity.is_some_and(|it| i128::from(it.free_bytes) < FREE_BYTES_MIN)
    }

    fn taken_with(&self, node: NodeId, partition: PartitionId, sign: i128) -> Taken {
        let size = self.sizes.get(&partition).copied().unwrap_or(0);
        let capacity = self.observed.capacities.get(&node);
        let copied = capacity.and_then(|it| it.replica_bytes.get(&partition).copied());
        let taken = self.taken.get(&node).copied().unwrap_or_default();
        Taken {
            memory: taken.memory + sign * i128::from(self.state.memory_use(partition)),
            disk: taken.disk + sign * i128::from(size),
            uncopied: taken.uncopied + sign * i128::from(size.saturating_sub(copied.unwrap_or(0))),
        }
    }
}

/// Whether a node with this budget refuses to start these replicas.
fn exceeds(taken: Taken, budget: u64) -> bool {
    taken.memory > i128::from(MemoryOffer::copied_bytes_max(budget))
}
