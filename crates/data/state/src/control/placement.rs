//! Plans the placement of replicas and preferred leaders, one step at a time.
//!
//! This module balances the members. `repair` gives each partition its number of live replicas,
//! `room` decides where a replica fits, and `standby` fills a standby node.

mod observed;
mod repair;
mod room;
mod standby;

use std::borrow::Cow;
use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};

pub use observed::{Capacity, Observed};
pub use repair::{Obstacle, Unplaced, unplaced, unplaced_without};

use self::repair::replaced;
use self::room::Room;
use super::{ControlAnswer, ControlState, Member, Settings, refused, rows};
use crate::{NodeId, PartitionId};

/// The next change of the placement: a partition and its new replicas, preferred leader first. Returns `None` if all goals are met.
///
/// The goals, in order of priority:
/// 1. No move waits for a target that is down or full.
/// 2. Every partition has as many replicas as the replication factor and the members allow, and none on an overdue member.
/// 3. A standby has a replica of every partition, and is no preferred leader.
/// 4. No zone has more replicas of a partition than it must.
/// 5. Loads differ by at most one, as far as single moves within the earlier goals can achieve that. So do preferred leaderships.
///
/// The last three goals take no replica from a running member while its partition keeps one on a member that is down.
///
/// A step changes one partition that has a leader, and only one of its existing replicas. It adds a replica only where there is room. It
/// takes no partition and no node that is part of an unfinished move, so the result is also `None` if the next step must wait for those.
pub fn plan(state: &ControlState, observed: &Observed) -> Option<(PartitionId, Vec<NodeId>)> {
    let planner = Planner::new(state, observed, None);
    let mut partitions = (0..state.settings.partitions).map(PartitionId);
    if let Some(partition) = partitions.find(|it| !state.placement.contains_key(it)) {
        return planner.place_new(partition);
    }
    if let Some(step) = observed.moving.keys().find_map(|it| planner.undo_move(*it)) {
        return Some(step);
    }
    let damaged = planner.damaged().into_iter();
    let mut repairs = damaged
        .filter(|it| planner.unfinished_move(*it).is_none())
        .filter_map(|it| Some((it, planner.repair(it).ok()??)))
        .peekable();
    if repairs.peek().is_some() {
        return repairs.find(|(partition, replicas)| {
            let before = &state.placement[partition];
            // A voter that was about to leave has the replica, and cannot drop it until this step.
            let voters = observed.moving.get(partition);
            let has_it =
                |it: &NodeId| before.contains(it) || voters.is_some_and(|all| all.contains(it));
            let mut added = replicas.iter().filter(|it| !has_it(it));
            added.all(|it| !planner.busy.contains(it) && !observed.scrubbing.contains(it))
        });
    }
    for goal in [
        Planner::fill_standby,
        Planner::spread_zones,
        Planner::spread_replicas,
    ] {
        if goal(&planner, &BTreeSet::new()).is_some() {
            return goal(&planner, &planner.busy);
        }
    }
    planner.spread_leaders().filter(|_| planner.busy.is_empty())
}

/// Whether replicas are moving or about to move, or a partition is silent. A move that waits for a member that is down does not count.
pub fn is_placing(state: &ControlState, mut observed: Observed) -> bool {
    observed.unreachable.clear();
    observed.scrubbing.clear();
    !observed.silent.is_empty()
        || !Planner::new(state, &observed, None).busy.is_empty()
        || plan(state, &observed).is_some()
}

impl ControlState {
    /// Whether a member is down and has no replica, as after a rebuild.
    pub fn is_emptied(&self, node: NodeId) -> bool {
        self.members.contains_key(&node)
            && !self.is_up(node)
            && self.replicas_on(node).next().is_none()
    }

    /// The members that are not [emptied](Self::is_emptied). Only they count in a majority of the members, or where all must agree.
    pub fn counted_members(&self) -> impl Iterator<Item = &Member> {
        self.members.values().filter(|it| !self.is_emptied(it.id))
    }

    /// Whether at most a third of the members that hold replicas are down. More suggest an outage that copying would only make worse.
    #[must_use]
    pub fn may_rebuild(&self) -> bool {
        let members = self.members.keys().copied();
        let holders = Vec::from_iter(members.filter(|it| self.replicas_on(*it).next().is_some()));
        holders.iter().filter(|it| !self.is_up(**it)).count() * 3 <= holders.len()
    }

    /// Sets the number of replicas of each partition. The planner then adds or drops one at a time.
    pub fn set_replication_factor(&mut self, factor: u8) -> ControlAnswer {
        if !Settings::REPLICATION_FACTORS.contains(&factor) {
            return refused("the replication factor must be 1 to 7");
        }
        self.settings.replication_factor = factor;
        self.changed.insert(rows::settings_key());
        ControlAnswer::Done
    }
}

