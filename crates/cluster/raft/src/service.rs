//! The server side of the Raft RPCs: one gRPC service that routes each call to its group through the [`Registry`].
//!
//! `magpie_rpc` has authenticated the caller by then, and `transport` is the sending side.

use std::collections::{BTreeSet, HashMap};
use std::sync::atomic::Ordering;
use std::sync::{Arc, OnceLock, Weak};
use std::time::Duration;

use futures::FutureExt as _;
use futures::future::{BoxFuture, join_all};
use futures::stream::{self, BoxStream, StreamExt as _};
use magpie_rpc::{Guard, MESSAGE_BYTES_MAX, MemberGuard, Peer};
use magpie_state::{NodeId, StateMachine};
use magpie_storage::GroupId;
use openraft::async_runtime::watch::WatchReceiver as _;
use openraft::raft::{AppendEntriesRequest, AppendError, AppendResult};
use parking_lot::RwLock;
use tokio::sync::{Notify, watch};
use tokio::task::coop::unconstrained;
use tonic::service::interceptor::InterceptedService;
use tonic::{Request, Response, Status, Streaming};
use tracing::{Instrument as _, Span};

use super::any_driver::Raft;
use super::candidacy::Candidacy;
use super::config::Config;
use super::driver::AppliedState;
use super::entry::{LogId, Types, Vote};
use super::heartbeats::Heartbeats;
use super::leadership::Leadership;
use super::proto::raft_server::{Raft as RaftRpcs, RaftServer};
use super::proto::{
    AppendReply, AppendRequest, Heartbeat, HeartbeatResult, HeartbeatsReply, HeartbeatsRequest,
    Replica, SnapshotPart, SnapshotReply, TransferReply, TransferRequest, VoteReply, VoteRequest,
};
use super::reach::Reach;
use super::read_round::Reporter;
use super::rollback::{Participation, ReplicaGuard};
use super::transport::GROUP;
use super::turns::Turns;
use super::{incoming_appends, snapshot, wire};

type Handlers = RwLock<HashMap<u32, Arc<dyn Handler>>>;

/// The running groups of this node, by id, for incoming RPCs and the heartbeat timer. Cheap to clone.
#[derive(Clone, Default)]
pub struct Registry {
    groups: Arc<Handlers>,
    heartbeats: Arc<Heartbeats>,
    timer: Arc<OnceLock<()>>,
    pub(super) participation: Arc<Participation>,
    broken: Arc<Notify>,
    /// Ends the heartbeat streams when it turns false, because a server that stops waits for them.
    has_groups: watch::Sender<bool>,
    reach: Arc<RwLock<Reach>>,
    pub(super) turns: Arc<Turns>,
}

impl Registry {
    /// Creates the gRPC service, wrapped in the member check of `guard`.
    pub(crate) fn service(
        &self,
        guard: &Guard,
    ) -> InterceptedService<RaftServer<Service>, MemberGuard> {
        let service = RaftServer::new(Service {
            registry: self.clone(),
            guard: guard.clone(),
        })
        .max_decoding_message_size(MESSAGE_BYTES_MAX)
        .max_encoding_message_size(MESSAGE_BYTES_MAX);
        InterceptedService::new(service, guard.members())
    }

    /// Rejects all RPCs until [`open`](Self::open), so that this node grants no votes and accepts no entries.
    /// Groups that start meanwhile begin no election.
    ///
    /// A data directory that was restored from a copy has lost entries that it acknowledged. If the node took part before that is detected,
    /// a majority could lose committed entries.
    pub fn hold_back(&self) {
        let it = &self.participation;
        it.is_held_back.store(true, Ordering::Release);
        it.is_recovering.store(true, Ordering::Release);
    }

    /// Accepts RPCs again after [`hold_back`](Self::hold_back).
    pub fn open(&self) {
        self.participation
            .is_held_back
            .store(false, Ordering::Release);
        for group in self.groups.read().values() {
            group.review_candidacy();
        }
    }

    /// Whether RPCs are accepted.
    pub fn is_open(&self) -> bool {
        self.participation.check().is_ok()
    }

