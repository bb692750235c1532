//! The file in which the coordinator collects a backup.
//!
//! It has no name in the data directory, so the operating system frees it when it is dropped or the process dies.

use std::io::{self, Write};
use std::os::unix::fs::FileExt as _;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use magpie_backup::{Header, Writer};
use magpie_platform::BulkFile;
use magpie_storage::{Disk as _, RealDisk};
use tokio::runtime::Handle;

use super::BackupError;
use crate::backup::Backups;

/// The disk space that a backup leaves free. It is well above the level at which the node refuses messages.
const FREE_BYTES_MIN: u64 = 512 << 20;
/// The size of the chunks that are sent to the client.
const CHUNK_BYTES: u64 = 256 << 10;
/// The timeout of a disk operation, so that a stalled disk does not keep other nodes' checkpoints pinned.
const DISK_WITHIN: Duration = Duration::from_secs(60);

/// An anonymous file that refuses to fill its disk.
pub(super) struct Spool {
    /// `None` only while the spool is dropped.
    file: Option<BulkFile>,
    dir: PathBuf,
    bytes: u64,
    /// The node's total, for its metric.
    total_bytes: Arc<AtomicU64>,
}

impl Spool {
    /// Fails if not even an empty backup would fit.
    pub(super) async fn check_free_space(backups: &Backups) -> Result<(), BackupError> {
        let dir = backups.partitions.config.data_dir.clone();
        blocking(move || check_free_space(&dir, 0)).await
    }

    /// Creates the file, and writes the backup's header.
    pub(super) async fn create(
        backups: &Backups,
        header: Header,
    ) -> Result<Writer<Self>, BackupError> {
        let (dir, total_bytes) = (
            backups.partitions.config.data_dir.clone(),
            Arc::clone(&backups.spool_bytes),
        );
        blocking(move || {
            let spool = Self {
                file: Some(BulkFile::new(tempfile::tempfile_in(&dir)?)),
                dir,
                bytes: 0,
                total_bytes,
            };
            Writer::new(spool, &header)
        })
        .await
    }

    pub(super) const fn bytes(&self) -> u64 {
        self.bytes
    }

    /// Reads the chunk at `offset`, which must be within the file.
    pub(super) async fn read_at(self: Arc<Self>, offset: u64) -> Result<Vec<u8>, BackupError> {
        blocking(move || {
            let mut chunk = vec![0; (self.bytes - offset).min(CHUNK_BYTES) as usize];
            let bulk = self.file.as_ref().expect("the spool is not being dropped");
            bulk.file().read_exact_at(&mut chunk, offset)?;
            Ok(chunk)
        })
        .await
    }
}

impl Write for Spool {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        check_free_space(&self.dir, bytes.len() as u64)?;
        let bulk = self.file.as_mut().expect("the spool is not being dropped");
        let written = bulk.write(bytes)?;
        self.bytes += written as u64;
        self.total_bytes
            .fetch_add(written as u64, Ordering::Relaxed);
        Ok(written)
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

impl Drop for Spool {
    fn drop(&mut self) {
        self.total_bytes.fetch_sub(self.bytes, Ordering::Relaxed);
        // Closing a large file frees its blocks, which would block a worker thread.
        if let (Some(file), Ok(runtime)) = (self.file.take(), Handle::try_current()) {
            runtime.spawn_blocking(move || drop(file));
        }
    }
}

/// Runs an operation on the spool file on a blocking thread.
pub(super) async fn blocking<T: Send + 'static>(
    work: impl FnOnce() -> io::Result<T> + Send + 'static,
) -> Result<T, BackupError> {
    let result = match tokio::time::timeout(DISK_WITHIN, magpie_task::spawn_bulk(work)).await {
        Ok(joined) => joined.unwrap_or_else(|error| Err(io::Error::other(error))),
        Err(_) => Err(io::ErrorKind::TimedOut.into()),
    };
    result.map_err(|error| {
        BackupError::Disk(format!(
            "the node cannot store the backup in its data directory: {error}; free some space there, or use another node"
        ))
    })
}

fn check_free_space(dir: &Path, more_bytes: u64) -> io::Result<()> {
    let free_bytes = RealDisk.free_bytes(dir)?;
    if free_bytes >= FREE_BYTES_MIN + more_bytes {
        return Ok(());
    }
    let (free, min) = (free_bytes >> 20, FREE_BYTES_MIN >> 20);
    let why = format!(
        "{} has {free} MiB free, and a backup must leave {min} MiB",
        dir.display()
    );
    Err(io::Error::new(io::ErrorKind::StorageFull, why))
}
