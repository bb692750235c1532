//! The upkeep of one replica's history files: it deletes what has expired or belongs to no rule, repairs holes, and merges runs.

use std::sync::Arc;
use std::time::Duration;

use magpie_history::{Error, MergeLimits, Span};
use magpie_partitions::archive::Archive;
use magpie_partitions::leader_gauges::LeaderGauges;
use magpie_state::{PartitionId, Position};
use tokio::time::Instant;

use super::{HistoryTasks, blocking};

const LOG: &str = "magpie_cluster::history::maintain";

const ROUND_EVERY: Duration = Duration::from_secs(1);
/// A run that is not read for one or two of these is closed.
const CLOSE_IDLE_EVERY: Duration = Duration::from_secs(60);
/// A merged run has at most this part of a rule's period and budget, because runs expire whole.
const RUN_PARTS: u64 = 8;
/// Bounds the time of one merge, and of the repair of one damaged file.
const RUN_BYTES_MAX: u64 = 1 << 30;
/// The backlog of a sink is read once, so only its small runs are merged.
const BACKLOG_RUN_BYTES_MAX: u64 = 4 << 20;

/// Every replica reports these, unlike other gauges of a partition.
const GAUGES: [&str; 5] = [
    "magpie_history_bytes",
    "magpie_history_files",
    "magpie_history_holes",
    "magpie_history_lag_entries",
    "magpie_history_repair_stalled_seconds",
];

impl HistoryTasks {
    pub(super) async fn maintain(self, partition: PartitionId) {
        let (mut gauges, mut closed_at, mut has_failed) = (None, Instant::now(), false);
        // Since when the rounds have ended with a hole.
        let mut stalled_since: Option<Instant> = None;
        loop {
            magpie_task::tick(ROUND_EVERY).await;
            // Only a replica that has caught up knows the rules. Before that, it would delete the files of a new one.
            let Some(archive) = self.partitions.groups.archive(partition) else {
                continue;
            };
            if archive.store.ids().is_empty() {
                (gauges, stalled_since) = (None, None);
                continue;
            }
            // This comes before the round, which takes as long as the copy of a new replica's history.
            let stalled_s = stalled_since.map_or(0, |since| since.elapsed().as_secs());
            gauges
                .get_or_insert_with(|| LeaderGauges::new(partition, &GAUGES))
                .set(measure(&archive, stalled_s));
            let failure = self.round(partition, &archive).await.err();
            if let (Some(error), false) = (&failure, has_failed) {
                tracing::warn!(target: LOG, %partition, %error, "cannot maintain the history files");
            }
            has_failed = failure.is_some();
            if has_failed {
                metrics::counter!("magpie_history_write_errors_total").increment(1);
            }
            stalled_since = archive
                .has_holes()
                .then(|| stalled_since.unwrap_or_else(Instant::now));
            if closed_at.elapsed() >= CLOSE_IDLE_EVERY {
                closed_at = Instant::now();
                let rules = archive.all();
                rules.iter().for_each(|it| it.series.close_idle_runs());
            }
        }
    }

    async fn round(&self, partition: PartitionId, archive: &Arc<Archive>) -> Result<(), Error> {
        let owned = Arc::clone(archive);
        blocking(move || collect_garbage(&owned)).await?;
        let rules = archive.rules();
        for it in archive.all() {
            let series = Arc::clone(&it.series);
            blocking(move || series.empty_expired_run()).await?;
            // After a restart, the series may still have the checkpoint's floor, and lack the runs that expired since.
            let kept = Span {
                above: Position::end_of(it.spec.floor).0,
                ..Span::ALL
            };
            for hole in it.series.view().holes(kept) {
                self.repair(partition, archive, &it, hole).await?;
            }
            let rule = rules.iter().find(|rule| rule.rule.id == it.spec.id);
            let rewrites = self
                .partitions
                .config
                .rewrites(rule.map_or(0, |it| it.rule.edit_within_s));
            let of_backlog = MergeLimits {
                bytes: BACKLOG_RUN_BYTES_MAX,
                period_ms: u64::MAX,
                rewrites,
            };
            let mut limits = rule.map_or(of_backlog, |it| MergeLimits {
                bytes: (self.share_of(it.rule.bytes_max) / RUN_PARTS).min(RUN_BYTES_MAX),
                period_ms: it.rule.retention_s.saturating_mul(1000 / RUN_PARTS),
                rewrites,
            });
            // A merge needs the space of its result, and must leave enough for the log.
            limits.bytes = limits.bytes.min(self.free_bytes() / 4);
            while it.series.can_merge(limits) {
                let (permit, series) = (
                    Arc::clone(&self.rewrites).acquire_owned().await,
                    Arc::clone(&it.series),
                );
                blocking(move || (series.merge(limits), permit).0).await?;
            }
        }
        Ok(())
    }

    pub(super) fn free_bytes(&self) -> u64 {
        let space = rustix::fs::statvfs(&self.partitions.config.data_dir);
        space.map_or(0, |space| space.f_bavail.saturating_mul(space.f_frsize))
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
fn measure(archive: &Archive, stalled_s: u64) -> [u64; 5] {
    let [mut bytes, mut files, mut holes, mut lag] = [0; 4];
    let applied = archive.group.applied();
    for view in archive.all().iter().map(|it| it.series.view()) {
        bytes += view.runs().map(|run| run.bytes).sum::<u64>();
        files += view.runs().count() as u64;
        holes += view.holes(Span::ALL).len() as u64;
        lag = lag.max(applied.saturating_sub(Position(view.span().upto).index()));
    }
    [bytes, files, holes, lag, stalled_s]
}
