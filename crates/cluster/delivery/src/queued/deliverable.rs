//! Finds out whether messages that are about to be dropped would still have been delivered.
//!
//! The index knows only topics and sizes. Expired and erased messages stay in it for a while, and
//! dropping those is no loss, so this module reads the messages. One that cannot be read counts as
//! deliverable, because a loss must never be missed.

use std::collections::HashSet;
use std::time::Duration;

use futures::future::join_all;
use magpie_partitions::Earlier;
use magpie_partitions::index::{PartitionIndex, Waiting};
use magpie_partitions::replica_task::Partition;
use magpie_state::partition::StoredSession;
use magpie_state::{
    ClientId, LogMessage, LossRecord, PartitionId, Position, Record, StoredSubscription,
};
use tokio::time::timeout;

use super::Queued;
use super::session_size::queue_in;
use crate::{Fetch, Fetched};

/// The first message usually decides, so the pages are small.
const PAGE_BYTES: usize = 64 << 10;
/// How long a suspension waits for the queue to be read.
const READ_WITHIN: Duration = Duration::from_secs(1);

impl Queued {
    /// The record to commit before these subscriptions of a session are `suspended`; `None` if that
    /// loses no message.
    pub async fn loss_by_suspension(
        &self,
        client: &ClientId,
        mut session: StoredSession,
        suspended: &[StoredSubscription],
    ) -> Option<Record> {
        let filters: HashSet<_> = suspended.iter().map(|it| &it.filter).collect();
        session
            .subscriptions
            .retain(|it| filters.contains(&it.filter));
        // Without the permission, the messages in flight are not resent either.
        session.inflight.clear();
        let has_queue =
            |it: &PartitionId| queue_in(&session, *it, self.partitions.count()).is_some();
        let partitions = Vec::from_iter(self.partitions.all().filter(has_queue));
        let reading = async {
            join_all(
                partitions
                    .iter()
                    .map(|it| self.partitions.fresh_replica(*it)),
            )
            .await;
            let ends = Vec::from_iter(partitions.iter().map(|it| (*it, Position(u64::MAX))));
            self.has_deliverable(client, &session, &ends).await
        };
        let within = self.partitions.config.for_call(READ_WITHIN);
        let is_loss = timeout(within, reading).await.unwrap_or(true);
        let record = LossRecord::Session {
            client: client.clone(),
            session: session.session,
        };
        is_loss.then(|| record.into())
    }

    /// Whether a session's queue has a deliverable message up to one of these positions, apart from
    /// those in flight.
    pub(super) async fn has_deliverable(
        &self,
        client: &ClientId,
        session: &StoredSession,
        upto: &[(PartitionId, Position)],
    ) -> bool {
        let now = self.partitions.clock.earlier();
        let skips_own =
            session.earlier.is_empty() && session.queueing().all(|it| it.options.no_local);
        for (partition, upto) in upto {
            let Some(queue) = queue_in(session, *partition, self.partitions.count()) else {
                continue;
            };
            let is_deliverable = |it: &LogMessage| {
                let mut filters = queue.filters.iter();
                it.position <= *upto
                    && !has_expired(it, now)
                    && !(skips_own && it.publisher == *client)
                    && queue.done.binary_search(&it.position).is_err()
                    && filters.any(|(filter, since)| {
                        *since < it.position && filter.matches(&it.message.topic)
                    })
            };
            let since = queue.filters.iter().map(|(_, since)| *since).min();
            let mut fetch = Fetch {
                filters: queue.filters.iter().map(|(it, _)| it.clone()).collect(),
                after: since.unwrap_or_default().max(queue.floor),
                bytes_max: PAGE_BYTES,
            };
            while fetch.after < *upto {
                match self.try_fetch(*partition, &fetch).await {
                    Ok(page) if page.items.is_empty() => break,
                    Ok(page) if !page.items.iter().any(is_deliverable) => fetch.after = page.upto,
                    Ok(_) | Err(_) => return true,
                }
            }
        }
        false
    }
}

/// The ascending positions of those kept `messages` that have neither expired nor been erased.
pub(super) async fn positions(
    partition: PartitionId,
    group: &Partition,
    index: &PartitionIndex,
    messages: &Waiting,
    now: Earlier,
) -> Vec<Position> {
    let all = Vec::from_iter(messages.messages.iter().map(|it| it.position));
    let needs_reading = group.with_state(|state| {
        !state.erasures().is_empty() || state.next_expiry_ms().is_some_and(|it| it <= now.ms())
    });
    let (mut deliverable, mut rest) = (Vec::new(), &all[..]);
    while needs_reading
        && !rest.is_empty()
        && let Ok(page) = index.fetch_at(rest).await
    {
        let page = Fetched::new(partition, &page);
        let unexpired = page.items.iter().filter(|it| !has_expired(it, now));
        deliverable.extend(unexpired.map(|it| it.position));
        rest = &rest[rest.partition_point(|it| *it <= page.upto).max(1)..];
    }
    deliverable.extend(rest);
    deliverable
}

/// A message that has expired only by the later reading would return if the clocks were corrected.
fn has_expired(item: &LogMessage, now: Earlier) -> bool {
    let seconds = item.message.expiry_interval_s();
    seconds.is_some_and(|it| item.published_ms.saturating_add(u64::from(it) * 1000) <= now.ms())
}
