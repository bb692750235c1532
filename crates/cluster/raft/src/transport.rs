//! The client side of the Raft RPCs: openraft's network traits, implemented with gRPC.
//!
//! Entries are pipelined on one stream per follower. Heartbeats and votes have a separate connection, and snapshots use a
//! third, so that bulk traffic cannot delay an election or a heartbeat. `magpie_rpc` handles addresses and connections, and `service` is
//! the receiving side.

use std::collections::VecDeque;
use std::sync::Arc;
use std::task::Poll;
use std::time::Duration;

use futures::future::BoxFuture;
use futures::stream::{self, BoxStream, Stream, StreamExt as _};
use magpie_rpc::{Channels, MESSAGE_BYTES_MAX, PeerChannel, Purpose};
use magpie_state::{LogExcerpt, NodeId};
use magpie_storage::GroupId;
use openraft::alias::SnapshotOf;
use openraft::errors::{RPCError, ReplicationClosed, StreamingError, Unreachable};
use openraft::network::{
    Backoff, NetBackoff, NetSnapshot, NetStreamAppend, NetTransferLeader, NetVote, RPCOption,
    RaftNetworkFactory,
};
use openraft::raft::{
    AppendEntriesRequest, AppendResult, SnapshotResponse, TransferLeaderRequest,
    TransferLeaderResponse, VoteRequest, VoteResponse,
};
use openraft::{LogIdOptionExt as _, OptionalSend};
use parking_lot::Mutex;
use tokio::time::Instant;
use tokio_util::sync::{CancellationToken, DropGuard};
use tonic::metadata::{Ascii, MetadataValue};
use tonic::{Request, Response, Status, Streaming};

use super::commit_notices::{Awaited, only_awaited};
use super::config::Config;
use super::entry::{Types, Vote};
use super::heartbeats::{Follower, Heartbeats};
use super::proto::raft_client::RaftClient;
use super::proto::{AppendReply, AppendRequest};
use super::rollback::ReplicaGuard;
use super::snapshot::{self, SnapshotBody};
use super::wire;
use super::wire::Client;

/// Metadata key of the group id, a decimal number.
pub(super) const GROUP: &str = "magpie-group";

/// The longest backoff between attempts to reach a member.
const BACKOFF_MAX: Duration = Duration::from_millis(400);

/// Creates the state machine's [`LogExcerpt`]; each snapshot needs a new one.
type NewExcerpt = fn() -> Box<dyn LogExcerpt>;

/// Creates the clients with which one group calls its other members.
pub(super) struct Transport {
    group: GroupId,
    channels: Channels,
    heartbeats: Arc<Heartbeats>,
    guard: Arc<ReplicaGuard>,
    config: Arc<Config>,
    excerpt: NewExcerpt,
    awaited: Awaited,
}

impl Transport {
    pub(super) fn new(
        group: GroupId,
        channels: Channels,
        heartbeats: Arc<Heartbeats>,
        guard: Arc<ReplicaGuard>,
        config: Arc<Config>,
        excerpt: NewExcerpt,
        awaited: Awaited,
    ) -> Self {
        Self {
            group,
            channels,
            heartbeats,
            guard,
            config,
            excerpt,
            awaited,
        }
    }

    fn member_client(&self, target: u64, purpose: Purpose) -> MemberClient {
        let channel = self.channels.to(NodeId(target), purpose);
        MemberClient {
            client: RaftClient::new(channel.clone())
                .max_decoding_message_size(MESSAGE_BYTES_MAX)
                .max_encoding_message_size(MESSAGE_BYTES_MAX),
            control: RaftClient::new(self.channels.to(NodeId(target), Purpose::Control)),
            group: MetadataValue::from(self.group.0),
            follower: (purpose == Purpose::Control)
                .then(|| (self.heartbeats.follower(self.group.0, target), channel)),
            guard: Arc::clone(&self.guard),
            config: Arc::clone(&self.config),
            failures: 0,
            excerpt: self.excerpt,
            target: NodeId(target),
            awaited: self.awaited.clone(),
        }
    }
}

