//! The state that a backup holds on this node.

use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, AtomicUsize};

use crate::sessions::outbox::OutboxPause;

/// A node takes part in one backup at a time.
#[derive(Default)]
pub(crate) struct BackupSlot {
    /// Held by the backup that uses this node.
    pub(crate) lock: Arc<tokio::sync::Mutex<()>>,
    pub(crate) pause: OutboxPause,
    /// The number of pinned checkpoints.
    pub(crate) pinned: AtomicUsize,
    /// The directory of the spool file.
    pub(crate) spool_dir: PathBuf,
    /// The total size of the spool files.
    pub(crate) spool_bytes: Arc<AtomicU64>,
}
