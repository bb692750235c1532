//! The steps that give each partition its number of live replicas (ADR 22).
//!
//! A rebuild moves no other replica to free up capacity. In a nearly full cluster, a replica can
//! therefore fit nowhere although another arrangement would hold it.

use std::cmp::Reverse;
use std::fmt;

use magpie_failpoint::case;

use super::room::{DISK_PERCENT, MEMORY_PERCENT};
use super::{Observed, Planner, Step};
use crate::control::ControlState;
use crate::{NodeId, PartitionId};

/// A partition with a replica that fits on no member.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Unplaced {
    /// The partition that lacks the replica.
    pub partition: PartitionId,
    /// Why no member can take it.
    pub obstacle: Obstacle,
}

/// Why no member can take a replica. It is displayed as a clause that can follow "because".
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Obstacle {
    /// The members that could take it lack memory, or some of them do and the others lack disk space.
    Memory,
    /// The members that could take it lack disk space.
    Disk,
    /// The members without a replica are in zones that have their share of the partition.
    Zone,
    /// Every member that is up has a replica.
    NoNode,
}

impl Obstacle {
    /// The advice for the operator.
    pub const fn remedy(self) -> &'static str {
        match self {
            Self::Memory => "add a node, or raise memory_max",
            Self::Disk => "add a node, or free up disk space",
            Self::Zone => "start the nodes that are down, or add a node in their zone",
            Self::NoNode => "start the nodes that are down, or add a node",
        }
    }
}

impl fmt::Display for Obstacle {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Memory => write!(
                f,
                "no other node would stay below {MEMORY_PERCENT} % of its memory budget"
            ),
            Self::Disk => write!(
                f,
                "no other node would stay below {DISK_PERCENT} % of its disk"
            ),
            Self::Zone => f.write_str("the other zones already have their share of the replicas"),
            Self::NoNode => f.write_str("every node that is up already has a replica"),
        }
    }
}

/// The partitions that will still lack a replica at the end of the plan, in ascending order.
pub fn unplaced(state: &ControlState, observed: &Observed) -> Vec<Unplaced> {
    Planner::new(state, observed, None).finish_repairs()
}

/// The partitions whose replica on `node` would fit nowhere after its removal, in ascending order.
pub fn unplaced_without(state: &ControlState, observed: &Observed, node: NodeId) -> Vec<Unplaced> {
    let at_rest = Observed {
        capacities: observed.capacities.clone(),
        standbys: observed.standbys.clone(),
        ..Observed::default()
    };
    let mut planner = Planner::new(state, &at_rest, Some(node));
    let mut unplaced = planner.finish_repairs();
    unplaced.retain(|it| {
        let before = &state.placement[&it.partition];
        before.contains(&node) && planner.placement[&it.partition].len() < before.len()
    });
    unplaced
}

