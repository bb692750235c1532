//! The gRPC servers of the control plane: formation for any node that has the cluster secret, pings and proposals for members.

use magpie_rpc::{MESSAGE_BYTES_MAX, MemberGuard, Peer, StrangerGuard};
use magpie_state::control::{ControlAnswer, ControlCommand, Member, MemberState};
use magpie_state::{ClusterId, Incarnation, NodeId, Version};
use tonic::service::interceptor::InterceptedService;
use tonic::{Request, Response, Status, Streaming};

use super::ControlPlane;
use super::forward::reply_of;
use super::proto::formation_server::{Formation, FormationServer};
use super::proto::membership_server::{Membership as Calls, MembershipServer};
use super::{proto, tunnel};
use crate::Readiness;
use crate::control::identity_file::Founding;

/// The service for forming and joining nodes. Its guard checks only the secret.
pub(crate) type FormationService = InterceptedService<FormationServer<ControlPlane>, StrangerGuard>;
/// The service for members.
pub(crate) type MembersService = InterceptedService<MembershipServer<ControlPlane>, MemberGuard>;

impl ControlPlane {
    /// The gRPC services.
    pub(crate) fn services(&self) -> (FormationService, MembersService) {
        let formation = FormationServer::new(self.clone());
        let members = MembershipServer::new(self.clone())
            .max_decoding_message_size(MESSAGE_BYTES_MAX)
            .max_encoding_message_size(MESSAGE_BYTES_MAX);
        (
            InterceptedService::new(formation, self.inner.guard.strangers()),
            InterceptedService::new(members, self.inner.guard.members()),
        )
    }

    /// Rejects a caller from another cluster, or from none.
    fn same_cluster<T>(&self, request: &Request<T>) -> Result<Peer, Status> {
        let peer = Peer::of(request)?;
        if peer.cluster.is_none() || peer.cluster != self.inner.identity.cluster() {
            return Err(Status::failed_precondition("not the same cluster"));
        }
        Ok(peer)
    }

    /// Decodes the caller's member record, and checks that it matches the caller's identity.
    fn caller_member<T>(&self, request: &Request<T>, member: &[u8]) -> Result<Member, Status> {
        let peer = Peer::of(request)?;
        let member: Member = from_json(member)?;
        match (peer.node, peer.incarnation) == (member.id, member.incarnation) {
            true => Ok(member),
            false => Err(Status::invalid_argument(
                "the member record does not match the caller",
            )),
        }
    }

    /// Validates an announcement, and returns the member with its previous incarnation.
    fn announced_by(
        &self,
        request: Request<proto::AnnounceRequest>,
    ) -> Result<(Member, Incarnation), Status> {
        let peer = self.same_cluster(&request)?;
        // Two copies of one directory may each lead a cluster, and neither may fence or supersede the other.
        if peer.node == self.node() && peer.incarnation != self.local().incarnation {
            return Err(Status::failed_precondition("this node has the caller's id"));
        }
        let version = self.state(|state| state.version());
        if peer.newest < version {
            return Err(Status::failed_precondition(version.refuses(peer.newest)));
        }
        let member = self.caller_member(&request, &request.get_ref().member)?;
        self.meet(&member);
        let request = request.into_inner();
        let previous = Incarnation {
            counter: request.previous_counter,
            nonce: request.previous_nonce,
        };
        Ok((member, previous))
    }

