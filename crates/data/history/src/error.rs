//! Why history cannot be read or written.

use std::io;
use std::path::{Path, PathBuf};

/// A failure of the history files.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    /// A file is missing, unreadable or fails a check. Its span is a hole from now on.
    #[error("the history file {} is damaged: {why}", path.display())]
    Damaged {
        /// The file.
        path: PathBuf,
        /// The check that failed.
        why: &'static str,
    },
    /// The read touches a hole.
    #[error("this replica lacks a part of the history")]
    Incomplete,
    /// Entries from another node are malformed, out of order or outside their span.
    #[error("the history entries are malformed")]
    Malformed,
    /// Another fill or the floor has taken a part of the span since the caller saw the hole.
    #[error("that part of the history is no longer missing")]
    NoHole,
    /// The series was removed or closed meanwhile, or the file was replaced.
    #[error("the history is closed")]
    Closed,
    /// The disk refused an operation, for example because it is full.
    #[error("{}: {source}", path.display())]
    Io {
        /// The file or directory.
        path: PathBuf,
        /// The operating system's error.
        source: io::Error,
    },
}

impl Error {
    pub(crate) fn io(path: &Path) -> impl FnOnce(io::Error) -> Self + '_ {
        |source| Self::Io {
            path: path.to_owned(),
            source,
        }
    }
}
