//! Joins share groups, and reads and acknowledges what they assign to this node's connections.

use std::time::Duration;

use futures::future::BoxFuture;
use magpie_codec::{QoS, TopicFilter, TopicName};
use magpie_state::{PartitionId, Record, ShareSession, Version};

use super::Cluster;
use crate::stream::Done;
use crate::{AssignmentTail, Committed, Error, ShareMember, ShareTarget};

/// The pause before a failed commit is retried.
const RETRY_AFTER: Duration = Duration::from_millis(100);

impl Cluster {
    /// Returns a reader of the messages that a partition's share groups assign to this node's connections. Use one per partition.
    #[must_use]
    pub fn assignments(&self, partition: PartitionId) -> AssignmentTail {
        let inner = &self.inner;
        AssignmentTail::new(
            partition,
            inner.control.clone(),
            inner.feeds.clone(),
            inner.publish_deadline,
            inner.stop.clone(),
        )
    }

    /// Chooses another node for a direct message that no local member of its share group can take. The caller passes the result to
    /// [`forward`](Self::forward). Returns `None` if no reachable node is left to try, or before data format 4.
    #[must_use]
    pub fn redirect_share(&self, share: &ShareTarget, topic: &TopicName) -> Option<ShareTarget> {
        self.inner.forwarder.redirect_share(share, topic)
    }

    /// Adds the local connection `member` to the share group of `filter`, in every partition that the filter can match. The group receives every
    /// message that commits afterwards. Joining again replaces the QoS. With `in_order`, the group keeps each topic in order from now on, provided
    /// that the cluster writes data format 3.
    ///
    /// # Errors
    /// [`Error::NotProposed`] or [`Error::Stopping`]. The join may still have been committed, so the caller must leave the group.
    pub fn join_share<'a>(
        &'a self,
        filter: &'a TopicFilter,
        member: ShareMember,
        qos: QoS,
        session: Option<ShareSession>,
        in_order: bool,
    ) -> BoxFuture<'a, Result<(), Error>> {
        Box::pin(async move {
            let record = [Record::JoinShare {
                filter: filter.clone(),
                member: member.0,
                qos,
                session,
                in_order: in_order && self.allows(Version::THIRD),
            }];
            let partitions = self.partitions_of(filter).into_iter();
            let joined = partitions.map(|partition| self.stream(partition).commit(&record));
            for done in futures::future::join_all(joined).await {
                match done? {
                    Done::Taken { .. } => {}
                    Done::NotProposed | Done::Unknown => {
                        return Err(Error::NotProposed(
                            "a partition has no leader with a quorum",
                        ));
                    }
                }
            }
            Ok(())
        })
    }

    /// Commits share group records in `partition` other than joins, and retries until that succeeds; the records are idempotent. Each exception
    /// in the result is a message that was discarded because it is too large for every member.
    ///
    /// # Errors
    /// [`Error::Stopping`].
    pub fn commit_shares<'a>(
        &'a self,
        partition: PartitionId,
        records: &'a [Record],
    ) -> BoxFuture<'a, Result<Committed, Error>> {
        Box::pin(async move {
            loop {
                let done = self.stream(partition).commit(records).await;
                if let Done::Taken { committed, .. } = done? {
                    return Ok(committed);
                }
                tokio::select! {
                    () = self.inner.stop.cancelled() => return Err(Error::Stopping),
                    () = tokio::time::sleep(RETRY_AFTER) => {}
                }
            }
        })
    }
}
