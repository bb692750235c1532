//! The memory that members offer for replicated state, and its division.
//!
//! A budget is stored until its member is removed. A node that is down must be able to return with
//! all its replicas. Only the part that its measurements have taken from its budget ends with its death.

mod division;

pub use division::Division;

use serde::{Deserialize, Serialize};

use super::{ControlAnswer, ControlState, refused, rows};
use crate::partition::MemoryShare;
use crate::{NodeId, PartitionId};

/// The memory that a node needs besides its replicated state: caches, buffers and the log's index.
const BASE_MEMORY_BYTES: u64 = 256 << 20;
/// A budget divided by this is the memory that the control group has beyond it.
const GUARANTEE_DIVISOR: u64 = 16;
/// A budget divided by this is the step in which the control group takes from the partitions.
const STEP_DIVISOR: u64 = 64;

// The bytes that one row takes. A route also takes those of its filter.
pub(super) const ROUTE_BYTES: u64 = 152;
/// A route of a share group takes this much more, and a second copy of its filter.
pub(super) const SHARED_ROUTE_BYTES: u64 = 576;
const USER_BYTES: u64 = 400;
const RULE_BYTES: u64 = 512;
const BAN_BYTES: u64 = 256;

/// The memory that a member offers for replicated state.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct MemoryOffer {
    /// The budget.
    pub bytes: u64,
    /// The member's memory limit when it made the offer.
    pub limit_bytes: u64,
}

impl MemoryOffer {
    /// The usual budget of a node with this memory limit.
    pub fn budget_for(limit: u64) -> u64 {
        (limit.saturating_sub(BASE_MEMORY_BYTES) / 4 * 3).max(limit / 4)
    }

    /// The lowest memory limit that gives this budget.
    pub fn limit_for(budget: u64) -> u64 {
        (BASE_MEMORY_BYTES + budget.div_ceil(3) * 4).min(budget * 4)
    }

    /// Whether the member offers less than the usual budget, because it has measured more than it estimates.
    pub fn is_lowered(self) -> bool {
        self.bytes < Self::budget_for(self.limit_bytes)
    }

    /// The memory up to which a node with this budget copies replicas. The excess is for all that is
    /// never refused.
    pub const fn copied_bytes_max(budget: u64) -> u64 {
        (budget / 100).saturating_mul(120)
    }
}

impl ControlState {
    /// Whether the data format has the ceiling of memory.
    pub fn has_memory_ceiling(&self) -> bool {
        self.version >= crate::Version::MEMORY_CEILING
    }

    /// The offer of a member; `None` if it has no limit, or has offered nothing yet.
    pub fn budget(&self, node: NodeId) -> Option<MemoryOffer> {
        self.budgets.get(&node).copied()
    }

    /// The budget of a member that limits the others. A dead process has no memory in use, so its
    /// measurements say nothing about the next one.
    fn binding_budget(&self, node: NodeId) -> Option<u64> {
        let offer = self.budget(node)?;
        if self.is_up(node) {
            return Some(offer.bytes);
        }
        magpie_failpoint::case!("a dead node's offer was lowered", offer.is_lowered());
        Some(offer.bytes.max(MemoryOffer::budget_for(offer.limit_bytes)))
    }

    /// The binding budgets of the members that are not [emptied](Self::is_emptied).
    fn binding_budgets(&self) -> impl Iterator<Item = (NodeId, u64)> {
        let members = self.counted_members();
        members.filter_map(|it| Some((it.id, self.binding_budget(it.id)?)))
    }

    /// The estimated memory of the routes, users, ACL rules, bans and revocations, in bytes.
    pub fn memory(&self) -> u64 {
        let (users, rules, bans) = self.access.counts();
        let access = users as u64 * USER_BYTES + rules as u64 * RULE_BYTES;
        self.route_bytes + access + bans as u64 * BAN_BYTES
    }

    /// Whether the routes alone take memory from the partitions of a node with this budget.
    pub const fn are_routes_large(&self, budget: u64) -> bool {
        self.route_bytes > budget / GUARANTEE_DIVISOR
    }

