//! The history that a restore has left in its backup, until `ctl restore-history` has copied it. See ADR 46. Since data format 6.

use bytes::{BufMut as _, Bytes};

use super::PartitionState;
use crate::record::read_position;
use crate::wire::{finish, read_u64};
use crate::{ClusterId, DecodeError, Position};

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
    /// Sets the awaited history in a state that is being [restored](super::Restore).
    pub const fn await_history(&mut self, awaited: Option<AwaitedHistory>) {
        self.history.awaited = awaited;
    }
}

impl AwaitedHistory {
    pub(super) fn encode(&self) -> Vec<u8> {
        let mut out = self.cluster.0.to_le_bytes().to_vec();
        for field in [self.started_ms, self.nodes, self.upto.0, self.unrecorded.0] {
            out.put_u64_le(field);
        }
        out
    }

    pub(super) fn decode(mut value: Bytes) -> Result<Self, DecodeError> {
        const WHAT: &str = "awaited history";
        let (low, high) = (read_u64(&mut value, WHAT)?, read_u64(&mut value, WHAT)?);
        let this = Self {
            cluster: ClusterId(u128::from(high) << 64 | u128::from(low)),
            started_ms: read_u64(&mut value, WHAT)?,
            nodes: read_u64(&mut value, WHAT)?,
            upto: read_position(&mut value)?,
            unrecorded: read_position(&mut value)?,
        };
        finish(&value, WHAT).map(|()| this)
    }
}
