//! The reasons why a backup cannot be read.

use std::io;

/// Why a backup cannot be read. Each message continues a sentence that names the file.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    /// The input does not begin like a backup.
    #[error("it is not a MagpieMQ backup; `magpie ctl backup FILE` writes one")]
    NotABackup,
    /// A later release wrote the backup.
    #[error(
        "it has {what} {found}, and this release reads up to {newest}; use a newer release of magpie"
    )]
    Newer {
        /// The kind of version.
        what: &'static str,
        /// The backup's version.
        found: u32,
        /// The newest version that this binary reads.
        newest: u32,
    },
    /// The input ends before the manifest does.
    #[error("it is truncated at byte {offset}, {place}; use another backup")]
    Truncated {
        /// The length of the input.
        offset: u64,
        /// The part of the backup, such as "in partition 3".
        place: String,
    },
    /// A checksum or the structure is wrong.
    #[error("it is damaged in the block at byte {offset}, {place}: {why}; use another backup")]
    Damaged {
        /// Where the damaged frame begins.
        offset: u64,
        /// The part of the backup, such as "in partition 3".
        place: String,
        /// The check that failed.
        why: String,
    },
    /// The node could not take the backup, and sent its reason instead.
    #[error("the backup failed: {0}")]
    Failed(String),
    /// The file cannot be opened or decrypted.
    #[error("{0}")]
    Open(io::Error),
    /// The base of an incremental backup is not beside it.
    #[error("it is missing, and {0} continues it")]
    MissingBase(String),
    /// The file has the name of an incremental backup's base, but other contents.
    #[error("it is not the backup that {0} continues")]
    WrongBase(String),
    /// The file is a part, and was named in place of its backup.
    #[error(
        "it has only the history of partition {0}; name its backup, whose name ends before .part, or their directory"
    )]
    IsPart(magpie_state::PartitionId),
    /// The file has the name of a backup's part, but other contents.
    #[error("it is not the part of {0} that its name says")]
    WrongPart(String),
    /// A backup by partition has another name than `magpie ctl backup` gave it.
    #[error(
        "its history is in a file for each partition, which only its original name and directory identify"
    )]
    Unnamed,
    /// Reading the input failed.
    #[error("reading failed at byte {offset}: {error}")]
    Io {
        /// The number of bytes read before.
        offset: u64,
        /// The operating system's error.
        error: io::Error,
    },
}

impl Error {
    /// Whether the file itself is at fault, as opposed to the way to it, a key, or this release.
    pub fn is_damage(&self) -> bool {
        match self {
            Self::Newer { .. } | Self::IsPart(_) | Self::Unnamed => false,
            Self::Open(error) | Self::Io { error, .. } => matches!(
                error.kind(),
                io::ErrorKind::NotFound | io::ErrorKind::InvalidData | io::ErrorKind::UnexpectedEof
            ),
            Self::NotABackup
            | Self::Truncated { .. }
            | Self::Damaged { .. }
            | Self::Failed(_)
            | Self::MissingBase(_)
            | Self::WrongPart(_)
            | Self::WrongBase(_) => true,
        }
    }
}
