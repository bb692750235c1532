//! Queued messages of offline and slow sessions: how they are read, and when they are deleted.
//!
//! `fetch` reads them, and `repair` replaces damaged ones. [`retention`] and [`sweep`] delete those that no session needs, which they
//! learn from [`undelivered`]. `retention_rules` and
//! `session_limit` enforce the limits on age and size; `eviction` deletes messages for a limit and counts the loss.
//! `loss_flags` flags the sessions before an eviction, and `deliverable` finds out whether dropped messages are a loss at all.
//! `claims` and `holdings` determine whose messages a partition's size limits take. `stuck_log` applies the limit while a
//! partition does not respond.

mod claims;
mod deliverable;
mod eviction;
pub(crate) mod fetch;
mod holdings;
mod loss_flags;
pub(crate) mod repair;
pub mod retention;
mod retention_rules;
mod session_limit;
pub(crate) mod session_size;
mod stuck_log;
pub mod sweep;
pub mod undelivered;

use futures::future::BoxFuture;
use magpie_control::{ControlGroup, ControlPlane, Members};
use magpie_partitions::{Error, Partitions};
use magpie_state::partition::PartitionState;
use magpie_state::{LogMessage, PartitionId, Position};

use crate::queued::fetch::Reader;
use crate::queued::holdings::Holdings;
use crate::queued::undelivered::UndeliveredQuery;
use crate::{Fetch, Fetched};

/// A list of the heaviest holders covers this many topics of a partition, the largest ones.
const LISTED_TOPICS_MAX: usize = 4096;

/// Reads queued messages, for subscribers that have to catch up from the log. Cheap to clone.
#[derive(Clone)]
pub struct Queued {
    partitions: Partitions,
    control: ControlGroup,
    members: Members,
}

impl Queued {
    /// Creates the handle; it starts no task.
    pub fn new(partitions: &Partitions, plane: &ControlPlane) -> Self {
        Self {
            partitions: partitions.clone(),
            control: plane.control.clone(),
            members: plane.members.clone(),
        }
    }

    /// Starts the tasks that trim the logs, enforce the limits and repair damage.
    pub fn start(&self) {
        let Self {
            partitions,
            control,
            members,
        } = self.clone();
        let stop = partitions.stop.clone();
        let trims = Default::default();
        magpie_task::spawn(
            retention::Retention {
                partitions,
                control,
                members,
                trims,
            }
            .run(stop),
        );
    }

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

    /// Like `fetch`, for a caller that has other partitions to read meanwhile.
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
    pub fn has_trimmed(&self, partition: PartitionId, after: Position) -> bool {
        let group = self.partitions.groups.partition(partition);
        let trimmed = group.map_or(0, |group| group.with_state(PartitionState::trimmed));
        trimmed > 0 && Position::end_of(trimmed) > after
    }

    /// Reads the messages at `positions` (ascending), skipping those that are no longer stored.
    ///
    /// # Errors
    /// As `fetch`.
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
    /// As `fetch`.
    pub fn fetch_some_at<'a>(
        &'a self,
        partition: PartitionId,
        positions: &'a [Position],
    ) -> BoxFuture<'a, Result<Fetched, Error>> {
        self.reader(partition).at(positions)
    }

    /// The `count` users for which a partition keeps the most bytes outside its log, heaviest first.
    /// The amounts are lower bounds. The empty name stands for share groups and anonymous clients.
    ///
    /// Returns `None` without a local replica, or if a partition does not respond.
    pub fn heaviest_holders(
        &self,
        partition: PartitionId,
        count: usize,
    ) -> BoxFuture<'_, Option<Vec<(String, u64)>>> {
        Box::pin(async move {
            let group = self.partitions.groups.partition(partition)?;
            let index = self.partitions.groups.index(partition)?;
            let query = UndeliveredQuery::new(&self.partitions);
            let topics = index.heaviest_topics(None, LISTED_TOPICS_MAX).await.ok()?;
            let holdings = Holdings::measure(partition, &group, &index, &query, &topics).await?;
            Some(holdings.heaviest(count))
        })
    }

    pub(crate) fn reader(&self, partition: PartitionId) -> Reader<'_> {
        Reader {
            partitions: &self.partitions,
            members: &self.members,
            partition,
        }
    }
}
