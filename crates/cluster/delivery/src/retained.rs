//! Retained messages, which are stored in the state of their topic's partition.
//!
//! `read` finds them for a subscription, `write_behind` commits those of QoS 0 after their delivery, `parked` keeps those during an
//! outage, and `expiry` deletes expired ones. Sending them to a client is left to the inbox.

mod expiry;
mod operator;
mod parked;
pub(crate) mod read;
pub(crate) mod settle_calls;
pub(crate) mod write;
pub(crate) mod write_behind;

use std::sync::{Arc, OnceLock};

use futures::future::{BoxFuture, join_all};
use magpie_codec::{TopicFilter, TopicName};
use magpie_control::{ControlPlane, Disk, Health, Members};
use magpie_partitions::query::topic_filters;
use magpie_partitions::{Error, HybridClock, Partitions};
use magpie_state::{PartitionId, partitions_of_any};
use magpie_task::Turns;
use tokio::time::timeout;
use tonic::Status;

use crate::direct::link::retained_flush::RetainedFlush;
use crate::retained::write::RetainedWrite;
use crate::retained::write_behind::{RetainedCapacity, RetainedSlot};
use crate::{RetainedPage, proto};
use settle_calls::SettleCalls;
use write_behind::WriteBehind;

/// Reads retained messages, stores those of QoS 0 after their delivery, and has the barriers that let a SUBSCRIBE find them. Cheap to clone.
#[derive(Clone)]
pub struct Retained {
    partitions: Partitions,
    members: Members,
    arrivals: Arc<RetainedFlush>,
    settle_calls: Arc<SettleCalls>,
    read_turns: Arc<Turns>,
    /// Indexed by partition.
    newest: Arc<OnceLock<Vec<WriteBehind>>>,
}

impl Retained {
    /// Creates the handle; it starts no task.
    pub fn new(partitions: &Partitions, plane: &ControlPlane) -> Self {
        Self {
            partitions: partitions.clone(),
            members: plane.members.clone(),
            arrivals: Arc::new(RetainedFlush::new(partitions)),
            settle_calls: Arc::new(SettleCalls::new(partitions)),
            read_turns: Arc::new(Turns::new(read::PAGES_PER_ROUND)),
            newest: Arc::default(),
        }
    }

    /// Starts the background writes and the expiry, once the cluster has formed.
    pub fn form(&self, disk: &Disk, health: &Health) {
        let partitions = &self.partitions;
        let write_behind = |it| WriteBehind::new(partitions, it, disk.clone(), health.clone());
        self.newest
            .get_or_init(|| partitions.all().map(write_behind).collect());
        partitions
            .groups
            .lead(&partitions.stop, partitions.clock.clone(), expiry::lead);
    }

    /// The clock whose stamps order the writes of each topic.
    pub const fn hybrid_clock(&self) -> &HybridClock {
        &self.partitions.hybrid_clock
    }

    /// Resolves when the queue of a partition's background writes has capacity.
    pub fn has_room(&self, partition: PartitionId) -> impl Future<Output = ()> {
        self.newest(partition).has_room()
    }

