//! Pings every member periodically, to learn whether it is alive and which groups it leads.

use std::pin::pin;
use std::time::Duration;

use magpie_failpoint::wall_ms;
use magpie_raft::{GroupId, Members, RaftGroup};
use magpie_rpc::Purpose;
use magpie_state::control::Zones;
use magpie_state::{Incarnation, NodeId, NodeIncarnation};
use tokio::time::{Instant, timeout};
use tonic::Code;

use super::ControlPlane;
use super::load::Load;
use super::peers::{Answer, Report};
use super::proto;
use super::proto::membership_client::MembershipClient;
use super::versions::SupportedVersions;
use crate::Readiness;
use crate::interface::group_ids::{CONTROL, group_of};

/// The longest ping interval while the node is not ready.
const NOT_READY_PING_EVERY: Duration = Duration::from_millis(100);

impl ControlPlane {
    /// Pings all members until the node stops.
    pub(super) async fn ping_all(self) {
        loop {
            self.confirm_own();
            self.inner
                .peers
                .begin_round(self.inner.config.quorum_lost_after);
            for (node, _) in self.addresses() {
                if node != self.node() && self.inner.peers.begin(node) {
                    magpie_task::spawn(self.clone().ping(node));
                }
            }
            let usual = self.inner.config.heartbeat * 2;
            let is_ready = *self.inner.readiness.borrow() == Readiness::Ready;
            let pause = if is_ready {
                usual
            } else {
                usual.min(NOT_READY_PING_EVERY)
            };
            tokio::select! {
                () = self.inner.stop.cancelled() => return,
                () = magpie_task::tick(pause) => {}
            }
        }
    }

    /// Sends one ping. The reply counts as evidence only for the time at which the ping was sent.
    async fn ping(self, node: NodeId) {
        let asked = Instant::now();
        let channel = self.inner.channels.to(node, Purpose::Control);
        let mut client = MembershipClient::new(channel);
        let call = client.ping(proto::PingRequest {});
        let mut call = pin!(timeout(self.inner.config.quorum_lost_after, call));
        let outcome = match timeout(self.ping_late_after(), &mut call).await {
            Ok(outcome) => outcome,
            Err(_) => {
                // A member that was already slow is busy, and probes would add to its load.
                if self.inner.peers.was_prompt(node, self.ping_late_after()) {
                    self.doubt_route(node);
                }
                call.await
            }
        };
        let answer = match outcome {
            Ok(Ok(reply)) => Some(self.learn(node, asked, &reply.into_inner())),
            Ok(Err(status)) if status.code() == Code::PermissionDenied => {
                // The peer considers this incarnation ended. A new announcement lets the control group decide.
                self.inner.incarnation_rejected.notify_one();
                None
            }
            Ok(Err(status)) if status.code() == Code::Unauthenticated => {
                self.inner.secret_check.refused_by(node);
                None
            }
            Ok(Err(status)) if status.code() == Code::FailedPrecondition => {
                // During formation, this may be the right node, which has not learned of the cluster yet.
                if self.state(|state| state.cluster().is_some()) {
                    self.inner.channels.mistaken(node);
                }
                None
            }
            Ok(Err(_)) | Err(_) => {
                self.doubt_route(node);
                None
            }
        };
        self.inner.peers.answered(node, answer);
    }

    /// Confirms the groups that `node` leads, from its reply to a ping.
    pub(super) fn learn_leaders(&self, node: NodeId, asked: Instant, reply: &proto::PingReply) {
        for led in &reply.led {
            self.led(node, asked, led);
        }
    }

