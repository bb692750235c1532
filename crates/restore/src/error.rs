//! The reasons why a restore or an inspection fails.

use std::io;
use std::path::PathBuf;

use magpie_backup::Group;
use magpie_state::ClusterId;

/// Why a restore or an inspection failed. The sources are unchanged in every case.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    /// A directory cannot be opened, or the new one cannot be written.
    #[error("{0}")]
    Storage(magpie_storage::Error),
    /// A node runs on a directory.
    #[error("{0}: stop that node first; the directory of a running node cannot be read")]
    Running(magpie_storage::Error),
    /// A file or directory cannot be read or written.
    #[error("{}: {error}", path.display())]
    Io {
        /// The file or directory.
        path: PathBuf,
        /// The cause.
        error: io::Error,
    },
    /// A replica in a data directory is damaged.
    #[error("{}: {group} cannot be read: {error}", path.display())]
    Replica {
        /// The data directory.
        path: PathBuf,
        /// The replica's group.
        group: Group,
        /// The cause.
        error: io::Error,
    },
    /// The backup cannot be read.
    #[error("{} cannot be restored: {error}", path.display())]
    Backup {
        /// The backup file.
        path: PathBuf,
        /// The cause.
        error: magpie_backup::Error,
    },
    /// A directory has no data of a cluster.
    #[error("{}: its node never belonged to a cluster, so it has no data: leave it out", .0.display())]
    NoCluster(PathBuf),
    /// The sources do not belong together.
    #[error(
        "{} is from cluster {}, but {} is from cluster {}: use only sources of one cluster",
        first.0.display(), first.1, other.0.display(), other.1
    )]
    DifferentClusters {
        /// The first source and its cluster.
        first: (PathBuf, ClusterId),
        /// A source of another cluster.
        other: (PathBuf, ClusterId),
    },
    /// No source has the cluster's settings and users.
    #[error(
        "no source has the data of the control group: add another node's directory, or a backup"
    )]
    NoControlGroup,
    /// The new directory would be created within a source.
    #[error("--data-dir is inside {}, which must stay unchanged: choose a directory outside it", .0.display())]
    InsideSource(PathBuf),
    /// The disk is nearly full.
    #[error("{}: less than {} MiB of disk space is left: free some, and try again", path.display(), needed >> 20)]
    DiskFull {
        /// A directory on that disk.
        path: PathBuf,
        /// The free space that must remain, in bytes.
        needed: u64,
    },
}

impl From<magpie_storage::Error> for Error {
    fn from(error: magpie_storage::Error) -> Self {
        Self::Storage(error)
    }
}

impl Error {
    pub(crate) fn io(path: impl Into<PathBuf>) -> impl FnOnce(io::Error) -> Self {
        let path = path.into();
        |error| Self::Io { path, error }
    }
}
