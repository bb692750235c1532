//! Pings every member periodically, to learn whether it is alive and which groups it leads.

use std::pin::pin;
use std::time::Duration;

use magpie_partitions::Readiness;
use magpie_partitions::interface::group_ids::{CONTROL, group_of};
use magpie_raft::GroupId;
use magpie_rpc::Purpose;
use magpie_state::control::Zones;
use magpie_state::{Incarnation, NodeId, NodeIncarnation, Version};
use magpie_task::OpaqueArc;
use tokio::time::{Instant, timeout};
use tonic::Code;

use crate::formation::announce::Announcer;
use crate::formats::Formats;
use crate::group::ControlGroup;
use crate::health::{Health, outages};
use crate::members::delays::millis;
use crate::members::load::{Load, Loads};
use crate::members::peers::{Answer, SupportedVersions};
use crate::members::relay::Relays;
use crate::members::trials::PADDING;
use crate::members::{Members, history_copies, holdings};
use crate::placement::consistency_check::ConsistencyChecker;
use crate::proto;
use crate::this_node::ThisNode;

/// The longest ping interval while the node is not ready.
const NOT_READY_PING_EVERY: Duration = Duration::from_millis(100);

/// Sends and answers pings, which carry what each part reports to the other nodes.
#[derive(Clone)]
pub(crate) struct Pinger {
    pub(crate) node: OpaqueArc<ThisNode>,
    pub(crate) control: ControlGroup,
    pub(crate) members: Members,
    pub(crate) relays: Relays,
    pub(crate) loads: Loads,
    pub(crate) formats: Formats,
    pub(crate) checker: ConsistencyChecker,
    pub(crate) announcer: Announcer,
    pub(crate) health: Health,
}

impl Pinger {
    /// Pings all members until the node stops.
    pub(crate) async fn ping_all(self) {
        loop {
            self.members.confirm_own();
            self.members.pings.close_unused();
            self.health.disk.review_replicas(&self.members);
            self.members
                .peers
                .begin_round(self.node.config.quorum_lost_after);
            for node in self.review_contacts() {
                if self.members.peers.begin(node) {
                    magpie_task::spawn(self.clone().ping(node));
                }
            }
            let usual = self.node.config.heartbeat * 2;
            let is_ready = *self.health.readiness.borrow() == Readiness::Ready;
            let pause = if is_ready || self.node.config.is_standby {
                usual
            } else {
                usual.min(NOT_READY_PING_EVERY)
            };
            tokio::select! {
                () = self.node.stop.cancelled() => return,
                () = magpie_task::tick(pause) => {}
            }
        }
    }

    /// Passes the results of the earlier rounds on to Raft, and returns the members to ping.
    fn review_contacts(&self) -> Vec<NodeId> {
        let peers = &self.members.peers;
        let all = self.members.addresses().into_iter().map(|(node, _)| node);
        let others = Vec::from_iter(all.filter(|node| *node != self.node.id()));
        let asks_since = peers.asks_since(self.node.config.quorum_lost_after);
        peers.with_contacts(|it| it.begin_round(&others, asks_since, Instant::now()));
        self.announcer.registry.set_reach(self.members.reach());
        others
    }

    /// Records that a ping has reached `node`, whose Raft calls are then accepted at once.
    fn record_reply(&self, node: NodeId, unheard: Duration) {
        let peers = &self.members.peers;
        let was_lost = peers.with_contacts(|it| it.handle_reply(node, unheard, Instant::now()));
        if was_lost {
            self.announcer.registry.set_reach(self.members.reach());
        }
    }

    /// Sends one ping. The reply counts as evidence only for the time at which the ping was sent.
    async fn ping(self, node: NodeId) {
        let asked = Instant::now();
        let channel = || self.node.channels.to(node, Purpose::Control);
        let request = proto::PingRequest {
            hears_callee: self.members.hears(node),
            ..Default::default()
        };
        let call = self.members.pings.call(node, request, channel);
        let mut call = pin!(timeout(self.node.config.quorum_lost_after, call));
        let outcome = match timeout(self.relays.ping_late_after(), &mut call).await {
            Ok(outcome) => outcome,
            Err(_) => {
                // A member that was already slow is busy, and probes would add to its load.
                if self
                    .members
                    .peers
                    .was_prompt(node, self.relays.ping_late_after())
                {
                    self.relays.doubt_route(node);
                }
                call.await
            }
        };
        let answer = match outcome {
            Ok(Ok(reply)) => Some(self.learn(node, asked, &reply)),
            Ok(Err(error)) if error.code() == Some(Code::PermissionDenied) => {
                // The peer considers this incarnation ended. A new announcement lets the control group decide.
                self.announcer.incarnation_rejected.notify_one();
                self.record_reply(node, Duration::ZERO);
                None
            }
            Ok(Err(error)) if error.code() == Some(Code::Unauthenticated) => {
                self.members.peers.refused_by(node);
                None
            }
            Ok(Err(error)) if error.code() == Some(Code::FailedPrecondition) => {
                // During formation, this may be the right node, which has not learned of the cluster yet.
                if self.control.state(|state| state.cluster().is_some()) {
                    self.node.channels.mistaken(node);
                }
                None
            }
            Ok(Err(_)) | Err(_) => {
                self.relays.doubt_route(node);
                None
            }
        };
        if let Some(answer) = &answer {
            self.members.measure_ping(answer.id, asked);
            // A node that stops does not wait long for its withdrawal to commit.
            let service = self.control.service_of(answer.id);
            let is_leaving =
                (answer.is_draining || service.is_withdrawn) && service.set_aside.is_none();
            let peers = &self.members.peers;
            peers.with_restarts(|it| it.set_leaving(answer.id, is_leaving));
        }
        let is_disk_short = answer.as_ref().is_some_and(|it| it.is_disk_short);
        self.members.peers.answered(node, answer);
        // Publishers would take more of that disk until the next round.
        if is_disk_short {
            self.health.disk.review_replicas(&self.members);
        }
    }

