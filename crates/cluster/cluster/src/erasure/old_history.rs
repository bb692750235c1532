//! The pass that removes erased topics and users from this node's old history files. One pass serves all erasures of a period, and takes
//! turns with batches, merges and repairs for each file. See ADR 26.

use std::sync::Arc;
use std::time::Duration;

use magpie_archive::replica::Archive;
use magpie_partitions::OldPass;
use magpie_state::Position;
use magpie_task::Backoff;
use tokio::time::{Instant, sleep_until};

use super::Eraser;

/// This is a multiple of the heartbeat interval, so an idle node does not wake up for it.
const LOOK_EVERY: Duration = Duration::from_millis(400);
/// A paced pass reads at least this much, so that a small history is not held for days.
const BYTES_PER_S_MIN: f64 = (8 << 20) as f64;

impl Eraser {
    /// Never returns.
    pub(super) async fn erase_old_history(&self) {
        loop {
            magpie_task::tick(LOOK_EVERY).await;
            let mut has_failed = false;
            for archive in self.archives() {
                if archive.store.erased().old >= archive.erasable_old()
                    || self.old_pass(&archive) == OldPass::Waiting
                {
                    continue;
                }
                let (began, bytes_per_s) = (Instant::now(), self.pass_bytes_per_s());
                let pause = |bytes| {
                    self.pause_pass(
                        &archive,
                        Duration::from_secs_f64(bytes as f64 / bytes_per_s),
                    )
                };
                let group = archive.group.group();
                match archive
                    .erase_old(&self.partitions, &self.rewrites, pause)
                    .await
                {
                    Ok(()) => {
                        magpie_metrics::ERASURE_OLD_PASSES_TOTAL.increment(1);
                        tracing::debug!(%group, took_ms = began.elapsed().as_millis(), "erased messages removed from old history");
                    }
                    Err(error) => {
                        has_failed = true;
                        magpie_metrics::ERASURE_SCRUB_FAILURES_TOTAL.increment(1);
                        tracing::warn!(%group, %error, "cannot remove erased messages from old history; they stay hidden, and the node retries");
                    }
                }
            }
            if has_failed {
                Backoff::Rare.pause().await;
            }
        }
    }

    fn archives(&self) -> Vec<Arc<Archive>> {
        let groups = &self.partitions.groups;
        groups
            .partitions()
            .into_iter()
            .filter_map(|(partition, _)| Archive::of(groups, partition))
            .collect()
    }

    fn old_pass(&self, archive: &Archive) -> OldPass {
        let above = Position(archive.store.erased().old);
        archive.group.with_state(|state| {
            self.partitions
                .config
                .old_pass(state, above, &self.partitions.clock)
        })
    }

    /// The rate at which the pauses for all history of this node add up to a quarter of the deadline. A pass has half of it.
    pub(super) fn pass_bytes_per_s(&self) -> f64 {
        let series = self.archives().into_iter().flat_map(|it| it.all());
        let bytes: u64 = series
            .map(|it| it.series.view().runs().map(|run| run.bytes).sum::<u64>())
            .sum();
        (bytes as f64 * 4.0 / self.partitions.config.old_erasure_deadline().as_secs_f64())
            .max(BYTES_PER_S_MIN)
    }

    pub(super) async fn pause_pass(&self, archive: &Archive, time: Duration) {
        let end = magpie_task::deadline(Instant::now(), time);
        while Instant::now() < end
            && !archive.group.is_stopped()
            && self.old_pass(archive) != OldPass::Urgent
        {
            sleep_until(end.min(Instant::now() + LOOK_EVERY)).await;
        }
    }
}
