//! The upkeep of one replica's history files: it deletes what has expired or belongs to no rule, repairs holes, merges runs, and writes
//! their directories.

use std::sync::Arc;
use std::time::Duration;

use magpie_failpoint::Size;
use magpie_history::{Error, MergeLimits, Span};
use magpie_metrics::{Gauge, Metric};
use magpie_partitions::leader_gauges::LeaderGauges;
use magpie_state::{PartitionId, Position, Version};
use tokio::time::Instant;

use super::deleted::SEARCH_EVERY;
use super::{HistoryTasks, blocking};
use crate::replica::erasure::rewrites;
use crate::replica::{Archive, FREE_BYTES_MIN, in_turn};

const LOG: &str = "magpie_cluster::history::maintain";

const ROUND_EVERY: Duration = Duration::from_secs(1);
/// A merged run has at most this part of a rule's period and budget, because runs expire whole.
const RUN_PARTS: u64 = 8;
/// Bounds the time of one merge, and of the repair of one damaged file.
const RUN_BYTES_MAX: Size<u64> = Size::new(1 << 30, "history file", 3000);
/// The backlog of a sink is read once, so only its small runs are merged.
const BACKLOG_RUN_BYTES_MAX: u64 = 4 << 20;

/// Every replica reports these, unlike other gauges of a partition.
const GAUGES: [&Metric<Gauge, 1>; 6] = [
    &magpie_metrics::HISTORY_AWAITED,
    &magpie_metrics::HISTORY_BYTES,
    &magpie_metrics::HISTORY_FILES,
    &magpie_metrics::HISTORY_HOLES,
    &magpie_metrics::HISTORY_LAG_ENTRIES,
    &magpie_metrics::HISTORY_REPAIR_STALLED_SECONDS,
];

impl HistoryTasks {
    pub(super) async fn maintain(self, partition: PartitionId) {
        let (mut gauges, mut has_failed) = (None, false);
        // Since when the rounds have ended with a hole.
        let mut stalled_since: Option<Instant> = None;
        let mut searched = Instant::now();
        loop {
            magpie_task::tick(ROUND_EVERY).await;
            // Only a replica that has caught up knows the rules. Before that, it would delete the files of a new one.
            let Some(archive) = Archive::of(&self.partitions.groups, partition) else {
                continue;
            };
            if archive.store.ids().is_empty() && archive.awaited() == 0 {
                (gauges, stalled_since) = (None, None);
                continue;
            }
            // This comes before the round, which takes as long as the copy of a new replica's history.
            let stalled_s = stalled_since.map_or(0, |since| since.elapsed().as_secs());
            gauges
                .get_or_insert_with(|| LeaderGauges::new(partition, &GAUGES))
                .set(measure(&archive, stalled_s));
            if searched.elapsed() >= SEARCH_EVERY {
                searched = Instant::now();
                if let Err(error) = self.save_deleted(partition, &archive).await {
                    tracing::warn!(target: LOG, %partition, %error, "cannot find or save deleted history files");
                }
            }
            let failure = self.round(partition, &archive).await.err();
            magpie_failpoint::case!(
                "a hole is filled during its repair",
                matches!(failure, Some(Error::NoHole))
            );
            // These mean that the series has changed during the round. The disk is fine.
            let failure = failure.filter(|it| !matches!(it, Error::NoHole | Error::Closed));
            if let (Some(error), false) = (&failure, has_failed) {
                tracing::warn!(target: LOG, %partition, %error, "cannot maintain the history files");
            }
            has_failed = failure.is_some();
            if has_failed {
                magpie_metrics::HISTORY_WRITE_ERRORS_TOTAL.increment(1);
            }
            stalled_since = archive
                .has_holes()
                .then(|| stalled_since.unwrap_or_else(Instant::now));
            let cache = archive.store.cache();
            magpie_metrics::HISTORY_OPEN_FILES.set(cache.open_files() as f64);
            magpie_metrics::HISTORY_INDEX_BYTES.set(cache.index_bytes() as f64);
        }
    }

    async fn round(&self, partition: PartitionId, archive: &Arc<Archive>) -> Result<(), Error> {
        archive.tidy_fill().await;
        let owned = Arc::clone(archive);
        blocking(move || collect_garbage(&owned)).await?;
        let rules = archive.rules();
        for it in archive.all() {
            let series = Arc::clone(&it.series);
            blocking(move || series.empty_expired_run()).await?;
            // After a restart, the series may still have the checkpoint's floor, and lack the runs that expired since.
            let (floor, awaited) = (Position::end_of(it.spec.floor).0, archive.awaited());
            for (above, upto) in [(floor.max(awaited), u64::MAX), (floor, awaited)] {
                for hole in it.series.view().holes(Span { above, upto }) {
                    self.repair(partition, archive, &it, hole).await?;
                }
            }
            let rule = rules.iter().find(|rule| rule.rule.id == it.spec.id);
            let edit_within_s = rule.map_or(0, |it| it.rule.edit_within_s);
            let rewrites = rewrites(&self.partitions, edit_within_s);
            let of_backlog = MergeLimits {
                bytes: BACKLOG_RUN_BYTES_MAX,
                period_ms: u64::MAX,
                rewrites,
            };
            let mut limits = rule.map_or(of_backlog, |it| MergeLimits {
                bytes: (self.share_of(it.rule.bytes_max) / RUN_PARTS).min(RUN_BYTES_MAX.get()),
                period_ms: it.rule.retention_s.saturating_mul(1000 / RUN_PARTS),
                rewrites,
            });
            // A merge needs the space of its result, and must leave enough for the log.
            limits.bytes = limits.bytes.min(archive.store.free_bytes() / 4);
            while it.series.can_merge(limits) {
                let series = Arc::clone(&it.series);
                in_turn(&self.rewrites, move || series.merge(limits)).await?;
            }
            let may_list = archive
                .group
                .with_state(|state| state.version() >= Version::HISTORY_DIRECTORIES)
                && archive.store.free_bytes() >= FREE_BYTES_MIN;
            while may_list && it.series.can_update_directory() {
                let series = Arc::clone(&it.series);
                in_turn(&self.rewrites, move || series.update_directory()).await?;
                magpie_metrics::HISTORY_DIRECTORY_UPDATES_TOTAL.increment(1);
            }
        }
        Ok(())
    }
}

/// Deletes the series of removed rules and sinks, and the runs below the floors.
pub fn collect_garbage(archive: &Archive) -> Result<(), Error> {
    // In this order, a series that appears in between has a rule.
    let (ids, rules) = (archive.store.ids(), archive.all());
    let mut removed = ids
        .into_iter()
        .filter(|id| rules.iter().all(|it| it.spec.id != *id));
    removed.try_for_each(|id| archive.store.remove(id))?;
    rules.iter().try_for_each(|it| it.series.collect_garbage())
}

/// The values of [`GAUGES`].
fn measure(archive: &Archive, stalled_s: u64) -> [u64; 6] {
    let [mut bytes, mut files, mut holes, mut lag] = [0; 4];
    let applied = archive.group.applied();
    for view in archive.all().iter().map(|it| it.series.view()) {
        bytes += view.runs().map(|run| run.bytes).sum::<u64>();
        files += view.runs().count() as u64;
        holes += view.holes(Span::ALL).len() as u64;
        lag = lag.max(applied.saturating_sub(Position(view.span().upto).index()));
    }
    [
        (archive.awaited() > 0).into(),
        bytes,
        files,
        holes,
        lag,
        stalled_s,
    ]
}
