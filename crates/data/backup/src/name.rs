//! The names of the backups in a directory or a bucket.

use std::fmt;

use jiff::Timestamp;
use jiff::civil::DateTime;
use jiff::tz::Offset;
use magpie_state::PartitionId;

const DATED: &str = "magpie-%Y%m%dT%H%M%SZ";

/// `magpie-TIME.backup` or `magpie-TIME.incremental`, with `.age` if it is encrypted. Names sort by time.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Name {
    /// When the backup was requested, in whole seconds.
    pub time: Timestamp,
    /// Whether it continues another backup.
    pub is_incremental: bool,
    /// Whether it is encrypted.
    pub is_encrypted: bool,
}

impl Name {
    /// Returns `None` for the name of any other file.
    pub fn parse(text: &str) -> Option<Self> {
        let (dated, kind) = text.split_once('.')?;
        let name = Self {
            time: Offset::UTC
                .to_timestamp(DateTime::strptime(DATED, dated).ok()?)
                .ok()?,
            is_incremental: kind.starts_with("incremental"),
            is_encrypted: kind.ends_with("age"),
        };
        (name.to_string() == text).then_some(name)
    }

    /// The name of one of its parts: `.partN` comes before `.age`.
    pub fn part(self, PartitionId(partition): PartitionId) -> String {
        let plain = Self {
            is_encrypted: false,
            ..self
        };
        format!(
            "{plain}.part{partition}{}",
            if self.is_encrypted { ".age" } else { "" }
        )
    }

    /// The reverse of [`part`](Self::part).
    pub fn parse_part(text: &str) -> Option<(Self, PartitionId)> {
        let (plain, rest) = text.split_once(".part")?;
        let number = rest.strip_suffix(".age");
        let name = Self {
            is_encrypted: number.is_some(),
            ..Self::parse(plain)?
        };
        let partition = PartitionId(number.unwrap_or(rest).parse().ok()?);
        (name.part(partition) == text).then_some((name, partition))
    }

    /// The name that the backup has once the operator has decrypted or encrypted it.
    #[must_use]
    pub const fn twin(self) -> Self {
        Self {
            is_encrypted: !self.is_encrypted,
            ..self
        }
    }
}

impl fmt::Display for Name {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let kind = if self.is_incremental {
            "incremental"
        } else {
            "backup"
        };
        let encrypted = if self.is_encrypted { ".age" } else { "" };
        write!(f, "{}.{kind}{encrypted}", self.time.strftime(DATED))
    }
}