    fn learn(&self, node: NodeId, asked: Instant, reply: &proto::PingReply) -> Answer {
        self.members.learn_leaders(node, asked, reply);
        self.health.time.learn(node, asked.elapsed(), reply);
        let unheard = Duration::from_millis(reply.caller_unheard_ms.into());
        self.record_reply(node, unheard);
        // The member's own ping may just be on its way.
        let config = &self.node.config;
        let one_way = unheard.saturating_sub(config.quorum_lost_after);
        Answer {
            asked,
            mutual: asked
                .checked_sub(one_way.min(config.down_after))
                .unwrap_or(self.node.started),
            received: Instant::now(),
            id: NodeIncarnation {
                node,
                incarnation: Incarnation {
                    counter: reply.counter,
                    nonce: reply.nonce,
                },
            },
            hosted: reply.hosted.iter().copied().map(GroupId).collect(),
            is_draining: reply.is_draining,
            is_returning: reply.is_returning,
            is_recovering: reply.is_recovering,
            load: reply.load.map_or_else(Load::default, Load::from),
            supported_versions: SupportedVersions {
                newest: Version(reply.newest),
                confirmed: reply.confirmed,
                release: reply.release.clone(),
                fits_budget: reply.fits_budget,
            },
            digests: reply.digests.iter().map(read_digest).collect(),
            build: reply.build.clone(),
            zone: Zones::is_name(&reply.zone).then(|| reply.zone.clone()),
            vitals: reply.vitals.clone().unwrap_or_default(),
            control_applied: reply.control_applied,
            pending_partitions: reply.pending_partitions.clone(),
            is_caller_set_aside: reply.is_caller_set_aside,
            holes: history_copies::decode(reply.history.iter().flat_map(|it| &it.replicas)),
            capacity: reply.capacity.as_ref().map(holdings::decode),
            is_scrub_due: reply.is_scrub_due,
            is_disk_short: reply.is_disk_short,
            standby: reply.standby.clone(),
            former: None,
        }
    }

    /// Builds the reply to another member's ping.
    pub(crate) fn answer_ping(
        &self,
        caller: NodeIncarnation,
        request: &proto::PingRequest,
    ) -> proto::PingReply {
        let peers = &self.members.peers;
        let hears = request.hears_callee;
        let unheard = peers.with_contacts(|it| it.handle_call(caller.node, hears, Instant::now()));
        let control_applied = *self.control.applied().borrow();
        let incarnation = self.node.identity.incarnation;
        let groups = &self.node.groups;
        let partitions = groups.partitions();
        let digests = self.checker.compared.digests().into_iter();
        let digests = digests.map(|(partition, digest)| proto::Digest {
            group: group_of(partition).0,
            index: digest.index,
            value: digest.value,
        });
        let control = groups.control().map(|_| CONTROL.0);
        let partitions = partitions
            .iter()
            .map(|(partition, _)| group_of(*partition).0);
        let supported_versions = self.formats.supported_versions();
        let (wall_ms, clocks) = self.health.time.report();
        proto::PingReply {
            counter: incarnation.counter,
            nonce: incarnation.nonce,
            wall_ms,
            clocks: Some(clocks),
            led: self.members.led_here(),
            hosted: control.into_iter().chain(partitions).collect(),
            is_draining: self.health.is_draining(),
            is_recovering: self
                .announcer
                .registry
                .is_recovering_except(&self.members.unavailable_groups()),
            load: Some(self.loads.own_load().into()),
            newest: supported_versions.newest.0,
            confirmed: supported_versions.confirmed,
            release: supported_versions.release,
            fits_budget: supported_versions.fits_budget,
            digests: digests.collect(),
            build: self.node.config.build.clone(),
            zone: self.node.config.zone.clone().unwrap_or_default(),
            vitals: Some(self.members.vitals()),
            control_applied,
            pending_partitions: outages::pending(&self.checker.partitions),
            is_caller_set_aside: self.control.service_of(caller).set_aside.is_some(),
            padding: PADDING.slice(..request.padding.len().min(PADDING.len())),
            caller_unheard_ms: millis(unheard),
            is_returning: self.health.is_returning(),
            history: Some(self.members.history_copies()),
            capacity: self.members.holdings.encode(),
            // This is read after the replicas, because it is set before one of them stops.
            is_scrub_due: self.members.holdings.is_scrub_due(),
            is_disk_short: self.health.disk.is_short(),
            standby: self.members.standby_report(),
        }
    }
}

fn read_digest(told: &proto::Digest) -> (GroupId, (u64, u64)) {
    (GroupId(told.group), (told.index, told.value))
}