    /// From now on, each group refuses the calls of the lost nodes if it has a majority without them.
    pub fn set_reach(&self, reach: Reach) {
        *self.reach.write() = reach;
    }

    /// Notified whenever an incoming append stream fails, which may mean that a leader's process has died.
    pub fn broken(&self) -> Arc<Notify> {
        Arc::clone(&self.broken)
    }

    pub(super) fn add<M: StateMachine>(
        &self,
        group: GroupId,
        (raft, candidacy, guard, reporter): (Raft, Arc<Candidacy>, Arc<ReplicaGuard>, Reporter),
        shared: Arc<AppliedState<M>>,
        config: Arc<Config>,
        leadership: watch::Receiver<Leadership>,
        span: Span,
    ) {
        // All groups of a node have the same interval.
        self.timer.get_or_init(|| {
            let groups = Arc::downgrade(&self.groups);
            magpie_task::spawn(run_timer(groups, self.heartbeats(), Arc::clone(&config)));
        });
        let handler = GroupHandler {
            raft,
            candidacy,
            guard,
            reporter,
            shared,
            config,
            leadership,
            span,
        };
        let mut groups = self.groups.write();
        handler.review_candidacy();
        groups.insert(group.0, Arc::new(handler));
        self.has_groups.send_replace(true);
    }

    pub(super) fn has_replica_behind(&self, except: &[GroupId]) -> bool {
        let groups = self.groups.read().clone();
        let mut groups = groups.iter();
        groups.any(|(group, it)| !except.contains(&GroupId(*group)) && it.guard().is_behind())
    }

    pub(super) fn handlers(&self) -> Vec<Arc<dyn Handler>> {
        self.groups.read().values().cloned().collect()
    }

    pub(super) fn heartbeats(&self) -> Arc<Heartbeats> {
        Arc::clone(&self.heartbeats)
    }

    pub(super) fn remove(&self, group: GroupId) {
        let mut groups = self.groups.write();
        groups.remove(&group.0);
        self.has_groups.send_replace(!groups.is_empty());
    }

    pub(super) async fn reply_to(
        &self,
        caller: NodeId,
        batch: HeartbeatsRequest,
    ) -> HeartbeatsReply {
        let reply_to = async |Heartbeat { group, request }| {
            let group = self.get(group).ok()?;
            self.check_caller(caller, &*group).ok()?;
            // A stalled group must not cost the others their replies, or delay their next heartbeats.
            let within = group.heartbeat_every() * 3 / 4;
            let reply = group.heartbeat(request?).instrument(group.span());
            tokio::time::timeout(within, reply).await.ok()?.ok()
        };
        let replies = join_all(batch.heartbeats.into_iter().map(reply_to)).await;
        let results = replies.into_iter().map(|reply| HeartbeatResult { reply });
        let report = async |group| Some((group, self.get(group).ok()?.reporter().report().await?));
        let votes = join_all(batch.votes_of.into_iter().map(report)).await;
        HeartbeatsReply {
            results: results.collect(),
            votes: votes.into_iter().flatten().collect(),
        }
    }

    /// The group that a call names, unless it refuses the caller.
    fn find<T>(&self, request: &Request<T>) -> Result<Arc<dyn Handler>, Status> {
        let group: u32 = request
            .metadata()
            .get(GROUP)
            .and_then(|value| value.to_str().ok()?.parse().ok())
            .ok_or_else(|| {
                Status::invalid_argument("the magpie-group header is missing or malformed")
            })?;
        let group = self.get(group)?;
        self.check_caller(Peer::of(request)?.node, &*group)?;
        Ok(group)
    }

    fn check_caller(&self, caller: NodeId, group: &dyn Handler) -> Result<(), Status> {
        let reach = self.reach.read();
        if reach.lost.contains(&caller) && reach.can_spare(caller, &group.voters()) {
            magpie_failpoint::case!("a node that cannot be called is refused");
            return Err(Status::unavailable("this node cannot reach the caller"));
        }
        Ok(())
    }

