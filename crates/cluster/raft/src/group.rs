//! [`RaftGroup`], the handle to one Raft group on this node: start and stop, proposals, reads, and leadership.
//!
//! Starting a group connects openraft to the log store, the state machine driver and the transport. Membership changes are in `membership`.
//! A group does not know what it replicates or where its replicas belong; `control` decides both.

use std::io;
use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::AtomicU64;
use std::time::Duration;

use bytes::Bytes;
use futures::future::BoxFuture;
use magpie_rpc::Channels;
use magpie_state::{LogExcerpt, NodeId, StateMachine, Version};
use magpie_storage::{GroupId, Log};
use magpie_task::{Live, OpaqueArc};
use openraft::async_runtime::watch::WatchReceiver as _;
use openraft::errors::{Fatal, RaftError};
use openraft::{ConfigError, Instant as _, ServerState};
use tokio::sync::{Semaphore, oneshot, watch};
use tokio_util::sync::CancellationToken;
use tracing::{Instrument as _, Span, debug_span};

use super::any_driver::{AnyDriver, Raft};
use super::candidacy::Candidacy;
use super::checkpoint::Stores;
use super::commit_notices::Awaited;
use super::compaction::Compaction;
use super::config::Config;
use super::driver::{AppliedState, Driver, Observer};
use super::entry::{Command, Types};
use super::format::ClusterFormat;
use super::leadership::Leadership;
use super::log_store::LogStore;
use super::metrics::{Metrics, Replication};
use super::proposal::{self, Completion, ProposeError};
use super::read_index::{ReadError, ReadQueue};
use super::read_log::{self, LogRange};
use super::read_round::Reporter;
use super::rollback::ReplicaGuard;
use super::service::Registry;
use super::stored::{RawAccess, Stored};
use super::transport::Transport;

/// The minimum that a command counts towards [`Config::inflight_bytes_max`], which also bounds the number of small proposals.
const COMMAND_BYTES_MIN: usize = 256;

/// The longest command. It is well below the limit of a gRPC message between nodes.
const COMMAND_BYTES_MAX: usize = 16 << 20;

/// The arguments of [`RaftGroup::start`].
pub struct GroupParts<M: StateMachine> {
    /// The group's id, which is the same on all nodes.
    pub group: GroupId,
    /// This node's id, which is also its id in Raft.
    pub node: NodeId,
    /// The node-wide log.
    pub log: Log,
    /// The stores for checkpoints.
    pub stores: Stores,
    /// Connections to the other nodes.
    pub channels: Channels,
    /// The registry that routes incoming RPCs to the group.
    pub registry: Registry,
    /// Timeouts and limits, validated when the group starts.
    pub config: Config,
    /// The newest data format that the group may propose.
    pub format: ClusterFormat,
    /// Receives every applied command and every snapshot installation.
    pub observer: Arc<dyn Observer<M>>,
    /// The lowest index that a reader of the log still needs, or `u64::MAX` for none. It delays purging, up to
    /// [`Config::log_hold_bytes_max`].
    pub hold: Arc<AtomicU64>,
}

/// Why a group has stopped permanently. It cannot run again in this process.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Failure {
    /// The disk failed, or a bug was found.
    Broken(Arc<str>),
    /// The log or a snapshot contains data of a newer format. The data is intact.
    Newer(Arc<str>),
}

/// Why a group did not start.
#[derive(Debug, thiserror::Error)]
pub enum StartError {
    /// The log or the checkpoint contains data of a newer format. The data is intact.
    #[error("{0}")]
    Newer(Arc<str>),
    /// The log or the checkpoint cannot be read.
    #[error("group {group}: {source}")]
    Storage {
        /// The group that did not start.
        group: GroupId,
        /// The underlying error.
        source: io::Error,
    },
    /// The settings contradict each other.
    #[error("group {group}: {reason}")]
    Config {
        /// The group that did not start.
        group: GroupId,
        /// Which settings conflict, for the operator.
        reason: String,
    },
}