    /// Reads one page of the retained messages in `partition` that match `filter`, starting after the topic `after`. Messages that have
    /// expired by cluster time are left out.
    ///
    /// The page reflects a log index of at least `at_least`, and each page may reflect a later one. A message that was replaced in between
    /// appears with its newer position.
    ///
    /// # Errors
    /// [`Error::NotProposed`] if no replica that has applied `at_least` responds within the deadline; [`Error::Stopping`].
    pub fn page<'a>(
        &'a self,
        partition: PartitionId,
        filter: &'a TopicFilter,
        at_least: u64,
        after: Option<&'a TopicName>,
    ) -> BoxFuture<'a, Result<RetainedPage, Error>> {
        Box::pin(read::read_page(
            &self.partitions,
            &self.read_turns,
            partition,
            filter,
            at_least,
            after,
        ))
    }

    pub(crate) async fn serve_page(
        &self,
        request: proto::RetainedRequest,
    ) -> Result<proto::RetainedReply, Status> {
        read::serve(&self.partitions.groups, &self.read_turns, request).await
    }

    /// For each filter, whether it is certain to match no retained message in `partition`, at a log
    /// index of at least `at_least`. The result is empty if that is unknown. It takes at most one
    /// query, and spares those filters their [`page`](Self::page).
    pub fn has_none<'a>(
        &'a self,
        partition: PartitionId,
        filters: &'a [&'a TopicFilter],
        at_least: u64,
    ) -> BoxFuture<'a, Vec<bool>> {
        Box::pin(read::has_none(
            &self.partitions,
            partition,
            filters,
            at_least,
        ))
    }

    /// Stores retained QoS 0 messages in the background, keeping only the newest of each topic. Any later SUBSCRIBE, on any node, finds
    /// them.
    ///
    /// Returns a future if the queue is full. The caller must then stop reading from the client until it resolves.
    pub fn retain(
        &self,
        messages: impl IntoIterator<Item = RetainedWrite>,
    ) -> Option<RetainedCapacity> {
        let mut partitions: Vec<PartitionId> = Vec::new();
        for message in messages {
            let newest = self.newest(message.partition);
            let partition = message.partition;
            if newest.take(message) && !partitions.contains(&partition) {
                partitions.push(partition);
            }
        }
        let mut full = Vec::new();
        for partition in partitions {
            let newest = self.newest(partition);
            newest.go_on(false);
            if newest.is_full() {
                full.push(newest.clone());
            }
        }
        (!full.is_empty()).then(|| {
            let room: RetainedCapacity = Box::pin(async move {
                for newest in full {
                    newest.has_room().await;
                }
            });
            room
        })
    }

    /// Call this before a retained message is submitted. It keeps earlier retained QoS 0 messages of the topic on this node
    /// from overwriting that message.
    pub fn retain_behind(&self, partition: PartitionId, topic: &TopicName) {
        self.newest(partition).precede(topic);
    }

    /// Call this before the stored copies of retained QoS 0 messages are submitted. A retained
    /// message gets the id of its copy only if it precedes that copy in the log.
    pub(crate) async fn precede_copies(&self, partition: PartitionId) {
        self.newest(partition).submit_all().await;
    }

    /// Registers a retained message that is delivered in the direct class. Hold the slot until the message's submission completes, or it is
    /// passed to [`retain`](Self::retain): a matching SUBSCRIBE on any node waits for that.
    #[must_use]
    pub fn retaining(&self, partition: PartitionId, topic: &TopicName) -> RetainedSlot {
        self.newest(partition).note(topic)
    }

    /// Resolves when the messages passed to [`retain`](Self::retain) for these partitions so far are committed or lost.
    pub fn retained_by(&self, partitions: Vec<PartitionId>) -> BoxFuture<'static, ()> {
        let newest = Vec::from_iter(partitions.into_iter().map(|it| self.newest(it).clone()));
        Box::pin(async move {
            for newest in newest {
                newest.answers(None).await;
            }
        })
    }

    /// Waits until this node has delivered the retained messages of the direct class that other nodes sent before this call. A subscription
    /// that begins afterwards receives them only as retained messages.
    pub fn arrived(&self) -> BoxFuture<'_, ()> {
        Box::pin(async move {
            let others = self.members.serving_others();
            if !self.arrivals.wait(&others).await {
                count_given_up();
            }
        })
    }

    /// Waits until the matching retained QoS 0 messages that any node accepted before this call are committed. Returns a log index that
    /// includes them, for each partition of the filters. Unreachable nodes are skipped; their uncommitted messages may be lost.
    pub fn settle<'a>(
        &'a self,
        filters: &'a [TopicFilter],
    ) -> BoxFuture<'a, Vec<(PartitionId, u64)>> {
        Box::pin(async move {
            let partitions = partitions_of_any(filters, self.partitions.count());
            let others = self.members.serving_others();
            let here = self.settle_here(&partitions, filters);
            let elsewhere = self.settle_calls.ask(&others, &partitions, filters);
            let (mut indexes, elsewhere) = tokio::join!(here, elsewhere);
            for remote in elsewhere {
                let Some(remote) = remote else {
                    count_given_up();
                    continue;
                };
                for (index, partition) in indexes.iter_mut().zip(&partitions) {
                    *index = remote.get(partition).map_or(*index, |it| (*it).max(*index));
                }
            }
            partitions.into_iter().zip(indexes).collect()
        })
    }

    async fn settle_here(&self, partitions: &[PartitionId], filters: &[TopicFilter]) -> Vec<u64> {
        let settling = partitions.iter().map(|partition| {
            let newest = self.newest(*partition);
            timeout(
                self.partitions.config.retained_wait(),
                newest.settle(filters),
            )
        });
        let index_or_zero = |index: Result<Option<u64>, _>| {
            index.ok().flatten().unwrap_or_else(|| {
                count_given_up();
                0
            })
        };
        let settled = join_all(settling).await.into_iter();
        settled.map(index_or_zero).collect()
    }

    /// Serves another node's `SettleRetained` call.
    pub async fn serve_settle(
        &self,
        request: proto::SettleRetainedRequest,
    ) -> Result<proto::SettleRetainedReply, Status> {
        let Some(known) = self.newest.get().map(Vec::len) else {
            return Err(Status::unavailable("this node is starting"));
        };
        let partitions = request.partitions.into_iter().map(|partition| {
            let partition = u16::try_from(partition).ok();
            partition
                .filter(|it| usize::from(*it) < known)
                .map(PartitionId)
        });
        let partitions: Option<Vec<_>> = partitions.collect();
        let partitions = partitions.ok_or_else(|| Status::invalid_argument("no such partition"))?;
        let filters = topic_filters(request.filters)?;
        Ok(proto::SettleRetainedReply {
            indexes: self.settle_here(&partitions, &filters).await,
        })
    }

    fn newest(&self, partition: PartitionId) -> &WriteBehind {
        let newest = self
            .newest
            .get()
            .expect("retained messages are used after the cluster has formed");
        &newest[usize::from(partition.0)]
    }
}

fn count_given_up() {
    magpie_metrics::RETAINED_WAITS_FAILED_TOTAL.increment(1);
}