    fn get(&self, group: u32) -> Result<Arc<dyn Handler>, Status> {
        self.participation.check()?;
        self.groups
            .read()
            .get(&group)
            .cloned()
            .ok_or_else(|| Status::not_found(format!("group {group} is not on this node")))
    }
}

/// Starts a round of heartbeats at each interval, until the registry is dropped.
async fn run_timer(groups: Weak<Handlers>, heartbeats: Arc<Heartbeats>, config: Arc<Config>) {
    loop {
        magpie_task::tick(config.heartbeat_every).await;
        let Some(groups) = groups.upgrade() else {
            return;
        };
        let start = || groups.read().values().for_each(|group| group.on_timer());
        heartbeats.round(config.call_within, start).await;
    }
}

/// The RPC handlers of one group, independent of its state machine type.
pub(super) trait Handler: Send + Sync {
    fn guard(&self) -> &ReplicaGuard;
    fn reporter(&self) -> &Reporter;
    fn describe_to(&self, caller: NodeId) -> Replica;
    /// The effective voters, as two sets during a membership change.
    fn voters(&self) -> Vec<BTreeSet<u64>>;
    fn span(&self) -> Span;
    fn heartbeat_every(&self) -> Duration;
    /// Turns elections on, unless the node is held back or the membership is outdated.
    fn review_candidacy(&self);
    /// Starts a leader's heartbeats, and runs openraft's heartbeat timer only while that fails.
    fn on_timer(&self);
    fn stream_append(
        &self,
        requests: BoxStream<'static, AppendEntriesRequest<Types>>,
    ) -> BoxStream<'static, Result<AppendResult<Types>, Status>>;
    fn heartbeat(&self, request: AppendRequest) -> BoxFuture<'_, Result<AppendReply, Status>>;
    fn vote(&self, request: VoteRequest, pre: bool) -> BoxFuture<'_, Result<VoteReply, Status>>;
    fn transfer(&self, request: TransferRequest) -> BoxFuture<'_, Result<TransferReply, Status>>;
    fn snapshot(
        &self,
        parts: Streaming<SnapshotPart>,
    ) -> BoxFuture<'_, Result<SnapshotReply, Status>>;
}

struct GroupHandler<M: StateMachine> {
    raft: Raft,
    candidacy: Arc<Candidacy>,
    guard: Arc<ReplicaGuard>,
    reporter: Reporter,
    shared: Arc<AppliedState<M>>,
    config: Arc<Config>,
    leadership: watch::Receiver<Leadership>,
    span: Span,
}

fn stopped(error: impl std::fmt::Display) -> Status {
    Status::unavailable(error.to_string())
}

/// If the log already contains a snapshot's last entry, commits through that entry and returns `true`: the snapshot is not needed.
///
/// openraft would install it, which replaces the state and purges entries that this replica can apply (ADR 2).
async fn commit_from_log(raft: &Raft, vote: Vote, last: Option<LogId>) -> Result<bool, Status> {
    let is_logged = raft.with_raft_state(move |state| {
        last.is_some_and(|last| state.log_ids.get(last.index) == Some(last))
    });
    if !is_logged.await.map_err(stopped)? {
        return Ok(false);
    }
    let commit = raft.append_entries(AppendEntriesRequest {
        vote,
        prev_log_id: last,
        entries: Vec::new(),
        leader_commit: last,
    });
    Ok(commit.await.map_err(stopped)?.is_ok())
}

impl<M: StateMachine> Handler for GroupHandler<M> {
    fn guard(&self) -> &ReplicaGuard {
        &self.guard
    }

    fn reporter(&self) -> &Reporter {
        &self.reporter
    }

    fn describe_to(&self, caller: NodeId) -> Replica {
        let metrics = self.raft.metrics().borrow_watched().clone();
        let matched = metrics.replication.and_then(|it| *it.get(&caller.0)?);
        let is_voter = metrics
            .membership_config
            .voter_ids()
            .any(|it| it == metrics.id);
        let last = self.guard.store.last().filter(|_| is_voter);
        Replica {
            last: last.as_ref().map(wire::log_id),
            lineage: Some(self.shared.lineage.lock().clone()),
            term: metrics.current_term,
            matched: matched.as_ref().map(wire::log_id),
        }
    }

