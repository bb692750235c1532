//! The memory that members offer for replicated state, and its division. Since data format 8.
//!
//! A budget is stored until its member is removed. A node that is down must be able to return with
//! all its replicas.

use super::{ControlAnswer, ControlState, refused, rows};
use crate::{NodeId, PartitionId};

/// A budget divided by this is the memory that the control group has beyond it.
const GUARANTEE_DIVISOR: u64 = 16;
/// A budget divided by this is the step in which the control group takes from the partitions.
const STEP_DIVISOR: u64 = 64;

// The bytes that one row takes. A route also takes those of its filter.
pub(super) const ROUTE_BYTES: u64 = 152;
const USER_BYTES: u64 = 400;
const RULE_BYTES: u64 = 512;
const BAN_BYTES: u64 = 256;

impl ControlState {
    /// The bytes that a member offers; `None` if it has no limit, or has offered nothing yet.
    #[must_use]
    pub fn budget(&self, node: NodeId) -> Option<u64> {
        self.budgets.get(&node).copied()
    }

    /// The estimated memory of the routes, users, ACL rules and bans, in bytes.
    #[must_use]
    pub fn memory(&self) -> u64 {
        let (users, rules, bans) = self.access.counts();
        let access = users as u64 * USER_BYTES + rules as u64 * RULE_BYTES;
        self.route_bytes + access + bans as u64 * BAN_BYTES
    }

    /// The smallest share that a node of the partition offers; `None` if none has a budget.
    #[must_use]
    pub fn memory_share(&self, partition: PartitionId) -> Option<u64> {
        let nodes = self.placement.get(&partition)?.iter();
        let shares = nodes.filter_map(|node| Some(self.share_on(*node, self.budget(*node)?)));
        shares.min()
    }

    /// The memory for each replica on a node that has this budget.
    #[must_use]
    pub fn share_on(&self, node: NodeId, budget: u64) -> u64 {
        let step = (budget / STEP_DIVISOR).max(1);
        let beyond_guarantee = self.memory().saturating_sub(budget / GUARANTEE_DIVISOR);
        let taken = (beyond_guarantee / step * step).min(claim_max(budget));
        (budget - taken) / self.replicas_on(node).max(1)
    }

    /// The size from which the control group's [memory](Self::memory) must not grow, if the average
    /// replica takes `replica_bytes`. `None` if no member has a budget.
    #[must_use]
    pub fn memory_ceiling(&self, replica_bytes: u64) -> Option<u64> {
        let ceiling = |(node, budget): (&NodeId, &u64)| {
            let free = budget.saturating_sub(replica_bytes * self.replicas_on(*node));
            budget / GUARANTEE_DIVISOR + free.min(claim_max(*budget))
        };
        self.budgets.iter().map(ceiling).min()
    }

    fn replicas_on(&self, node: NodeId) -> u64 {
        let placed = self.placement.values();
        placed.filter(|nodes| nodes.contains(&node)).count() as u64
    }

    pub(super) fn set_budget(&mut self, node: NodeId, bytes: Option<u64>) -> ControlAnswer {
        if !self.members.contains_key(&node) {
            return refused("not a member");
        }
        match bytes {
            Some(bytes) => self.budgets.insert(node, bytes),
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
