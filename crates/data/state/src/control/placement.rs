//! Plans the placement of replicas and preferred leaders, one step at a time.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};

use super::{ControlState, MemberState};
use crate::{NodeId, PartitionId};

/// The next change of the placement: a partition and its new replicas, preferred leader first. Returns `None` if all goals are met.
///
/// The goals, in order of priority:
/// 1. Every partition has as many replicas as the replication factor and the members allow.
/// 2. No zone has more replicas of a partition than it must.
/// 3. Loads differ by at most one, as far as single moves within the second goal can achieve that. So do preferred leaderships.
///
/// A replica on a member that is down moves only once that member is removed, because the member usually returns, and a wiped one inherits its former
/// replicas when it joins. A step changes one partition, and only one of its existing replicas. It takes no partition and no node that is among
/// the unfinished `moves`, so the result is also `None` if the next step must wait for those.
#[must_use]
pub fn plan(state: &ControlState, moves: &Moves) -> Option<(PartitionId, Vec<NodeId>)> {
    let planner = Planner::new(state, moves);
    let partitions = (0..state.settings.partitions).map(PartitionId);
    let mut additions = partitions
        .filter(|it| !moves.partitions.contains(it))
        .filter_map(|it| planner.complete(it))
        .peekable();
    if additions.peek().is_some() {
        return additions.find(|(partition, replicas)| {
            let before = state.placement.get(partition);
            before.is_none_or(|before| {
                replicas
                    .iter()
                    .all(|it| before.contains(it) || !moves.nodes.contains(it))
            })
        });
    }
    for goal in [Planner::spread_zones, Planner::spread_replicas] {
        if goal(&planner, &BTreeSet::new()).is_some() {
            return goal(&planner, &moves.nodes);
        }
    }
    planner.spread_leaders().filter(|_| moves.nodes.is_empty())
}

/// The replicas that are being copied.
#[derive(Debug, Default)]
pub struct Moves {
    /// The partitions whose Raft groups do not match their placement yet.
    pub partitions: BTreeSet<PartitionId>,
    /// The nodes that receive or give up a replica of one of them.
    pub nodes: BTreeSet<NodeId>,
}

/// A partition and its new replicas.
type Step = (PartitionId, Vec<NodeId>);

/// The figures that one step is derived from.
struct Planner<'a> {
    state: &'a ControlState,
    moves: &'a Moves,
    /// The number of replicas that each partition should have.
    factor: usize,
    /// The most replicas of one partition in one zone. Members that are down count, so that an outage does not raise it.
    per_zone_max: usize,
    /// The number of replicas on each member that is up.
    loads: BTreeMap<NodeId, usize>,
    /// The number of partitions that prefer each node as their leader.
    leads: BTreeMap<NodeId, usize>,
}

impl<'a> Planner<'a> {
    fn new(state: &'a ControlState, moves: &'a Moves) -> Self {
        let members = state.members.keys().copied().collect();
        let factor = usize::from(state.settings.replication_factor)
            .min(state.members.len())
            .max(1);
        let up = state.members.values();
        let up = up.filter(|member| member.state == MemberState::Up);
        let mut loads: BTreeMap<NodeId, usize> = up.map(|member| (member.id, 0)).collect();
        let mut leads = BTreeMap::new();
        for replicas in state.placement.values() {
            for node in replicas {
                loads.entry(*node).and_modify(|load| *load += 1);
            }
            *leads.entry(replicas[0]).or_default() += 1;
        }
        Self {
            state,
            moves,
            factor,
            per_zone_max: state.zones.per_zone_max(&members, factor),
            loads,
            leads,
        }
    }

    /// Places a new partition, adds a missing replica, or drops those of former members.
    fn complete(&self, partition: PartitionId) -> Option<Step> {
        let Some(replicas) = self.state.placement.get(&partition) else {
            return self.place_new(partition);
        };
        let mut kept = replicas.clone();
        kept.retain(|node| self.state.members.contains_key(node));
        if kept.len() < self.factor {
            kept.extend(self.next_replica(&kept));
        }
        (kept != *replicas && !kept.is_empty()).then_some((partition, kept))
    }

    /// Places a partition that has no data yet. Its preferred leader is the replica that leads least.
    fn place_new(&self, partition: PartitionId) -> Option<Step> {
        let mut replicas = Vec::new();
        for _ in 0..self.factor {
            replicas.extend(self.next_replica(&replicas));
        }
        replicas.sort_by_key(|node| (self.leads(*node), *node));
        (!replicas.is_empty()).then_some((partition, replicas))
    }

    /// The least loaded member in a zone with capacity left. If all of those are down, a replica in a full zone is better than none.
    fn next_replica(&self, replicas: &[NodeId]) -> Option<NodeId> {
        let excess = |node| {
            let in_zone = self.state.zones.count_with(node, replicas.iter().copied());
            (in_zone + 1).saturating_sub(self.per_zone_max)
        };
        let others = self.loads.iter();
        let others = others.filter(|(node, _)| !replicas.contains(node));
        let best = others
            .min_by_key(|(node, load)| (excess(**node), **load, self.moves.nodes.contains(node)));
        best.map(|(node, _)| *node)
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

    /// The move from the most loaded to the least loaded member that the zones allow. `target_load_max` gets a partition's replicas, one of
    /// them and its load. It returns the highest load of a member that may take this replica, or `None` if the replica stays.
    fn best_move(
        &self,
        busy: &BTreeSet<NodeId>,
        target_load_max: impl Fn(&[NodeId], NodeId, usize) -> Option<usize>,
    ) -> Option<Step> {
        let mut targets: Vec<_> = self.loads.iter().map(|(to, load)| (*load, *to)).collect();
        targets.retain(|(_, to)| !busy.contains(to));
        targets.sort_unstable();
        let sources = self.settled().flat_map(|(partition, replicas)| {
            replicas
                .iter()
                .map(move |from| (*partition, replicas, *from))
        });
        let moves = sources.filter_map(|(partition, replicas, from)| {
            let load = *self.loads.get(&from).filter(|_| !busy.contains(&from))?;
            let load_max = target_load_max(replicas, from, load)?;
            let staying = || replicas.iter().copied().filter(|node| *node != from);
            let mut targets = targets.iter().take_while(|(load, _)| *load <= load_max);
            let target = targets.find(|(_, to)| {
                !replicas.contains(to)
                    && self.state.zones.count_with(*to, staying()) < self.per_zone_max
            })?;
            Some((Reverse((load, from)), *target, partition))
        });
        let (Reverse((_, from)), (_, to), partition) = moves.min()?;
        let replicas = self.state.placement[&partition].iter();
        let moved = replicas.map(|node| if *node == from { to } else { *node });
        Some((partition, moved.collect()))
    }

    /// Moves one preferred leadership within a partition's replicas, if that evens them out.
    fn spread_leaders(&self) -> Option<Step> {
        self.settled().find_map(|(partition, replicas)| {
            let leads = |at: usize| self.leads(replicas[at]);
            let at = (1..replicas.len()).find(|at| leads(*at) + 1 < leads(0))?;
            let mut reordered = replicas.clone();
            reordered.swap(0, at);
            Some((*partition, reordered))
        })
    }

    /// The partitions that are not moving, with their replicas.
    fn settled(&self) -> impl Iterator<Item = (&PartitionId, &Vec<NodeId>)> {
        self.state
            .placement
            .iter()
            .filter(|it| !self.moves.partitions.contains(it.0))
    }

    fn leads(&self, node: NodeId) -> usize {
        self.leads.get(&node).copied().unwrap_or(0)
    }
}
