//! Reads all history, payload and membership files of this node in the background, so that damage is found while other replicas still have intact
//! copies. A damaged history file becomes a hole, which `repair` fills.

use std::time::Duration;

use magpie_history::{Check, Error, Series};
use magpie_partitions::replica_task::Partition;
use magpie_state::{Position, Shard};
use tokio::time::{Instant, sleep, sleep_until};

use super::{HistoryTasks, blocking};
use crate::replica::Archive;

const LOG: &str = "magpie_cluster::history::verify";

/// The first pass leaves a node this long to catch up.
const FIRST_AFTER: Duration = Duration::from_secs(600);
const STEP_BYTES: u64 = 256 << 10;
/// A step counts as at least this much, which bounds the rate at which small files are opened.
const STEP_BYTES_MIN: u64 = 16 << 10;

impl HistoryTasks {
    /// Begins a pass over all files in each `verify_every`.
    pub(super) async fn verify(self) {
        let every = self.partitions.config.verify_every;
        if every.is_zero() {
            return;
        }
        sleep(every.min(FIRST_AFTER)).await;
        loop {
            let began = Instant::now();
            let mut partitions = self.partitions.groups.partitions();
            // A node that restarts more often than a pass takes must not always verify the same files.
            let first = self.partitions.clock.now_ms() as usize % partitions.len().max(1);
            partitions.rotate_left(first);
            let mut is_complete = true;
            for (partition, group) in partitions {
                self.check_payloads(&group).await;
                self.check_memberships(&group).await;
                let archive = Archive::of(&self.partitions.groups, partition);
                is_complete &= archive.is_some();
                for it in archive.map(|it| it.all()).unwrap_or_default() {
                    for check in it.series.view().checks() {
                        match self.check(&it.series, check).await {
                            Ok(()) => {}
                            Err(error @ Error::Damaged { .. }) => {
                                magpie_metrics::HISTORY_DAMAGED_FILES_TOTAL.increment(1);
                                tracing::warn!(target: LOG, %partition, %error, "a history file is damaged, and will be copied from another replica");
                            }
                            Err(error) => {
                                is_complete = false;
                                tracing::warn!(target: LOG, %partition, %error, "cannot verify a history file");
                            }
                        }
                    }
                }
            }
            if is_complete {
                magpie_metrics::HISTORY_VERIFIED_TIMESTAMP_SECONDS
                    .set((self.partitions.clock.now_ms() / 1000) as f64);
            }
            sleep_until(began + every).await;
        }
    }

    /// Verifies the messages that are queued now. The replica reports and repairs the damage.
    async fn check_payloads(&self, group: &Partition) {
        let (mut from, end) = (Position::START, Position::end_of(group.applied()));
        while from <= end
            && let Some((next, bytes)) = group.verify_payloads(from, STEP_BYTES as usize).await
        {
            from = next;
            self.pause_after(bytes as u64).await;
        }
    }

    /// The node writes a damaged file again, as it does a deleted one.
    async fn check_memberships(&self, group: &Partition) {
        for shard in Shard::all() {
            let shards = group.shards();
            if let Ok(bytes @ 1..) = magpie_task::spawn_blocking(move || shards.verify(shard)).await
            {
                self.pause_after(bytes).await;
            }
        }
    }

    async fn pause_after(&self, bytes: u64) {
        let micros =
            bytes.max(STEP_BYTES_MIN) * 1_000_000 / self.partitions.config.verify_bytes_per_s;
        sleep(Duration::from_micros(micros)).await;
    }

    /// Verifies one file, unless the series replaces it meanwhile.
    async fn check(&self, series: &Series, mut check: Check) -> Result<(), Error> {
        loop {
            let step;
            (step, check) = blocking(move || Ok((check.step(STEP_BYTES), check))).await?;
            if !series.view().has_file_of(&check) {
                return Ok(());
            }
            let (bytes, is_complete) = step?;
            magpie_metrics::HISTORY_VERIFIED_BYTES_TOTAL.increment(bytes);
            self.pause_after(bytes).await;
            if is_complete {
                return Ok(());
            }
        }
    }
}