    /// The smallest share that a node of the partition offers; `None` if none has a budget.
    pub fn memory_share(&self, partition: PartitionId) -> Option<MemoryShare> {
        let offer = |node: &NodeId| {
            let uses = self.replicas_on(*node).map(|it| self.memory_use(it));
            let division = self.divide(self.binding_budget(*node)?, uses);
            Some(division.share(self.memory_use(partition)))
        };
        let offers = self.placement.get(&partition)?.iter().filter_map(offer);
        offers.reduce(|one, other| MemoryShare {
            bytes: one.bytes.min(other.bytes),
            equal: one.equal.min(other.equal),
            state_max: one.state_max.min(other.state_max),
            index_claim: 0,
        })
    }

    /// Divides what the control group leaves of a budget among replicas that use these amounts.
    pub fn divide(&self, budget: u64, uses: impl Iterator<Item = u64> + Clone) -> Division {
        Division::new(budget - self.memory_claim(budget), uses)
    }

    /// The part of a budget that the control group takes from the partitions.
    pub(super) fn memory_claim(&self, budget: u64) -> u64 {
        let step = (budget / STEP_DIVISOR).max(1);
        let beyond_guarantee = self.memory().saturating_sub(budget / GUARANTEE_DIVISOR);
        (beyond_guarantee / step * step).min(claim_max(budget))
    }

    /// Whether the leader of a partition must report that it uses this much.
    pub fn needs_memory_report(&self, partition: PartitionId, bytes: u64) -> bool {
        let share = self.memory_share(partition);
        share.is_some_and(|it| it.is_a_step(self.memory_use(partition), bytes))
    }

    /// The member that has a smaller budget than all others, if there is one.
    pub fn smallest_budget(&self) -> Option<NodeId> {
        let (node, smallest) = self.binding_budgets().min_by_key(|it| it.1)?;
        let equal = self.binding_budgets().filter(|it| it.1 == smallest);
        (equal.count() == 1 && self.members.len() > 1).then_some(node)
    }

    /// The size from which the control group's [memory](Self::memory) must not grow, if the average
    /// replica takes `replica_bytes`. `None` if no member has a budget.
    pub fn memory_ceiling(&self, replica_bytes: u64) -> Option<u64> {
        let ceiling = |(node, budget): (NodeId, u64)| {
            let replicas = self.replicas_on(node).count() as u64;
            let free = budget.saturating_sub(replica_bytes * replicas);
            budget / GUARANTEE_DIVISOR + free.min(claim_max(budget))
        };
        self.binding_budgets().map(ceiling).min()
    }

    /// The partitions that are placed on a node.
    pub fn replicas_on(&self, node: NodeId) -> impl Iterator<Item = PartitionId> + Clone {
        let placed = self.placement.iter();
        placed.filter_map(move |(partition, nodes)| nodes.contains(&node).then_some(*partition))
    }

    /// The memory that a partition used at its leader's last report.
    pub fn memory_use(&self, partition: PartitionId) -> u64 {
        self.memory_uses.get(&partition).copied().unwrap_or(0)
    }

    pub(super) fn report_memory(&mut self, uses: Vec<(PartitionId, u64)>) -> ControlAnswer {
        for (partition, bytes) in uses {
            if self.placement.contains_key(&partition) {
                self.memory_uses.insert(partition, bytes);
                self.changed.insert(rows::memory_use_key(partition));
            }
        }
        ControlAnswer::Done
    }

    pub(super) fn set_budget(&mut self, node: NodeId, offer: Option<MemoryOffer>) -> ControlAnswer {
        if !self.members.contains_key(&node) {
            return refused("not a member");
        }
        match offer {
            Some(offer) => self.budgets.insert(node, offer),
            None => self.budgets.remove(&node),
        };
        self.changed.insert(rows::budget_key(node));
        ControlAnswer::Done
    }
}

/// The most that the control group takes from the partitions.
const fn claim_max(budget: u64) -> u64 {
    budget - budget / GUARANTEE_DIVISOR
}