/// A partition and its new replicas.
type Step = (PartitionId, Vec<NodeId>);

/// The figures that steps are derived from.
struct Planner<'a> {
    state: &'a ControlState,
    observed: &'a Observed,
    /// The members and the placement differ from those of `state` only in a forecast.
    members: BTreeSet<NodeId>,
    placement: Cow<'a, BTreeMap<PartitionId, Vec<NodeId>>>,
    /// The number of replicas that each partition should have.
    factor: usize,
    /// The most replicas of one partition in one zone. Members that are down count, so that an outage does not raise it.
    per_zone_max: usize,
    may_rebuild: bool,
    /// The number of replicas on each member that is up.
    loads: BTreeMap<NodeId, usize>,
    /// The number of partitions that prefer each node as their leader.
    leads: BTreeMap<NodeId, usize>,
    room: Room<'a>,
    /// The members that are up, but receive or give up a replica, or do not respond.
    busy: BTreeSet<NodeId>,
    /// The member that must have every partition.
    standby: Option<NodeId>,
}

impl<'a> Planner<'a> {
    /// With `removed`, it plans as if that member had been removed.
    fn new(state: &'a ControlState, observed: &'a Observed, removed: Option<NodeId>) -> Self {
        let members = state.members.keys().copied();
        let members = BTreeSet::from_iter(members.filter(|it| Some(*it) != removed));
        let factor = usize::from(state.settings.replication_factor)
            .min(members.len())
            .max(1);
        let up = members.iter().filter(|it| state.is_up(**it));
        let mut planner = Self {
            state,
            observed,
            placement: Cow::Borrowed(&state.placement),
            factor,
            per_zone_max: state.zones.per_zone_max(&members, factor),
            may_rebuild: state.may_rebuild(),
            loads: up.map(|node| (*node, 0)).collect(),
            leads: BTreeMap::new(),
            room: Room::new(state, observed),
            busy: BTreeSet::new(),
            standby: None,
            members,
        };
        for (partition, replicas) in &state.placement {
            planner.count(*partition, replicas, 1);
            *planner.leads.entry(replicas[0]).or_default() += 1;
        }
        let copying = observed.moving.keys().flat_map(|it| planner.copying(*it));
        let busy = copying.chain(observed.unreachable.iter().copied());
        planner.busy = busy.filter(|it| planner.is_up(*it)).collect();
        planner.standby = planner.choose_standby();
        planner
    }

    /// Counts replicas that are added (`sign` is 1) or dropped (-1).
    fn count(&mut self, partition: PartitionId, replicas: &[NodeId], sign: i8) {
        for node in replicas {
            if let Some(load) = self.loads.get_mut(node) {
                *load = load.saturating_add_signed(sign.into());
                self.room.count(*node, partition, sign.into());
            }
        }
    }

    /// Applies a step of a forecast.
    fn take(&mut self, (partition, replicas): Step) {
        self.count(partition, &replicas, 1);
        let before = self.placement.to_mut().insert(partition, replicas);
        self.count(partition, &before.unwrap_or_default(), -1);
    }

    /// The voters of a partition that is moving. A group may wait for a former member until it is placed again, so that is no move.
    fn unfinished_move(&self, partition: PartitionId) -> Option<&BTreeSet<NodeId>> {
        let placed = self.placement.get(&partition)?;
        let voters = self.observed.moving.get(&partition)?;
        let has_former = placed.iter().any(|it| !self.members.contains(it));
        (!has_former).then_some(voters)
    }

    /// The nodes that receive or give up a replica of a partition.
    fn copying(&self, partition: PartitionId) -> Vec<NodeId> {
        let Some(voters) = self.unfinished_move(partition) else {
            return Vec::new();
        };
        let placed = BTreeSet::from_iter(self.placement[&partition].iter().copied());
        // A move that waits for a node that is down must not hold up the others.
        if !placed.difference(voters).all(|it| self.is_up(*it)) {
            return Vec::new();
        }
        let mut nodes = Vec::from_iter(placed.symmetric_difference(voters).copied());
        nodes.retain(|it| self.is_up(*it));
        if placed.is_subset(voters) && !nodes.is_empty() {
            // While a replica copies its history, it votes beside the one that it replaces. It is taken to be the least loaded.
            let up = placed.iter().copied().filter(|it| self.is_up(*it));
            nodes.extend(up.min_by_key(|it| self.loads[it]));
        }
        nodes
    }

    /// Places a partition that has no data yet, and so fits anywhere. Its preferred leader is the replica that leads least.
    fn place_new(&self, partition: PartitionId) -> Option<Step> {
        let mut replicas = Vec::new();
        for _ in 0..self.factor {
            let others = self.loads.iter().filter(|it| !replicas.contains(it.0));
            let best = others.min_by_key(|(node, load)| {
                (
                    self.reluctance(**node),
                    self.zone_excess(**node, &replicas),
                    **load,
                )
            });
            replicas.extend(best.map(|(node, _)| *node));
        }
        replicas.sort_by_key(|node| (self.leads(*node), *node));
        (!replicas.is_empty()).then_some((partition, replicas))
    }

