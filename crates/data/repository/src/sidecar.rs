//! The unencrypted file beside a backup. It is written last, and lets a job without the private key identify the backup and continue its
//! chain. A restore does not need it.

use std::io;

use magpie_backup::Name;
use serde::{Deserialize, Serialize};

use crate::Location;

pub(crate) const SUFFIX: &str = ".json";
/// Far above the size for 1024 partitions.
const BYTES_MAX: u64 = 1 << 20;

/// The contents of `NAME.json`. The field names are part of the stored format.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Sidecar {
    /// The backup's file name.
    pub name: String,
    /// The cluster that it is from.
    pub cluster_id: String,
    /// The id by which that cluster recognizes it. Since data format 10.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub id: Option<String>,
    /// When it began, in Unix milliseconds.
    pub started_ms: u64,
    /// The size of the file.
    pub bytes: u64,
    /// The checksum of the file, as `sha256sum` prints it.
    pub sha256: String,
    /// The public keys to which it is encrypted, sorted.
    pub recipients: Vec<String>,
    /// Whether message history was left out.
    pub omits_history: bool,
    /// The file name of the backup that it continues; null for a full one.
    pub base: Option<String>,
    /// The number of incremental backups in its chain, up to this one.
    pub increments: usize,
    /// For each partition, the log index at which it ends.
    pub indexes: Vec<u64>,
    /// The same for the chain's full backup.
    pub full_indexes: Vec<u64>,
    /// For a backup by partition, the size of each partition's part.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub part_bytes: Vec<u64>,
}

/// The name of a backup's sidecar.
pub(crate) fn sidecar_of(backup: Name) -> String {
    format!("{backup}{SUFFIX}")
}

impl Sidecar {
    pub(crate) fn read(location: &Location, file: &str, size: u64) -> io::Result<Self> {
        let bytes = location.read_range(file, 0..size.min(BYTES_MAX))?;
        Ok(serde_json::from_slice(&bytes)?)
    }

    /// Stores it beside its backup.
    ///
    /// # Errors
    /// The location cannot be written.
    pub fn write(&self, location: &Location) -> io::Result<()> {
        let mut file = location.create(&format!("{}{SUFFIX}", self.name), 0)?;
        file.write_all(&serde_json::to_vec(self)?)?;
        file.write_all(b"\n")?;
        file.commit()
    }
}