/// Handle to one Raft group; cheap to clone. The group runs until [`stop`](Self::stop).
pub struct RaftGroup<M: StateMachine> {
    pub(super) inner: OpaqueArc<RunningGroup<M>>,
}

impl<M: StateMachine> Clone for RaftGroup<M> {
    fn clone(&self) -> Self {
        Self {
            inner: self.inner.clone(),
        }
    }
}

pub(super) struct RunningGroup<M: StateMachine> {
    group: GroupId,
    pub(super) node: NodeId,
    pub(super) raft: Raft,
    pub(super) candidacy: Arc<Candidacy>,
    pub(super) span: Span,
    pub(super) shared: Arc<AppliedState<M>>,
    pub(super) store: LogStore,
    registry: Registry,
    config: Arc<Config>,
    retained: Arc<Live<(u64, Duration)>>,
    format: ClusterFormat,
    reads: ReadQueue,
    inflight: Arc<Semaphore>,
    leadership: watch::Receiver<Leadership>,
    fatal: watch::Receiver<Option<Failure>>,
    pub(super) stop: CancellationToken,
}

impl<M: StateMachine> RaftGroup<M> {
    /// Loads the checkpoint, replays the entries known to be committed, and starts this node's replica. A replica that has no membership
    /// yet stays passive until it is [initialized](Self::initialize) or a leader contacts it.
    ///
    /// # Errors
    /// See [`StartError`]. No task is left running.
    pub async fn start(parts: GroupParts<M>) -> Result<(Self, RawAccess), StartError> {
        let span = span(parts.group);
        let GroupParts {
            group,
            node,
            log,
            stores,
            channels,
            registry,
            config,
            format,
            observer,
            hold,
        } = parts;
        let openraft_config = config.to_openraft().map_err(|error| StartError::Config {
            group,
            reason: error.to_string(),
        })?;
        let config = Arc::new(config);
        let store = LogStore::new(log, group, config.append_bytes_max).with_format(format.clone());
        observer.started(RawAccess {});
        let (read_index, asked) = (watch::Sender::new(0), Arc::clone(&observer));
        let awaited = Awaited {
            command: Arc::new(move |follower, command| asked.is_awaited_on(follower, command)),
            read_index: read_index.subscribe(),
        };
        let driver = {
            let (store, turns) = (store.clone(), Arc::clone(&registry.turns));
            let open = move || Driver::open(&stores, group, store, observer, turns);
            magpie_task::spawn_blocking(open)
        };
        let start_error = |source| match store.unreadable() {
            Some(why) => StartError::Newer(why),
            None => StartError::Storage { group, source },
        };
        let driver = driver
            .await
            .map_err(io::Error::other)
            .and_then(|opened| opened)
            .map_err(start_error)?;
        let shared = Arc::clone(driver.shared());
        let skipping = store.clone().skip_to(shared.latest.meta().last_log_id);
        skipping.await.map_err(start_error)?;
        let guard = ReplicaGuard::new(
            Arc::clone(&registry.participation),
            store.clone(),
            Arc::clone(&shared.lineage),
            channels.clone(),
            config.call_within,
        );
        let excerpt = || -> Box<dyn LogExcerpt> { Box::new(M::LogExcerpt::default()) };
        let transport = Transport::new(
            group,
            channels,
            registry.heartbeats(),
            Arc::clone(&guard),
            Arc::clone(&config),
            excerpt,
            awaited,
        );
        // openraft refuses this too, but in its own terms.
        let has_gap = store.range().start > *shared.applied().borrow() + 1;
        let explain = |fatal: String| match has_gap {
            true => io::Error::other(
                "entries are missing between the checkpoint in db/ and the log; was db/ deleted, or replaced by an older copy?",
            ),
            false => io::Error::other(fatal),
        };
        let driver = AnyDriver::from(driver);
        let raft = start_raft(node, openraft_config, transport, store.clone(), driver)
            .instrument(span.clone())
            .await
            .map_err(|fatal| start_error(explain(fatal.to_string())))?;
        let stop = CancellationToken::new();
        let (leadership, fatal) =
            watch_raft(&raft, &shared, group, node, stop.clone(), span.clone());
        let retained = Arc::new(Live::new((config.log_retain_bytes, config.log_retain)));
        let compaction = Compaction {
            retained: Arc::clone(&retained),
            raft: raft.clone(),
            shared: Arc::clone(&shared),
            store: store.clone(),
            config: Arc::clone(&config),
            hold,
        };
        magpie_task::spawn(compaction.run(stop.clone()).instrument(span.clone()));
        let upkeep = super::upkeep::run(Arc::clone(&shared), group);
        magpie_task::spawn(stop.clone().run_until_cancelled_owned(upkeep));
        let candidacy = Candidacy::new(raft.clone(), node.0);
        let reporter = Reporter::new(node, raft.clone(), Arc::clone(&guard), read_index.clone());
        registry.add(
            group,
            (raft.clone(), Arc::clone(&candidacy), guard, reporter),
            Arc::clone(&shared),
            Arc::clone(&config),
            leadership.clone(),
            span.clone(),
        );
        let group = Self {
            inner: OpaqueArc::new(RunningGroup {
                group,
                node,
                reads: ReadQueue::start(raft.clone(), config.read_within, read_index, span.clone()),
                inflight: Arc::new(Semaphore::new(config.inflight_bytes_max)),
                raft,
                candidacy,
                span,
                shared,
                store,
                registry,
                config,
                retained,
                format,
                leadership,
                fatal,
                stop,
            }),
        };
        Ok((group, RawAccess {}))
    }

