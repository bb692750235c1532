//! Samples of a group's log growth, which translate a size or an age into a log index.
//!
//! `log_store` records every append, and log compaction asks how far it may purge. The samples are in memory only: entries from before a
//! restart count as being just as old as the first sample.

use std::collections::VecDeque;
use std::time::{Duration, Instant};

use parking_lot::Mutex;

/// A sample is taken after this many bytes or this much time, which sets the granularity of purging.
const SAMPLE_BYTES: u64 = 256 << 10;
const SAMPLE_EVERY: Duration = Duration::from_secs(1);

/// The samples of one group's log, oldest first.
#[derive(Default)]
pub(super) struct LogGrowth {
    state: Mutex<Samples>,
}

#[derive(Default)]
struct Samples {
    samples: VecDeque<Sample>,
    /// The latest append, even if no sample was due. It lets the last entries age out, although the next append may be days away.
    newest: Option<Sample>,
    bytes: u64,
}

/// The last index of an append, the total bytes appended through it, and its time.
#[derive(Clone, Copy)]
struct Sample {
    index: u64,
    bytes: u64,
    at: Instant,
}

impl LogGrowth {
    /// Records an append of `bytes` that ends at index `last`.
    pub(super) fn add(&self, last: u64, bytes: u64) {
        let mut state = self.state.lock();
        state.bytes += bytes;
        let now = Instant::now();
        // The last append before a pause marks the pause, even if it has been purged.
        let paused = state.newest.filter(|it| now - it.at >= SAMPLE_EVERY);
        state.samples.extend(paused);
        // After a truncation, discard the samples of the entries that were removed.
        while state
            .samples
            .back()
            .is_some_and(|sample| sample.index >= last)
        {
            state.samples.pop_back();
        }
        let is_due = state.samples.back().is_none_or(|sample| {
            state.bytes - sample.bytes >= SAMPLE_BYTES || now - sample.at >= SAMPLE_EVERY
        });
        let newest = Sample {
            index: last,
            bytes: state.bytes,
            at: now,
        };
        state.newest = Some(newest);
        if is_due {
            state.samples.push_back(newest);
        }
    }

    pub(super) fn purged(&self, upto: u64) {
        let mut state = self.state.lock();
        while state
            .samples
            .front()
            .is_some_and(|sample| sample.index < upto)
        {
            state.samples.pop_front();
        }
    }

    /// The index up to which every entry is followed by at least `bytes`, or is older than `age`.
    pub(super) fn settled(&self, bytes: u64, age: Duration) -> Option<u64> {
        self.index_before_bytes(bytes)
            .max(self.index_before_age(age))
    }

    /// The index of the last sample after which at least `bytes` were appended.
    pub(super) fn index_before_bytes(&self, bytes: u64) -> Option<u64> {
        let state = self.state.lock();
        let older = |sample: &&Sample| state.bytes - sample.bytes >= bytes;
        state
            .samples
            .iter()
            .take_while(older)
            .last()
            .map(|sample| sample.index)
    }

    /// The bytes appended after the first sample that reaches `index`.
    pub(super) fn bytes_from(&self, index: u64) -> u64 {
        let state = self.state.lock();
        let first = state.samples.iter().find(|sample| sample.index >= index);
        first.map_or(0, |sample| state.bytes - sample.bytes)
    }

    /// The index of the last sample that is older than `age`.
    fn index_before_age(&self, age: Duration) -> Option<u64> {
        let state = self.state.lock();
        let now = Instant::now();
        let older = |sample: &&Sample| now - sample.at >= age;
        state
            .samples
            .iter()
            .chain(&state.newest)
            .take_while(older)
            .last()
            .map(|sample| sample.index)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_last_entries_grow_old_without_waiting_for_the_next() {
        let growth = LogGrowth::default();
        (0..10).for_each(|index| growth.add(index, 100));
        assert_eq!(growth.settled(u64::MAX, Duration::MAX), None);
        assert_eq!(growth.settled(u64::MAX, Duration::ZERO), Some(9));
        // After a truncation.
        growth.add(5, 100);
        assert_eq!(growth.settled(u64::MAX, Duration::ZERO), Some(5));
    }
}
