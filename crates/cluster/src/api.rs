//! The [`Cluster`] handle, through which the rest of the node uses the cluster.
//!
//! A message enters here from the broker: [`Cluster::submit`] queues it on the stream to its partition, and [`Cluster::forward`] sends it
//! in the direct class. Committed messages return to the broker through [`Cluster::take_tail`]. The handle knows nothing of sockets or MQTT
//! packets, and does not decide what is acknowledged to a client.

pub(crate) mod backup_slot;
pub(crate) mod erasure;
mod erasure_batches;
pub(crate) mod erasure_record;
pub(crate) mod history;
pub(crate) mod query_handler;
mod queued;
mod retained;
mod scheduled;
mod sessions;
mod share;
pub(crate) mod sinks;
mod topic_memberships;

use std::sync::{Arc, OnceLock};
use std::time::Duration;

use futures::future::BoxFuture;
use magpie_access::{Change, Changed, Policy};
use magpie_codec::{ClusterMark, TopicFilter, TopicName};
use magpie_router::FilterMap;
use magpie_rpc::{Channels, Identity, NodeTls, Secret};
use magpie_state::control::ControlCommand;
use magpie_state::{NodeId, NodeIncarnation, PartitionId, Version};
use magpie_storage::{Log, Space};
use magpie_task::OpaqueArc;
use parking_lot::Mutex;
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;

use crate::api::backup_slot::BackupSlot;
use crate::api::query_handler::QueryHandlerSlot;
use crate::control::ControlPlane;
use crate::direct::forwarder::Forwarder;
use crate::direct::link::Links;
use crate::direct::link::retained_flush::RetainedFlush;
use crate::direct::routes::Routes;
use crate::erasure::recent::RecentErasures;
use crate::interface::status::fatal_switch::FatalSwitch;
use crate::partitions::groups::Groups;
use crate::partitions::leaders::Leaders;
use crate::partitions::query::{QueryContext, ReadContext};
use crate::partitions::read_index::ReadIndexes;
use crate::sessions::takeover::Takeover;
use crate::sessions::topic_memberships::TopicMemberships;
use crate::stream::{Records, Stream, answer_with};
use crate::tail::barrier::TailBarrier;
use crate::tail::{Feeds, Interest, TailParts};
use crate::topics::retained::settle_calls::SettleCalls;
use crate::topics::retained::write_behind::WriteBehind;
use crate::{
    Config, ConfigError, Direct, DirectOutcome, Error, Fatal, Load, NodeLoad, Readiness,
    ShareTarget, Status, Submission, Submitted, Tail, Upgrade, Watch,
};

/// Handle to the cluster, cheap to clone.
///
/// Its futures are boxed, except those on the path of every message. An `async fn` would be compiled again, with all that it uses, by each
/// crate that calls it.
#[derive(Clone)]
pub struct Cluster {
    pub(crate) inner: OpaqueArc<Subsystems>,
}

pub(crate) struct Subsystems {
    pub(crate) config: Arc<Config>,
    pub(crate) local: NodeIncarnation,
    pub(crate) control: ControlPlane,
    pub(crate) tls: Option<Arc<NodeTls>>,
    pub(crate) routes: Routes,
    pub(crate) links: Links,
    pub(crate) forwarder: Forwarder,
    pub(crate) arrivals: RetainedFlush,
    pub(crate) settle_calls: SettleCalls,
    pub(crate) identity: Arc<Identity>,
    pub(crate) interest: Interest,
    /// Set once the number of partitions is known.
    pub(crate) formed: OnceLock<Formed>,
    pub(crate) is_formed: watch::Sender<bool>,
    /// The direct filters that were last applied.
    pub(crate) direct: Arc<Mutex<DirectFilters>>,
    pub(crate) fatal: FatalSwitch,
    pub(crate) log: Log,
    pub(crate) leaders: Leaders,
    pub(crate) groups: Groups,
    pub(crate) feeds: Feeds,
    pub(crate) channels: Channels,
    pub(crate) questions: QueryHandlerSlot,
    pub(crate) backup: BackupSlot,
    pub(crate) recent_erasures: RecentErasures,
    /// Timeout for a commit, and for a partition's response.
    pub(crate) publish_deadline: Duration,
    /// Timeout for each wait of a SUBSCRIBE for retained messages of the direct class.
    pub(crate) retained_wait: Duration,
    pub(crate) stop: CancellationToken,
    pub(crate) stopped: CancellationToken,
}

