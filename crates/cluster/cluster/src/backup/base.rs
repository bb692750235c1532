//! Decides whether a backup can continue a chain. See ADR 36.

use magpie_backup::Base;
use magpie_state::{ClusterId, Version};

use super::BackupError;
use crate::backup::Backups;

/// The chain that an incremental backup is to continue.
#[derive(Debug, Clone)]
pub struct BackupBase {
    /// The cluster that the chain is from.
    pub cluster: ClusterId,
    /// The file name of its newest backup.
    pub name: String,
    /// For each partition, the log index at which that backup ends.
    pub indexes: Vec<u64>,
    /// The same for the chain's full backup.
    pub full_indexes: Vec<u64>,
}

impl BackupBase {
    /// The base for the header, if a restore could use the chain. Call it when the checkpoints are pinned, so that it also holds for them.
    pub(super) async fn if_usable(&self, backups: &Backups) -> Result<Option<Base>, BackupError> {
        let partitions = usize::from(backups.partitions.count());
        if !backups.control.allows(Version::INCREMENTAL_BACKUPS)
            || backups.control.state(|state| state.cluster()) != Some(self.cluster)
            || [&self.indexes, &self.full_indexes]
                .iter()
                .any(|it| it.len() != partitions)
        {
            return Ok(None);
        }
        let unrecorded = backups.eraser.unrecorded_erasures().await;
        let unrecorded = unrecorded.map_err(|error| BackupError::Unavailable(error.to_string()))?;
        // Otherwise the chain may have erased messages that nothing identifies any more. From data format 6 on, a restore takes the earlier
        // erasures from the earlier backups.
        let known = if backups.control.allows(Version::CHAINED_ERASURE_RECORDS) {
            &self.indexes
        } else {
            &self.full_indexes
        };
        let is_covered = unrecorded
            .iter()
            .zip(known)
            .all(|(erasure, known)| erasure.index() <= *known);
        Ok(is_covered.then(|| Base {
            name: self.name.clone(),
            indexes: self.indexes.clone(),
        }))
    }
}
