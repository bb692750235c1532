//! The `Partitions` service: the leader's end of streams, queries, and tails for nodes without a replica.
//!
//! On the path of a message, it receives a batch from another node's stream, validates it, proposes it, and returns the result once it is
//! applied. Deduplication is left to the state machine, and retries to the sender.

use std::pin::Pin;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures::Stream as FutureStream;
use futures::future::BoxFuture;
use futures::stream::{FuturesUnordered, StreamExt as _};
use magpie_archive::Sinks;
use magpie_control::{ControlGroup, Members};
use magpie_delivery::share;
use magpie_delivery::tail::Feeds;
use magpie_partitions::groups::Groups;
use magpie_partitions::query::{BATCH_QUERIES_MAX, Query, combine_results, partition_id};
use magpie_partitions::replica_task::Partition;
use magpie_partitions::stream::{Appended, check, propose_append};
use magpie_partitions::{Config, proto};
use magpie_raft::ProposeError;
use magpie_rpc::Peer;
use magpie_state::{NodeId, NodeIncarnation, PartitionId};
use prost::Message as _;
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tokio_util::sync::CancellationToken;
use tonic::{Request, Response, Status, Streaming};

/// Capacity of the response queue to one sender. It must exceed the sender's window.
const ANSWERS: usize = 64;

/// Serves other nodes' requests for the partitions that have a local replica.
#[derive(Clone)]
pub(crate) struct PartitionService {
    pub(crate) config: Arc<Config>,
    pub(crate) groups: Groups,
    pub(crate) feeds: Feeds,
    pub(crate) sinks: Sinks,
    /// Decides which incarnations are over.
    pub(crate) control: ControlGroup,
    /// Decides which nodes may send a partition's outbox.
    pub(crate) members: Members,
    pub(crate) stop: CancellationToken,
}

type Answers<T> = Pin<Box<dyn FutureStream<Item = Result<T, Status>> + Send>>;

/// Implements the service. Each listed call is a [`Query`], which the feature that serves it has declared; the items after them are taken as they are.
macro_rules! service {
    (queries { $($call:ident($request:ident) -> $reply:ident;)* } $($streams:tt)*) => {
        #[tonic::async_trait]
        impl proto::partitions_server::Partitions for PartitionService {
            $(async fn $call(&self, request: Request<proto::$request>) -> Result<Response<proto::$reply>, Status> {
                request.into_inner().answer(&self.groups).await.map(Response::new)
            })*
            $($streams)*
        }

        /// Serves a query of a batch, and returns the encoded reply.
        async fn serve_batched(groups: &Groups, method: &str, request: Bytes) -> Option<Bytes> {
            $(if method == stringify!($call) {
                let answering: BoxFuture<'_, _> = Box::pin(proto::$request::decode(request).ok()?.answer(groups));
                return Some(answering.await.ok()?.encode_to_vec().into());
            })*
            None
        }
    };
}

service! {
    queries {
        read_index(ReadIndexRequest) -> ReadIndexReply;
        retained(RetainedRequest) -> RetainedReply;
        topic_memberships(TopicMembershipsRequest) -> TopicMembershipsReply;
        changed_chats(ChangedChatsRequest) -> ChangedChatsReply;
        unreleased(UnreleasedRequest) -> UnreleasedReply;
        needed(NeededRequest) -> NeededReply;
        fetch(FetchRequest) -> FetchReply;
        queued_copies(QueuedCopiesRequest) -> QueuedCopiesReply;
        give_up_files(GiveUpFilesRequest) -> GiveUpFilesReply;
        history_read(HistoryReadRequest) -> HistoryReadReply;
        history_copy(HistoryCopyRequest) -> HistoryCopyReply;
        history_export(HistoryExportRequest) -> HistoryExportReply;
        history_fill(HistoryFillRequest) -> HistoryFillReply;
        history_status(HistoryStatusRequest) -> HistoryStatusReply;
        first_attempt(FirstAttemptRequest) -> FirstAttemptReply;
        copies(CopiesRequest) -> CopiesReply;
        scheduled(ScheduledRequest) -> ScheduledReply;
        sink_status(SinkStatusRequest) -> SinkStatusReply;
        skip_message(SkipMessageRequest) -> SkipMessageReply;
        erasure_record(ErasureRecordRequest) -> ErasureRecordReply;
        erasure_status(ErasureStatusRequest) -> ErasureStatusReply;
        weigh(WeighRequest) -> WeighReply;
        subscribed(SubscribedRequest) -> SubscribedReply;
        r#await(AwaitRequest) -> AwaitReply;
        recipients(RecipientsRequest) -> RecipientsReply;
    }

    type AppendStream = Answers<proto::AppendAnswer>;
    type BatchStream = Answers<proto::BatchResult>;
    type TailStream = Answers<proto::TailChunk>;
    type DealtStream = Answers<proto::DealtChunk>;

    async fn sink_skips(&self, _: Request<proto::SinkSkipsRequest>) -> Result<Response<proto::SinkSkipsReply>, Status> {
        Ok(Response::new(self.sinks.skips.report()))
    }

    async fn batch(&self, request: Request<proto::BatchRequest>) -> Result<Response<Self::BatchStream>, Status> {
        let queries = request.into_inner().queries;
        if queries.len() > BATCH_QUERIES_MAX {
            return Err(Status::invalid_argument("too many queries"));
        }
        let results = (0..).zip(queries).map(|(number, query)| {
            let (groups, within) = (self.groups.clone(), Duration::from_millis(query.within_ms.into()));
            async move {
                let reply = tokio::time::timeout(within, serve_batched(&groups, &query.method, query.request)).await;
                proto::BatchResult { number, reply: reply.ok().flatten(), others: Vec::new() }
            }
        });
        let results = FuturesUnordered::from_iter(results);
        Ok(Response::new(combine_results(results).map(Ok).boxed()))
    }

    async fn append(
        &self,
        request: Request<Streaming<proto::AppendBatch>>,
    ) -> Result<Response<Self::AppendStream>, Status> {
        let stream = sender_of(&request)?;
        let (answers, answered) = mpsc::channel(ANSWERS);
        magpie_task::spawn(
            self.clone()
                .take_batches(stream, request.into_inner(), answers),
        );
        Ok(Response::new(Box::pin(ReceiverStream::new(answered))))
    }

    async fn dealt(
        &self,
        request: Request<proto::DealtRequest>,
    ) -> Result<Response<Self::DealtStream>, Status> {
        let reader = sender_of(&request)?;
        let proto::DealtRequest { partition, after } = request.into_inner();
        let partition = partition_id(partition)?;
        let group = self.replica(partition)?;
        let chunks = share::serve_assignments(group, Arc::clone(&self.config), reader, after, self.stop.clone());
        Ok(Response::new(Box::pin(ReceiverStream::new(chunks))))
    }

    async fn tail(
        &self,
        request: Request<Streaming<proto::TailRequest>>,
    ) -> Result<Response<Self::TailStream>, Status> {
        let mut requests = request.into_inner();
        let first = requests
            .message()
            .await?
            .ok_or_else(|| Status::invalid_argument("the call has no request"))?;
        let partition = partition_id(first.partition)?;
        let group = self.replica(partition)?;
        let chunks = self
            .feeds
            .serve(partition, group, first, requests, self.stop.clone());
        Ok(Response::new(Box::pin(ReceiverStream::new(chunks))))
    }
}