impl RaftNetworkFactory<Types> for Transport {
    type Network = MemberClient;

    async fn new_client(&mut self, target: u64, _: &()) -> MemberClient {
        self.member_client(target, Purpose::Log)
    }

    async fn new_heartbeat_client(&mut self, target: u64, _: &()) -> MemberClient {
        self.member_client(target, Purpose::Control)
    }

    async fn new_snapshot_client(&mut self, target: u64, _: &()) -> MemberClient {
        self.member_client(target, Purpose::Snapshot)
    }
}

/// A client for one member and one [`Purpose`].
pub(super) struct MemberClient {
    client: Client,
    /// The client for all unary calls, regardless of the purpose.
    control: Client,
    group: MetadataValue<Ascii>,
    /// Set if this client sends heartbeats, which have their own streams on this channel.
    follower: Option<(Follower, PeerChannel)>,
    guard: Arc<ReplicaGuard>,
    config: Arc<Config>,
    /// The number of consecutive failures to open an append stream.
    failures: u32,
    excerpt: NewExcerpt,
    target: NodeId,
    awaited: Awaited,
}

impl MemberClient {
    fn request<T>(&self, message: T) -> Request<T> {
        let mut request = Request::new(message);
        request.metadata_mut().insert(GROUP, self.group.clone());
        request
    }

    async fn heartbeat(&self, mut request: AppendRequest) -> Result<AppendReply, RPCError<Types>> {
        request.needed_from = Some(self.guard.store.needed_from().get());
        if let Some((follower, channel)) = &self.follower
            && let Some(reply) = follower
                .send(channel, &request, self.config.call_within)
                .await
        {
            return reply.map_err(unreachable);
        }
        let call = async |mut client: Client, request| client.append(request).await;
        self.call(request, call).await
    }

    /// Makes a unary call on the control connection, with a timeout.
    async fn call<T, R>(
        &self,
        message: T,
        call: impl AsyncFnOnce(Client, Request<T>) -> Result<Response<R>, Status>,
    ) -> Result<R, RPCError<Types>> {
        let within = self.config.call_within;
        let mut request = self.request(message);
        request.set_timeout(within);
        tokio::time::timeout(within, call(self.control.clone(), request))
            .await
            .unwrap_or_else(|_| Err(Status::deadline_exceeded("the request timed out")))
            .map(Response::into_inner)
            .map_err(unreachable)
    }
}

/// The backoff after `failures` earlier failures in a row.
fn backoff_after(failures: u32) -> Duration {
    magpie_task::Backoff::Prompt.after(failures, BACKOFF_MAX)
}

fn unreachable(status: Status) -> RPCError<Types> {
    RPCError::Unreachable(Unreachable::new(&status))
}

type AppendResults<'s> = BoxStream<'s, Result<AppendResult<Types>, RPCError<Types>>>;

impl NetStreamAppend<Types> for MemberClient {
    fn stream_append<'s, S>(
        &'s mut self,
        input: S,
        _: RPCOption,
    ) -> BoxFuture<'s, Result<AppendResults<'s>, RPCError<Types>>>
    where
        S: Stream<Item = AppendEntriesRequest<Types>> + OptionalSend + Unpin + 'static,
    {
        if self.follower.is_some() {
            // openraft sends each heartbeat as a stream of one request, for which a unary call is enough.
            // It sends no other heartbeat until this one has ended, so a lost reply must be given up well within the lease.
            // openraft's own deadline of one interval would fail every heartbeat on a slower link.
            let this = &*self;
            let within = self.config.call_within;
            let results = input.then(move |request| async move {
                let reply = tokio::time::timeout(within, this.heartbeat(wire::append(request)))
                    .await
                    .map_err(|_| {
                        unreachable(Status::deadline_exceeded("the heartbeat timed out"))
                    })??;
                wire::to_append_result(reply).map_err(unreachable)
            });
            return Box::pin(async { Ok(results.boxed()) });
        }
        // The connection's task keeps polling the requests after openraft has dropped the replies, so end both together. openraft 0.10.2
        // also does this (ADR 2).
        let ended = CancellationToken::new();
        let input = only_awaited(input, self.target, self.awaited.clone());
        let input = input.take_until(ended.clone().cancelled_owned());
        let ended = ended.drop_guard();
        let unanswered = Unanswered::default();
        let request = self.request(requests(
            input,
            Arc::clone(&self.guard),
            Arc::clone(&unanswered),
        ));
        Box::pin(async move {
            let within = self.config.append_within;
            let opened = tokio::time::timeout(within, self.client.stream_append(request))
                .await
                .unwrap_or_else(|_| Err(Status::deadline_exceeded("the request timed out")));
            match opened {
                Ok(replies) => {
                    self.failures = 0;
                    Ok(append_results(replies.into_inner(), unanswered, ended, within).boxed())
                }
                Err(status) => {
                    // openraft backs off inside the request stream, which is not polled without a connection. Without this delay, it would
                    // retry in a busy loop.
                    tokio::time::sleep(backoff_after(self.failures)).await;
                    self.failures += 1;
                    Err(unreachable(status))
                }
            }
        })
    }
}

