//! The ways in which an import fails.

use std::io;
use std::path::PathBuf;

/// Why an import has written nothing.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    /// Some lines are not valid.
    #[error("nothing was written; problems in the input: {count}")]
    Invalid {
        /// The number of problems.
        count: u64,
        /// The first of them, each as `FILE:LINE: cause`.
        listed: Vec<String>,
    },
    /// All sources are empty, as when the command before a pipe has failed.
    #[error("the input has no rule, message or membership")]
    Empty,
    /// A source cannot be read to its end.
    #[error("cannot read {0}: {1}")]
    Input(String, io::Error),
    /// The backup's directory is in use.
    #[error("{0} is not empty: name a new directory, or empty this one")]
    NotEmpty(PathBuf),
    /// A temporary file or the backup cannot be written. The error names the place.
    #[error(transparent)]
    Io(#[from] io::Error),
}
