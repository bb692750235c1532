//! Looks for deleted history files, long before a reader or the next verification would miss them.

use std::sync::Arc;
use std::time::Duration;

use magpie_history::Error;
use magpie_state::PartitionId;

use super::{HistoryTasks, blocking};
use crate::replica::{Archive, in_turn};

const LOG: &str = "magpie_cluster::history::deleted";

pub(super) const SEARCH_EVERY: Duration = Duration::from_secs(10);

impl HistoryTasks {
    /// Saves the deleted files of a replica or leaves them to the repair, and raises the alarm.
    pub(super) async fn save_deleted(
        &self,
        partition: PartitionId,
        archive: &Arc<Archive>,
    ) -> Result<(), Error> {
        let report = |files: usize| {
            if files > 0 {
                magpie_metrics::FILES_DELETED_TOTAL.increment(files as u64);
                tracing::error!(target: LOG, %partition, files, "another program has deleted or moved files in history/");
            }
        };
        for it in archive.all() {
            let series = Arc::clone(&it.series);
            let missing = blocking(move || series.count_missing()).await?;
            report(missing);
            if missing > 0 {
                let series = Arc::clone(&it.series);
                in_turn(&self.rewrites, move || series.save_deleted()).await?;
            }
        }
        let archive = Arc::clone(archive);
        report(blocking(move || archive.store.save_deleted_watermarks()).await?);
        Ok(())
    }
}
