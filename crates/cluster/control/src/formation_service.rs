//! The handlers for nodes that form a cluster, join it or announce themselves. Their guard checks only the cluster secret.

use magpie_partitions::Readiness;
use magpie_rpc::{Peer, Purpose};
use magpie_state::control::{ControlAnswer, ControlCommand, Member, MemberState};
use magpie_state::{Incarnation, NodeId, Version};
use magpie_task::OpaqueArc;
use tonic::{Request, Status};

use crate::formation::Formation;
use crate::formation::announce::Announcer;
use crate::formation::foreign_seeds::SeedCheck;
use crate::group::ControlGroup;
use crate::group::proposals::reply_of;
use crate::health::Health;
use crate::identity_file::Founding;
use crate::members::Members;
use crate::members::hello::hello;
use crate::members::relay::Relays;
use crate::placement::removal::Removal;
use crate::proto;
use crate::proto::{from_json, to_json};
use crate::this_node::ThisNode;

/// Serves nodes that may not be members yet.
#[derive(Clone)]
pub(crate) struct FormationService {
    pub(crate) node: OpaqueArc<ThisNode>,
    pub(crate) control: ControlGroup,
    pub(crate) members: Members,
    pub(crate) relays: Relays,
    pub(crate) formation: Formation,
    pub(crate) announcer: Announcer,
    pub(crate) seed_check: SeedCheck,
    pub(crate) removal: Removal,
    pub(crate) health: Health,
}

impl FormationService {
    /// Rejects a caller from another cluster, or from none.
    fn same_cluster<T>(&self, request: &Request<T>) -> Result<Peer, Status> {
        let peer = Peer::of(request)?;
        if peer.cluster.is_none() || peer.cluster != self.node.identity.cluster() {
            return Err(Status::failed_precondition("not the same cluster"));
        }
        Ok(peer)
    }

    /// Decodes the caller's member record, and checks that it matches the caller's identity.
    fn caller_member<T>(&self, request: &Request<T>, member: &[u8]) -> Result<Member, Status> {
        let peer = Peer::of(request)?;
        let member: Member = from_json(member)?;
        if (peer.node, peer.incarnation) == (member.id, member.incarnation) {
            Ok(member)
        } else {
            Err(Status::invalid_argument(
                "the member record does not match the caller",
            ))
        }
    }

    /// Validates an announcement, and returns the member with its previous incarnation.
    fn announced_by(
        &self,
        request: Request<proto::AnnounceRequest>,
    ) -> Result<(Member, Incarnation), Status> {
        let peer = self.same_cluster(&request)?;
        // Two copies of one directory may each lead a cluster, and neither may fence or supersede the other.
        if peer.node == self.node.id() && peer.incarnation != self.node.local().incarnation {
            return Err(Status::failed_precondition("this node has the caller's id"));
        }
        // A seed may be another name of this node. The announcement must reach a node that calls back.
        if peer.node == self.node.id() {
            return Err(Status::unavailable("this node is the caller"));
        }
        let version = self.control.state(|state| state.version());
        if peer.newest < version {
            return Err(Status::failed_precondition(version.refuses(peer.newest)));
        }
        let member = self.caller_member(&request, &request.get_ref().member)?;
        self.members.meet(&member);
        let request = request.into_inner();
        let previous = Incarnation {
            counter: request.previous_counter,
            nonce: request.previous_nonce,
        };
        Ok((member, previous))
    }

    /// Fences a caller whose predecessor still answers: it runs on a clone of that data directory.
    /// Fails while that is unknown, which ends when the predecessor's last ping reply is too old.
    async fn refuse_clone(&self, caller: &Member) -> Result<Option<ControlAnswer>, Status> {
        let known = self
            .control
            .state(|state| state.members().get(&caller.id).cloned());
        let age = self.node.config.quorum_lost_after;
        let Some(original) = known.filter(|it| {
            it.incarnation != caller.incarnation
                && self.members.peers.is_running(it.node_incarnation(), age)
        }) else {
            return Ok(None);
        };
        // After a quick restart, the channel may still pause between its dials.
        self.node.channels.heard_from(original.id);
        let channel = self.node.channels.to(original.id, Purpose::Control);
        let reply = hello(&self.node.config, &original.cluster_addr, &channel, None).await;
        let reply = reply.map_err(|_| Status::unavailable("the previous process may still run"))?;
        let newest = original.incarnation;
        Ok((reply.member.incarnation == newest).then_some(ControlAnswer::Fenced { newest }))
    }

