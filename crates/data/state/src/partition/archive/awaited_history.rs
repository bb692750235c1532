//! The history that a restore has left in its backup, until `ctl restore-history` has copied it. See ADR 21.

use crate::partition::PartitionState;
use crate::wire::layout;
use crate::{ClusterId, Position};

/// Identifies the backup that has a partition's history and sink backlogs up to a position.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct AwaitedHistory {
    /// The cluster that the backup is from.
    pub cluster: ClusterId,
    /// When it began, in Unix milliseconds.
    pub started_ms: u64,
    /// The number of nodes that its cluster had.
    pub nodes: u64,
    /// The end of this partition, or of its parent, in the backup. A hole up to here is no loss.
    pub upto: Position,
    /// The backup's [`unrecorded_erasure`](PartitionState::unrecorded_erasure). No other chain from before it may be used.
    pub unrecorded: Position,
}

impl PartitionState {
    /// Sets the awaited history in a state that is being [restored](crate::partition::Restore).
    pub const fn await_history(&mut self, awaited: Option<AwaitedHistory>) {
        self.history.awaited = awaited;
    }
}

layout! { struct AwaitedHistory { cluster, started_ms, nodes, upto, unrecorded } }
