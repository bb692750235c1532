//! The [`Cluster`] methods that read queued messages, for subscribers that have to catch up from the log.

use futures::future::BoxFuture;
use magpie_state::partition::PartitionState;
use magpie_state::{LogMessage, PartitionId, Position};

use super::Cluster;
use crate::queued::fetch::Reader;
use crate::{Error, Fetch, Fetched};

impl Cluster {
    /// Reads the queued messages of a partition that match `fetch`. Messages that were trimmed and not kept are missing.
    ///
    /// # Errors
    /// [`Error::NotProposed`] if no replica responds within the publish deadline.
    pub fn fetch<'a>(
        &'a self,
        partition: PartitionId,
        fetch: &'a Fetch,
    ) -> BoxFuture<'a, Result<Fetched, Error>> {
        Box::pin(self.reader(partition).matching(fetch))
    }

    /// Like [`fetch`](Self::fetch), for a caller that has other partitions to read meanwhile.
    ///
    /// # Errors
    /// [`Error::NotProposed`], without waiting, if no replica is reachable.
    pub fn try_fetch<'a>(
        &'a self,
        partition: PartitionId,
        fetch: &'a Fetch,
    ) -> BoxFuture<'a, Result<Fetched, Error>> {
        Box::pin(self.reader(partition).matching_once(fetch))
    }

    /// Whether the local replica has trimmed its log beyond `after`, so that messages which no session needs may be gone. False without a
    /// local replica.
    #[must_use]
    pub fn has_trimmed(&self, partition: PartitionId, after: Position) -> bool {
        let group = self.inner.groups.partition(partition);
        let trimmed = group.map_or(0, |group| group.with_state(PartitionState::trimmed));
        trimmed > 0 && Position::end_of(trimmed) > after
    }

    /// Reads the messages at `positions` (ascending), skipping those that are no longer stored.
    ///
    /// # Errors
    /// As [`fetch`](Self::fetch).
    pub fn fetch_at(
        &self,
        partition: PartitionId,
        positions: Vec<Position>,
    ) -> BoxFuture<'_, Result<Vec<LogMessage>, Error>> {
        Box::pin(async move {
            let mut items = Vec::new();
            let mut rest = &positions[..];
            while !rest.is_empty() {
                let fetched = self.fetch_some_at(partition, rest).await?;
                items.extend(fetched.items);
                let read = rest.partition_point(|position| *position <= fetched.upto);
                // Advance by at least one position, so that the loop ends.
                rest = &rest[read.max(1)..];
            }
            Ok(items)
        })
    }

    /// Like [`fetch_at`](Self::fetch_at), but returns only about the first 1 MiB.
    ///
    /// # Errors
    /// As [`fetch`](Self::fetch).
    pub fn fetch_some_at<'a>(
        &'a self,
        partition: PartitionId,
        positions: &'a [Position],
    ) -> BoxFuture<'a, Result<Fetched, Error>> {
        self.reader(partition).at(positions)
    }

    fn reader(&self, partition: PartitionId) -> Reader<'_> {
        Reader {
            context: self.read_context(),
            control: &self.inner.control,
            partition,
        }
    }
}
