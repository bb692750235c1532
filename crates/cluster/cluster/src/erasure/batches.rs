//! Starts the batches of erasures that no request asks for: those of expired messages, and those of partitions that only have copies.

use std::ops::Range;
use std::time::Duration;

use futures::future::join_all;
use magpie_archive::replica::Archive;
use magpie_state::{Erasure, PartitionId};

use super::Eraser;

const LOOK_EVERY: Duration = Duration::from_millis(200);
const LOOK_FOR_EXPIRED_EVERY: Duration = Duration::from_secs(1);
const LEFTOVERS: Erasure = Erasure::Leftovers { is_urgent: false };

impl Eraser {
    /// At the end of each period with erasures, makes all partitions take part in its batch: they may have copies of the messages.
    /// Never returns.
    pub(crate) async fn spread_erasure_batches(&self) {
        let (mut spread_ms, mut missing) = (0, Vec::new());
        let mut erasure = LEFTOVERS;
        loop {
            magpie_task::tick(LOOK_EVERY).await;
            self.recent_erasures.expire();
            let end_ms = self
                .partitions
                .config
                .erasure_period_at(self.partitions.clock.later_ms());
            if end_ms != spread_ms
                && self.has_erasures_in(spread_ms..end_ms, Erasure::names_messages)
            {
                if self.has_erasures_in(spread_ms..end_ms, |it| matches!(it, Erasure::Topic(_))) {
                    erasure = Erasure::FormerMembers;
                } else if missing.is_empty() {
                    erasure = LEFTOVERS;
                }
                missing = Vec::from_iter(self.partitions.all());
            }
            spread_ms = end_ms;
            // Retry only where it failed: each further record is due at once, and would make the nodes scrub their disks again.
            self.join_batch(&mut missing, &erasure, end_ms).await;
        }
    }

    /// At the end of each expiry period, erases the expired messages of the local replicas. Never returns.
    pub(crate) async fn erase_expired_messages(&self) {
        let config = &self.partitions.config;
        let mut done_ms = 0;
        loop {
            magpie_task::tick(LOOK_FOR_EXPIRED_EVERY).await;
            let until_ms = config.expiry_period_at(self.partitions.clock.earlier());
            // Without an agreed time, both are 0.
            if until_ms == done_ms {
                continue;
            }
            let (mut due, mut others): (Vec<_>, Vec<_>) = self
                .partitions
                .all()
                // Retrying an unavailable partition would add records to all others. It catches up in a later period.
                .filter(|it| !self.partitions.outages().contains(*it))
                .partition(|it| self.has_expired(*it, until_ms));
            if !due.is_empty() {
                let (end_ms, expired) = (
                    config.erasure_period_at(self.partitions.clock.later_ms()),
                    Erasure::Expired { until_ms },
                );
                // A will has a copy in the partition of its session.
                tokio::join!(
                    self.join_batch(&mut due, &expired, end_ms),
                    self.join_batch(&mut others, &LEFTOVERS, end_ms)
                );
            }
            if due.is_empty() {
                done_ms = until_ms;
            }
        }
    }

    /// Adds an erasure to the batch of the period that ends at `end_ms`. Keeps the partitions in which that failed.
    async fn join_batch(&self, partitions: &mut Vec<PartitionId>, erasure: &Erasure, end_ms: u64) {
        let commits = Vec::from_iter(
            partitions
                .chunks(1)
                .map(|one| self.commit_erasure(one, erasure, end_ms.saturating_sub(1))),
        );
        let mut results = join_all(commits).await.into_iter();
        partitions.retain(|_| results.next().is_some_and(|it| it.is_err()));
    }

    /// Whether a local replica has a pending erasure of some kind from this period.
    fn has_erasures_in(&self, period_ms: Range<u64>, is_wanted: fn(&Erasure) -> bool) -> bool {
        self.partitions
            .groups
            .partitions()
            .iter()
            .any(|(_, group)| {
                group.with_state(|state| {
                    let pending = state.pending_erasures();
                    let mut open = pending.above(pending.progress().forgotten);
                    open.any(|(_, it)| is_wanted(&it.erasure) && period_ms.contains(&it.at_ms))
                })
            })
    }

    /// Whether the local replica may have a message that expired by `until_ms`, and that no pending erasure covers.
    fn has_expired(&self, partition: PartitionId, until_ms: u64) -> bool {
        let Some(archive) = Archive::of(&self.partitions.groups, partition) else {
            return false;
        };
        let (next_ms, pending_ms) = archive
            .group
            .with_state(|state| (state.next_expiry_ms(), state.erasures().expired_ms()));
        // The state knows nothing of the history from before data format 5.
        let in_files = archive
            .all()
            .into_iter()
            .filter_map(|it| it.series.next_expiry_ms());
        pending_ms < Some(until_ms) && in_files.chain(next_ms).any(|it| it <= until_ms)
    }
}