type Unanswered = Arc<Mutex<Pending>>;

/// The replies that an append stream still waits for.
#[derive(Default)]
struct Pending {
    /// The number of entries in each request that has no reply yet, oldest first.
    requests: VecDeque<usize>,
    /// Whether the requests have ended, so that the follower must end the replies. openraft waits for that without a timeout.
    has_ended: bool,
}

/// Encodes the requests of an append stream, and records each in `unanswered`.
///
/// A read of purged entries would begin at a later entry, which the follower would store under the wrong index. openraft 0.10.2 delays
/// purges for its readers, and this is a second check (ADR 2). Such a request ends the stream and stays unanswered, so that openraft sees
/// an error and restarts replication.
fn requests(
    input: impl Stream<Item = AppendEntriesRequest<Types>>,
    guard: Arc<ReplicaGuard>,
    unanswered: Unanswered,
) -> impl Stream<Item = AppendRequest> {
    let log = guard.store.clone();
    let pending = Arc::clone(&unanswered);
    let end = stream::poll_fn(move |_| {
        pending.lock().has_ended = true;
        Poll::Ready(None)
    });
    input
        .inspect(move |request| unanswered.lock().requests.push_back(request.entries.len()))
        .enumerate()
        .take_while(move |(number, request)| {
            // A stream that only reports the commit index has one empty request, which may name any entry.
            let is_report = *number == 0 && request.entries.is_empty();
            std::future::ready(is_report || request.prev_log_id.next_index() >= log.range().start)
        })
        .map(move |(number, request)| AppendRequest {
            lineage: (number == 0).then(|| guard.lineage.lock().clone()),
            ..wire::append(request)
        })
        .chain(end)
}

/// Decodes the replies of an append stream. Fails if a reply or the end of the stream is due and does not arrive for `within`, because a
/// dead connection can look open.
fn append_results(
    replies: Streaming<AppendReply>,
    unanswered: Unanswered,
    ended: DropGuard,
    within: Duration,
) -> impl Stream<Item = Result<AppendResult<Types>, RPCError<Types>>> + Send {
    struct State {
        replies: Streaming<AppendReply>,
        unanswered: Unanswered,
        /// Ends the request stream when the reply stream is dropped.
        _ended: DropGuard,
        /// When a check first found requests pending, with no reply since.
        waiting: Option<Instant>,
        check: tokio::time::Interval,
        is_over: bool,
    }
    let state = State {
        replies,
        unanswered,
        _ended: ended,
        waiting: None,
        check: magpie_task::ticks(within / 5),
        is_over: false,
    };
    stream::unfold(state, move |mut state| async move {
        if state.is_over {
            return None;
        }
        let status = loop {
            tokio::select! {
                biased;
                reply = state.replies.message() => match reply {
                    Ok(Some(reply)) => {
                        state.waiting = None;
                        let is_next_empty = {
                            let mut unanswered = state.unanswered.lock();
                            unanswered.requests.pop_front();
                            unanswered.requests.front() == Some(&0)
                        };
                        match wire::to_append_result(reply) {
                            // The next request ends at the same entry, and this older reply must not confirm a read for it. openraft
                            // 0.10.2 also ensures that (ADR 2). Skip it: the next reply reports the same entry.
                            Ok(Ok(_)) if is_next_empty => {}
                            Ok(result) => return Some((Ok(result), state)),
                            Err(status) => break status,
                        }
                    }
                    // The follower closed the stream with requests pending. Report an error, so that openraft backs off.
                    Ok(None) if !state.unanswered.lock().requests.is_empty() => {
                        break Status::unavailable("the follower closed the append stream");
                    }
                    Ok(None) => return None,
                    Err(status) => break status,
                },
                now = state.check.tick() => {
                    let has_pending = {
                        let pending = state.unanswered.lock();
                        pending.has_ended || !pending.requests.is_empty()
                    };
                    let since = *state.waiting.get_or_insert(now);
                    if !has_pending {
                        state.waiting = None;
                    } else if now - since >= within {
                        break Status::deadline_exceeded("the follower stopped acknowledging entries");
                    }
                }
            }
        };
        state.is_over = true;
        Some((Err(unreachable(status)), state))
    })
}

