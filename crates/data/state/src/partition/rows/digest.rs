//! Detects diverged replicas, by a checksum of some rows of the state at one log index.

use crate::RowValue;
use crate::partition::PartitionState;

/// The checksum that a replica computed for one [`ComputeDigest`](crate::partition::PartitionCommand::ComputeDigest) command.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Digest {
    /// The log index of the command.
    pub index: u64,
    /// The part of the rows that it covers.
    pub part: u32,
    /// The checksum, which is equal on all replicas unless one has diverged.
    pub value: u64,
}

impl PartitionState {
    /// The result of the last comparison; `None` if there was none since this replica started or installed a snapshot.
    pub const fn digest(&self) -> Option<Digest> {
        self.digest
    }

    /// Divides the rows into `parts` by the hash of their keys, and sums the checksums of those in `part`.
    pub(crate) fn digest_of(&self, part: u32, parts: u32) -> u64 {
        let mut sum = 0u64;
        let is_in_part = |checksum| checksum % parts == part;
        // The rows of a user are in the part of its name, so that few are visited.
        let of_users = self.topic_memberships.user_keys(is_in_part);
        let others = self
            .replicated_keys(is_in_part)
            .filter(|key| is_in_part(crc32fast::hash(key)));
        for key in others.chain(of_users) {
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
