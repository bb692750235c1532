//! The reasons why a restore or an inspection fails.

use std::io;
use std::path::{Path, PathBuf};

use magpie_backup::Group;
use magpie_cluster::history_dir;
use magpie_state::partition::Split;
use magpie_state::{ClusterId, PARTITIONS_MAX, PartitionId};

/// The advice for a directory whose log, store or identity is damaged.
const DAMAGE_ADVICE: &str = "Do not delete the directory. If the other nodes are ready, replace this node. Otherwise restore from the other nodes' \
                             directories or a backup, and leave this one out: follow docs/guides/recovery.md";

/// The advice for a directory whose history files are damaged or missing.
const HISTORY_ADVICE: &str = "Keep the directory. When its node starts, it copies missing history from the other replicas. For a restore, add \
                                  the other nodes' directories or a backup, which make up for it";

/// Why a restore or an inspection failed. The sources are unchanged in every case.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    /// A directory cannot be opened, or the new one cannot be written.
    #[error("{0}")]
    Storage(magpie_storage::Error),
    /// The log, the store or the identity in a source directory is damaged.
    #[error("{0}. {DAMAGE_ADVICE}")]
    Damaged(String),
    /// The end of a directory's log is missing.
    #[error(
        "{0}. Do not delete the directory. Put the files back, or replace this node if the others are ready. Otherwise a restore can \
         use what remains: follow docs/guides/recovery.md"
    )]
    MissingEnd(String),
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
    #[error("{}: {group} cannot be read: {error}. {DAMAGE_ADVICE}", path.display())]
    Replica {
        /// The data directory.
        path: PathBuf,
        /// The replica's group.
        group: Group,
        /// The cause.
        error: io::Error,
    },
    /// A payload file is damaged or missing.
    #[error(
        "{cause}. {messages} queued messages of {group} cannot be read. Keep the directory. Its node copies them from the other replicas \
         when it reads or verifies them (history.verify_every). For a restore, add the other nodes' directories or a backup, which make up \
         for them"
    )]
    Payloads {
        /// The replica's group.
        group: Group,
        /// The number of its messages that are damaged.
        messages: usize,
        /// The first error, which names a file.
        cause: io::Error,
    },
    /// The backup cannot be read.
    #[error("{} cannot be restored: {error}", path.display())]
    Backup {
        /// The backup file.
        path: PathBuf,
        /// The cause.
        error: magpie_backup::Error,
    },
    /// The backup, or one that it continues, cannot be read.
    #[error("{} cannot be restored: {}", .0.path.display(), .0)]
    Chain(Box<magpie_backup::ChainError>),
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
    /// The requested number of partitions is not possible.
    #[error(
        "--partitions {wanted} is not possible: the cluster has {found}, and the new number must be a multiple of that, up to {PARTITIONS_MAX}: {}",
        possible(*found)
    )]
    Partitions {
        /// The requested number.
        wanted: u32,
        /// The number in the sources.
        found: u16,
    },
    /// A history file cannot be read or written.
    #[error("{error}{advice}", error = .0, advice = history_advice(.0))]
    History(magpie_history::Error),
    /// A directory lacks ranges of history that its log does not have either.
    #[error(
        "{}: a history file is missing in {}. It was deleted, or the node stopped before it had copied it. {HISTORY_ADVICE}",
        path.display(), history_dirs(partitions)
    )]
    HistoryMissing {
        /// The data directory.
        path: PathBuf,
        /// The partitions of those ranges.
        partitions: Vec<u16>,
    },
    /// The running cluster refuses its history, or cannot be reached.
    #[error("{0}")]
    Refill(String),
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

impl From<magpie_history::Error> for Error {
    fn from(error: magpie_history::Error) -> Self {
        Self::History(error)
    }
}

impl Error {
    pub(crate) fn io(path: impl Into<PathBuf>) -> impl FnOnce(io::Error) -> Self {
        let path = path.into();
        |error| Self::Io { path, error }
    }

    /// A replica in the data directory `path` cannot be read. That counts as damage, unless a permission is missing.
    pub(crate) fn of_replica(path: &Path, group: Group, error: io::Error) -> Self {
        match error.get_ref().and_then(|it| it.downcast_ref()) {
            Some(cause @ magpie_storage::Error::Io { source, .. })
                if source.kind() == io::ErrorKind::PermissionDenied =>
            {
                Self::Storage(cause.clone())
            }
            _ => Self::Replica {
                path: path.to_owned(),
                group,
                error,
            },
        }
    }
}

fn history_dirs(partitions: &[u16]) -> String {
    let dir = |it: &u16| {
        history_dir(Path::new(""), PartitionId(*it))
            .display()
            .to_string()
    };
    partitions.iter().map(dir).collect::<Vec<_>>().join(", ")
}

fn history_advice(error: &magpie_history::Error) -> String {
    match error {
        magpie_history::Error::Damaged { .. } => format!(". {HISTORY_ADVICE}"),
        _ => String::new(),
    }
}

/// Lists the numbers to which a cluster can be restored.
fn possible(partitions: u16) -> String {
    let mut numbers: Vec<_> = Split::possible(partitions)
        .map(|it| it.to_string())
        .collect();
    if numbers.len() > 6 {
        numbers.splice(4..numbers.len() - 1, ["...".to_owned()]);
    }
    numbers.join(", ")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_missing_permission_is_not_reported_as_damage() {
        let message = |kind: io::ErrorKind| {
            let cause = magpie_storage::Error::Io {
                what: "open",
                path: "data/payloads/file".into(),
                source: io::Error::from(kind).into(),
            };
            let error = io::Error::other(cause);
            Error::of_replica(Path::new("data"), Group::Control, error).to_string()
        };
        let denied = message(io::ErrorKind::PermissionDenied);
        assert!(denied.contains("data/payloads/file"), "{denied}");
        assert!(!denied.contains(DAMAGE_ADVICE), "{denied}");
        assert!(message(io::ErrorKind::UnexpectedEof).contains(DAMAGE_ADVICE));
    }
}
