//! The [`Cluster`] handle, through which the rest of the node uses the cluster.
//!
//! A message enters here from the broker: [`Cluster::submit`] queues it on the stream to its partition, and [`Forwarder::forward`] sends it
//! in the direct class. Committed messages return to the broker through [`Subscriptions::take_tail`]. The handle knows nothing of sockets or
//! MQTT packets, and does not decide what is acknowledged to a client.

use std::ops::Deref;
use std::sync::Arc;

use futures::future::BoxFuture;
use magpie_archive::history::History;
use magpie_archive::sinks::Sinks;
use magpie_chats::memberships::TopicMemberships;
use magpie_codec::{IdScheme, MessageId, TopicFilter, TopicName};
use magpie_control::{
    Access, ControlGroup, ControlPlane, Disk, Formats, Health, Loads, Members, Removal,
};
use magpie_delivery::direct::forwarder::Forwarder;
use magpie_delivery::qos0::Qos0Buffers;
use magpie_delivery::queued::Queued;
use magpie_delivery::retained::Retained;
use magpie_delivery::sessions::Sessions;
use magpie_delivery::share::Shares;
use magpie_delivery::subscriptions::Subscriptions;
use magpie_delivery::tail::Feeds;
use magpie_partitions::Partitions;
use magpie_partitions::interface::message_id::{self, ForeignId};
use magpie_partitions::interface::status::fatal_switch::FatalSwitch;
use magpie_partitions::outages::Outages;
use magpie_partitions::stream::{Records, Stream, counting_refusals};
use magpie_rpc::{Identity, NodeTls, Secret};
use magpie_state::{ClientId, ClusterId, NodeId, PartitionId, Position, Version};
use magpie_task::OpaqueArc;
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;

use crate::backup::Backups;
use crate::erasure::Eraser;
use crate::operator::fan_out::NodeQueries;
use crate::operator::inspect::Inspector;
use crate::scheduled::Scheduler;
use crate::settings::SettingsStore;
use crate::{ConfigError, Error, Fatal, Status, Submission, Submitted};

/// Handle to the cluster, cheap to clone. It dereferences to the handles of the [`Features`].
///
/// The methods for the broker and the API box their futures, except those on the path of every message. An `async fn` would be compiled again, with all that it uses,
/// by each crate that calls it.
#[derive(Clone)]
pub struct Cluster(pub(crate) OpaqueArc<Features>);

/// One handle for each feature of the cluster.
pub struct Features {
    /// Users, ACL rules and bans.
    pub access: Access,
    /// The memory for replicated state.
    pub budget: magpie_control::Budget,
    /// Backups of the running cluster.
    pub backups: Backups,
    /// Cluster time.
    pub clock: crate::Clock,
    /// Messages of the direct class.
    pub direct: Forwarder,
    /// This node's disk.
    pub disk: Disk,
    /// The erasure of messages.
    pub erasures: Eraser,
    /// Upgrades of the data format.
    pub formats: Formats,
    /// Readiness and draining.
    pub health: Health,
    /// Message history.
    pub history: History,
    /// The operator's view of sessions.
    pub inspector: Inspector,
    /// The partitions that have no majority.
    pub outages: Outages,
    /// The members' load reports.
    pub loads: Loads,
    /// The other members, as this node sees them.
    pub members: Members,
    /// Topic memberships and their markers.
    pub memberships: Arc<TopicMemberships>,
    /// The QoS 0 messages on their way into history and sinks.
    pub qos0: Qos0Buffers,
    /// Operator queries to every node.
    pub queries: NodeQueries,
    /// The queued messages of sessions.
    pub queued: Queued,
    /// The removal of members.
    pub removal: Removal,
    /// Retained messages.
    pub retained: Retained,
    /// Scheduled messages.
    pub scheduler: Scheduler,
    /// The sessions of this node's connections.
    pub sessions: Sessions,
    /// The cluster-wide settings.
    pub settings: SettingsStore,
    /// Shared subscriptions.
    pub shares: Shares,
    /// Webhooks, Kafka and bridges.
    pub sinks: Sinks,
    /// The filters of this node's subscribers, and the tails that bring their messages.
    pub subscriptions: Subscriptions,
    /// Public only for the tests of whole nodes.
    #[doc(hidden)]
    pub partitions: Partitions,
    /// Public only for the tests of whole nodes.
    #[doc(hidden)]
    pub control: ControlGroup,
    pub(crate) control_plane: ControlPlane,
    pub(crate) identity: Arc<Identity>,
    pub(crate) tls: Option<Arc<NodeTls>>,
    /// Public only for the tests of whole nodes.
    #[doc(hidden)]
    pub feeds: Feeds,
    pub(crate) is_formed: watch::Sender<bool>,
    pub(crate) fatal: FatalSwitch,
    pub(crate) is_saving_files: watch::Sender<bool>,
    pub(crate) stopped: CancellationToken,
}

