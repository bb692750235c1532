//! The gRPC service for members: pings, proposals and tunnels.

use magpie_rpc::Peer;
use magpie_state::NodeIncarnation;
use magpie_task::OpaqueArc;
use tonic::{Request, Response, Status, Streaming};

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

#[tonic::async_trait]
impl Calls for MembershipService {
    async fn ping(
        &self,
        request: Request<proto::PingRequest>,
    ) -> Result<Response<proto::PingReply>, Status> {
        let caller = caller_of(&request)?;
        self.node.channels.heard_from(caller.node);
        self.members.compare_secrets(caller.node, &request);
        let reply = self.pinger.answer_ping(caller, request.get_ref());
        Ok(Response::new(reply))
    }

    async fn probe(
        &self,
        _: Request<proto::ProbeRequest>,
    ) -> Result<Response<proto::ProbeReply>, Status> {
        Ok(Response::new(proto::ProbeReply {}))
    }

    async fn propose(
        &self,
        request: Request<proto::ProposeRequest>,
    ) -> Result<Response<proto::ProposeReply>, Status> {
        let command = request.into_inner().command;
        Ok(Response::new(self.control.propose_here(command).await))
    }

    async fn control_index(
        &self,
        request: Request<proto::ControlIndexRequest>,
    ) -> Result<Response<proto::ControlIndexReply>, Status> {
        // The index renews the caller's lease, which must end before it can be declared down.
        let config = &self.node.config;
        let heard = self.members.peers.heard(caller_of(&request)?);
        if heard.is_none_or(|at| at.elapsed() + config.lease() > config.down_after) {
            return Err(Status::unavailable("the caller does not answer pings"));
        }
        let index = self.control.read_index_here().await.unwrap_or(0);
        Ok(Response::new(proto::ControlIndexReply { index }))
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

fn caller_of<T>(request: &Request<T>) -> Result<NodeIncarnation, Status> {
    let Peer {
        node, incarnation, ..
    } = Peer::of(request)?;
    Ok(NodeIncarnation { node, incarnation })
}
