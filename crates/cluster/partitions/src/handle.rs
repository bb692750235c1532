//! The handle through which the rest of the node writes to the partitions and reads from them.

use std::sync::{Arc, OnceLock};
use std::time::Duration;

use magpie_clock::{Clock, HybridClock};
use magpie_codec::{TopicFilter, TopicName};
use magpie_raft::{ClusterFormat, ReadRounds, Registry};
use magpie_rpc::Channels;
use magpie_state::{ClientId, NodeIncarnation, PartitionId, partition_of, partitions_of};
use magpie_task::Backoff;
use tokio::time::timeout;
use tokio_util::sync::CancellationToken;
use tonic::Status;

use crate::bulk::BulkTurn;
use crate::groups::Groups;
use crate::interface::status::fatal_switch::FatalSwitch;
use crate::leaders::Leaders;
use crate::outages::Outages;
use crate::query::{Calls, LargeReads};
use crate::read_index::{self, ReadIndexes};
use crate::replica_task::Partition;
use crate::stream::Stream;
use crate::{Config, Error};

/// The longest wait for a read index, and for a replica to apply it, if a stale result is better than none.
const FRESH_WITHIN: Duration = Duration::from_secs(1);

/// This node's access to all partitions, wherever their replicas are. Cheap to clone.
///
/// The methods that need the number of partitions panic before [`start_reads`](Self::start_reads), and
/// those that need a stream panic before [`form`](Self::form).
#[derive(Clone)]
pub struct Partitions {
    /// This node and its incarnation.
    pub local: NodeIncarnation,
    /// The node's settings, which do not change while it runs.
    pub config: Arc<Config>,
    /// Cluster time.
    pub clock: Clock,
    /// Stamps the writes of retained messages.
    pub hybrid_clock: HybridClock,
    /// The replicas on this node.
    pub groups: Groups,
    /// Routes the Raft RPCs to them.
    pub registry: Arc<Registry>,
    /// The last known leader of each group.
    pub leaders: Leaders,
    /// The connections to other nodes.
    pub channels: Channels,
    /// Sends calls to any node.
    pub calls: Calls,
    /// Paces and shares the large messages that come from other nodes.
    pub large: Arc<LargeReads>,
    /// Paces this node's changes to very many sessions.
    pub bulk: Arc<BulkTurn>,
    /// Cancelled when the node stops.
    pub stop: CancellationToken,
    pub(crate) rounds: Arc<ReadRounds>,
    /// Both are indexed by partition.
    read_indexes: Arc<OnceLock<Vec<ReadIndexes>>>,
    streams: Arc<OnceLock<Vec<Stream>>>,
}

fn formed<T>(all: &OnceLock<Vec<T>>) -> &[T] {
    all.get()
        .expect("the data path is used after the cluster has formed")
}

impl Partitions {
    /// Creates the handle of a node that has no replica and knows no leader yet.
    pub fn new(
        local: NodeIncarnation,
        config: Arc<Config>,
        channels: Channels,
        clock: Clock,
    ) -> Self {
        let registry = Registry::default();
        let rounds = ReadRounds::new(registry.clone(), channels.clone(), config.election_timeout);
        let stop = CancellationToken::new();
        let mut leaders = Leaders::new(&config);
        leaders.outages = Outages::new(stop.clone());
        Self {
            calls: Calls::new(&channels, &leaders, &config, &stop),
            local,
            leaders,
            config,
            groups: Groups::new(clock.clone()),
            hybrid_clock: HybridClock::new(clock.clone()),
            clock,
            registry: Arc::new(registry),
            channels,
            bulk: Arc::default(),
            stop,
            rounds: Arc::new(rounds),
            large: Arc::default(),
            read_indexes: Arc::default(),
            streams: Arc::default(),
        }
    }

    /// Starts the read indexes, by which the local replicas become [current](Groups::current). Called once, when the number of
    /// partitions is known.
    pub fn start_reads(&self, count: u16) {
        let start = |it| ReadIndexes::new(PartitionId(it), self);
        self.read_indexes
            .get_or_init(|| (0..count).map(start).collect());
        magpie_task::spawn(read_index::judge_replicas(self.clone()));
    }

    /// Starts the streams. Called once, when the cluster has reached the floor of the data format.
    pub fn form(&self, format: ClusterFormat, fatal: FatalSwitch) {
        debug_assert!(
            !self.is_formed(),
            "a second stream would repeat sequence numbers"
        );
        let start = |it| Stream::start(it, self.clone(), format.clone(), fatal.clone());
        self.streams.get_or_init(|| self.all().map(start).collect());
    }

    /// Whether the streams have started.
    pub fn is_formed(&self) -> bool {
        self.streams.get().is_some()
    }

    /// Refuses a call from another node until the streams have started.
    pub fn check_formed(&self) -> Result<(), Status> {
        if self.is_formed() {
            return Ok(());
        }
        Err(Status::unavailable("the node is starting"))
    }

