//! The version of everything that nodes store or tell each other: commands, records, rows, small files. It is the number of the data format.
//!
//! A binary reads every version up to its [newest](Version::NEWEST), and writes what the cluster's version allows: a number in the control
//! group's [state](crate::control::ControlState::version), which is raised when every member can read what is new, and never sinks.
//! `docs/ARCHITECTURE.md`, "Versions", tells who asks what. To add something, here a record, in the next version N:
//!
//! 1. Say below what N brings, and make it [`Version::NEWEST`].
//! 2. Give the record a kind of its own, read it always, and name N in [`Record::version`](crate::Record::version). A new command is named in
//!    `version` of its enum. From the first such record or command on, the partition's state is of version N, on every replica.
//! 3. Write it only where the cluster allows it, and do what was done before elsewhere:
//!    ```ignore
//!    if cluster.allows(Version(N)) { Record::New { .. } } else { Record::Old { .. } }
//!    ```
//! 4. Let what `apply` makes of *old* records change only by the state's own [version](crate::partition::PartitionState::version): the log
//!    of the time before has to come to the same state for ever. A partition's leader raises it soon after the cluster's.
//! 5. Let a row say itself what it is, since rows are loaded in any order, and those of version 1 stay until they change: a free bit in its
//!    flags, fields behind the last one, or a table of its own. Write it so only in a state of version N.
//!
//! What an older version cannot read stops it (exit code 72): nothing may be passed over in silence.

use std::fmt;

use serde::{Deserialize, Serialize};

/// A version of the stored and replicated data.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(transparent)]
pub struct Version(pub u32);

impl Version {
    /// Of release 0.1.0, which did not speak of versions: who says nothing is of this one.
    pub const FIRST: Self = Self(1);

    /// Messages have places that are told: the answer to a repeated batch or a repeated message names the first place. Publishers may
    /// give messages a [key](crate::PublishKey), and retained messages know whose they are.
    pub const SECOND: Self = Self(2);

    /// Share groups may keep the messages of a topic in order, backends subscribe sessions that are away, users have password hashes of other
    /// brokers, and replicas are compared.
    pub const THIRD: Self = Self(3);

    /// Release 0.3.0. Expired retained messages are removed, and a user's are erased only while they are that user's. A QoS 2 duplicate is
    /// recognized by its content. A refused CONNECT leaves its Session unchanged. A Session stores the earlier options of a changed
    /// subscription. A share group reassigns a message that is too large for a member. A message in flight records the subscription
    /// that it is a copy for. The digest of an idempotency key leaves out the Message Expiry Interval.
    /// The control group records the time of the last backup.
    /// Members have zones.
    /// Messages can be erased.
    /// Users may have PBKDF2 hashes of EMQX, and argon2id hashes with salts above 48 bytes.
    /// A share group pauses a stalled member, and nodes redirect its direct messages.
    /// Messages carry their sender.
    /// The control state has API keys.
    /// Partitions publish push events, and repeat `waiting` events after a cooldown. A session stores when its client was last seen.
    /// Users may have topic memberships.
    /// ACL rules may have the action `history`.
    /// The control state has sinks, and partitions have their cursors.
    /// The control state and the partitions have history rules.
    /// A restored cluster names its predecessors and its earlier numbers of partitions, and marks its Sessions.
    pub const FOURTH: Self = Self(4);

    /// Release 0.4.0. `docs/guides/upgrade.md`, "Data formats", lists what it enables.
    pub const FIFTH: Self = Self(5);

    /// The newest that this binary reads and writes.
    pub const NEWEST: Self = Self::FIFTH;

    /// What a cluster of this version says to a node that knows only versions up to `newest`.
    #[must_use]
    pub fn refuses(&self, newest: Self) -> String {
        format!(
            "this cluster writes data format {self}, and the node's version of magpie knows only up to {newest}: start a newer one there"
        )
    }

    /// Whether it is the first, which is not written down.
    #[must_use]
    pub fn is_first(&self) -> bool {
        *self == Self::FIRST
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
