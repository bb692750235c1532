//! The handlers of the calls between members: pings, read indexes and tunnels.

use std::future::ready;
use std::sync::Arc;

use magpie_rpc::{Incoming, Peer, Replies};
use magpie_task::OpaqueArc;
use tokio_util::sync::WaitForCancellationFutureOwned;
use tonic::{Extensions, Request, Status};

use crate::group::ControlGroup;
use crate::members::relay::Relays;
use crate::members::{Members, tunnel};
use crate::ping::Pinger;
use crate::proto;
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
        self.pinger.answer_ping(peer.id(), ping)
    }

    async fn answer_control_index(&self, peer: Peer) -> Result<proto::ControlIndexReply, Status> {
        // The index renews the caller's lease, which must end before it can be declared down.
        let config = &self.node.config;
        let heard = self.members.peers.heard(peer.id());
        if heard.is_none_or(|at| at.elapsed() + config.lease() > config.down_after) {
            return Err(Status::unavailable(
                "the leader renews a lease only after a recent ping reply, which a node that has just started or paused has yet to send",
            ));
        }
        let index = self.control.read_index_here().await.unwrap_or(0);
        Ok(proto::ControlIndexReply { index })
    }

    fn stopped(&self) -> WaitForCancellationFutureOwned {
        self.node.stop.clone().cancelled_owned()
    }
    pub(crate) async fn ping(
        &self,
        request: Request<proto::PingRequest>,
    ) -> Result<proto::PingReply, Status> {
        Ok(self.answer_ping(Peer::of(&request)?, &request, request.get_ref()))
    }

    pub(crate) async fn stream_ping(
        &self,
        request: Request<Incoming<proto::PingRequest>>,
    ) -> Result<Replies<proto::PingReply>, Status> {
        let this = self.clone();
        let call = Request::from_parts(request.metadata().clone(), Extensions::new(), ());
        let answer = move |peer, ping| ready(Ok(this.answer_ping(peer, &call, &ping)));
        self.node.guard.answer_each(request, self.stopped(), answer)
    }

    pub(crate) async fn stream_probe(
        &self,
        request: Request<Incoming<proto::ProbeRequest>>,
    ) -> Result<Replies<proto::ProbeReply>, Status> {
        let answer = |_, _| ready(Ok(proto::ProbeReply {}));
        self.node.guard.answer_each(request, self.stopped(), answer)
    }

    pub(crate) async fn stream_control_index(
        &self,
        request: Request<Incoming<proto::ControlIndexRequest>>,
    ) -> Result<Replies<proto::ControlIndexReply>, Status> {
        let this = Arc::new(self.clone());
        let answer = move |peer, _| {
            let this = Arc::clone(&this);
            async move { this.answer_control_index(peer).await }
        };
        self.node.guard.answer_each(request, self.stopped(), answer)
    }

    pub(crate) async fn relay(
        &self,
        request: Request<Incoming<proto::RelayFrame>>,
    ) -> Result<tunnel::Frames, Status> {
        self.relays.carry(request.into_inner()).await
    }
}