    fn learn(&self, node: NodeId, asked: Instant, reply: &proto::PingReply) -> Answer {
        self.learn_leaders(node, asked, reply);
        let here_ms = wall_ms() as i64 - (asked.elapsed().as_millis() / 2) as i64;
        Answer {
            asked,
            received: Instant::now(),
            id: NodeIncarnation {
                node,
                incarnation: Incarnation {
                    counter: reply.counter,
                    nonce: reply.nonce,
                },
            },
            clock_ahead_ms: reply.wall_ms as i64 - here_ms,
            hosted: reply.hosted.iter().copied().map(GroupId).collect(),
            is_draining: reply.is_draining,
            load: reply.load.map_or_else(Load::default, Load::from),
            supported_versions: SupportedVersions::of(
                reply.newest,
                reply.confirmed,
                &reply.release,
            ),
            digests: reply.digests.iter().map(read_digest).collect(),
            build: reply.build.clone(),
            zone: Zones::is_name(&reply.zone).then(|| reply.zone.clone()),
            former: None,
        }
    }

    /// Confirms the groups that this node leads, which needs no ping.
    fn confirm_own(&self) {
        let now = Instant::now();
        for led in self.led_here() {
            self.led(self.node(), now, &led);
        }
    }

    /// Records a leader's report of one group.
    fn led(&self, leader: NodeId, asked: Instant, led: &proto::Led) {
        let (group, term) = (GroupId(led.group), led.term);
        let proven = asked
            .checked_sub(Duration::from_millis(led.since_quorum_ms))
            .unwrap_or(asked);
        self.inner.leaders.confirm(group, leader, term, proven);
        let nodes = |ids: &[u64]| ids.iter().copied().map(NodeId).collect();
        let report = Report {
            leader,
            term,
            asked,
            members: Members {
                voters: nodes(&led.voters),
                learners: nodes(&led.learners),
                is_joint: led.is_joint,
                index: 0,
            },
            lagging: nodes(&led.lagging),
        };
        self.inner.peers.report(group, report);
    }

    /// Builds the reply to another member's ping.
    pub(super) fn answer_ping(&self) -> proto::PingReply {
        let incarnation = self.inner.identity.incarnation;
        let groups = &self.inner.groups;
        let partitions = groups.partitions();
        let digests = self.inner.compared.digests().into_iter();
        let digests = digests.map(|(partition, digest)| proto::Digest {
            group: group_of(partition).0,
            index: digest.index,
            value: digest.value,
        });
        let control = groups.control().map(|_| CONTROL.0);
        let partitions = partitions
            .iter()
            .map(|(partition, _)| group_of(*partition).0);
        let supported_versions = self.supported_versions();
        proto::PingReply {
            counter: incarnation.counter,
            nonce: incarnation.nonce,
            wall_ms: wall_ms(),
            led: self.led_here(),
            hosted: control.into_iter().chain(partitions).collect(),
            is_draining: self.is_draining(),
            load: Some(self.own_load().into()),
            newest: supported_versions.newest.0,
            confirmed: supported_versions.confirmed,
            release: supported_versions.release,
            digests: digests.collect(),
            build: self.inner.config.build.clone(),
            zone: self.inner.config.zone.clone().unwrap_or_default(),
        }
    }

    /// Groups that this node leads with a live quorum.
    fn led_here(&self) -> Vec<proto::Led> {
        let groups = &self.inner.groups;
        let within = self.inner.config.quorum_lost_after;
        let control = groups
            .control()
            .and_then(|group| led_here(group, self.node(), within));
        let partitions = groups.partitions();
        let partitions = partitions
            .iter()
            // A new partition cannot route Will Messages until it is configured, so it is not reported before that.
            .filter(|(_, group)| group.with_state(|state| state.configured().is_some()))
            .filter_map(|(_, group)| led_here(group, self.node(), within));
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
    Some(proto::Led {
        group: group.group().0,
        term: metrics.term,
        since_quorum_ms: since_quorum.as_millis() as u64 + 1,
        voters: ids(&members.voters),
        learners: ids(&members.learners),
        is_joint: members.is_joint,
        lagging: lagging.map(|node| node.0).collect(),
    })
}

fn read_digest(told: &proto::Digest) -> (GroupId, (u64, u64)) {
    (GroupId(told.group), (told.index, told.value))
}