    /// The member that a joining node replaces: one that had the same address and is gone. The address alone does not prove that, because
    /// the member may have moved and not announced it yet. The error says why the joining node must wait.
    async fn replaced_by(&self, newcomer: &Member) -> Result<Option<NodeId>, String> {
        let Some(holder) = self.holder_of(newcomer) else {
            return Ok(None);
        };
        let (id, name, address) = (holder.id, &holder.name, &holder.cluster_addr);
        if holder.state == MemberState::Up {
            return Err(format!(
                "member {id} has the same address, {address}, and is not declared down yet"
            ));
        }
        let grace = self.inner.config.down_after;
        let announced = *self.inner.announced.borrow();
        // When all nodes restart at once, the last one may take a while.
        if announced.is_none_or(|since| since.elapsed() < grace) {
            return Err(format!(
                "member {id} ({name}) had the same address, {address}, and is given time to come back under another one"
            ));
        }
        if let Some(now) = self.find(id).await {
            return Err(format!(
                "member {id} ({name}) had the same address, {address}; it is at {now} now, and has not told the cluster yet"
            ));
        }
        // A replacement is final. An empty data directory may only mean that the member's volume is not mounted.
        if let Some(partition) = self.leaderless_partition_on(id) {
            return Err(format!(
                "member {id} ({name}) had the same address, {address}, and partition {partition} has no leader and may need its replica: start this \
                 node with the data directory of that member, or start the other nodes of that partition"
            ));
        }
        if let Some(partition) = self.unreplicated_history_on(id).await {
            return Err(format!(
                "member {id} ({name}) had the same address, {address}, and may have the only copy of some history or sink backlog of partition {partition}: start \
                 this node with the data directory of that member, or give it up with `magpie ctl remove {id} --force`"
            ));
        }
        match self.holder_of(newcomer) == Some(holder) {
            true => Ok(Some(id)),
            false => Err(format!("member {id} has just come back")),
        }
    }

    /// Another member with this address.
    fn holder_of(&self, newcomer: &Member) -> Option<Member> {
        self.state(|state| {
            let mut members = state.members().values();
            members
                .find(|member| {
                    member.cluster_addr == newcomer.cluster_addr && member.id != newcomer.id
                })
                .cloned()
        })
    }
}

#[tonic::async_trait]
impl Formation for ControlPlane {
    async fn hello(
        &self,
        request: Request<proto::HelloRequest>,
    ) -> Result<Response<proto::HelloReply>, Status> {
        let cluster = self.inner.file.cluster();
        let peer = Peer::of(&request)?;
        self.handle_caller(&peer);
        let is_member = self.same_cluster(&request).is_ok();
        if is_member && !request.get_ref().member.is_empty() {
            self.meet(&self.caller_member(&request, &request.get_ref().member)?);
        }
        let founding = self.inner.file.founding();
        Ok(Response::new(proto::HelloReply {
            member: to_json(&self.member()).into(),
            seeds: self.seeds(),
            cluster: cluster
                .map(|cluster| cluster.to_string())
                .unwrap_or_default(),
            founding: founding
                .map(|founding| founding.to_bytes())
                .unwrap_or_default()
                .into(),
            newest: self.newest().0,
            replaced: self.state(|it| it.replaced().iter().map(ToString::to_string).collect()),
            places: match is_member {
                true => self.places(),
                false => Vec::new(),
            },
            is_ready: Some(*self.inner.readiness.borrow() == Readiness::Ready),
            required_cluster: self.inner.config.cluster_id.clone().unwrap_or_default(),
            is_caller_unknown: self.has_control()
                && self.state(|state| !state.members().contains_key(&peer.node)),
        }))
    }

    async fn found(
        &self,
        request: Request<proto::FoundRequest>,
    ) -> Result<Response<proto::FoundReply>, Status> {
        let request = request.into_inner();
        let founding = Founding::from_bytes(&request.founding)
            .map_err(|error| Status::invalid_argument(error.to_string()))?;
        if request.seeds != self.seeds() {
            return Err(Status::failed_precondition("another list of seeds"));
        }
        self.take_on_founding(founding)
            .await
            .map_err(Status::failed_precondition)?;
        Ok(Response::new(proto::FoundReply {}))
    }