impl PartitionService {
    /// Proposes one sender's batches in order, until either side closes the call.
    async fn take_batches(
        self,
        stream: NodeIncarnation,
        mut batches: Streaming<proto::AppendBatch>,
        answers: mpsc::Sender<Result<proto::AppendAnswer, Status>>,
    ) {
        let Ok(Some(hello)) = batches.message().await else {
            return;
        };
        let Ok(partition) = partition_id(hello.partition) else {
            return;
        };
        let stream = match hello.outbox_of {
            None => stream,
            Some(source) => match self.outbox_of(source, stream.node) {
                Some(outbox) => outbox,
                None => {
                    let refusal =
                        Status::permission_denied("the sender does not host that partition");
                    let _ = answers.send(Err(refusal)).await;
                    return;
                }
            },
        };
        let Some(group) = self.groups.partition(partition) else {
            let _ = answers.send(Err(not_here(partition))).await;
            return;
        };
        let index = self.groups.any_index(partition);
        loop {
            let batch = tokio::select! {
                () = self.stop.cancelled() => return,
                batch = batches.message() => match batch {
                    Ok(Some(batch)) => batch,
                    Ok(None) | Err(_) => return,
                },
            };
            if !stream.is_outbox() && self.control.has_ended(stream) {
                // Another partition may already have reassigned this incarnation's sessions, so none of its batches may commit any more.
                return;
            }
            if let Err(error) = check(stream, &batch) {
                tracing::error!(node = %stream.node, %partition, %error, "refused an invalid batch from another node");
                let refusal = Status::invalid_argument(error.to_string());
                let _ = answers.send(Err(refusal)).await;
                return;
            }
            let (seq, answers) = (batch.seq, answers.clone());
            propose_append(&group, index.as_deref(), stream, batch, move |outcome| {
                let answer = match outcome {
                    Ok(Appended {
                        index,
                        answer,
                        last_words,
                    }) => proto::AppendAnswer {
                        seq,
                        answer: answer.encode(),
                        leader: 0,
                        last_words: last_words.into_iter().map(Into::into).collect(),
                        index,
                    },
                    Err(ProposeError::NotLeader { leader }) => proto::AppendAnswer {
                        seq,
                        leader: leader.map_or(0, |leader| leader.0),
                        ..Default::default()
                    },
                    // The sender will resend the batch, here or elsewhere. The partition drops duplicates.
                    Err(_) => proto::AppendAnswer {
                        seq,
                        ..Default::default()
                    },
                };
                // The queue holds a whole window. Only a sender that exceeds its window loses responses.
                let _ = answers.try_send(Ok(answer));
            })
            .await;
        }
    }

    fn replica(&self, partition: PartitionId) -> Result<Partition, Status> {
        let group = self.groups.partition(partition);
        group.ok_or_else(|| not_here(partition))
    }

    /// The stream identity of a partition's outbox, if `sender` may lead that partition.
    fn outbox_of(&self, source: u32, sender: NodeId) -> Option<NodeIncarnation> {
        let source = partition_id(source).ok()?;
        self.members
            .may_lead(source, sender)
            .then(|| NodeIncarnation::outbox(source))
    }
}

/// The incarnation of the calling node, which the RPC guard has checked.
fn sender_of<T>(request: &Request<T>) -> Result<NodeIncarnation, Status> {
    let peer = Peer::of(request)?;
    Ok(NodeIncarnation {
        node: peer.node,
        incarnation: peer.incarnation,
    })
}

fn not_here(partition: PartitionId) -> Status {
    Status::failed_precondition(format!("no local replica of partition {partition}"))
}
