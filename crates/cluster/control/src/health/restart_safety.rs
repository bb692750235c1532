//! The two checks that keep a rolling restart from taking a majority: whether this node may stop, and whether it counts again after a start.
//!
//! Both read the leaders' reports from the ping replies, so they cover groups that have no replica on this node.
//! Both skip the unavailable partitions, because waiting would not help those.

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
        let unavailable = self.members.unavailable_groups();
        if self.announcer.registry.is_recovering_except(&unavailable) {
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
        groups.retain(|group| !unavailable.contains(group));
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

    /// Whether every group that has a voter on one of the `absent` members keeps a dependable
    /// majority without this node too. That holds with five replicas, and after a rebuild.
    pub fn can_spare_beside(&self, absent: &[NodeId]) -> bool {
        self.all_groups().into_iter().all(|group| {
            self.members.peers.report_of(group).is_some_and(|report| {
                let is_affected = absent.iter().any(|it| report.members.voters.contains(it));
                !is_affected || survives(&report, self.node.id(), |node| self.stays(node))
            })
        })
    }

    fn all_groups(&self) -> Vec<GroupId> {
        self.control.state(|state| {
            let partitions = state.placement().keys().copied().map(group_of);
            [CONTROL].into_iter().chain(partitions).collect()
        })
    }

    /// Whether another member can be relied on while this node is stopped.
    fn stays(&self, node: NodeId) -> bool {
        let age = self.node.config.quorum_lost_after;
        let is_standby = self.members.is_standby(node) && self.members.peers.will_serve(node, age);
        (self.members.is_dependable(node) || is_standby)
            && !self.members.peers.is_recovering(node, age)
    }

    fn majority_objection(&self) -> Option<String> {
        let unavailable = self.members.unavailable_groups();
        let mut groups = self.all_groups();
        groups.retain(|group| !unavailable.contains(group));
        groups.into_iter().find_map(|group| {
            // An outdated report counts too, because the group may be electing a leader.
            let report = self.members.peers.report_of(group)?;
            let responds = |node| self.members.hears(node);
            is_needed(&report, self.node.id(), responds, |node| self.stays(node)).then(|| {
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
    let is_running = |node| node == this || responds(node);
    let has_majority = report.members.spare_voters(is_running).is_some();
    // The voters are about to change, so the report says little about the time of the stop.
    has_majority && (report.members.is_joint || !survives(report, this, stays))
}

/// Whether a group has a dependable majority without `this`.
fn survives(report: &Report, this: NodeId, stays: impl Fn(NodeId) -> bool) -> bool {
    let counts = |node| node != this && stays(node) && !report.lagging.contains(&node);
    report.members.spare_voters(counts).is_some()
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
        joint.members.joint = Some([ids(&[1, 2, 3, 4, 5]), ids(&[1, 2, 3])]);
        assert!(check(joint.clone(), &[], &[]));
        assert!(check(joint.clone(), &[3], &[]));
        assert!(
            !check(joint, &[2, 3], &[]),
            "the new voters have no majority"
        );
    }

    #[test]
    fn a_group_spares_the_voters_beyond_each_of_its_majorities() {
        let spare = |report: &Report, down: &[u64]| {
            report.members.spare_voters(|node| !down.contains(&node.0))
        };
        assert_eq!(spare(&report(&[1], &[], &[]), &[]), Some(0));
        let three = report(&[1, 2, 3], &[4], &[]);
        assert_eq!(spare(&three, &[4]), Some(1));
        assert_eq!(spare(&three, &[3]), Some(0));
        assert_eq!(spare(&three, &[2, 3]), None);
        assert_eq!(spare(&report(&[1, 2, 3, 4, 5], &[], &[]), &[]), Some(2));
        let mut moving = report(&[1, 2, 3, 4], &[], &[]);
        assert_eq!(spare(&moving, &[]), Some(1));
        moving.members.joint = Some([ids(&[1, 2, 3]), ids(&[1, 2, 4])]);
        assert_eq!(spare(&moving, &[]), Some(1));
        assert_eq!(spare(&moving, &[3, 4]), Some(0));
        assert_eq!(spare(&moving, &[1, 3]), None);
    }
}