impl NetVote<Types> for MemberClient {
    async fn vote(
        &mut self,
        request: VoteRequest<Types>,
        _: RPCOption,
    ) -> Result<VoteResponse<Types>, RPCError<Types>> {
        self.guard.check_candidate(&request).map_err(unreachable)?;
        let call = async |mut client: Client, request| client.vote(request).await;
        let reply = self.call(wire::vote_request(&request), call).await?;
        wire::to_vote_reply(reply).map_err(unreachable)
    }

    async fn pre_vote(
        &mut self,
        request: VoteRequest<Types>,
        _: RPCOption,
    ) -> Result<VoteResponse<Types>, RPCError<Types>> {
        self.guard.check_candidate(&request).map_err(unreachable)?;
        let call = async |mut client: Client, request| client.pre_vote(request).await;
        let reply = self.call(wire::vote_request(&request), call).await?;
        wire::to_vote_reply(reply).map_err(unreachable)
    }
}

impl NetTransferLeader<Types> for MemberClient {
    async fn transfer_leader(
        &mut self,
        request: TransferLeaderRequest<Types>,
        _: RPCOption,
    ) -> Result<TransferLeaderResponse<Types>, RPCError<Types>> {
        let call = async |mut client: Client, request| client.transfer_leader(request).await;
        let reply = self.call(wire::transfer(&request), call).await?;
        wire::to_transfer_reply(&request, reply).map_err(unreachable)
    }
}

impl NetSnapshot<Types> for MemberClient {
    type SnapshotData = SnapshotBody;

    async fn full_snapshot(
        &mut self,
        vote: Vote,
        snapshot: SnapshotOf<Types, SnapshotBody>,
        cancel: impl Future<Output = ReplicationClosed> + OptionalSend + 'static,
        _: RPCOption,
    ) -> Result<SnapshotResponse<Types>, StreamingError<Types>> {
        let SnapshotBody::Checkpoint(checkpoint) = snapshot.snapshot else {
            let status = Status::internal("a staged snapshot cannot be sent");
            return Err(StreamingError::Unreachable(Unreachable::new(&status)));
        };
        let sending = snapshot::send(
            self.client.clone(),
            |parts| self.request(parts),
            checkpoint,
            self.guard.store.clone(),
            (self.excerpt)(),
            vote,
            &self.config,
        );
        tokio::select! {
            sent = sending => {
                let sent = sent.inspect_err(|status| tracing::debug!(%status, "cannot send a snapshot"));
                sent.map_err(|status| StreamingError::Unreachable(Unreachable::new(&status)))
            }
            closed = cancel => Err(StreamingError::Closed(closed)),
        }
    }
}

impl NetBackoff<Types> for MemberClient {
    fn backoff(&self) -> Option<Backoff> {
        Some(Backoff::new((0..u32::MAX).map(backoff_after)))
    }
}