    /// The group's id.
    pub fn group(&self) -> GroupId {
        self.inner.group
    }

    /// Proposes a command without waiting for the commit. A caller that awaits each call before the next gets its entries in call order.
    ///
    /// `done` is called exactly once, with the entry's index and the answer, or with an error. Answers arrive in log order on the apply
    /// task, so `done` must be short and must not block.
    ///
    /// This waits while [`Config::inflight_bytes_max`] is reached. If the future is dropped before it resolves, nothing was proposed, and
    /// `done` is either dropped or called with [`ProposeError::Unknown`].
    pub async fn submit(
        &self,
        command: Bytes,
        done: impl FnOnce(Result<(u64, M::Answer), ProposeError>) + Send + 'static,
    ) {
        if command.len() > self.command_bytes_max() {
            // The log would reject the entry, and openraft treats that as a fatal storage error.
            let bytes = command.len();
            return done(Err(ProposeError::TooLong { bytes }));
        }
        if let Some(needed) = self.missing_format(&command) {
            tracing::debug!(group = %self.group(), %needed, "refused a command of a newer data format");
            return done(Err(ProposeError::TooNew(needed)));
        }
        let limit = self.inner.config.inflight_bytes_max;
        let weight = command.len().max(COMMAND_BYTES_MIN).min(limit);
        let weight = u32::try_from(weight).unwrap_or(u32::MAX);
        let permit = Arc::clone(&self.inner.inflight)
            .acquire_many_owned(weight)
            .await;
        let Ok(permit) = permit else {
            return done(Err(ProposeError::Stopped));
        };
        let completion = Completion::new(move |result| {
            drop(permit);
            done(proposal::outcome(result));
        });
        // If the group has stopped, the completion is dropped, which calls `done`.
        let _ = self
            .inner
            .raft
            .client_write_ff(Command(command), Some(completion))
            .await;
    }

