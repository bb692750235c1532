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
    /// The id in that backup's header.
    pub id: Option<String>,
    /// For each partition, the log index at which that backup ends.
    pub indexes: Vec<u64>,
}

impl BackupBase {
    /// Why a restore could not use the chain, if it could not. Call it when the checkpoints are
    /// pinned, so that the result also holds for them.
    pub(super) async fn objection(
        &self,
        backups: &Backups,
    ) -> Result<Option<&'static str>, BackupError> {
        let (control, partitions) = (&backups.control, backups.partitions.count());
        if control.state(|state| state.cluster()) != Some(self.cluster)
            || self.indexes.len() != usize::from(partitions)
        {
            return Ok(Some(
                "the newest one is of another cluster, or from before a restore",
            ));
        }
        // After a rollback, the logs reach the base's indexes again, with other entries.
        match &self.id {
            None if control.allows(Version::BACKUP_IDS) => {
                return Ok(Some(
                    "the newest one has no id, as those before data format 10",
                ));
            }
            Some(id) if !control.state(|state| state.knows_backup(id)) => {
                return Ok(Some(
                    "the cluster does not know the newest one: its data was rolled back, or 256 other backups have begun since",
                ));
            }
            _ => {}
        }
        let unrecorded = backups.eraser.unrecorded_erasures().await;
        let unrecorded = unrecorded.map_err(|error| BackupError::Unavailable(error.to_string()))?;
        // Otherwise the chain may have erased messages that nothing identifies any more. A restore takes the earlier
        // erasures from the earlier backups.
        let is_covered = unrecorded
            .iter()
            .zip(&self.indexes)
            .all(|(erasure, known)| erasure.index() <= *known);
        Ok((!is_covered).then_some(
            "the record of erasures does not reach back to the last one. If this repeats, raise cluster.erasure_record_bytes or cluster.erasure_record_age",
        ))
    }

    pub(super) fn for_header(&self) -> Base {
        Base {
            name: self.name.clone(),
            indexes: self.indexes.clone(),
        }
    }
}