    /// The number of partitions, which is fixed when the cluster is created.
    pub fn count(&self) -> u16 {
        u16::try_from(formed(&self.read_indexes).len()).expect("at most 1024 partitions")
    }

    /// All partitions, in ascending order.
    pub fn all(&self) -> impl Iterator<Item = PartitionId> + use<> {
        (0..self.count()).map(PartitionId)
    }

    /// The partition that holds the messages of a topic.
    pub fn of_topic(&self, topic: &TopicName) -> PartitionId {
        partition_of(topic.as_ref(), self.count())
    }

    /// The partitions that hold topics which the filter can match.
    pub fn of_filter(&self, filter: &TopicFilter) -> Vec<PartitionId> {
        partitions_of(filter, self.count()).collect()
    }

    /// The partition that holds the session of a client.
    pub fn of_client(&self, client: &ClientId) -> PartitionId {
        partition_of(&client.0, self.count())
    }

    /// This node's streams of writes, indexed by partition.
    pub fn streams(&self) -> &[Stream] {
        formed(&self.streams)
    }

    /// This node's stream of writes to a partition.
    pub fn stream(&self, partition: PartitionId) -> &Stream {
        &self.streams()[usize::from(partition.0)]
    }

    /// The source of a partition's read indexes.
    pub fn read_indexes(&self, partition: PartitionId) -> &ReadIndexes {
        &formed(&self.read_indexes)[usize::from(partition.0)]
    }

    /// The partitions that are unavailable.
    pub const fn outages(&self) -> &Outages {
        &self.leaders.outages
    }

    /// Keeps a partition unavailable on this node until it has caught up, even if the mark is lifted
    /// earlier. A node that has missed erasures needs that before it reads or delivers messages.
    pub fn catch_up_later(&self, partition: PartitionId) {
        if !self.outages().begin_lag(partition) {
            return;
        }
        magpie_failpoint::case!("a node rejoins without a partition");
        let this = self.clone();
        magpie_task::spawn(self.stop.clone().run_until_cancelled_owned(async move {
            let attempt = || async {
                let index = this.read_indexes(partition).ask_despite_outage().await?;
                // A replica that is not current serves no reads.
                if let Some(replica) = this.groups.current(partition) {
                    replica.wait_applied(index).await.ok()?;
                }
                Some(index)
            };
            loop {
                // An older index could precede an erasure during another withdrawal.
                if let Ok(Some(index)) = timeout(this.config.down_after, attempt()).await {
                    return this.outages().end_lag(partition, index);
                }
                Backoff::Background.pause().await;
            }
        }));
    }

    /// An index of the partition's log that covers everything committed before this call.
    pub async fn read_index(&self, partition: PartitionId) -> Result<u64, Error> {
        let index = self.read_indexes(partition).ask().await;
        let why = "a partition has no leader with a quorum";
        index.ok_or_else(|| self.outages().explain(partition, why))
    }

    /// A read index that covers every change acknowledged before this call; 0 if no leader responds in time.
    pub async fn index_now(&self, partition: PartitionId) -> u64 {
        let asked = self.read_indexes(partition).ask();
        let index = timeout(self.config.for_call(FRESH_WITHIN), asked).await;
        index.ok().flatten().unwrap_or_default()
    }

    /// As [`index_now`](Self::index_now), for a read that must fail rather than answer from the past.
    ///
    /// # Errors
    /// The partition has had no leader with a quorum for the length of an election.
    pub async fn current_index(&self, partition: PartitionId) -> Result<u64, Error> {
        let within = self.config.for_call(FRESH_WITHIN) + 2 * self.config.election_timeout;
        let index = timeout(within, self.read_index(partition)).await;
        let why = "a partition has no leader with a quorum: start the nodes that are down, or ask another node";
        index.map_err(|_| self.outages().explain(partition, why))?
    }

    /// Waits until a replica has applied a [current index](Self::current_index).
    ///
    /// # Errors
    /// [`Error::NotProposed`] if it lags.
    pub async fn await_applied(&self, group: &Partition, index: u64) -> Result<(), Error> {
        match timeout(
            self.config.for_call(FRESH_WITHIN),
            group.wait_applied(index),
        )
        .await
        {
            Ok(Ok(_)) => Ok(()),
            _ => Err(Error::NotProposed(
                "a replica lags behind its leader: try again, or ask another node",
            )),
        }
    }

    /// The local replica, once it has applied what was committed before this call. A lagging one
    /// has stale data, instead of failing.
    pub async fn fresh_replica(&self, partition: PartitionId) -> Option<Partition> {
        let group = self.groups.knowing(partition, &self.leaders)?;
        let applied = group.wait_applied(self.index_now(partition).await);
        let _ = timeout(self.config.for_call(FRESH_WITHIN), applied).await;
        Some(group)
    }
}