    /// The data format that `command` needs, if some member may be unable to read it. Commands are decoded only until the cluster has this
    /// release's newest format.
    fn missing_format(&self, command: &Bytes) -> Option<Version> {
        let allowed = self.inner.format.get();
        let needed = (allowed < Version::NEWEST).then(|| M::version_of(command))?;
        // This node's view of the cluster may lag. The state's own format proves that the cluster has reached it.
        (needed > allowed && needed > self.with_state(M::format_of_rows)).then_some(needed)
    }

    /// The longest command, in bytes: 16 MiB, or less if the segments of the node's log are small.
    pub fn command_bytes_max(&self) -> usize {
        COMMAND_BYTES_MAX.min(self.inner.store.payload_bytes_max())
    }

    /// Proposes a command, and waits for its index and answer. There is no timeout.
    ///
    /// # Errors
    /// See [`ProposeError`].
    pub async fn propose(&self, command: Bytes) -> Result<(u64, M::Answer), ProposeError> {
        let (answer, answered) = oneshot::channel();
        // The send fails if the caller has stopped waiting.
        self.submit(command, move |outcome| drop(answer.send(outcome)))
            .await;
        answered.await.unwrap_or(Err(ProposeError::Unknown))
    }

    /// Returns an index that covers everything committed before this call. Only the leader can do so. For a linearizable read, pass the
    /// index to [`wait_applied`](Self::wait_applied) and then read the state.
    ///
    /// # Errors
    /// See [`ReadError`].
    pub async fn read_index(&self) -> Result<u64, ReadError> {
        self.inner.reads.read_index().await
    }

    /// Waits until the state includes everything committed before this call, so that a read of it is linearizable.
    ///
    /// # Errors
    /// As [`read_index`](Self::read_index).
    pub async fn catch_up(&self) -> Result<(), ReadError> {
        self.wait_applied(self.read_index().await?).await
    }

    /// The current term and leader.
    pub fn leadership(&self) -> Leadership {
        *self.inner.leadership.borrow()
    }

    /// The leader, if one is known.
    pub fn leader(&self) -> Option<NodeId> {
        self.leadership().leader
    }

    /// Whether this node considers itself the leader; see [`Leadership::is_here`].
    pub fn is_leader(&self) -> bool {
        self.leadership().is_here
    }

    /// Subscribes to changes of the term and the leader.
    pub fn watch_leadership(&self) -> watch::Receiver<Leadership> {
        self.inner.leadership.clone()
    }

    /// Subscribes to the index of the last applied entry, which never decreases.
    pub fn watch_applied(&self) -> watch::Receiver<u64> {
        self.inner.shared.applied()
    }

    /// Index of the last applied entry.
    pub fn applied(&self) -> u64 {
        *self.watch_applied().borrow()
    }

    /// Waits until this replica has applied `index`.
    ///
    /// # Errors
    /// [`ReadError::Stopped`] if the group stops first.
    pub async fn wait_applied(&self, index: u64) -> Result<(), ReadError> {
        let mut applied = self.watch_applied();
        tokio::select! {
            reached = applied.wait_for(|applied| *applied >= index) => {
                reached.map(|_| ()).map_err(|_| ReadError::Stopped)
            }
            () = self.inner.stop.cancelled() => Err(ReadError::Stopped),
        }
    }

    /// Reads the applied state under its lock. This blocks the apply task, so `read` must be short.
    pub fn with_state<R>(&self, read: impl FnOnce(&M) -> R) -> R {
        self.inner.shared.with_state(read)
    }

    /// Resolves once `holds` has been true of the state. The apply task calls it after each batch of entries, so it must be short. In
    /// return, the caller is not woken for entries that do not concern it.
    pub async fn until(&self, holds: fn(&M) -> bool) {
        self.inner.shared.until(holds).await;
    }

