//! A mock member: it grants every vote, confirms every heartbeat, and hands its append streams to the test.

use futures::TryStreamExt as _;
use futures::stream::BoxStream;
use magpie_state::NodeId;
use tokio::net::TcpListener;
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tonic::service::Routes;
use tonic::{Request, Response, Status, Streaming};

use super::harness::Node;
use crate::proto::raft_server::{Raft, RaftServer};
use crate::proto::{
    AppendReply, AppendRequest, HeartbeatResult, HeartbeatsReply, HeartbeatsRequest, SnapshotPart,
    SnapshotReply, TransferReply, TransferRequest, VoteReply, VoteRequest,
};

pub(super) const PEER: NodeId = NodeId(9);

type Reply<T> = Result<Response<T>, Status>;
/// The requests of an append stream, and the sender of its replies.
type Opened = (
    Streaming<AppendRequest>,
    mpsc::Sender<Result<AppendReply, Status>>,
);

/// Starts the mock as [`PEER`] in the node's directory.
pub(super) fn start(node: &Node) -> mpsc::Receiver<Opened> {
    let (opened, streams) = mpsc::channel(8);
    node.block_on(async {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap().to_string();
        node.channels.directory().set(PEER, address);
        let services = Routes::new(RaftServer::new(Peer { opened }));
        magpie_task::spawn(magpie_rpc::serve(
            listener.into(),
            None,
            magpie_rpc::Handlers::new(&node.guard, services).into(),
            Default::default(),
        ));
    });
    streams
}

fn accept(heartbeat: AppendRequest) -> AppendReply {
    AppendReply {
        matched: heartbeat.prev,
        ..AppendReply::default()
    }
}

struct Peer {
    opened: mpsc::Sender<Opened>,
}

#[tonic::async_trait]
impl Raft for Peer {
    type StreamAppendStream = ReceiverStream<Result<AppendReply, Status>>;

    async fn stream_append(
        &self,
        request: Request<Streaming<AppendRequest>>,
    ) -> Reply<Self::StreamAppendStream> {
        let (reply, replies) = mpsc::channel(8);
        let _ = self.opened.send((request.into_inner(), reply)).await;
        Ok(Response::new(replies.into()))
    }

    async fn append(&self, request: Request<AppendRequest>) -> Reply<AppendReply> {
        Ok(Response::new(accept(request.into_inner())))
    }

    type StreamHeartbeatsStream = BoxStream<'static, Result<HeartbeatsReply, Status>>;

    async fn stream_heartbeats(
        &self,
        request: Request<Streaming<HeartbeatsRequest>>,
    ) -> Reply<Self::StreamHeartbeatsStream> {
        let replies = request.into_inner().map_ok(|batch| {
            let results = batch.heartbeats.into_iter().map(|it| HeartbeatResult {
                reply: it.request.map(accept),
            });
            HeartbeatsReply {
                results: results.collect(),
                ..HeartbeatsReply::default()
            }
        });
        Ok(Response::new(Box::pin(replies)))
    }

    async fn vote(&self, request: Request<VoteRequest>) -> Reply<VoteReply> {
        Ok(Response::new(VoteReply {
            vote: request.into_inner().vote,
            granted: true,
            last_log: None,
        }))
    }

    async fn pre_vote(&self, request: Request<VoteRequest>) -> Reply<VoteReply> {
        self.vote(request).await
    }

    async fn transfer_leader(&self, _: Request<TransferRequest>) -> Reply<TransferReply> {
        Err(Status::unimplemented("a mock"))
    }

    async fn snapshot(&self, _: Request<Streaming<SnapshotPart>>) -> Reply<SnapshotReply> {
        Err(Status::unimplemented("a mock"))
    }
}
