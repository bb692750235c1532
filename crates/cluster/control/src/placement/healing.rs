//! Collects the planner's inputs from the ping replies, and reports the progress of rebuilds and of
//! a new replication factor. Every node has these inputs, so each can answer an operator.

use std::collections::BTreeSet;
use std::time::Duration;

use futures::future::BoxFuture;
use magpie_partitions::Error;
use magpie_partitions::interface::group_ids::group_of;
use magpie_state::control::{
    ControlCommand, ControlState, Member, Observed, Obstacle, Unplaced, is_placing, unplaced,
};
use magpie_state::{NodeId, PartitionId};

use crate::members::Members;

/// The work that is left until every partition has its number of live replicas.
#[derive(Debug, Clone, Default)]
pub struct Healing {
    /// The replication factor as it was set. A cluster with fewer members has a replica on each.
    pub replication_factor: u8,
    /// The members that are down.
    pub down: Vec<DownMember>,
    /// The replicas that are being copied and do not vote yet, with their nodes.
    pub copies: Vec<(PartitionId, NodeId)>,
    /// The number of replicas that have yet to be placed to reach the replication factor.
    pub missing: usize,
    /// The number of replicas that have yet to be dropped to reach it.
    pub surplus: usize,
    /// The partitions with a replica that fits nowhere, in ascending order.
    pub unplaced: Vec<Unplaced>,
    /// The members that are up, and receive no replica until they have scrubbed former ones.
    pub scrubbing: Vec<NodeId>,
}

/// A member that is down, and the rebuild of its replicas.
#[derive(Debug, Clone)]
pub struct DownMember {
    /// The member's id.
    pub node: NodeId,
    /// For how long the reporting node has known that it is down.
    pub down_for: Duration,
    /// The partitions that are still placed on it, or in which it still votes.
    pub partitions: Vec<PartitionId>,
    /// The state of the rebuild.
    pub rebuild: Rebuild,
}

/// The state of the rebuild of one member's replicas.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Rebuild {
    /// The member has no replica left.
    Emptied,
    /// Every member has a replica of every partition, so there is no target.
    NoSpareNode,
    /// The member is a standby, which keeps its replicas until it is removed.
    Standby,
    /// The setting `rebuild_after` is zero.
    Off,
    /// The rebuild begins after this time, unless the member returns.
    StartsIn(Duration),
    /// More than a third of the members that hold replicas are down.
    TooManyDown,
    /// Replicas are being copied.
    Running,
    /// No other member can take any of its replicas, now or when the rebuild is due.
    NoRoom(Obstacle),
    /// Each remaining replica fits nowhere, or its partition has no leader.
    Blocked,
}

