//! Sums over pending erasures. The leader needs them in every round, and a partition may have
//! 100,000 erasures for a day.

use super::PendingErasure;
use crate::Erasure;

/// The sums over the pending erasures above a position.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct ErasureTally {
    /// The sums over all of them.
    pub all: ErasureSums,
    /// The sums over the [deferrable](Erasure::is_deferrable) ones.
    pub deferrable: ErasureSums,
    /// Whether an operator has requested a flush.
    pub is_urgent: bool,
}

/// The sums over some erasures.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct ErasureSums {
    /// Their number.
    pub count: u64,
    /// The number of those that name messages.
    pub naming: u64,
    /// Their memory.
    pub bytes: usize,
    /// The time of the oldest one, in Unix milliseconds.
    pub oldest_ms: Option<u64>,
    /// The time of the newest one.
    pub newest_ms: Option<u64>,
}

impl ErasureTally {
    pub(super) fn add(&mut self, pending: &PendingErasure) {
        self.all.add(pending);
        if pending.erasure.is_deferrable() {
            self.deferrable.add(pending);
        }
        self.is_urgent |= pending.erasure == Erasure::Leftovers { is_urgent: true };
    }
}

impl ErasureSums {
    /// Whether the times of all these erasures lie in a range.
    pub fn are_within(&self, range_ms: &std::ops::Range<u64>) -> bool {
        let mut times = self.oldest_ms.iter().chain(&self.newest_ms);
        times.all(|it| range_ms.contains(it))
    }

    fn add(&mut self, pending: &PendingErasure) {
        self.count += 1;
        self.naming += u64::from(pending.erasure.names_messages());
        self.bytes += pending.erasure.bytes();
        self.oldest_ms = self.oldest_ms.into_iter().chain([pending.at_ms]).min();
        self.newest_ms = self.newest_ms.max(Some(pending.at_ms));
    }
}
