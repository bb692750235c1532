//! Why a node did not start, or stopped by itself.

use magpie_cluster::{Fatal, StartError};

/// Why a node did not start, or stopped by itself. The variant says what the caller can do; the text is one sentence for the operator.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum Error {
    /// A setting, a file or a port is unusable. Correct it and start again.
    #[error("{0}")]
    Start(String),
    /// The cluster declared this incarnation down, usually during a network partition. Start again in a new process.
    #[error("{0}")]
    DeclaredDown(String),
    /// A write ran out of disk space half-way. Start again in a new process.
    #[error("{0}")]
    DiskFull(String),
    /// The disk failed, or the data on it is damaged.
    #[error("{0}")]
    Disk(String),
    /// This data directory must never be started again.
    #[error("{0}")]
    Fenced(String),
    /// The data is intact, but needs a newer release.
    #[error("{0}")]
    NewerFormat(String),
}

impl Error {
    pub(crate) fn start(cause: impl std::fmt::Display) -> Self {
        Self::Start(cause.to_string())
    }
}

impl From<Fatal> for Error {
    fn from(fatal: Fatal) -> Self {
        match fatal {
            Fatal::Down(why) => Self::DeclaredDown(why),
            Fatal::Full(why) => Self::DiskFull(why),
            Fatal::Disk(why) | Fatal::Damaged(why) => Self::Disk(format!(
                "{why}. Check the disk, then start the node again; if its data is damaged, it then says how to go on"
            )),
            Fatal::Fenced(why) => Self::Fenced(why),
            Fatal::Newer(why) => Self::NewerFormat(why),
        }
    }
}

impl From<StartError> for Error {
    fn from(error: StartError) -> Self {
        match error {
            StartError::Config(why) | StartError::NoRoom(why) => Self::Start(why),
            StartError::Full(why) => Self::DiskFull(why),
            StartError::Disk(why) => Self::Disk(why),
            StartError::DataDir(why) => Self::Fenced(why),
            StartError::Newer(why) => Self::NewerFormat(why),
        }
    }
}