impl Members {
    /// Sets the number of replicas of each partition. They are then added or dropped in the background.
    ///
    /// # Errors
    /// [`Error::Refused`] for a factor out of range; otherwise as for any command of the control group.
    pub fn set_replication_factor(&self, factor: u8) -> BoxFuture<'_, Result<(), Error>> {
        let command = ControlCommand::SetReplicationFactor { factor };
        Box::pin(self.control.execute(command))
    }

    /// Whether replicas are moving or about to move, or a partition has not reported. A move to a node that is down does not count.
    pub fn is_placing(&self) -> bool {
        self.observe(is_placing)
    }

    /// The progress of rebuilds and of a new replication factor. It simulates the rest of the plan.
    pub fn healing(&self) -> Healing {
        self.observe(|state, observed| {
            let replication_factor = state.settings().replication_factor;
            let members = state.members();
            let factor = members.len().min(replication_factor.into());
            let counts = state.placement().values();
            let counts = counts.map(|it| it.iter().filter(|it| members.contains_key(it)).count());
            let copies = observed.moving.iter().flat_map(|(partition, voters)| {
                let placed = state.placement()[partition].iter();
                let targets = placed.filter(|it| !voters.contains(it) && state.is_up(**it));
                targets.map(|node| (*partition, *node))
            });
            let down = Vec::from_iter(members.values().filter(|it| !state.is_up(it.id)));
            // An operator must not wait for a rebuild that will find no room.
            let mut when_due = observed.clone();
            let rebuilt = down.iter().filter(|it| !state.is_standby(it.id));
            when_due.overdue.extend(rebuilt.map(|it| it.id));
            let foreseen = unplaced(state, &when_due);
            let unplaced = match when_due.overdue == observed.overdue {
                true => foreseen.clone(),
                false => unplaced(state, &observed),
            };
            let down = down
                .iter()
                .map(|it| self.down_member(it, state, &observed, &foreseen));
            Healing {
                replication_factor,
                down: down.collect(),
                copies: copies.collect(),
                missing: counts.clone().map(|it| factor.saturating_sub(it)).sum(),
                surplus: counts.map(|it| it.saturating_sub(factor)).sum(),
                unplaced,
                scrubbing: observed.scrubbing.iter().copied().collect(),
            }
        })
    }

    fn down_member(
        &self,
        member: &Member,
        state: &ControlState,
        observed: &Observed,
        unplaced: &[Unplaced],
    ) -> DownMember {
        let node = member.id;
        let mut partitions = BTreeSet::from_iter(state.replicas_on(node));
        let voting = observed.moving.iter().filter(|it| it.1.contains(&node));
        partitions.extend(voting.map(|(partition, _)| *partition));
        let down_for = self.down_for(member.node_incarnation());
        let after = self.node.config.settings.get().rebuild_after;
        let obstacle = |partition: &PartitionId| {
            let found = unplaced.binary_search_by_key(partition, |it| it.partition);
            found.ok().map(|at| unplaced[at].obstacle)
        };
        // `None` is the least, so this is an obstacle only if every partition has one.
        let common_obstacle = partitions.iter().map(obstacle).min().flatten();
        let is_blocked = |it: &PartitionId| observed.silent.contains(it) || obstacle(it).is_some();
        let rebuild = if partitions.is_empty() {
            Rebuild::Emptied
        } else if state.members().len() <= state.settings().replication_factor.into() {
            Rebuild::NoSpareNode
        } else if state.is_standby(node) {
            Rebuild::Standby
        } else if after.is_zero() {
            Rebuild::Off
        } else if !state.may_rebuild() {
            Rebuild::TooManyDown
        } else if let Some(obstacle) = common_obstacle {
            Rebuild::NoRoom(obstacle)
        } else if down_for < after {
            Rebuild::StartsIn(after - down_for)
        } else if partitions.iter().all(is_blocked) {
            Rebuild::Blocked
        } else {
            Rebuild::Running
        };
        DownMember {
            node,
            down_for,
            partitions: partitions.into_iter().collect(),
            rebuild,
        }
    }

    /// Calls `read` with the control state, and with the observations that belong to that state.
    pub(crate) fn observe<T>(&self, read: impl FnOnce(&ControlState, Observed) -> T) -> T {
        self.control.state(|state| {
            let mut observed = Observed::default();
            self.observe_groups(state, &mut observed);
            self.observe_members(state, &mut observed);
            read(state, observed)
        })
    }

    fn observe_groups(&self, state: &ControlState, observed: &mut Observed) {
        let config = &self.node.config;
        for (partition, placed) in state.placement() {
            let report = self.peers.report_of(group_of(*partition));
            let age = report.as_ref().map(|it| it.asked.elapsed());
            if age.is_none_or(|it| it > config.quorum_lost_after)
                || state.founders().contains_key(partition)
            {
                observed.silent.insert(*partition);
            }
            // A copy continues after an election, so its target stays busy meanwhile.
            let Some(report) = report.filter(|it| it.asked.elapsed() <= config.down_after) else {
                continue;
            };
            let now = report.members;
            if now.is_joint || now.voters != placed.iter().copied().collect() {
                observed.moving.insert(*partition, now.voters);
            }
        }
    }

    fn observe_members(&self, state: &ControlState, observed: &mut Observed) {
        let settings = self.node.config.settings.get();
        let is_on = !settings.is_provisional && !settings.rebuild_after.is_zero();
        for member in state.members().values() {
            let (node, id) = (member.id, member.node_incarnation());
            let capacity = self.capacity_of(node);
            observed.capacities.extend(capacity.map(|it| (node, it)));
            if !state.is_up(node) {
                // A standby that returned to a rebuilt cluster would delete the only distant copy.
                let is_due = self.down_for(id) >= settings.rebuild_after;
                if is_on && is_due && !state.is_standby(node) {
                    observed.overdue.insert(node);
                }
                continue;
            }
            observed
                .standbys
                .extend(self.is_standby(node).then_some(node));
            // A replica of a silent partition cannot be dropped, and must not block its node.
            let foreign = state.placement().iter().filter(|(partition, placed)| {
                !placed.contains(&node) && !observed.silent.contains(partition)
            });
            let has_leftovers = self.has_leftovers(node, foreign.map(|(it, _)| *it));
            if !self.is_reachable(id) {
                observed.unreachable.insert(node);
            } else if has_leftovers != Some(false) {
                observed.scrubbing.insert(node);
            }
        }
    }
}