    fn voters(&self) -> Vec<BTreeSet<u64>> {
        let metrics = self.raft.metrics();
        let members = &metrics.borrow_watched().membership_config;
        members.membership().get_joint_config().clone()
    }

    fn span(&self) -> Span {
        self.span.clone()
    }

    fn heartbeat_every(&self) -> Duration {
        self.config.heartbeat_every
    }

    fn review_candidacy(&self) {
        if self.guard.participation.check().is_ok() {
            self.candidacy.review();
        }
    }

    fn on_timer(&self) {
        self.review_candidacy();
        // The trigger fails if the group's queue is full. openraft's heartbeat timer does not use that queue.
        let needs_timer = self.leadership.borrow().is_here
            && unconstrained(self.raft.trigger().heartbeat())
                .now_or_never()
                .is_none();
        // Setting the switch wakes the group's task, even if the value is the same.
        let switches = self.raft.runtime_config();
        if switches.is_tick_enabled() != needs_timer {
            switches.tick(needs_timer);
        }
    }

    fn stream_append(
        &self,
        requests: BoxStream<'static, AppendEntriesRequest<Types>>,
    ) -> BoxStream<'static, Result<AppendResult<Types>, Status>> {
        let candidacy = Arc::clone(&self.candidacy);
        let requests = requests.inspect(move |it| candidacy.receive_entries(&it.entries));
        let answers = self.raft.stream_append(requests.boxed());
        answers.map(|answer| answer.map_err(stopped)).boxed()
    }

    fn heartbeat(&self, request: AppendRequest) -> BoxFuture<'_, Result<AppendReply, Status>> {
        Box::pin(async move {
            let needed_from = request.needed_from;
            let request = wire::to_append(request)?;
            self.guard.check_append(&request)?;
            self.candidacy.receive_entries(&request.entries);
            let committed = request.leader_commit;
            let answer = self.raft.append_entries(request).await.map_err(stopped)?;
            if let (Ok(_), Some(index)) = (&answer, needed_from) {
                self.guard.store.needed_from().follow(index);
            }
            // A heartbeat names the last entry that this replica has acknowledged.
            if matches!(answer, Err(AppendError::Conflict { .. })) {
                self.guard.learn_committed(committed);
                self.guard.report_rollback();
            }
            Ok(wire::append_reply(answer))
        })
    }

    fn vote(&self, request: VoteRequest, pre: bool) -> BoxFuture<'_, Result<VoteReply, Status>> {
        Box::pin(async move {
            let request = wire::to_vote_request(request)?;
            self.guard.check_candidate(&request)?;
            let reply = if pre {
                self.raft.pre_vote(request).await
            } else {
                self.raft.vote(request).await
            };
            Ok(wire::vote_reply(&reply.map_err(stopped)?))
        })
    }

    fn transfer(&self, request: TransferRequest) -> BoxFuture<'_, Result<TransferReply, Status>> {
        Box::pin(async move {
            let request = wire::to_transfer(request)?;
            let reply = self.raft.handle_transfer_leader(request).await;
            Ok(wire::transfer_reply(reply.map_err(stopped)?))
        })
    }

    fn snapshot(
        &self,
        parts: Streaming<SnapshotPart>,
    ) -> BoxFuture<'_, Result<SnapshotReply, Status>> {
        Box::pin(async move {
            let mut receiving = Arc::clone(&self.shared.staging)
                .try_lock_owned()
                .map_err(|_| Status::aborted("another snapshot is being received"))?;
            // Unless the snapshot is installed, `upkeep` clears the slot.
            *receiving = true;
            let received = snapshot::receive(
                parts,
                Arc::clone(&self.shared.checkpoint),
                receiving,
                self.config.snapshot_progress_within,
            )
            .await?;
            self.guard
                .check_lineage(&received.vote, &received.lineage)?;
            if commit_from_log(&self.raft, received.vote, received.meta.last_log_id).await? {
                return Ok(SnapshotReply {
                    vote: Some(wire::vote(&received.vote)),
                });
            }
            let last = received.meta.last_log_id.map_or(0, |it| it.index);
            self.candidacy
                .receive(last, received.meta.last_membership.membership());
            let snapshot = openraft::Snapshot {
                meta: received.meta,
                snapshot: received.body,
            };
            let reply = self
                .raft
                .install_full_snapshot(received.vote, snapshot)
                .await
                .map_err(stopped)?;
            Ok(SnapshotReply {
                vote: Some(wire::vote(&reply.vote)),
            })
        })
    }
}

