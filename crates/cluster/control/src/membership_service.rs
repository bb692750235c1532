//! The gRPC service for members: pings, proposals and tunnels.

use std::future::ready;
use std::sync::Arc;

use magpie_rpc::{Peer, Replies};
use magpie_state::NodeIncarnation;
use magpie_task::OpaqueArc;
use tokio_util::sync::WaitForCancellationFutureOwned;
use tonic::{Extensions, Request, Response, Status, Streaming};

use crate::group::ControlGroup;
use crate::members::relay::Relays;
use crate::members::{Members, tunnel};
use crate::ping::Pinger;
use crate::proto;
use crate::proto::membership_server::Membership as Calls;
use crate::this_node::ThisNode;

/// Serves the other members.
#[derive(Clone)]
pub(crate) struct MembershipService {
    pub(crate) node: OpaqueArc<ThisNode>,
    pub(crate) control: ControlGroup,
    pub(crate) members: Members,
    pub(crate) relays: Relays,
    pub(crate) pinger: Pinger,
}

impl MembershipService {
    /// `call` has the metadata with which the ping, or its stream, has arrived.
    fn answer_ping<T>(
        &self,
        peer: Peer,
        call: &Request<T>,
        ping: &proto::PingRequest,
    ) -> proto::PingReply {
        self.node.channels.heard_from(peer.node);
        self.members.compare_secrets(peer.node, call);
        self.pinger.answer_ping(incarnation_of(peer), ping)
    }

    async fn answer_control_index(&self, peer: Peer) -> Result<proto::ControlIndexReply, Status> {
        // The index renews the caller's lease, which must end before it can be declared down.
        let config = &self.node.config;
        let heard = self.members.peers.heard(incarnation_of(peer));
        if heard.is_none_or(|at| at.elapsed() + config.lease() > config.down_after) {
            return Err(Status::unavailable("the caller does not answer pings"));
        }
        let index = self.control.read_index_here().await.unwrap_or(0);
        Ok(proto::ControlIndexReply { index })
    }

    fn stopped(&self) -> WaitForCancellationFutureOwned {
        self.node.stop.clone().cancelled_owned()
    }
}

#[tonic::async_trait]
impl Calls for MembershipService {
    async fn ping(
        &self,
        request: Request<proto::PingRequest>,
    ) -> Result<Response<proto::PingReply>, Status> {
        let reply = self.answer_ping(Peer::of(&request)?, &request, request.get_ref());
        Ok(Response::new(reply))
    }

    type StreamPingStream = Replies<proto::PingReply>;

    async fn stream_ping(
        &self,
        request: Request<Streaming<proto::PingRequest>>,
    ) -> Result<Response<Self::StreamPingStream>, Status> {
        let this = self.clone();
        let call = Request::from_parts(request.metadata().clone(), Extensions::new(), ());
        let answer = move |peer, ping| ready(Ok(this.answer_ping(peer, &call, &ping)));
        self.node.guard.answer_each(request, self.stopped(), answer)
    }

    type StreamProbeStream = Replies<proto::ProbeReply>;

    async fn stream_probe(
        &self,
        request: Request<Streaming<proto::ProbeRequest>>,
    ) -> Result<Response<Self::StreamProbeStream>, Status> {
        let answer = |_, _| ready(Ok(proto::ProbeReply {}));
        self.node.guard.answer_each(request, self.stopped(), answer)
    }

    async fn propose(
        &self,
        request: Request<proto::ProposeRequest>,
    ) -> Result<Response<proto::ProposeReply>, Status> {
        let command = request.into_inner().command;
        Ok(Response::new(self.control.propose_here(command).await))
    }

    type StreamControlIndexStream = Replies<proto::ControlIndexReply>;

    async fn stream_control_index(
        &self,
        request: Request<Streaming<proto::ControlIndexRequest>>,
    ) -> Result<Response<Self::StreamControlIndexStream>, Status> {
        let this = Arc::new(self.clone());
        let answer = move |peer, _| {
            let this = Arc::clone(&this);
            async move { this.answer_control_index(peer).await }
        };
        self.node.guard.answer_each(request, self.stopped(), answer)
    }

    type RelayStream = tunnel::Frames;

    async fn relay(
        &self,
        request: Request<Streaming<proto::RelayFrame>>,
    ) -> Result<Response<tunnel::Frames>, Status> {
        self.relays
            .carry(request.into_inner())
            .await
            .map(Response::new)
    }
}

const fn incarnation_of(peer: Peer) -> NodeIncarnation {
    NodeIncarnation {
        node: peer.node,
        incarnation: peer.incarnation,
    }
}
