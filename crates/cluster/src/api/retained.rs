//! The [`Cluster`] methods for retained messages: reading them, storing those of QoS 0 after delivery, and the barriers that let a
//! SUBSCRIBE find them. See [`write_behind`](crate::topics::retained::write_behind).

use futures::future::BoxFuture;
use futures::future::join_all;
use magpie_codec::{TopicFilter, TopicName};
use magpie_state::PartitionId;
use tokio::time::timeout;
use tonic::Status;

use super::Cluster;
use crate::partitions::query::topic_filters;
use crate::topics::retained::write_behind::{RetainedCapacity, RetainedSlot, RetainedWrite};
use crate::{Error, RetainedPage, proto};

impl Cluster {
    /// Reads one page of the retained messages in `partition` that match `filter`, starting after the topic `after`. Messages that have
    /// expired by this node's wall clock are left out.
    ///
    /// The page reflects a log index of at least `at_least`, and each page may reflect a later one. A message that was replaced in between
    /// appears with its newer position.
    ///
    /// # Errors
    /// [`Error::NotProposed`] if no replica that has applied `at_least` responds within the deadline; [`Error::Stopping`].
    pub fn retained<'a>(
        &'a self,
        partition: PartitionId,
        filter: &'a TopicFilter,
        at_least: u64,
        after: Option<&'a TopicName>,
    ) -> BoxFuture<'a, Result<RetainedPage, Error>> {
        Box::pin(crate::topics::retained::read::read_page(
            self.read_context(),
            partition,
            filter,
            at_least,
            after,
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
        let newest = &self.parts().newest;
        let mut partitions: Vec<PartitionId> = Vec::new();
        for message in messages {
            let newest = &newest[usize::from(message.partition.0)];
            let partition = message.partition;
            if newest.take(message) && !partitions.contains(&partition) {
                partitions.push(partition);
            }
        }
        let mut full = Vec::new();
        for partition in partitions {
            let newest = &newest[usize::from(partition.0)];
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

    /// Call this before a retained message is [submitted](Self::submit). It keeps earlier retained QoS 0 messages of the topic on this node
    /// from overwriting that message.
    pub fn retain_behind(&self, partition: PartitionId, topic: &TopicName) {
        self.parts().newest[usize::from(partition.0)].precede(topic);
    }

    /// Registers a retained message that is delivered in the direct class. Hold the slot until the message's submission completes, or it is
    /// passed to [`retain`](Self::retain): a matching SUBSCRIBE on any node waits for that.
    #[must_use]
    pub fn retaining(&self, partition: PartitionId, topic: &TopicName) -> RetainedSlot {
        self.parts().newest[usize::from(partition.0)].note(topic)
    }

    /// Resolves when the messages passed to [`retain`](Self::retain) for these partitions so far are committed or lost.
    pub fn retained_by(self, partitions: Vec<PartitionId>) -> BoxFuture<'static, ()> {
        Box::pin(async move {
            for partition in partitions {
                self.parts().newest[usize::from(partition.0)]
                    .answers(None)
                    .await;
            }
        })
    }

    /// Waits until this node has delivered the retained messages of the direct class that other nodes sent before this call. A subscription
    /// that begins afterwards receives them only as retained messages.
    pub fn retained_arrived(&self) -> BoxFuture<'_, ()> {
        Box::pin(async move {
            let others = self.inner.control.reachable_others();
            if !self.inner.arrivals.wait(&others).await {
                count_given_up();
            }
        })
    }

    /// Waits until the matching retained QoS 0 messages that any node accepted before this call are committed. Returns a log index that
    /// includes them, for each partition of the filters. Unreachable nodes are skipped; their uncommitted messages may be lost.
    pub fn settle_retained<'a>(
        &'a self,
        filters: &'a [TopicFilter],
    ) -> BoxFuture<'a, Vec<(PartitionId, u64)>> {
        Box::pin(async move {
            let mut partitions: Vec<_> = filters
                .iter()
                .flat_map(|filter| self.partitions_of(filter))
                .collect();
            partitions.sort_unstable();
            partitions.dedup();
            let others = self.inner.control.reachable_others();
            let here = self.settle_here(&partitions, filters);
            let elsewhere = self.inner.settle_calls.ask(&others, &partitions, filters);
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
            let newest = &self.parts().newest[usize::from(partition.0)];
            timeout(self.inner.retained_wait, newest.settle(filters))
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
    pub(crate) async fn serve_settle(
        &self,
        request: proto::SettleRetainedRequest,
    ) -> Result<proto::SettleRetainedReply, Status> {
        let Some(formed) = self.inner.formed.get() else {
            return Err(Status::unavailable("this node is starting"));
        };
        let known = formed.newest.len();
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
}

fn count_given_up() {
    metrics::counter!("magpie_retained_waits_failed_total").increment(1);
}
