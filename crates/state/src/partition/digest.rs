//! What tells replicas apart that should be equal: a number made of some rows of the state, as they are at one place of the log.

use super::PartitionState;
use crate::RowValue;

/// Of the state behind one [`Compare`](super::PartitionCommand::ComputeDigest).
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Digest {
    /// Where that command is in the log.
    pub index: u64,
    /// Which part of the rows was looked at.
    pub part: u32,
    /// The same on every replica, unless one has gone wrong.
    pub value: u64,
}

impl PartitionState {
    /// What the last comparison found here; `None`: there was none since this replica started, or took over a snapshot.
    #[must_use]
    pub const fn digest(&self) -> Option<Digest> {
        self.digest
    }

    /// How many rows of the kinds there are of which there can be very many, about: one comparison should not read them all.
    #[must_use]
    pub fn row_count(&self) -> usize {
        self.sessions.len() + self.retained.len() + self.keys.len() + self.topic_membership_count()
    }

    /// Of the rows that fall into one of so many parts.
    pub(super) fn digest_of(&self, part: u32, parts: u32) -> u64 {
        let mut sum = 0u64;
        for key in self.replicated_keys() {
            if crc32fast::hash(&key) % parts != part {
                continue;
            }
            if let Some(RowValue::Bytes(value)) = self.value(&key) {
                let mut row = crc32fast::Hasher::new();
                row.update(&key);
                row.update(&value);
                sum = sum.wrapping_add(u64::from(row.finalize()));
            }
        }
        sum
    }
}
