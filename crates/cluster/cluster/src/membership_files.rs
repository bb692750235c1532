//! Decides when this node rewrites its files of memberships: to convert those of an older data
//! format, to compact them, and for an erasure. It rewrites one file at a time. See ADR 23.

use std::io;
use std::sync::Arc;
use std::time::Duration;

use magpie_partitions::groups::Groups;
use magpie_partitions::replica_task::Partition;
use magpie_state::partition::PartitionState;
use magpie_state::{Shard, Version};
use magpie_storage::KeyValue;
use magpie_task::Backoff;
use tokio::time::{Instant, sleep, timeout};

const LOG: &str = "magpie_cluster::membership_files";

const LOOK_EVERY: Duration = Duration::from_secs(1);
/// A replica whose checkpoint is pinned delays the others for this long.
const REWRITTEN_WITHIN: Duration = Duration::from_secs(20);
/// A rewrite that took longer has mostly waited.
const PAUSE_MAX: Duration = Duration::from_millis(500);

pub(crate) struct MembershipFiles {
    pub(crate) groups: Groups,
    pub(crate) store: Arc<dyn KeyValue>,
}

impl MembershipFiles {
    /// Converts and compacts the files. Never returns.
    pub(crate) async fn maintain(self) {
        loop {
            self.report();
            magpie_task::tick(LOOK_EVERY).await;
            let mut result = Ok(());
            for (_, group) in self.groups.partitions() {
                let due = [convertible(&group), group.shards().sparse()].concat();
                let rewritten = rewrite_paced(&group, &due).await;
                if !due.is_empty() && !group.is_stopped() {
                    result = result.and(rewritten);
                    self.report();
                }
            }
            if let Err(error) = result.and(self.finish_conversion().await) {
                tracing::warn!(target: LOG, %error, "cannot convert or compact the files of memberships; the node retries");
                Backoff::Rare.pause().await;
            }
        }
    }

    /// Drops the stale rows from the store. It waits for all replicas, so that it copies few rows.
    async fn finish_conversion(&self) -> io::Result<()> {
        if self.store.has_abandoned_rows() && self.unconverted() == 0 {
            let store = Arc::clone(&self.store);
            let rewritten = magpie_task::spawn_blocking(move || store.rewrite()).await;
            rewritten
                .map_err(io::Error::other)?
                .map_err(io::Error::other)?;
            tracing::info!(target: LOG, "memberships are converted");
        }
        Ok(())
    }

    fn unconverted(&self) -> usize {
        let groups = self.groups.partitions().into_iter();
        groups.map(|(_, it)| it.shards().unconverted().len()).sum()
    }

    fn report(&self) {
        let groups = self.groups.partitions().into_iter();
        let bytes: u64 = groups.map(|(_, it)| it.shards().file_bytes()).sum();
        magpie_metrics::MEMBERSHIP_FILE_BYTES.set(bytes as f64);
        let shards = self.unconverted();
        let steps = shards + usize::from(shards > 0 || self.store.has_abandoned_rows());
        magpie_metrics::MEMBERSHIP_CONVERSION_STEPS.set(steps as f64);
    }
}

/// Clears a replica's files of the memberships that had ended by its last checkpoint, and of the
/// texts that had been replaced. The caller then rewrites the store, which drops its stale rows
/// only if no shard is left to convert.
pub(crate) async fn scrub(group: &Partition) -> io::Result<()> {
    let due = [convertible(group), group.shards().with_removed_names()].concat();
    magpie_failpoint::case!("a file of memberships is scrubbed", !due.is_empty());
    rewrite_paced(group, &due).await
}

/// Writes one file again, from memory.
pub(crate) async fn rewrite(group: &Partition, shard: Shard) -> io::Result<()> {
    let late = "a backup, a snapshot transfer or the disk is holding up the checkpoint";
    let rewritten = timeout(REWRITTEN_WITHIN, group.rewrite_shard(shard)).await;
    rewritten.map_err(|_| io::Error::other(late))??;
    magpie_metrics::MEMBERSHIP_FILE_REWRITES_TOTAL.increment(1);
    Ok(())
}

/// Leaves the disk to the log for half of the time.
async fn rewrite_paced(group: &Partition, shards: &[Shard]) -> io::Result<()> {
    for shard in shards {
        let began = Instant::now();
        rewrite(group, *shard).await?;
        sleep(began.elapsed().min(PAUSE_MAX)).await;
    }
    Ok(())
}

fn convertible(group: &Partition) -> Vec<Shard> {
    if group.with_state(PartitionState::version) < Version::MEMBERSHIP_FILES {
        return Vec::new();
    }
    group.shards().unconverted()
}
