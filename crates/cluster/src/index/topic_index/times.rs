//! About when messages were published: enough to find those that are older than something.

use std::collections::VecDeque;

use magpie_state::Position;

/// Of times that are closer together than this, the first and the last are remembered.
const STEP_MS: u64 = 100;
/// More are thinned out.
const SAMPLES_MAX: usize = 65_536;

/// Ascending in both: what is at or below a place was published by then, as far as the clocks of the nodes agree.
#[derive(Debug, Default)]
pub(super) struct Times {
    samples: VecDeque<(Position, u64)>,
}

impl Times {
    pub(super) fn note(&mut self, position: Position, published_ms: u64) {
        let (after, newest_ms) = self.samples.back().copied().unwrap_or_default();
        if position <= after {
            return;
        }
        let published_ms = published_ms.max(newest_ms);
        // The newest is always a sample: the next message may be days away.
        let before_last = self.samples.iter().nth_back(1);
        if before_last.is_some_and(|(_, before_ms)| published_ms - before_ms < STEP_MS) {
            self.samples.pop_back();
        }
        self.samples.push_back((position, published_ms));
        if self.samples.len() > SAMPLES_MAX {
            let mut is_kept = false;
            self.samples.retain(|_| {
                is_kept = !is_kept;
                is_kept
            });
        }
    }

    /// Messages up to here were published by then. Some behind it may have been, too.
    pub(super) fn published_by(&self, ms: u64) -> Position {
        let by_then = self
            .samples
            .partition_point(|(_, published)| *published <= ms);
        match by_then.checked_sub(1) {
            Some(at) => self.samples[at].0,
            None => Position::START,
        }
    }

    /// The latest time that is known.
    pub(super) fn newest_ms(&self) -> u64 {
        self.samples.back().map_or(0, |(_, published)| *published)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn what_is_old_is_found_and_never_what_is_young() {
        let mut times = Times::default();
        assert_eq!(times.published_by(u64::MAX), Position::START);
        for index in 1..200_000u64 {
            times.note(Position::at(index, 0), index * 50);
        }
        assert!(times.samples.len() <= SAMPLES_MAX);
        for by in [1000, 77_777, 5_000_000, 9_999_900] {
            let upto = times.published_by(by).index() * 50;
            assert!(upto <= by && upto + 1000 >= by, "{upto} {by}");
        }
        assert!(times.newest_ms() > 9_999_000);
    }

    #[test]
    fn the_end_of_a_burst_grows_old_without_waiting_for_the_next() {
        let (mut times, hour) = (Times::default(), 3_600_000);
        for (first, began) in [(1, hour), (101, 2 * hour)] {
            for number in 0..20 {
                times.note(Position::at(first + number, 0), began + number);
            }
            assert_eq!(times.published_by(began + 19).index(), first + 19);
        }
        assert_eq!(times.published_by(2 * hour - 1).index(), 20);
        assert_eq!(times.samples.len(), 4);
    }

    #[test]
    fn a_clock_that_is_behind_makes_no_earlier_message_old() {
        let mut times = Times::default();
        for (index, published_ms) in [(1, 1000), (2, 5000), (3, 1010)] {
            times.note(Position::at(index, 0), published_ms);
        }
        assert_eq!(times.published_by(4999).index(), 1);
        assert_eq!(times.published_by(5000).index(), 3);
    }
}
