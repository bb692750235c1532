//! Raising the cluster's version, in two steps.
//!
//! ```text
//! format 1 ─── PrepareRaise ──► every member writes the new number into its data directory ── CommitRaise ──► format 2
//!     ▲                                   │
//!     └────────── CancelRaise ────────────┘
//! ```
//! From the first step on, a member's directory refuses older binaries. So nobody who has confirmed the first step can meet what comes after the
//! second one without knowing it.
//!
//! Release 0.1.0 passes over these commands in silence. They are proposed only while every member is known to be newer; yet one may be started
//! with the old binary just then, and lack the preparation in its state afterwards. That does no harm: it has not confirmed, the leader
//! repeats the preparation until all have, and a raise counts only if exactly the members at that moment have confirmed this very attempt.

use std::collections::BTreeSet;

use serde::{Deserialize, Serialize};

use super::{ControlAnswer, ControlState, refused, rows};
use crate::{NodeId, Version};

/// A raise that is prepared.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Raise {
    /// The version to come.
    pub to: Version,
    /// Drawn for each attempt, so that what was confirmed for one that was taken back does not count for the next.
    pub attempt: u64,
}

impl ControlState {
    /// What may be written by now.
    #[must_use]
    pub const fn version(&self) -> Version {
        self.version
    }

    /// The raise that is prepared, if there is one.
    #[must_use]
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
        self.version = raise.to;
        self.raise = None;
        self.changed.insert(rows::settings_key());
        ControlAnswer::Done
    }
}