    /// Reads the applied commands in `range` from the log: about `bytes_max` bytes of entries, but at least one entry.
    ///
    /// # Errors
    /// The log cannot read an entry.
    pub async fn read_log(
        &self,
        _: RawAccess,
        range: Range<u64>,
        bytes_max: usize,
    ) -> io::Result<LogRange> {
        // The order matters. A snapshot records the range that it skips before it raises the applied index, so we cannot miss that range.
        let applied = self.applied();
        let snapshot_gap = self.inner.shared.snapshot_gap();
        read_log::read(&self.inner.store, range, applied, snapshot_gap, bytes_max).await
    }

    /// The indexes of the entries in the log, applied or not.
    pub fn log_range(&self) -> Range<u64> {
        self.inner.store.range()
    }

    /// About how many bytes of the log are held for a member that is absent or behind.
    pub fn log_held_bytes(&self) -> u64 {
        crate::log_hold::held_bytes(&self.inner.store)
    }

    /// A reader of this replica's log and checkpoint.
    pub fn stored(&self, _: RawAccess) -> Stored {
        Stored {
            store: self.inner.store.clone(),
            records: self.inner.shared.records(),
        }
    }

    /// Allows purging the log up to `index` while the state [is archived](StateMachine::is_archived).
    pub fn set_archived(&self, index: u64) {
        self.inner
            .shared
            .archived
            .store(index, std::sync::atomic::Ordering::Relaxed);
    }

    /// How many snapshots this replica has installed since it started.
    pub fn installs(&self) -> u64 {
        self.inner.shared.installs()
    }

    /// The index up to which every entry is followed by at least `bytes` of log, or is older than `age`. The result is approximate and errs
    /// low, because it comes from samples taken since this process started.
    pub fn settled(&self, bytes: u64, age: Duration) -> Option<u64> {
        self.inner.store.growth().settled(bytes, age)
    }

    /// Replaces [`Config::log_retain_bytes`] and [`Config::log_retain`].
    pub fn retain_log(&self, bytes: u64, age: Duration) {
        self.inner.retained.set((bytes, age));
    }

    /// Index of the last entry that the durable checkpoint includes; 0 if there is no checkpoint.
    #[must_use]
    pub fn checkpointed(&self) -> u64 {
        let last = self.inner.shared.latest.meta().last_log_id;
        last.map_or(0, |last| last.index)
    }

    /// Subscribes to the group's permanent failure. The process should exit when there is one.
    pub fn fatal(&self) -> watch::Receiver<Option<Failure>> {
        self.inner.fatal.clone()
    }

    /// The current log positions and replication progress.
    pub fn metrics(&self) -> Metrics {
        let raft = self.inner.raft.metrics().borrow_watched().clone();
        let last_log = raft.last_log_index.unwrap_or(0);
        let replication = raft.replication.unwrap_or_default();
        let others = replication
            .into_iter()
            .filter(|(node, _)| *node != self.inner.node.0);
        Metrics {
            term: raft.current_term,
            leader: raft.current_leader.map(NodeId),
            last_log,
            committed: raft.cluster_committed.map_or(0, |id| id.index),
            applied: self.applied(),
            checkpoint: raft.snapshot.map_or(0, |id| id.index),
            purged: raft.purged.map_or(0, |id| id.index),
            replication: others
                .map(|(node, matched)| {
                    let matched = matched.map(|id| id.index);
                    Replication {
                        node: NodeId(node),
                        matched,
                        lag: last_log.saturating_sub(matched.unwrap_or(0)),
                    }
                })
                .collect(),
            since_quorum: raft.last_quorum_acked.map(|at| at.elapsed()),
        }
    }

    /// Waits until this replica has again applied everything that it may have applied before its restart. No read may be served earlier.
    ///
    /// # Errors
    /// [`ReadError::NoQuorum`] if that takes longer than `within`; [`ReadError::Stopped`].
    pub async fn wait_recovered(&self, within: Duration) -> Result<(), ReadError> {
        let recovered = self.inner.raft.wait_for_recovery(Some(within)).await;
        recovered.map(|_| ()).map_err(|_| {
            if self.inner.fatal.borrow().is_some() || self.inner.stop.is_cancelled() {
                ReadError::Stopped
            } else {
                ReadError::NoQuorum
            }
        })
    }