impl Planner<'_> {
    /// Undoes a move that cannot finish, or that would drop a live replica and keep a dead one. The
    /// next step chooses again.
    pub(super) fn undo_move(&self, partition: PartitionId) -> Option<Step> {
        let voters = self.observed.moving.get(&partition)?;
        let placed = self.placement.get(&partition)?;
        if self.observed.silent.contains(&partition) {
            return None;
        }
        let leaving = voters.iter().copied();
        let leaving = leaving.filter(|it| !placed.contains(it) && self.members.contains(it));
        let leaving = leaving.max_by_key(|it| self.is_up(*it));
        let is_stuck = |node: &NodeId| {
            !voters.contains(node)
                && self.members.contains(node)
                && (!self.is_up(*node) || self.room.is_exhausted(*node))
        };
        let stuck = placed.iter().copied().find(is_stuck);
        let dropped = if let Some(target) = stuck.filter(|_| !self.is_everywhere(placed)) {
            case!("a move is undone for a dead target", !self.is_up(target));
            case!("a move is undone for a full target", self.is_up(target));
            target
        } else {
            let staying = leaving.filter(|it| self.is_up(*it))?;
            let dead = placed.iter().copied().find(|it| !self.is_up(*it))?;
            if self.live(placed) * 2 <= placed.len() {
                case!("a move is undone to keep a majority");
                dead
            } else {
                case!("a move is undone beside a dead replica");
                let target = placed.iter().copied().find(|it| !voters.contains(it));
                let fits = self.zone_excess(staying, &replaced(placed, dead, None)) == 0;
                target.or_else(|| fits.then_some(dead))?
            }
        };
        let replicas = replaced(placed, dropped, leaving);
        (!replicas.is_empty()).then_some((partition, replicas))
    }

    /// The partitions that may need a repair, those with the fewest live replicas first.
    pub(super) fn damaged(&self) -> Vec<PartitionId> {
        let damaged = self.placement.iter().filter(|(partition, placed)| {
            !self.observed.silent.contains(partition)
                && (placed.len() != self.factor || self.live(placed) < placed.len())
        });
        let mut damaged = Vec::from_iter(damaged.map(|(it, placed)| (self.live(placed), *it)));
        damaged.sort_unstable();
        damaged.into_iter().map(|(_, it)| it).collect()
    }

    /// The replicas after a partition's next repair; `None` if none is due.
    pub(super) fn repair(&self, partition: PartitionId) -> Result<Option<Vec<NodeId>>, Obstacle> {
        let placed = &self.placement[&partition];
        let mut kept = placed.clone();
        kept.retain(|node| self.members.contains(node));
        if kept.is_empty() {
            return Ok(None);
        }
        if kept.len() < placed.len() {
            if kept.len() < self.factor {
                kept.extend(self.target(partition, &kept, None).ok());
            }
            return Ok(Some(kept));
        }
        if kept.len() > self.factor {
            case!("a surplus replica is dropped");
            return Ok(self.surplus(&kept).map(|it| replaced(&kept, it, None)));
        }
        let rebuilt = self.rebuild(partition, &kept);
        if kept.len() == self.factor || matches!(rebuilt, Ok(Some(_))) {
            return rebuilt;
        }
        kept.push(self.target(partition, &kept, None)?);
        Ok(Some(kept))
    }

    /// Replaces one replica whose member has been down for too long.
    fn rebuild(
        &self,
        partition: PartitionId,
        placed: &[NodeId],
    ) -> Result<Option<Vec<NodeId>>, Obstacle> {
        let mut outcome = Ok(None);
        let overdue = |node: &&NodeId| self.observed.overdue.contains(node) && !self.is_up(**node);
        for dead in placed.iter().filter(overdue) {
            case!(
                "a rebuild waits because too many nodes are down",
                !self.may_rebuild
            );
            if !self.may_rebuild || self.is_everywhere(placed) {
                break;
            }
            let target = self.target(partition, placed, Some(*dead));
            outcome = target.map(|it| Some(replaced(placed, *dead, Some(it))));
            if outcome.is_ok() {
                case!("a dead node's replica is rebuilt");
                break;
            }
        }
        outcome
    }

    /// The best member for another replica: the least loaded one in a zone with capacity left.
    ///
    /// A missing replica is better in a full zone than nowhere. One that replaces the `dead`
    /// member's is not, because the loss of a zone would then copy all its data twice.
    fn target(
        &self,
        partition: PartitionId,
        placed: &[NodeId],
        dead: Option<NodeId>,
    ) -> Result<NodeId, Obstacle> {
        let staying = Vec::from_iter(placed.iter().copied().filter(|it| Some(*it) != dead));
        let mut obstacle = Obstacle::NoNode;
        let others = self.loads.keys().copied().filter(|it| !placed.contains(it));
        let fitting = others.filter(|node| {
            let is_zone_full = dead.is_some()
                && self.standby != Some(*node)
                && self.zone_excess(*node, &staying) > 0;
            let found = is_zone_full.then_some(Obstacle::Zone);
            let found = found.or_else(|| self.shortage(*node, partition));
            obstacle = obstacle.min(found.unwrap_or(obstacle));
            found.is_none()
        });
        let best = fitting.min_by_key(|node| {
            (
                self.reluctance(*node),
                self.zone_excess(*node, &staying),
                self.observed.scrubbing.contains(node),
                self.loads[node],
                self.busy.contains(node),
            )
        });
        case!("a replica fits nowhere", best.is_none());
        best.ok_or(obstacle)
    }

    /// Why a member has no room for a replica.
    pub(super) fn shortage(&self, node: NodeId, partition: PartitionId) -> Option<Obstacle> {
        // In a cluster whose members all hold everything, a new one must fit what the others do.
        let is_model = |(other, load): (&NodeId, &usize)| {
            *load == self.placement.len() && self.room.budget(*other) <= self.room.budget(node)
        };
        let is_mirror = self.members.len() == self.factor && self.loads.iter().any(is_model);
        self.room
            .shortage(node, partition, !is_mirror && self.standby != Some(node))
    }

    /// The replica to drop: one on a member that is down, else in the fullest zone, else on the
    /// fullest member. The standby keeps its own.
    pub(super) fn surplus(&self, placed: &[NodeId]) -> Option<NodeId> {
        placed.iter().copied().max_by_key(|node| {
            let in_zone = self.state.zones.count_with(*node, placed.iter().copied());
            (
                Reverse(self.is_up(*node)),
                self.reluctance(*node),
                self.observed.unreachable.contains(node),
                in_zone.max(1),
                self.loads.get(node),
            )
        })
    }

    /// Takes all repairs on this planner's copy of the placement, and returns those that fail.
    fn finish_repairs(&mut self) -> Vec<Unplaced> {
        let observed = self.observed;
        for partition in observed.moving.keys() {
            if let Some(step) = self.undo_move(*partition) {
                self.take(step);
            }
        }
        loop {
            let mut unplaced = Vec::new();
            let mut is_finished = true;
            for partition in self.damaged() {
                match self.repair(partition) {
                    Ok(None) => {}
                    Ok(Some(replicas)) => {
                        self.take((partition, replicas));
                        is_finished = false;
                    }
                    Err(obstacle) => unplaced.push(Unplaced {
                        partition,
                        obstacle,
                    }),
                }
            }
            if is_finished {
                unplaced.sort_by_key(|it| it.partition);
                return unplaced;
            }
        }
    }

    /// Whether every member has one of these replicas, so that there is nothing to choose.
    fn is_everywhere(&self, placed: &[NodeId]) -> bool {
        self.members.iter().all(|it| placed.contains(it))
    }

    fn live(&self, placed: &[NodeId]) -> usize {
        placed.iter().filter(|it| self.is_up(**it)).count()
    }
}

/// The replicas with `to` in the place of `from`.
pub(super) fn replaced(replicas: &[NodeId], from: NodeId, to: Option<NodeId>) -> Vec<NodeId> {
    let replace = |node: &NodeId| if *node == from { to } else { Some(*node) };
    replicas.iter().filter_map(replace).collect()
}
