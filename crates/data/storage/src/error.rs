//! What can go wrong with storage, by what the caller can do about it.

use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use crate::GroupId;
use crate::disk::descriptors::is_out_of_descriptors;
use crate::permission;

/// A failure of the log, the key-value store or the data directory.
///
/// Cloneable, because one failed sync is the answer to every waiter behind it.
#[derive(Debug, Clone, thiserror::Error)]
pub enum Error {
    /// The operating system refused an operation.
    #[error("{}: cannot {what}: {source}{}", path.display(), permission::advice(path, source))]
    Io {
        /// The operation that failed.
        what: &'static str,
        /// The file or directory it failed on.
        path: PathBuf,
        /// The system's answer.
        source: Arc<io::Error>,
    },
    /// A write or sync failed earlier. What reached the disk is unknown, so that nothing more is
    /// accepted; the process should end and recover from disk.
    #[error("the write-ahead log has stopped: {reason}")]
    Stopped {
        /// The first failure.
        reason: Arc<str>,
        /// Whether that was a [shortage](Self::is_shortage).
        is_shortage: bool,
    },
    /// The log or the replica was closed; no operation is accepted any more.
    #[error("the storage is closed")]
    Closed,
    /// A file holds something that was synced once and cannot be read now. Starting from it could
    /// take back what was promised: this replica has to be replaced, or the file restored.
    #[error("{}: damaged{}: {reason}", file.display(), place(*offset))]
    Damaged {
        /// The damaged file.
        file: PathBuf,
        /// Where in the file the damage starts, in bytes; 0 if it concerns the whole file.
        offset: u64,
        /// A description of the damage.
        reason: &'static str,
    },
    /// The bytes of a record are not there. Unlike wrong bytes, that is no evidence of a loss: the
    /// file may have been moved, or a copy of it may be unfinished.
    #[error("{}: damaged: {reason}", file.display())]
    Absent {
        /// The record's file.
        file: PathBuf,
        /// Why the bytes cannot be read.
        reason: &'static str,
    },
    /// An append that does not follow the last entry of its group, or whose own indexes have a gap.
    #[error("group {group}: expected entry {expected}, got {found}")]
    OutOfOrder {
        /// The group of the append.
        group: GroupId,
        /// The only index that can come next.
        expected: u64,
        /// The index that came.
        found: u64,
    },
    /// A payload or batch above the limit.
    #[error("{bytes} is above the limit of {bytes_max}")]
    TooLarge {
        /// Size that was asked for: bytes, or keys of a batch.
        bytes: u64,
        /// The largest that is accepted.
        bytes_max: u64,
    },
    /// Another process has this data directory open.
    #[error("{}: in use by another process{}", path.display(), holder(*pid))]
    InUse {
        /// The data directory.
        path: PathBuf,
        /// The process that wrote the lock file last, if it can be read.
        pid: Option<u32>,
    },
    /// The data directory was moved while it was open.
    #[error("{}: the data directory was moved or unmounted while the node ran: put it back", path.display())]
    Moved {
        /// Where the directory was opened.
        path: PathBuf,
    },
    /// Another data directory has taken the place of the open one. Nothing may be written into it.
    #[error("{}: the data directory was replaced by another one while the node ran: put the right one there", path.display())]
    Replaced {
        /// Where the directory was opened.
        path: PathBuf,
    },
    /// The data directory was written by a newer version of this software.
    #[error(
        "{}: data format {found}, but this version knows only up to {known}: start a newer version", path.display()
    )]
    NewerFormat {
        /// The data directory.
        path: PathBuf,
        /// The format found.
        found: u32,
        /// The newest format that this version can read.
        known: u32,
    },
    /// The directory has files in it, but none that says it is a data directory.
    #[error("{}: not a data directory, because it holds {example:?} but no file FORMAT: for a new node, choose an empty directory; otherwise put FORMAT back", path.display())]
    NotADataDirectory {
        /// One of its entries.
        example: std::ffi::OsString,
        /// The directory that was to be opened.
        path: PathBuf,
    },
    /// A restore into this directory is running, was refused, or has failed.
    #[error("{}: a restore into this directory did not finish: run magpie restore again. To start an empty node instead, remove everything in the directory", path.display())]
    UnfinishedRestore {
        /// The directory that was to be opened.
        path: PathBuf,
    },
    /// A restore was to fill a directory that has files in it.
    #[error("{}: not empty: restore into a new directory, or move this one away first", path.display())]
    NotEmpty {
        /// The directory that was to be filled.
        path: PathBuf,
    },
    /// The directory of the payload files is missing, although the store refers to them.
    #[error("{}: missing, although it has queued messages: put it back. If it is lost, create it empty; the node then copies the messages from the other replicas, and `magpie ctl give-up-files` drops those that none has", path.display())]
    PayloadsMissing {
        /// The directory.
        path: PathBuf,
    },
    /// The key-value store refuses an operation, or has found a bug in itself.
    #[error("key-value store: {reason}")]
    KeyValue {
        /// The store's path, and what is wrong.
        reason: Arc<str>,
    },
}

impl Error {
    pub(crate) fn io(what: &'static str, path: &Path) -> impl FnOnce(io::Error) -> Self {
        let path = path.to_owned();
        move |source| Self::Io {
            what,
            path,
            source: Arc::new(source),
        }
    }

    /// Damage that concerns a whole file.
    pub(crate) const fn damaged(file: PathBuf, reason: &'static str) -> Self {
        Self::Damaged {
            file,
            offset: 0,
            reason,
        }
    }

    /// A file or directory that every data directory has is missing.
    pub(crate) fn missing(path: PathBuf) -> Self {
        Self::damaged(path, "it is missing")
    }

    /// The store in `dir` cannot be read. sled does not report which of its files is the cause.
    pub(crate) fn damaged_store(dir: &Path) -> Self {
        let reason = "a file of the key-value store is missing, truncated or corrupt";
        Self::damaged(dir.to_owned(), reason)
    }

    /// Whether stored data is damaged, so that trying again cannot help.
    pub const fn is_damage(&self) -> bool {
        matches!(
            self,
            Self::Damaged { .. } | Self::Absent { .. } | Self::KeyValue { .. }
        )
    }

    pub(crate) fn is_not_found(&self) -> bool {
        matches!(self, Self::Io { source, .. } if source.kind() == io::ErrorKind::NotFound)
    }

    /// Whether the system was short of room on the disk or of file descriptors, which passes when others give some back.
    pub fn is_shortage(&self) -> bool {
        match self {
            Self::Io { source, .. } => is_out_of_space(source) || is_out_of_descriptors(source),
            Self::Stopped { is_shortage, .. } => *is_shortage,
            _ => false,
        }
    }
}

/// Whether this is a full disk.
pub(crate) fn is_out_of_space(error: &io::Error) -> bool {
    matches!(
        error.kind(),
        io::ErrorKind::StorageFull | io::ErrorKind::QuotaExceeded
    )
}

fn place(offset: u64) -> String {
    match offset {
        0 => String::new(),
        _ => format!(" at byte {offset}"),
    }
}

fn holder(pid: Option<u32>) -> String {
    pid.map(|pid| format!(" (process {pid})"))
        .unwrap_or_default()
}
