//! Decides whether a backup can continue a chain. See ADR 36.

use magpie_backup::Base;
use magpie_state::ClusterId;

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
}

impl BackupBase {
    /// The base for the header, if a restore could use the chain. Call it when the checkpoints are pinned, so that it also holds for them.
    pub(super) async fn if_usable(&self, backups: &Backups) -> Result<Option<Base>, BackupError> {
        let partitions = usize::from(backups.partitions.count());
        if backups.control.state(|state| state.cluster()) != Some(self.cluster)
            || self.indexes.len() != partitions
        {
            return Ok(None);
        }
        let unrecorded = backups.eraser.unrecorded_erasures().await;
        let unrecorded = unrecorded.map_err(|error| BackupError::Unavailable(error.to_string()))?;
        // Otherwise the chain may have erased messages that nothing identifies any more. A restore takes the earlier
        // erasures from the earlier backups.
        let is_covered = unrecorded
            .iter()
            .zip(&self.indexes)
            .all(|(erasure, known)| erasure.index() <= *known);
        Ok(is_covered.then(|| Base {
            name: self.name.clone(),
            indexes: self.indexes.clone(),
        }))
    }
}