/// Runs a group's handler in the group's span.
async fn respond<T>(
    reply: BoxFuture<'_, Result<T, Status>>,
    span: Span,
) -> Result<Response<T>, Status> {
    reply.instrument(span).await.map(Response::new)
}

/// The gRPC service, created by [`Registry::service`].
pub(crate) struct Service {
    registry: Registry,
    guard: Guard,
}

#[tonic::async_trait]
impl RaftRpcs for Service {
    type StreamAppendStream = BoxStream<'static, Result<AppendReply, Status>>;

    async fn stream_append(
        &self,
        request: Request<Streaming<AppendRequest>>,
    ) -> Result<Response<Self::StreamAppendStream>, Status> {
        let group = self.registry.find(&request)?;
        let leader = Peer::of(&request)?.node;
        let received = request.into_inner().boxed();
        let requests = incoming_appends::decode(received, self.registry.broken(), group.span());
        let state = (requests, self.registry.clone(), Arc::clone(&group));
        // A refused request ends the stream, and the leader opens another one.
        let admitted = stream::unfold(state, move |(mut requests, registry, group)| async move {
            let (request, lineage) = requests.next().await?;
            registry.check_caller(leader, &*group).ok()?;
            registry
                .admit(group.guard(), &request, lineage)
                .await
                .ok()?;
            Some((request, (requests, registry, group)))
        });
        let answers = group.stream_append(admitted.boxed());
        let replies = answers.map(|answer| answer.map(wire::append_reply));
        Ok(Response::new(replies.boxed()))
    }

    async fn append(
        &self,
        request: Request<AppendRequest>,
    ) -> Result<Response<AppendReply>, Status> {
        let group = self.registry.find(&request)?;
        respond(group.heartbeat(request.into_inner()), group.span()).await
    }

    type StreamHeartbeatsStream = BoxStream<'static, Result<HeartbeatsReply, Status>>;

    async fn stream_heartbeats(
        &self,
        request: Request<Streaming<HeartbeatsRequest>>,
    ) -> Result<Response<Self::StreamHeartbeatsStream>, Status> {
        let registry = self.registry.clone();
        let mut has_groups = registry.has_groups.subscribe();
        let stopped = async move {
            let _ = has_groups.wait_for(|it| !it).await;
        };
        // A leader that has been declared down since it opened the stream loses its leases.
        self.guard
            .answer_each(request, stopped, move |peer, batch| {
                let registry = registry.clone();
                async move { Ok(registry.reply_to(peer.node, batch).await) }
            })
            .map(Response::new)
    }

    async fn vote(&self, request: Request<VoteRequest>) -> Result<Response<VoteReply>, Status> {
        let group = self.registry.find(&request)?;
        respond(group.vote(request.into_inner(), false), group.span()).await
    }

    async fn pre_vote(&self, request: Request<VoteRequest>) -> Result<Response<VoteReply>, Status> {
        let group = self.registry.find(&request)?;
        respond(group.vote(request.into_inner(), true), group.span()).await
    }

    async fn transfer_leader(
        &self,
        request: Request<TransferRequest>,
    ) -> Result<Response<TransferReply>, Status> {
        let group = self.registry.find(&request)?;
        respond(group.transfer(request.into_inner()), group.span()).await
    }

    async fn snapshot(
        &self,
        request: Request<Streaming<SnapshotPart>>,
    ) -> Result<Response<SnapshotReply>, Status> {
        let group = self.registry.find(&request)?;
        let leader = Peer::of(&request)?.node;
        self.registry.allow_discard(group.guard(), leader).await?;
        respond(group.snapshot(request.into_inner()), group.span()).await
    }
}
