//! The two checks that keep a rolling restart from taking a majority: whether this node may stop, and whether it counts again after a start.
//!
//! Both read the leaders' reports from the ping replies, so they cover groups that have no replica on this node.

use std::collections::BTreeSet;
use std::sync::atomic::Ordering;

use magpie_partitions::interface::group_ids::{CONTROL, group_of, name_of};
use magpie_raft::GroupId;
use magpie_state::NodeId;

use super::Health;
use crate::members::peers::Report;

impl Health {
    /// Why this node does not count towards its majorities yet. Once there is no reason, none
    /// returns until the next start or rollback: a replica that moves here later keeps its old
    /// voter until it has caught up.
    pub fn sync_objection(&self) -> Option<String> {
        if self.announcer.registry.is_recovering() {
            return Some(String::from(
                "the node is still catching up with committed entries",
            ));
        }
        if self.has_synced.load(Ordering::Relaxed) {
            return None;
        }
        let this = self.node.id();
        let (members, mut groups): (BTreeSet<NodeId>, Vec<GroupId>) = self.control.state(|state| {
            let placement = state.placement().iter();
            let placed = placement.filter(|(_, replicas)| replicas.contains(&this));
            let groups = placed.map(|(partition, _)| group_of(*partition));
            (state.members().keys().copied().collect(), groups.collect())
        });
        groups.push(CONTROL);
        let pending = groups.into_iter().find(|group| {
            let report = self.members.peers.report_of(*group);
            !report.is_some_and(|report| is_synced(*group, &report, this, &members))
        });
        if pending.is_none() {
            self.has_synced.store(true, Ordering::Relaxed);
        }
        pending.map(|group| format!("the node is still catching up with {}", name_of(group)))
    }

    /// Why stopping this node now would cost a group its majority, or a replica the source of its history.
    pub fn stop_objection(&self) -> Option<String> {
        self.majority_objection()
            .or_else(|| self.members.history_objection())
    }

    fn majority_objection(&self) -> Option<String> {
        let partitions: Vec<_> = self
            .control
            .state(|state| state.placement().keys().copied().collect());
        let groups = partitions.into_iter().map(group_of);
        let (peers, age) = (&self.members.peers, self.node.config.quorum_lost_after);
        [CONTROL].into_iter().chain(groups).find_map(|group| {
            // An outdated report counts too, because the group may be electing a leader.
            let report = peers.report_of(group)?;
            let responds = |node| peers.hears(node, age);
            let stays = |node| self.members.is_dependable(node) && !peers.is_recovering(node, age);
            is_needed(&report, self.node.id(), responds, stays).then(|| {
                format!(
                    "{} needs this node for its majority: another node is down, slow, draining or catching up. Run magpie ctl nodes",
                    name_of(group)
                )
            })
        })
    }
}

/// Whether `this` has caught up with a group, and votes in it if it is meant to.
fn is_synced(group: GroupId, report: &Report, this: NodeId, members: &BTreeSet<NodeId>) -> bool {
    let has_its_role = match group == CONTROL {
        // Not every member votes here, but a replaced voter must have a successor.
        true => {
            report.members.all().any(|node| node == this)
                && report.members.voters.is_subset(members)
        }
        false => report.members.voters.contains(&this),
    };
    has_its_role && !report.members.is_joint && !report.lagging.contains(&this)
}

/// Whether a group has a majority with `this`, but no dependable one without it. A group of one or two voters never has one, so waiting
/// would not help it.
fn is_needed(
    report: &Report,
    this: NodeId,
    responds: impl Fn(NodeId) -> bool,
    stays: impl Fn(NodeId) -> bool,
) -> bool {
    let voters = &report.members.voters;
    if voters.len() < 3 || !voters.contains(&this) {
        return false;
    }
    let is_majority = |count: usize| count * 2 > voters.len();
    let others = || voters.iter().copied().filter(|node| *node != this);
    let responding = others().filter(|node| responds(*node));
    let dependable = others().filter(|node| stays(*node) && !report.lagging.contains(node));
    // Joint consensus needs two majorities, which the report does not list.
    report.members.is_joint
        || (is_majority(responding.count() + 1) && !is_majority(dependable.count()))
}

#[cfg(test)]
mod tests {
    use magpie_raft::Members;
    use magpie_state::PartitionId;
    use tokio::time::Instant;

    use super::*;

    const THIS: NodeId = NodeId(1);

    fn ids(ids: &[u64]) -> BTreeSet<NodeId> {
        ids.iter().copied().map(NodeId).collect()
    }

    fn report(voters: &[u64], learners: &[u64], lagging: &[u64]) -> Report {
        Report {
            leader: NodeId(2),
            term: 1,
            asked: Instant::now(),
            members: Members {
                voters: ids(voters),
                learners: ids(learners),
                ..Members::default()
            },
            lagging: ids(lagging),
            is_below_floor: false,
        }
    }

    #[test]
    fn a_node_is_synced_when_it_votes_and_has_caught_up() {
        let check = |group, report| is_synced(group, &report, THIS, &ids(&[1, 2, 3, 4]));
        let partition = group_of(PartitionId(0));
        assert!(check(partition, report(&[1, 2, 3], &[], &[3])));
        assert!(!check(partition, report(&[1, 2, 3], &[], &[1])));
        assert!(!check(partition, report(&[2, 3, 4], &[1], &[])));
        assert!(check(CONTROL, report(&[2, 3, 4], &[1], &[])));
        assert!(!check(CONTROL, report(&[2, 3, 4], &[], &[])));
        let replaced = 9;
        assert!(!check(CONTROL, report(&[2, 3, replaced], &[1], &[])));
    }

    #[test]
    fn a_node_is_needed_while_the_others_are_no_dependable_majority() {
        let check = |report, down: &[u64], draining: &[u64]| {
            let responds = |node: NodeId| !down.contains(&node.0);
            let stays = |node: NodeId| responds(node) && !draining.contains(&node.0);
            is_needed(&report, THIS, responds, stays)
        };
        let three = || report(&[1, 2, 3], &[], &[]);
        assert!(!check(three(), &[], &[]));
        assert!(check(three(), &[3], &[]));
        assert!(check(three(), &[], &[3]));
        assert!(check(report(&[1, 2, 3], &[], &[3]), &[], &[]));
        assert!(
            !check(three(), &[2, 3], &[]),
            "the majority is lost already"
        );
        assert!(!check(report(&[2, 3, 4], &[1], &[]), &[3], &[]));
        assert!(!check(report(&[1], &[], &[]), &[], &[]));
        let five = || report(&[1, 2, 3, 4, 5], &[], &[]);
        assert!(!check(five(), &[5], &[]));
        assert!(check(five(), &[4, 5], &[]));
        let mut joint = five();
        joint.members.is_joint = true;
        assert!(check(joint, &[], &[]));
    }
}