    /// By how much a replica on `node`, beside the others, would exceed the limit of its zone.
    fn zone_excess(&self, node: NodeId, others: &[NodeId]) -> usize {
        let in_zone = self.state.zones.count_with(node, others.iter().copied());
        (in_zone + 1).saturating_sub(self.per_zone_max)
    }

    fn is_up(&self, node: NodeId) -> bool {
        self.loads.contains_key(&node)
    }

    /// Moves one replica out of a zone that has too many of its partition.
    fn spread_zones(&self, busy: &BTreeSet<NodeId>) -> Option<Step> {
        self.best_move(busy, |replicas, from, _| {
            let in_zone = self.state.zones.count_with(from, replicas.iter().copied());
            (in_zone > self.per_zone_max).then_some(usize::MAX)
        })
    }

    /// Moves one replica to a member that has at least two fewer. While the best pair is busy, a move must cross the mean load, so that no later
    /// one has to undo it.
    fn spread_replicas(&self, busy: &BTreeSet<NodeId>) -> Option<Step> {
        let (total, members) = (self.loads.values().sum::<usize>(), self.loads.len());
        self.best_move(busy, |_, _, load| match busy.is_empty() {
            true => load.checked_sub(2),
            false if load * members > total => {
                Some(load.checked_sub(2)?.min(total.checked_sub(1)? / members))
            }
            false => None,
        })
    }

    /// The move from the most loaded to the least loaded member that the zones and the free capacity allow. `target_load_max` gets a partition's replicas, one of
    /// them and its load. It returns the highest load of a member that may take this replica, or `None` if the replica stays.
    fn best_move(
        &self,
        busy: &BTreeSet<NodeId>,
        target_load_max: impl Fn(&[NodeId], NodeId, usize) -> Option<usize>,
    ) -> Option<Step> {
        let mut targets: Vec<_> = self.loads.iter().map(|(to, load)| (*load, *to)).collect();
        targets.retain(|(_, to)| !busy.contains(to) && !self.observed.scrubbing.contains(to));
        targets.retain(|(_, to)| !self.observed.standbys.contains(to));
        targets.sort_unstable();
        let sources = self.movable().flat_map(|(partition, replicas)| {
            replicas
                .iter()
                .map(move |from| (*partition, replicas, *from))
        });
        let moves = sources.filter_map(|(partition, replicas, from)| {
            let load = *self
                .loads
                .get(&from)
                .filter(|_| !busy.contains(&from) && self.standby != Some(from))?;
            let load_max = target_load_max(replicas, from, load)?;
            let staying = || replicas.iter().copied().filter(|node| *node != from);
            let mut targets = targets.iter().take_while(|(load, _)| *load <= load_max);
            let target = targets.find(|(_, to)| {
                !replicas.contains(to)
                    && self.state.zones.count_with(*to, staying()) < self.per_zone_max
                    && self.shortage(*to, partition).is_none()
            })?;
            Some((Reverse((load, from)), *target, partition))
        });
        let (Reverse((_, from)), (_, to), partition) = moves.min()?;
        let moved = replaced(&self.placement[&partition], from, Some(to));
        Some((partition, moved))
    }

    /// Moves one preferred leadership within a partition's replicas, if that evens them out.
    fn spread_leaders(&self) -> Option<Step> {
        self.settled().find_map(|(partition, replicas)| {
            let leads = |at: usize| self.leads(replicas[at]);
            let at = (1..replicas.len()).find(|at| leads(*at).saturating_add(1) < leads(0))?;
            let mut reordered = replicas.clone();
            reordered.swap(0, at);
            Some((*partition, reordered))
        })
    }

    /// The partitions that have a leader and are not moving, with their replicas.
    fn settled(&self) -> impl Iterator<Item = (&PartitionId, &Vec<NodeId>)> {
        self.placement.iter().filter(|(it, _)| {
            !self.observed.silent.contains(it) && !self.observed.moving.contains_key(it)
        })
    }

    /// The settled partitions whose replicas all respond. In the others, a new member must take the
    /// place of the dead one, which a rebuild does when it is due.
    fn movable(&self) -> impl Iterator<Item = (&PartitionId, &Vec<NodeId>)> {
        let responds = |it: &NodeId| self.is_up(*it) && !self.observed.unreachable.contains(it);
        self.settled()
            .filter(move |(_, replicas)| replicas.iter().all(responds))
    }

    fn leads(&self, node: NodeId) -> usize {
        if self.observed.standbys.contains(&node) {
            return usize::MAX;
        }
        self.leads.get(&node).copied().unwrap_or(0)
    }
}

#[cfg(test)]
mod tests;