/// The parts that can only be built once the number of partitions is known.
pub(crate) struct Formed {
    pub(crate) streams: Vec<Stream>,
    pub(crate) read_indexes: Vec<ReadIndexes>,
    pub(crate) newest: Vec<WriteBehind>,
    pub(crate) tails: Vec<TailSlot>,
    pub(crate) barrier: TailBarrier,
    pub(crate) takeover: Takeover,
    pub(crate) topic_memberships: Arc<TopicMemberships>,
}

/// Holds a tail's parts until its consumer takes them, and watches the index that it has passed.
pub(crate) struct TailSlot {
    pub(crate) parts: Mutex<Option<(TailParts, watch::Sender<u64>)>>,
    pub(crate) passed: watch::Receiver<u64>,
}

/// The filters whose QoS 1 and 2 messages use the direct class.
#[derive(Default)]
pub(crate) struct DirectFilters {
    /// The source strings of `filters`.
    pub(crate) texts: Vec<String>,
    pub(crate) filters: FilterMap<()>,
}

impl Cluster {
    /// Resolves when this node knows its cluster and the number of partitions. There is no timeout, as it may have to wait for other nodes.
    pub fn formed(&self) -> BoxFuture<'_, ()> {
        Box::pin(async move {
            // The sender lives in `self`.
            let _ = self
                .inner
                .is_formed
                .subscribe()
                .wait_for(|formed| *formed)
                .await;
        })
    }

    /// Resolves when the node must stop itself: its disk failed, another incarnation superseded its data directory, or the cluster declared
    /// its incarnation over.
    pub fn fatal(&self) -> BoxFuture<'_, Fatal> {
        Box::pin(async move {
            match self.inner.fatal.tripped().await {
                Fatal::Disk(why) if self.inner.control.has_found_no_room() => Fatal::Full(why),
                cause => cause,
            }
        })
    }

    /// Reloads the files for TLS between nodes, if it is configured; new connections use them. Blocks, so do not call it on a worker
    /// thread.
    ///
    /// # Errors
    /// The problem with the files. The previous configuration stays in effect.
    pub fn reload_tls(&self) -> Result<(), ConfigError> {
        let tls = self.inner.tls.as_ref();
        tls.map_or(Ok(()), |tls| Ok(tls.reload()?))
    }

    /// Replaces the secrets that this node presents and accepts. Connections with nodes that have neither are closed.
    pub fn set_secrets(&self, first: &str, second: Option<&str>) {
        let secret = |text: &str| Secret::new(text.as_bytes());
        self.inner
            .control
            .set_secrets(secret(first), second.map(secret));
    }

    /// The disk space that this node's checkpoints take.
    #[must_use]
    pub fn store_usage(&self) -> magpie_storage::StoreUsage {
        self.inner.control.store_usage()
    }

    /// Why the limits on queued messages, history and sinks do not fit this node's disk, phrased to follow the node's name.
    #[must_use]
    pub fn disk_shortfall(&self) -> Option<String> {
        self.inner.control.disk_shortfall()
    }

    /// The status for operators: members, Raft groups, and this node's role in them.
    #[must_use]
    pub fn status(&self) -> Status {
        let mut status = self.inner.control.status();
        if let Some(formed) = self.inner.formed.get() {
            for group in &mut status.groups {
                let partition = group.group.parse::<usize>().ok();
                let slot = partition.and_then(|partition| formed.tails.get(partition));
                group.tail = slot.map(|slot| *slot.passed.borrow());
            }
        }
        status
    }

    /// Why this ready node does not count towards the majorities of its Raft groups yet. After the first `None`, it stays `None`.
    #[must_use]
    pub fn sync_objection(&self) -> Option<String> {
        self.inner.control.sync_objection()
    }

    /// Why stopping this node now would cost a Raft group its majority.
    #[must_use]
    pub fn stop_objection(&self) -> Option<String> {
        self.inner.control.stop_objection()
    }

    /// Whether the cluster has reached `version`, for choosing between an old and a new behavior. Writes that are too new are refused
    /// without it; see [`Version`]. Costs one atomic load; once true, it stays true.
    #[must_use]
    pub fn allows(&self, version: Version) -> bool {
        self.inner.control.allows(version)
    }

    /// The data format that the cluster writes, and what blocks an upgrade to the next one.
    #[must_use]
    pub fn upgrade_status(&self) -> Upgrade {
        self.inner.control.upgrade_status()
    }

    /// Upgrades the cluster to the newest data format that every member can read. Returns when the upgrade has taken effect, or after a
    /// timeout.
    ///
    /// # Errors
    /// [`Error::Refused`] with what blocks the upgrade.
    pub fn upgrade(&self) -> BoxFuture<'_, Result<Upgrade, Error>> {
        Box::pin(async move { self.inner.control.upgrade().await })
    }

    /// Cancels an [`upgrade`](Self::upgrade) that is prepared and has not taken effect.
    ///
    /// # Errors
    /// [`Error::Refused`] if there is no such upgrade.
    pub fn cancel_upgrade(&self) -> BoxFuture<'_, Result<Upgrade, Error>> {
        Box::pin(async move { self.inner.control.cancel_upgrade().await })
    }

    /// Sets the load that this node reports to the others.
    pub fn tell_load(&self, load: Load) {
        self.inner.control.tell_load(load);
    }

    /// The load of each member that is up and has answered in the last few seconds, this node first.
    #[must_use]
    pub fn loads(&self) -> Vec<NodeLoad> {
        self.inner.control.loads()
    }

    /// Messages queued or unacknowledged on the links to other nodes.
    #[must_use]
    pub fn link_depths(&self) -> Vec<(NodeId, usize)> {
        self.inner.links.depths()
    }

    /// Transfers Raft leaderships to other nodes, so that stopping this node interrupts no client. Takes at most `deadline`.
    pub fn hand_over(&self, deadline: Duration) -> BoxFuture<'_, ()> {
        Box::pin(self.inner.control.hand_over(deadline))
    }

    /// Undoes [`hand_over`](Self::hand_over): the node becomes ready and accepts leaderships again.
    pub fn undrain(&self) {
        self.inner.control.undrain();
    }

    /// Stops the groups and the listeners; the log is synced when this returns.
    pub fn stop(&self) -> BoxFuture<'_, ()> {
        Box::pin(async move {
            self.inner.stop.cancel();
            self.inner.stopped.cancelled().await;
        })
    }

    /// Permanently removes a member that is down. With `force`, history that only this member has is given up.
    ///
    /// # Errors
    /// [`Error::Refused`] with the reason.
    pub fn remove_member(&self, node: NodeId, force: bool) -> BoxFuture<'_, Result<(), Error>> {
        Box::pin(async move { self.inner.control.remove_member(node, force).await })
    }

    /// The access policy that this node has applied last. It is compiled before watchers are woken.
    #[must_use]
    pub fn policy(&self) -> watch::Receiver<Arc<Policy>> {
        self.inner.control.policy()
    }

    /// Resolves when [`policy`](Self::policy) has every change that was committed more than `age_max` before this call. It asks the control group at
    /// most once per `age_max`, and does not resolve without a quorum.
    pub fn confirm_policy(&self, age_max: Duration) -> BoxFuture<'_, ()> {
        Box::pin(self.inner.control.confirm_policy(age_max))
    }

    /// Changes users, ACL rules or bans in the whole cluster. When this returns, the change is committed and, unless the local replica lags
    /// far behind, in effect on this node. Other nodes follow within a heartbeat.
    ///
    /// # Errors
    /// [`Error::Refused`] with the reason; [`Error::TooNew`], [`Error::NotProposed`], [`Error::Unknown`] (safe to retry), [`Error::Stopping`].
    pub fn change_access(&self, change: Change) -> BoxFuture<'_, Result<Changed, Error>> {
        Box::pin(async move { self.inner.control.change_access(change).await })
    }

    /// Checks the data format of a change as [`change_access`](Self::change_access) does, without proposing it.
    ///
    /// # Errors
    /// [`Error::TooNew`].
    pub fn check_format(&self, change: Change) -> Result<(), Error> {
        self.inner
            .control
            .check_format(&ControlCommand::Access(change))
    }

    /// Derives a key for one purpose. It is the same on all nodes, and secret outside the cluster. It changes when the cluster secret is
    /// rotated, so nothing that is stored may depend on it.
    #[must_use]
    pub fn derive_key(&self, purpose: &str) -> [u8; 32] {
        self.inner.identity.derive_key(purpose)
    }

    /// The id in this node's data directory; it survives restarts.
    #[must_use]
    pub fn node_id(&self) -> NodeId {
        self.inner.local.node
    }

    /// The part of a message id that distinguishes this cluster from others.
    #[must_use]
    pub fn mark(&self) -> ClusterMark {
        self.inner.control.mark()
    }

    /// Number of partitions, fixed when the cluster is created.
    ///
    /// # Panics
    /// Before [`formed`](Self::formed).
    #[must_use]
    pub fn partitions(&self) -> u16 {
        u16::try_from(self.parts().streams.len()).expect("at most 1024 partitions")
    }

    /// Resolves when all writes that this node has in flight now have been answered. It takes as long as a publisher waits at present.
    pub async fn writes_in_flight(&self) {
        let streams: Vec<_> = self.parts().streams.iter().map(Stream::in_flight).collect();
        for stream in streams {
            stream.await;
        }
    }

    /// Watches whether this node may accept clients.
    #[must_use]
    pub fn readiness(&self) -> watch::Receiver<Readiness> {
        self.inner.control.readiness()
    }

    /// Whether this node is a cluster of one with a seed in another cluster. It must then refuse all clients and messages.
    #[must_use]
    pub fn is_split_off(&self) -> bool {
        self.inner.control.is_split_off()
    }

    /// The partition of a Topic Name.
    #[must_use]
    pub fn partition_of(&self, topic: &TopicName) -> PartitionId {
        magpie_state::partition_of(topic.as_ref(), self.partitions())
    }

    /// Queues records for the log of `partition`, after everything that this node queued before. `submission.done` is called once and must
    /// not block. Commits are reported from another task, in submission order per partition; an immediate refusal is reported from this
    /// call.
    ///
    /// Waits while the queue is full (bounded in bytes). If the future is dropped before it resolves, nothing was queued.
    ///
    /// # Errors
    /// [`Error::Stopping`]; `done` is then not called.
    pub async fn submit(
        &self,
        partition: PartitionId,
        submission: Submission,
    ) -> Result<(), Error> {
        let Submission {
            records,
            client,
            done,
        } = submission;
        if self.inner.log.space() != Space::Ok {
            // The remaining disk space is reserved for votes, membership, purges and acknowledgements.
            metrics::counter!("magpie_publishes_refused_total", "reason" => "disk_full")
                .increment(u64::from(records.count()));
            done(Submitted::NoRoom);
            return Ok(());
        }
        let records = Records::new(records, Some(client));
        // Submissions that wait for capacity may get it in any order. Let earlier retained messages enter the stream first, or one of them
        // could replace a newer one.
        self.parts().newest[usize::from(partition.0)]
            .has_room()
            .await;
        let stream = self.stream(partition);
        Ok(stream.submit(records, answer_with(done)).await?)
    }

    /// Sends messages of the direct class, in order, to the other nodes that have a subscriber or the chosen member of a share group. The
    /// caller serves local subscribers itself, and passes all messages of one socket read at once.
    ///
    /// At QoS 0, `done` is `None`, and a full link drops and counts messages. At QoS 1 and 2, `done` is called once: when all those nodes
    /// have received all messages, or the outcome is unknown.
    pub fn forward(
        &self,
        messages: Vec<Direct>,
        done: Option<Box<dyn FnOnce(DirectOutcome) + Send>>,
    ) {
        // The others are messages that a share group has redirected.
        let published = messages.iter().filter(|it| it.plain);
        (self.inner.groups.sink_skips()).count(&published.map(|it| &it.message.topic));
        self.inner.forwarder.forward(messages, done);
    }

    /// Looks up the routes of a topic, for a cache. Read the [version](Self::routes_version) first.
    #[must_use]
    pub fn routes_of(&self, topic: &TopicName) -> crate::TopicRoutes {
        self.inner.forwarder.routes_of(topic)
    }

    /// A number that increases whenever a route may have changed, before any node learns that this one has applied the change.
    #[inline]
    #[must_use]
    pub fn routes_version(&self) -> u64 {
        self.inner.control.changes()
    }

    /// Chooses a node for each share group that matches a message of the direct class. Where the choice is this node, the caller delivers
    /// to a local member; it passes the other choices to [`forward`](Self::forward).
    pub fn choose_direct_shares(
        &self,
        topic: &TopicName,
    ) -> impl Iterator<Item = ShareTarget> + use<> {
        self.inner.forwarder.choose_shares(topic).into_iter()
    }

    /// Whether the operator has configured the direct class for QoS 1 and 2 messages to `topic`.
    #[must_use]
    pub fn is_direct(&self, topic: &TopicName) -> bool {
        let direct = self.inner.direct.lock();
        !direct.texts.is_empty() && direct.filters.any_match(topic)
    }

    /// The tail of one partition. There is one consumer per partition and node.
    ///
    /// # Panics
    /// If it was taken before, or before [`formed`](Self::formed).
    #[must_use]
    pub fn take_tail(&self, partition: PartitionId) -> Tail {
        let slot = &self.parts().tails[usize::from(partition.0)];
        let parts = slot.parts.lock().take();
        let (parts, passed) = parts.expect("a tail has one consumer");
        Tail::new(parts, passed)
    }

    /// Registers this node's interest in `filters`: with the leaders that serve its remote tails and, for the direct class, with every
    /// node. Registrations are counted, so each needs one [`unwatch`](Self::unwatch). This includes shared filters (`$share/...`).
    #[must_use]
    pub fn watch<'a>(&self, filters: impl IntoIterator<Item = &'a TopicFilter>) -> Watch {
        let mut watch = Watch::default();
        for filter in filters {
            watch.route = self.inner.routes.add(filter).max(watch.route);
            // Members of share groups receive their messages by assignment, not from the tail.
            if !filter.is_shared() {
                watch.interest = self.inner.interest.add(filter).max(watch.interest);
            }
        }
        watch
    }

    /// Waits until the filters of `watch` are in effect, and this node's tails have passed everything that was committed in `partitions`
    /// before the call. Returns an index per partition; every later commit has a higher one.
    ///
    /// The index is `None` if the leader does not answer, or its log does not reach this node, within four fifths of the publish deadline.
    /// So a node without quorum acknowledges no SUBSCRIBE.
    pub fn passed<'a>(
        &'a self,
        partitions: &'a [PartitionId],
        watch: Watch,
    ) -> BoxFuture<'a, Vec<Option<u64>>> {
        Box::pin(async move {
            let formed = self.parts();
            let passed = partitions.iter().map(async |partition| {
                let at = usize::from(partition.0);
                let passing = async {
                    let interest = &self.inner.interest;
                    // Filters first: a leader does not send messages that were committed before it knew the filters.
                    interest.in_force(*partition, watch.interest).await;
                    let index = formed.read_indexes[at].ask().await?;
                    let mut passed = formed.tails[at].passed.clone();
                    passed.wait_for(|passed| *passed >= index).await.ok()?;
                    Some(index)
                };
                // The session gives up at the publish deadline, so the refusal has to come earlier.
                let within = self.inner.publish_deadline * 4 / 5;
                let passed = tokio::time::timeout(within, passing).await;
                passed.ok().flatten()
            });
            futures::future::join_all(passed).await
        })
    }

    /// Resolves when every live node has applied the routes of `watch`, or after a short timeout.
    pub fn routed(&self, watch: Watch) -> BoxFuture<'_, ()> {
        Box::pin(self.inner.routes.visible(watch.route))
    }

    /// Whether the route of `filter` was refused because the cluster's route table is full.
    #[must_use]
    pub fn is_refused(&self, filter: &TopicFilter) -> bool {
        self.inner.routes.is_refused(filter)
    }

    /// Undoes one [`watch`](Self::watch). The route of a non-shared filter is removed some seconds after its last `unwatch`, in a batch
    /// with others.
    pub fn unwatch(&self, filter: &TopicFilter) {
        self.inner.routes.remove(filter);
        if !filter.is_shared() {
            self.inner.interest.remove(filter);
        }
    }

    /// The partitions that hold topics which the filter can match.
    #[must_use]
    pub fn partitions_of(&self, filter: &TopicFilter) -> Vec<PartitionId> {
        magpie_state::partitions_of(filter, self.partitions()).collect()
    }

    pub(crate) fn stream(&self, partition: PartitionId) -> &Stream {
        &self.parts().streams[usize::from(partition.0)]
    }

    /// The context for queries to partitions.
    pub(crate) fn asking(&self) -> QueryContext<'_> {
        self.inner.control.asking()
    }

    fn read_context(&self) -> ReadContext<'_> {
        ReadContext {
            asking: self.asking(),
            stop: &self.inner.stop,
            deadline: self.inner.publish_deadline,
        }
    }

    pub(crate) fn parts(&self) -> &Formed {
        self.inner
            .formed
            .get()
            .expect("the data path is used after `formed`")
    }
}
