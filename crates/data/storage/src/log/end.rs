//! The end of the log, as it is recorded outside the log. An older copy of the log is consistent in
//! itself, so only such a record shows that writes are missing.

use std::sync::atomic::Ordering;

use super::Log;
use super::record::{Position, u64_at};

/// A position up to which a log was durable. No crash takes the log back before it, so the record
/// needs no sync: an older one is still true, and so is the default.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct LogEnd(pub(super) Position);

impl LogEnd {
    /// The position and its complement, which reveals a torn write.
    pub(crate) fn encode(self) -> Vec<u8> {
        let Position(position) = self.0;
        [position, !position].map(u64::to_le_bytes).concat()
    }

    pub(crate) fn decode(bytes: &[u8]) -> Option<Self> {
        let end = Self(Position(u64_at(bytes.get(..8)?, 0)));
        (end.encode() == bytes).then_some(end)
    }
}

impl Log {
    /// The end of the last sync.
    pub fn end(&self) -> LogEnd {
        LogEnd(Position(self.shared.synced.load(Ordering::Relaxed)))
    }
}
