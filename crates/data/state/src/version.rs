//! Data formats. One version number covers everything that nodes store or replicate: commands, records, rows and small files.

mod features;
mod has_format;

use std::fmt;

use serde::{Deserialize, Serialize};

pub(crate) use has_format::{HasFormat, formats};

/// A data format.
///
/// A release reads every format up to its [newest](Self::NEWEST), and writes only what the [cluster's](crate::control::ControlState::version)
/// allows. That is raised when every member can read the new one, and never decreases. A replica that meets data which it cannot read exits
/// with code 72; it never skips any.
///
/// # Adding a record, a command or a field
///
/// 1. Name the feature in `version/features.rs`, and use only that name in its gates. If the newest
///    format is released, begin a block for the next one, and move [`NEWEST`](Self::NEWEST) there.
/// 2. Add the variant or field, with its encoding. Decode and apply it in every format.
/// 3. Give it its format. A variant names it after `since`, in its line of `layout!`; control
///    commands are JSON, and have their lines in `control/command/version.rs`. A new field of a
///    released variant goes after `with` in that line, and its type implements `HasFormat`, as in
///    `record/version.rs`. The crate does not compile until you edit these places, because they
///    name every variant and field: never shorten a pattern there with `_ =>` or `..`. If you
///    extend a struct that has no `HasFormat` yet, add it now.
/// 4. Propose it without a check. The Raft group refuses a command that is too new, and the stream refuses such a record. A refused control
///    command returns its [`Requirement`](crate::control::Requirement), which the API reports with status 409. Call `Cluster::allows` only
///    to fall back to an older behavior, or to refuse before another side effect.
/// 5. If `apply` is to treat *old* entries differently, or to put a new record into the outbox, let that depend on the partition's own
///    [format](crate::partition::PartitionState::version). All replicas then derive the same state. The outbox is not checked again.
/// 6. Let a new row identify itself, by a free flag, a trailing field or its own table, because rows of all formats coexist and load in any
///    order. Write it only in a partition that has the format.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(transparent)]
pub struct Version(pub u32);

impl Version {
    /// The oldest format in which this release serves clients: that of the previous release. A cluster with an older one raises itself
    /// first, so only `apply` and the code for files may ask for a feature up to this format (ADR 90).
    pub const FLOOR: Self = Self(9);
    /// The release that introduced the format of the [floor](Self::FLOOR).
    pub const FLOOR_RELEASE: &str = "0.8.0";

    /// The error with which a cluster of this format refuses a node that reads only formats up to `newest`.
    pub fn refuses(&self, newest: Self) -> String {
        format!(
            "this cluster writes data format {self}, and the node's version of magpie knows only up to {newest}: start a newer one there"
        )
    }

    /// Whether this is the first format, whose number is not stored.
    pub fn is_first(&self) -> bool {
        *self == Self::FIRST
    }

    /// This format if its feature `is_used`, and otherwise the first.
    pub(crate) const fn when(self, is_used: bool) -> Self {
        if is_used { self } else { Self::FIRST }
    }
}

impl Default for Version {
    fn default() -> Self {
        Self::FIRST
    }
}

impl fmt::Display for Version {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.fmt(f)
    }
}

#[cfg(test)]
mod tests;