impl Deref for Cluster {
    type Target = Features;

    #[inline]
    fn deref(&self) -> &Features {
        &self.0
    }
}

impl Cluster {
    /// Resolves when this node knows its cluster, and that has reached the floor of the data format. There is no timeout, as it may have to
    /// wait for other nodes.
    pub fn formed(&self) -> BoxFuture<'_, ()> {
        Box::pin(async move {
            // The sender lives in `self`.
            let _ = self.is_formed.subscribe().wait_for(|formed| *formed).await;
        })
    }

    /// Whether this node knows its cluster, so that members can be administered. Below the floor of the data format, that is so before
    /// [`formed`](Self::formed) resolves.
    pub fn is_member(&self) -> bool {
        self.control.settings().borrow().is_some()
    }

    /// Resolves when the node must stop itself: its disk failed, another incarnation superseded its data directory, or the cluster declared
    /// its incarnation over.
    pub fn fatal(&self) -> BoxFuture<'_, Fatal> {
        Box::pin(async move {
            match self.fatal.tripped().await {
                Fatal::Disk(why) if self.disk.has_found_no_room() => Fatal::Full(why),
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
        let tls = self.tls.as_ref();
        tls.map_or(Ok(()), |tls| Ok(tls.reload()?))
    }

    /// Whether this node talks to others only over TLS, so that a query may hold secrets.
    pub fn requires_tls(&self) -> bool {
        self.tls.as_ref().is_some_and(|tls| !tls.is_optional())
    }

    /// Replaces the secrets that this node presents and accepts. Connections with nodes that have neither are closed.
    pub fn set_secrets(&self, first: &str, second: Option<&str>) {
        let secret = |text: &str| Secret::new(text.as_bytes());
        self.members.set_secrets(secret(first), second.map(secret));
    }

    /// The status for operators: members, Raft groups, and this node's role in them.
    pub fn status(&self) -> Status {
        let mut status = self.control_plane.status();
        for group in &mut status.groups {
            group.tail = group
                .group
                .parse()
                .ok()
                .and_then(|it| self.subscriptions.passed_index(it));
        }
        status
    }

    /// Whether the cluster has reached `version`, for choosing between an old and a new behavior. Writes that are too new are refused
    /// without it; see [`Version`]. Costs one atomic load; once true, it stays true.
    #[must_use]
    pub fn allows(&self, version: Version) -> bool {
        self.control.allows(version)
    }

    /// Stops the groups and the listeners; the log is synced when this returns.
    pub fn stop(&self) -> BoxFuture<'_, ()> {
        Box::pin(async move {
            self.partitions.stop.cancel();
            self.stopped.cancelled().await;
        })
    }

    /// Waits while the node is saving deleted files, which the end of the process would lose.
    pub async fn files_saved(&self) {
        let mut is_saving = self.is_saving_files.subscribe();
        // The sender lives as long as `self`.
        let _ = is_saving.wait_for(|it| !it).await;
    }

    /// Derives a key for one purpose. It is the same on all nodes, and secret outside the cluster. It changes when the cluster secret is
    /// rotated, so nothing that is stored may depend on it.
    pub fn derive_key(&self, purpose: &str) -> [u8; 32] {
        self.identity.derive_key(purpose)
    }

    /// The id in this node's data directory; it survives restarts.
    pub fn node_id(&self) -> NodeId {
        self.partitions.local.node
    }

    /// The id of the cluster. Unlike its [id scheme](Self::id_scheme), it changes with a restore.
    pub fn id(&self) -> ClusterId {
        self.control
            .state(|state| state.cluster())
            .unwrap_or_default()
    }

    /// The part of a message id that distinguishes this cluster from others.
    pub fn id_scheme(&self) -> IdScheme {
        self.control.id_scheme()
    }

    /// Number of partitions, fixed when the cluster is created.
    ///
    /// # Panics
    /// Before [`formed`](Self::formed).
    pub fn partitions(&self) -> u16 {
        self.partitions.count()
    }

    /// The partition of a Topic Name.
    pub fn partition_of(&self, topic: &TopicName) -> PartitionId {
        self.partitions.of_topic(topic)
    }

    /// Whether this node leads the partition, as far as it knows.
    pub fn leads(&self, partition: PartitionId) -> bool {
        let replica = self.partitions.groups.partition(partition);
        replica.is_some_and(|it| it.is_leader())
    }

    /// The partitions that hold topics which the filter can match.
    pub fn partitions_of(&self, filter: &TopicFilter) -> Vec<PartitionId> {
        self.partitions.of_filter(filter)
    }

    /// The partition that holds the session of a client.
    pub fn session_partition(&self, client: &ClientId) -> PartitionId {
        self.partitions.of_client(client)
    }

    /// The place in the log that a message id names. `partition` is where the caller reads; `None` accepts an id of any partition. The
    /// message need not exist. After a restore to more partitions, it may be in any partition that accepts its id.
    ///
    /// # Errors
    /// The id is from another cluster or partition.
    pub fn position_of(
        &self,
        id: MessageId,
        partition: Option<PartitionId>,
    ) -> Result<(PartitionId, Position), ForeignId> {
        message_id::position_of(id, partition, (self.id_scheme(), self.partitions()))
    }

    /// The setting that a filter of `$events/` lacks, if the cluster publishes none of its events.
    pub fn missing_event_source(&self, filter: &TopicFilter) -> Option<&'static str> {
        let settings = self.partitions.config.settings.get();
        let has_push = !self.partitions.config.all_push_filters().is_empty();
        let sources = [
            ("$events/presence/#", settings.events, "cluster.events"),
            ("$events/waiting/#", settings.events, "cluster.events"),
            (
                "$events/connections/#",
                settings.connection_events,
                "cluster.connection_events",
            ),
            (
                "$events/push/#",
                has_push,
                "cluster.push_filters or cluster.member_push_filters",
            ),
            (
                "$events/withdrawn/#",
                has_push,
                "cluster.push_filters or cluster.member_push_filters",
            ),
        ];
        let mut read = sources
            .iter()
            .filter(|it| TopicFilter::from_static(it.0).overlaps(filter));
        let setting = read.clone().next()?.2;
        read.all(|it| !it.1).then_some(setting)
    }

    /// A member's name, or its id if it is not a member.
    pub fn name_of(&self, node: NodeId) -> String {
        self.control.name_of(node)
    }

    /// Queues records for the log of `partition`, after everything that this node queued before. `submission.done` is called once and must
    /// not block. Commits are reported from another task, in submission order per partition; an immediate refusal is reported from this
    /// call.
    ///
    /// Waits while the queue is full (bounded in bytes), and briefly after a refusal for lack of memory. If the future is dropped before it resolves, nothing was queued.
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
        if self.disk.has_unsaved_files() {
            done(Submitted::NoRoom);
            return Ok(());
        }
        if !self.disk.admit(partition, &records) {
            // The remaining disk space is for acknowledgements, deletes and the work that frees space.
            magpie_metrics::PUBLISHES_REFUSED_TOTAL
                .with("disk_full")
                .increment(u64::from(records.count()));
            done(Submitted::NoRoom);
            return Ok(());
        }
        let stream = self.partitions.stream(partition);
        if let Some(until) = stream.paused_until(&client) {
            Box::pin(tokio::time::sleep_until(until)).await;
        }
        let records = Records::new(records, Some(client));
        // Submissions that wait for capacity may get it in any order. Let earlier retained messages enter the stream first, or one of them
        // could replace a newer one.
        self.retained.has_room(partition).await;
        Ok(stream.submit(records, counting_refusals(done)).await?)
    }

    /// Resolves when all writes that this node has in flight now have been answered. It takes as long as a publisher waits at present.
    pub async fn writes_in_flight(&self) {
        let streams: Vec<_> = self
            .partitions
            .streams()
            .iter()
            .map(Stream::in_flight)
            .collect();
        for stream in streams {
            stream.await;
        }
    }
}