    /// Resolves when the group is stopped.
    pub async fn stopped(&self) {
        self.inner.stop.cancelled().await;
    }

    /// Whether the group is stopped.
    pub fn is_stopped(&self) -> bool {
        self.inner.stop.is_cancelled()
    }

    /// Starts a checkpoint in the background.
    pub async fn checkpoint(&self) {
        // An error means that the group is stopped.
        let _ = self.inner.raft.trigger().snapshot().await;
    }

    /// Unregisters the group from incoming RPCs, and ends its tasks. Pending proposals complete with [`ProposeError::Unknown`].
    pub async fn stop(&self) {
        self.inner.registry.remove(self.inner.group);
        self.inner.inflight.close();
        self.inner.stop.cancel();
        // This fails only if a task panicked, which has already been reported.
        let _ = self.inner.raft.shutdown().await;
    }
}

/// Creates the span of a group's tasks and incoming RPCs. openraft's own spans become its children.
///
/// The span is disabled at the default log level, where it costs nothing per entry. Events at info level and above must therefore name
/// their group themselves.
fn span(group: GroupId) -> Span {
    // The group outlives the task that starts it, so it does not inherit that task's span.
    debug_span!(parent: None, "raft", %group)
}

/// Starts openraft. The function is boxed and not generic, so that openraft is compiled here and not in every crate that starts a group.
fn start_raft(
    node: NodeId,
    config: Arc<openraft::Config>,
    transport: Transport,
    store: LogStore,
    driver: AnyDriver,
) -> BoxFuture<'static, Result<Raft, RaftError<Types, ConfigError>>> {
    Box::pin(Raft::new(node.0, config, transport, store, driver))
}

type Watched = (
    watch::Receiver<Leadership>,
    watch::Receiver<Option<Failure>>,
);

/// Spawns the task that derives the group's [`Leadership`] and [`Failure`] from openraft's metrics.
fn watch_raft<M: StateMachine>(
    raft: &Raft,
    shared: &Arc<AppliedState<M>>,
    group: GroupId,
    node: NodeId,
    stop: CancellationToken,
    span: Span,
) -> Watched {
    let metrics = raft.metrics();
    let shared = Arc::clone(shared);
    let mut server = raft.server_metrics();
    let (leadership, watched_leadership) = watch::channel(Leadership::default());
    let (fatal, watched_fatal) = watch::channel(None);
    let task = async move {
        loop {
            let now = {
                let server = server.borrow_watched();
                let leader = server.current_leader.map(NodeId);
                Leadership {
                    term: server.vote.leader_id.term,
                    leader,
                    is_here: server.state == ServerState::Leader && leader == Some(node),
                }
            };
            if leadership.send_if_modified(|previous| std::mem::replace(previous, now) != now) {
                let leader = now.leader.map(tracing::field::display);
                tracing::info!(%group, term = now.term, leader, "term or leader changed");
            }
            tokio::select! {
                changed = server.changed() => if changed.is_err() { break },
                () = stop.cancelled() => break,
            }
        }
        // openraft's core task has ended, or is about to.
        leadership.send_modify(|previous| {
            previous.leader = None;
            previous.is_here = false;
        });
        let failure = match &metrics.borrow_watched().running_state {
            Ok(()) | Err(Fatal::<Types>::Stopped) => None,
            Err(failure) => Some(failure.to_string()),
        };
        if let Some(failure) = failure {
            tracing::error!(%group, failure, "raft group stopped after a fatal error");
            fatal.send_replace(Some(match shared.unreadable() {
                Some(why) => Failure::Newer(why),
                None => Failure::Broken(failure.into()),
            }));
        }
    };
    magpie_task::spawn(task.instrument(span));
    (watched_leadership, watched_fatal)
}
