//! What the manual promises about the placement of replicas. It shares no logic with the planner.

use std::collections::BTreeMap;

use super::layout::{Group, Layout, Nodes, names};
use crate::machine::name_of;
use crate::plan::Plan;

/// The facts that decide where replicas belong.
pub(super) struct Rules<'a> {
    pub(super) plan: &'a Plan,
    pub(super) live: Nodes,
    pub(super) dead: Nodes,
    /// The node whose disk has no capacity for a further replica.
    pub(super) cramped: Option<usize>,
    pub(super) factor: usize,
}

impl Rules<'_> {
    /// Describes something that the cluster still has to do. Without a majority of the control
    /// group, it has to do nothing.
    pub(super) fn pending(&self, layout: &Layout) -> Option<String> {
        if layout.control.margin(&self.live) < 0 {
            return None;
        }
        if !layout.control.is_led {
            return Some("the control group has no leader".into());
        }
        let partitions = layout.partitions.iter().enumerate();
        let mut available = partitions.filter(|it| it.1.margin(&self.live) >= 0);
        available.find_map(|(partition, group)| {
            let what = self.pending_in(layout, group)?;
            let voters = names(&group.voters);
            Some(format!("partition {partition} on {voters} {what}"))
        })
    }

    fn pending_in(&self, layout: &Layout, group: &Group) -> Option<String> {
        let voters = &group.voters;
        if !group.is_led {
            return Some("has no leader, or is still marked as unavailable".into());
        }
        if let Some(node) = group.replicas.difference(voters).next() {
            return Some(format!("has a further replica on {}", name_of(*node)));
        }
        if voters.len() > self.wanted() {
            return Some(format!("has more than {} replicas", self.wanted()));
        }
        if let Some(node) = self.replaceable(layout, group) {
            return Some(format!("keeps its replica on the dead {}", name_of(node)));
        }
        // A missing replica is better in a full zone than nowhere.
        let mut others = self.live.difference(voters);
        if voters.len() < self.wanted() && others.any(|it| self.cramped != Some(*it)) {
            return Some(format!("has fewer than {} replicas", self.wanted()));
        }
        if !voters.is_disjoint(&self.dead) {
            return None;
        }
        voters.intersection(&self.live).find_map(|&from| {
            let is_crowded = self.in_zone_of(from, voters) > self.per_zone_max();
            let is_better = |to: &usize| is_crowded || layout.load(*to) + 2 <= layout.load(from);
            let to = self.targets(voters, from).find(is_better)?;
            Some(format!(
                "must move from {} to {}",
                name_of(from),
                name_of(to)
            ))
        })
    }

    /// Whether `cluster.rebuild_after` makes any replica move.
    pub(super) fn has_rebuild(&self, layout: &Layout) -> bool {
        let mut partitions = layout.partitions.iter();
        layout.control.margin(&self.live) >= 0
            && partitions.any(|it| self.replaceable(layout, it).is_some())
    }

    /// The partitions that keep a dead voter only because no other node may take its replica.
    pub(super) fn unplaced(&self, layout: &Layout) -> Vec<usize> {
        let members = self.live.len() + self.dead.len();
        let is_stuck = |it: &usize| {
            let group = &layout.partitions[*it];
            self.may_rebuild(layout, group)
                && group.voters.len() < members
                && !group.voters.is_disjoint(&self.dead)
                && self.replaceable(layout, group).is_none()
        };
        (0..layout.partitions.len()).filter(is_stuck).collect()
    }

    fn may_rebuild(&self, layout: &Layout, group: &Group) -> bool {
        self.plan.rebuild_after().is_some()
            && group.margin(&self.live) >= 0
            && !self.are_many_down(layout)
    }

    /// A dead voter whose replica must be rebuilt.
    fn replaceable(&self, layout: &Layout, group: &Group) -> Option<usize> {
        let has_target = |it: &usize| self.targets(&group.voters, *it).next().is_some();
        let mut dead = group.voters.intersection(&self.dead).copied();
        dead.find(has_target)
            .filter(|_| self.may_rebuild(layout, group))
    }

    /// Whether more than a third of the members that hold replicas are down.
    pub(super) fn are_many_down(&self, layout: &Layout) -> bool {
        let down = layout.holders(&self.dead);
        3 * down > down + layout.holders(&self.live)
    }

    /// Describes a partition that has given up a live replica which the factor still asks for.
    pub(super) fn weakened(&self, before: &Layout, after: &Layout) -> Option<String> {
        let live = |it: &Group| it.voters.intersection(&self.live).count();
        let mut groups = before.partitions.iter().zip(&after.partitions);
        let (old, new) = groups.find(|(old, new)| live(new) < live(old).min(self.factor))?;
        Some(format!(
            "the voters went from {} to {}",
            names(&old.voters),
            names(&new.voters)
        ))
    }

    /// Describes a partition that has taken a replica from a running node, and kept one on a dead node.
    pub(super) fn displaced(&self, before: &Layout, after: &Layout) -> Option<String> {
        let mut groups = before.partitions.iter().zip(&after.partitions);
        let (old, new) = groups.find(|(old, new)| {
            !(&old.voters & &new.voters).is_disjoint(&self.dead)
                && !(&old.voters - &new.voters).is_disjoint(&self.live)
        })?;
        Some(format!(
            "the voters went from {} to {}",
            names(&old.voters),
            names(&new.voters)
        ))
    }

    /// Describes a new replica on a node that the zones or its disk rule out.
    pub(super) fn misplaced(&self, before: &Layout, after: &Layout) -> Option<String> {
        let mut pairs = before.partitions.iter().zip(&after.partitions);
        pairs.find_map(|(before, after)| {
            // A move that has lost its majority may have both the old and the new voter.
            let is_crowded = |it| {
                after.is_led
                    && after.voters.len() <= before.voters.len()
                    && self.in_zone_of(it, &after.voters) > self.per_zone_max()
            };
            let mut added = after.voters.difference(&before.voters).copied();
            let node = added.find(|it| self.cramped == Some(*it) || is_crowded(*it))?;
            Some(format!(
                "{} has joined {}",
                name_of(node),
                names(&before.voters)
            ))
        })
    }

    /// The nodes that may take a replica, in place of the one that is `leaving`.
    fn targets(&self, voters: &Nodes, leaving: usize) -> impl Iterator<Item = usize> {
        let mut staying = voters.clone();
        staying.remove(&leaving);
        (&self.live - voters).into_iter().filter(move |it| {
            self.cramped != Some(*it) && self.in_zone_of(*it, &staying) < self.per_zone_max()
        })
    }

    fn wanted(&self) -> usize {
        self.factor.min(self.live.len() + self.dead.len())
    }

    fn in_zone_of(&self, node: usize, nodes: &Nodes) -> usize {
        let zone_of = |node: usize| self.plan.zones.get(node);
        let is_near = |it: &&usize| zone_of(node).is_some() && zone_of(**it) == zone_of(node);
        nodes.iter().filter(is_near).count()
    }

    /// The fewest replicas per zone with which the members can hold a partition.
    fn per_zone_max(&self) -> usize {
        let mut sizes = BTreeMap::<_, usize>::new();
        for node in self.live.union(&self.dead) {
            *sizes.entry(self.plan.zones.get(*node)).or_default() += 1;
        }
        let places = |limit: usize| sizes.values().map(|it| limit.min(*it)).sum::<usize>();
        (1..)
            .find(|it| places(*it) >= self.wanted())
            .expect("enough members")
    }
}
