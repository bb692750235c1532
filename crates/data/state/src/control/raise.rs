//! Raises the cluster's data format in two phases.
//!
//! ```text
//! format 1 ─── PrepareRaise ──► every member writes the new number into its data directory ── CommitRaise ──► format 2
//!     ▲                                   │
//!     └────────── CancelRaise ────────────┘
//! ```
//! From the first phase on, a member's data directory rejects older binaries. So a member that has confirmed the first phase can always read what is
//! written after the second.
//!
//! Release 0.1.0 silently ignores these commands. They are proposed only while every member is known to be newer, but a member may restart with the
//! old binary just then, and miss the preparation. That is safe: it has not confirmed, the leader repeats the preparation until all members have, and
//! a raise commits only if exactly the current members have confirmed this attempt.

use std::collections::BTreeSet;

use serde::{Deserialize, Serialize};

use super::{ControlAnswer, ControlState, refused, rows};
use crate::{NodeId, Version};

/// A prepared raise of the data format.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Raise {
    /// The target data format.
    pub to: Version,
    /// A random number, so that the confirmations of a cancelled attempt do not count for the next.
    pub attempt: u64,
}

impl ControlState {
    /// The cluster's data format: the newest that nodes may write.
    pub const fn version(&self) -> Version {
        self.version
    }

    /// The raise that is prepared, if there is one.
    pub const fn raise(&self) -> Option<Raise> {
        self.raise
    }

    pub(super) fn prepare_raise(&mut self, raise: Raise) -> ControlAnswer {
        if raise.to <= self.version {
            return refused("the cluster already has this data format");
        }
        self.raise = Some(raise);
        self.changed.insert(rows::settings_key());
        ControlAnswer::Done
    }

    pub(super) fn cancel_raise(&mut self) -> ControlAnswer {
        if self.raise.take().is_none() {
            return refused("no data format upgrade is prepared");
        }
        self.changed.insert(rows::settings_key());
        ControlAnswer::Done
    }

    pub(super) fn commit_raise(&mut self, raise: Raise, confirmed: &[NodeId]) -> ControlAnswer {
        if self.raise != Some(raise) {
            return refused("this data format upgrade is not prepared");
        }
        let confirmed: BTreeSet<&NodeId> = confirmed.iter().collect();
        if !self.members.keys().eq(confirmed) {
            return refused("the members have changed");
        }
        let adds_companions =
            self.version < Version::DEAD_LETTERS && raise.to >= Version::DEAD_LETTERS;
        if adds_companions && !self.sinks.sinks.is_empty() {
            // The partitions copy the rules of sinks only after a change of their revision.
            self.sinks.revision += 1;
            self.changed.insert(rows::sinks_key());
        }
        self.version = raise.to;
        self.raise = None;
        self.changed.insert(rows::settings_key());
        ControlAnswer::Done
    }
}
