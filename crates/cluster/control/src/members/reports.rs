//! The leaders' reports of their Raft groups, which ping replies carry. They confirm that a group has a leader with a quorum.

use std::time::Duration;

use magpie_raft::{GroupId, RaftGroup};
use magpie_state::{NodeId, Version};
use tokio::time::Instant;

use super::Members;
use super::peers::Report;
use crate::proto;

impl Members {
    /// Confirms the groups that `node` leads, from its reply to a ping.
    pub(crate) fn learn_leaders(&self, node: NodeId, asked: Instant, reply: &proto::PingReply) {
        for led in &reply.led {
            self.led(node, asked, led);
        }
    }

    /// Confirms the groups that this node leads, which needs no ping.
    pub(crate) fn confirm_own(&self) {
        let now = Instant::now();
        for led in self.led_here() {
            self.led(self.node.id(), now, &led);
        }
    }

    /// Records a leader's report of one group.
    fn led(&self, leader: NodeId, asked: Instant, led: &proto::Led) {
        let (group, term) = (GroupId(led.group), led.term);
        let proven = asked
            .checked_sub(Duration::from_millis(led.since_quorum_ms))
            .unwrap_or(asked);
        self.node.leaders.confirm(group, leader, term, proven);
        let nodes = |ids: &[u64]| ids.iter().copied().map(NodeId).collect();
        let report = Report {
            leader,
            term,
            asked,
            members: magpie_raft::Members {
                voters: nodes(&led.voters),
                learners: nodes(&led.learners),
                is_joint: led.is_joint,
                joint: (!led.old_voters.is_empty())
                    .then(|| [nodes(&led.old_voters), nodes(&led.new_voters)]),
                index: 0,
            },
            lagging: nodes(&led.lagging),
            is_below_floor: led.is_below_floor,
        };
        self.peers.report(group, report);
    }

    /// Whether another node has reported that it leads a later term than the local replica has.
    pub(crate) fn is_replaced<M: magpie_state::StateMachine>(&self, group: &RaftGroup<M>) -> bool {
        let report = self.peers.report_of(group.group());
        report.is_some_and(|it| it.term > group.leadership().term)
    }

    /// Groups that this node leads with a live quorum.
    pub(crate) fn led_here(&self) -> Vec<proto::Led> {
        let groups = &self.node.groups;
        let within = self.node.config.quorum_lost_after;
        let control = groups
            .control()
            .and_then(|group| led_here(group, self.node.id(), within));
        let partitions = groups.partitions();
        let partitions = partitions
            .iter()
            // A new partition cannot route Will Messages until it is configured, so it is not reported before that.
            .filter(|(_, group)| group.with_state(|state| state.configured().is_some()))
            .filter_map(|(_, group)| {
                led_here(group, self.node.id(), within).map(|led| proto::Led {
                    is_below_floor: group.with_state(|it| it.version()) < Version::FLOOR,
                    ..led
                })
            });
        control.into_iter().chain(partitions).collect()
    }
}

fn led_here<M: magpie_state::StateMachine>(
    group: &RaftGroup<M>,
    this: NodeId,
    within: Duration,
) -> Option<proto::Led> {
    if !group.is_leader() {
        return None;
    }
    let members = group.members();
    let metrics = group.metrics();
    let is_alone = members.voters.len() == 1 && members.voters.contains(&this);
    let since_quorum = if is_alone {
        Duration::ZERO
    } else {
        metrics.since_quorum.filter(|since| *since <= within)?
    };
    let ids = |nodes: &std::collections::BTreeSet<NodeId>| nodes.iter().map(|id| id.0).collect();
    let lagging = members.all();
    let lagging = lagging.filter(|node| *node != this && !metrics.has_caught_up(*node));
    let [old_voters, new_voters] = members.joint.clone().unwrap_or_default();
    Some(proto::Led {
        group: group.group().0,
        term: metrics.term,
        since_quorum_ms: since_quorum.as_millis() as u64 + 1,
        voters: ids(&members.voters),
        learners: ids(&members.learners),
        is_joint: members.is_joint,
        old_voters: ids(&old_voters),
        new_voters: ids(&new_voters),
        lagging: lagging.map(|node| node.0).collect(),
        is_below_floor: false,
    })
}
