//! Data formats. One version number covers everything that nodes store or replicate: commands, records, rows and small files.

use std::fmt;

use serde::{Deserialize, Serialize};

/// A data format.
///
/// A release reads every format up to its [newest](Self::NEWEST), and writes only what the [cluster's](crate::control::ControlState::version)
/// allows. That is raised when every member can read the new one, and never decreases. A replica that meets data which it cannot read exits
/// with code 72; it never skips any.
///
/// # Adding a record, a command or a field
///
/// 1. If the newest format is released, add a constant below and make it [`NEWEST`](Self::NEWEST).
/// 2. Add the variant or field, with its encoding. Decode and apply it in every format.
/// 3. Give it its format in `record/version.rs`, `partition/command/version.rs` or `control/command/version.rs`. The crate does not compile
///    until you do, because their patterns name every variant and field: never shorten one with `_ =>` or `..`. If you extend a struct that
///    they do not take apart yet, do so now.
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
    /// Release 0.1.0. A node or a file that names no format has this one.
    pub const FIRST: Self = Self(1);

    /// Release 0.2.0: message ids, [idempotency keys](crate::PublishKey), session events, and the owners of retained messages.
    pub const SECOND: Self = Self(2);

    /// Release 0.2.0: ordered share groups, server-side subscriptions, limits per user, imported password hashes, and replica comparison.
    pub const THIRD: Self = Self(3);

    /// Release 0.3.0: history, replays, sinks, erasure, topic memberships, senders, API keys, zones, push events and restores.
    /// `docs/guides/upgrade.md`, "Data formats", also lists the defects that it fixes.
    pub const FOURTH: Self = Self(4);

    /// Release 0.4.0: ACL rules for prefixes, gaps in history, the terms of replays, conditional attaches, shortened keys in the store,
    /// bridges, client ids in the backlogs of sinks, read markers, replaced payloads, topic filters and expiry times in history files, edits,
    /// deletes, and scheduled messages.
    pub const FIFTH: Self = Self(5);

    /// Release 0.5.0. It adds the rate limit of a sink, pages of memberships and their directory, deferred erasures, awaited
    /// history and the directories of history files, and records the expiry times of retries and of refused messages.
    pub const SIXTH: Self = Self(6);

    /// Release 0.6.0. It enables nothing beyond the sixth yet.
    pub const SEVENTH: Self = Self(7);

    /// The newest format that this release reads and writes.
    pub const NEWEST: Self = Self::SEVENTH;

    /// The error with which a cluster of this format refuses a node that reads only formats up to `newest`.
    #[must_use]
    pub fn refuses(&self, newest: Self) -> String {
        format!(
            "this cluster writes data format {self}, and the node's version of magpie knows only up to {newest}: start a newer one there"
        )
    }

    /// Whether this is the first format, whose number is not stored.
    #[must_use]
    pub fn is_first(&self) -> bool {
        *self == Self::FIRST
    }

    /// This format if its feature `is_used`, and otherwise the first.
    pub(crate) const fn when(self, is_used: bool) -> Self {
        if is_used { self } else { Self::FIRST }
    }

    /// The newest format that any of `parts` needs.
    pub(crate) fn newest_of<T>(parts: impl IntoIterator<Item = T>, of: impl Fn(T) -> Self) -> Self {
        parts.into_iter().map(of).max().unwrap_or_default()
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