    /// Fails if the caller is a new incarnation that this node cannot call. The cluster would wait
    /// for it until it is declared down, and again after each restart.
    async fn dial_back(&self, caller: &Member, previous: Incarnation) -> Result<(), Status> {
        let id = caller.node_incarnation();
        let is_new = self.control.state(|state| {
            let known = state.members().get(&id.node);
            known.is_some_and(|it| it.incarnation != id.incarnation)
                && state.check_announce(id, previous) == ControlAnswer::Done
        });
        if is_new && !self.relays.dial_back(id.node).await {
            // After `Refused`, the caller would not try the next member.
            return Err(Status::unavailable("this node cannot reach the caller"));
        }
        Ok(())
    }

    /// The member that a joining node replaces: one that had the same address and is gone. The address alone does not prove that, because
    /// the member may have moved and not announced it yet. The error says why the joining node must wait.
    async fn replaced_by(&self, newcomer: &Member) -> Result<Option<NodeId>, String> {
        let Some(holder) = self.holder_of(newcomer) else {
            return Ok(None);
        };
        let id = holder.id;
        let name = &holder.name;
        let address = &holder.cluster_addr;
        if holder.state == MemberState::Up {
            return Err(format!(
                "member {id} has the same address, {address}, and is not declared down yet"
            ));
        }
        let grace = self.node.config.down_after;
        let announced = *self.announcer.announced.borrow();
        // When all nodes restart at once, the last one may take a while.
        if announced.is_none_or(|since| since.elapsed() < grace) {
            return Err(format!(
                "member {id} ({name}) had the same address, {address}, and is given time to come back under another one"
            ));
        }
        if let Some(now) = self.members.find(id).await {
            return Err(format!(
                "member {id} ({name}) had the same address, {address}; it is at {now} now, and has not told the cluster yet"
            ));
        }
        // A replacement is final. An empty data directory may only mean that the member's volume is not mounted.
        if let Some(partition) = self.removal.leaderless_partition_on(id) {
            return Err(format!(
                "member {id} ({name}) had the same address, {address}, and partition {partition} has no leader and may need its replica: start this \
                 node with the data directory of that member, or start the other nodes of that partition"
            ));
        }
        if let Some(partition) = self.removal.unreplicated_data_on(id).await {
            return Err(format!(
                "member {id} ({name}) had the same address, {address}, and may have the only copy of some queued messages, history or sink backlog of partition {partition}: start \
                 this node with the data directory of that member, or give it up with `magpie ctl remove {id} --force`"
            ));
        }
        if self.holder_of(newcomer) == Some(holder) {
            Ok(Some(id))
        } else {
            Err(format!("member {id} has just come back"))
        }
    }

    /// Another member with this address.
    fn holder_of(&self, newcomer: &Member) -> Option<Member> {
        self.control.state(|state| {
            let mut members = state.members().values();
            members
                .find(|member| {
                    member.cluster_addr == newcomer.cluster_addr && member.id != newcomer.id
                })
                .cloned()
        })
    }

    pub(crate) async fn hello(
        &self,
        request: Request<proto::HelloRequest>,
    ) -> Result<proto::HelloReply, Status> {
        let cluster = self.node.file.cluster();
        let peer = Peer::of(&request)?;
        self.seed_check.handle_caller(&peer);
        let is_member = self.same_cluster(&request).is_ok();
        if is_member && !request.get_ref().member.is_empty() {
            self.members
                .meet(&self.caller_member(&request, &request.get_ref().member)?);
        }
        let founding = self.node.file.founding();
        Ok(proto::HelloReply {
            member: to_json(&self.node.member()).into(),
            seeds: self.node.seeds(),
            cluster: cluster
                .map(|cluster| cluster.to_string())
                .unwrap_or_default(),
            founding: founding
                .map(|founding| founding.to_bytes())
                .unwrap_or_default()
                .into(),
            newest: self.node.newest().0,
            replaced: self
                .control
                .state(|it| it.replaced().iter().map(ToString::to_string).collect()),
            places: if is_member {
                self.members.places()
            } else {
                Vec::new()
            },
            is_ready: Some(*self.health.readiness.borrow() == Readiness::Ready),
            required_cluster: self.node.config.cluster_id.clone().unwrap_or_default(),
            is_caller_unknown: self.node.has_control()
                && self
                    .control
                    .state(|state| !state.members().contains_key(&peer.node)),
        })
    }