    async fn join(
        &self,
        request: Request<proto::JoinRequest>,
    ) -> Result<Response<proto::JoinReply>, Status> {
        let member: Member = from_json(&request.get_ref().member)?;
        let peer = request.extensions().get::<Peer>().copied();
        if peer.map(|peer| peer.node) != Some(member.id) {
            return Err(Status::invalid_argument(
                "the joining member does not match the caller",
            ));
        }
        let Some(cluster) = self.inner.identity.cluster() else {
            return Err(Status::failed_precondition(
                "this node belongs to no cluster yet",
            ));
        };
        let refused = |refused: String| {
            let reply = proto::JoinReply {
                refused,
                ..Default::default()
            };
            Ok(Response::new(reply))
        };
        let (version, raise) = self.state(|state| (state.version(), state.raise()));
        let newest = peer.map_or(Version::FIRST, |peer| peer.newest);
        // A new member that cannot read the target format would block the upgrade forever.
        let wanted = raise.map_or(version, |raise| raise.to);
        if newest < wanted {
            return refused(wanted.refuses(newest));
        }
        let replaces = match self.replaced_by(&member).await {
            Ok(replaces) => replaces,
            Err(why) => return refused(why),
        };
        if let Some(why) = self.state(|state| state.join_refusal(&member, replaces)) {
            return refused(why);
        }
        let join = ControlCommand::Join {
            member,
            replaces,
            // Data format 1 has no such field.
            newest: match version.is_first() {
                true => Version::FIRST,
                false => newest,
            },
        };
        match Self::propose(self, join).await {
            // Down: the reply to its first request was lost, so it is a member. Its announcement then makes it restart.
            Ok((index, ControlAnswer::Done | ControlAnswer::Down)) => {
                self.wait_applied(index).await;
                let addresses = self.addresses().into_iter();
                Ok(Response::new(proto::JoinReply {
                    cluster: cluster.to_string(),
                    refused: String::new(),
                    version: self.state(|state| state.version()).0,
                    addresses: addresses
                        .map(|(node, address)| proto::Address {
                            node: node.0,
                            address,
                        })
                        .collect(),
                }))
            }
            Ok((_, ControlAnswer::Refused(why))) => refused(why),
            Ok((_, ControlAnswer::Left)) => refused(String::from(
                "this node was removed from the cluster; start it with an empty data directory",
            )),
            Ok((_, answer)) => refused(format!("{answer:?}")),
            Err(error) => Err(Status::unavailable(error.to_string())),
        }
    }

    async fn announce(
        &self,
        request: Request<proto::AnnounceRequest>,
    ) -> Result<Response<proto::ProposeReply>, Status> {
        let (member, previous) = self.announced_by(request)?;
        let command = ControlCommand::Announce { member, previous };
        match Self::propose(self, command).await {
            Ok((index, answer)) => Ok(Response::new(reply_of(index, &answer))),
            Err(error) => Err(Status::unavailable(error.to_string())),
        }
    }

    async fn judge(
        &self,
        request: Request<proto::AnnounceRequest>,
    ) -> Result<Response<proto::ProposeReply>, Status> {
        let (member, previous) = self.announced_by(request)?;
        let id = member.node_incarnation();
        let answer = self.state(|state| match state.cluster() {
            Some(_) => state.check_announce(id, previous),
            // This node has no control state yet, and so no objection.
            None => ControlAnswer::Done,
        });
        Ok(Response::new(reply_of(0, &answer)))
    }
}

#[tonic::async_trait]
impl Calls for ControlPlane {
    async fn ping(
        &self,
        request: Request<proto::PingRequest>,
    ) -> Result<Response<proto::PingReply>, Status> {
        let node = Peer::of(&request)?.node;
        self.inner.channels.heard_from(node);
        self.compare_secrets(node, &request);
        Ok(Response::new(self.answer_ping()))
    }

    async fn propose(
        &self,
        request: Request<proto::ProposeRequest>,
    ) -> Result<Response<proto::ProposeReply>, Status> {
        let command = request.into_inner().command;
        Ok(Response::new(self.propose_here(command).await))
    }

    async fn control_index(
        &self,
        _: Request<proto::ControlIndexRequest>,
    ) -> Result<Response<proto::ControlIndexReply>, Status> {
        let index = self.read_index_here().await.unwrap_or(0);
        Ok(Response::new(proto::ControlIndexReply { index }))
    }

    type RelayStream = tunnel::Frames;

    async fn relay(
        &self,
        request: Request<Streaming<proto::RelayFrame>>,
    ) -> Result<Response<tunnel::Frames>, Status> {
        self.carry(request.into_inner()).await.map(Response::new)
    }
}

pub(super) fn to_json(value: &impl serde::Serialize) -> Vec<u8> {
    serde_json::to_vec(value).expect("plain data always has a JSON form")
}

pub(super) fn from_json<T: serde::de::DeserializeOwned>(bytes: &[u8]) -> Result<T, Status> {
    serde_json::from_slice(bytes).map_err(|error| Status::invalid_argument(error.to_string()))
}

/// The reverse of a cluster's `Display`.
pub(super) fn cluster_of(hex: &str) -> Option<ClusterId> {
    u128::from_str_radix(hex, 16).ok().map(ClusterId)
}