    pub(crate) async fn found(
        &self,
        request: proto::FoundRequest,
    ) -> Result<proto::FoundReply, Status> {
        let founding = Founding::from_bytes(&request.founding)
            .map_err(|error| Status::invalid_argument(error.to_string()))?;
        if request.seeds != self.node.seeds() {
            return Err(Status::failed_precondition("another list of seeds"));
        }
        self.formation
            .take_on_founding(founding)
            .await
            .map_err(Status::failed_precondition)?;
        Ok(proto::FoundReply {})
    }

    pub(crate) async fn join(
        &self,
        request: Request<proto::JoinRequest>,
    ) -> Result<proto::JoinReply, Status> {
        let member: Member = from_json(&request.get_ref().member)?;
        let Peer { node, newest, .. } = Peer::of(&request)?;
        if node != member.id {
            return Err(Status::invalid_argument(
                "the joining member does not match the caller",
            ));
        }
        let Some(cluster) = self.node.identity.cluster() else {
            return Err(Status::failed_precondition(
                "this node belongs to no cluster yet",
            ));
        };
        let refused = |refused: String| {
            let reply = proto::JoinReply {
                refused,
                ..Default::default()
            };
            Ok(reply)
        };
        let (version, raise) = self.control.state(|state| (state.version(), state.raise()));
        // A new member that cannot read the target format would block the upgrade forever.
        let wanted = raise.map_or(version, |raise| raise.to);
        if newest < wanted {
            return refused(wanted.refuses(newest));
        }
        let replaces = match self.replaced_by(&member).await {
            Ok(replaces) => replaces,
            Err(why) => return refused(why),
        };
        if let Some(why) = self
            .control
            .state(|state| state.join_refusal(&member, replaces))
        {
            return refused(why);
        }
        let join = ControlCommand::Join {
            member,
            replaces,
            // Data format 1 has no such field.
            newest: if version.is_first() {
                Version::FIRST
            } else {
                newest
            },
        };
        match self.control.propose(join).await {
            // Down: the reply to its first request was lost, so it is a member. Its announcement then makes it restart.
            Ok((index, answer @ (ControlAnswer::Done | ControlAnswer::Down))) => {
                magpie_failpoint::case!(
                    "a node that is down repeats its join",
                    matches!(answer, ControlAnswer::Down)
                );
                self.control.wait_applied(index).await;
                let addresses = self.members.addresses().into_iter();
                Ok(proto::JoinReply {
                    cluster: cluster.to_string(),
                    refused: String::new(),
                    version: self.control.state(|state| state.version()).0,
                    addresses: addresses
                        .map(|(node, address)| proto::Address {
                            node: node.0,
                            address,
                        })
                        .collect(),
                })
            }
            Ok((_, ControlAnswer::Refused(why))) => refused(why),
            Ok((_, ControlAnswer::Left)) => refused(String::from(
                "this node was removed from the cluster; start it with an empty data directory",
            )),
            Ok((_, answer)) => refused(format!("{answer:?}")),
            Err(error) => Err(Status::unavailable(error.to_string())),
        }
    }

    pub(crate) async fn announce(
        &self,
        request: Request<proto::AnnounceRequest>,
    ) -> Result<proto::ProposeReply, Status> {
        let (member, previous) = self.announced_by(request)?;
        if let Some(refusal) = self.refuse_clone(&member).await? {
            return Ok(reply_of(0, &refusal));
        }
        self.dial_back(&member, previous).await?;
        let command = ControlCommand::Announce { member, previous };
        match self.control.propose(command).await {
            Ok((index, answer)) => Ok(reply_of(index, &answer)),
            Err(error) => Err(Status::unavailable(error.to_string())),
        }
    }

    pub(crate) async fn judge(
        &self,
        request: Request<proto::JudgeRequest>,
    ) -> Result<proto::ProposeReply, Status> {
        let request = request.map(|it| proto::AnnounceRequest {
            member: it.member,
            previous_counter: it.previous_counter,
            previous_nonce: it.previous_nonce,
        });
        let (member, previous) = self.announced_by(request)?;
        if let Some(refusal) = self.refuse_clone(&member).await? {
            return Ok(reply_of(0, &refusal));
        }
        let id = member.node_incarnation();
        let answer = self.control.state(|state| match state.cluster() {
            Some(_) => state.check_announce(id, previous),
            // This node has no control state yet, and so no objection.
            None => ControlAnswer::Done,
        });
        Ok(reply_of(0, &answer))
    }
}
