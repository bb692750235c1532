//! About when messages were published: enough to find those that are older than something.

use std::collections::VecDeque;

use magpie_state::Position;

/// Of times that are closer together than this, the first and the last are remembered.
const STEP_MS: u64 = 100;
/// More are thinned out. About half as many remain of ten years.
const SAMPLES_MAX: usize = 32_768;
/// Thinning makes a message appear younger by at most its age divided by this.
const PRECISION: u64 = 512;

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
            self.thin_out();
        }
    }

    /// Drops each sample whose neighbours are close together for their age.
    fn thin_out(&mut self) {
        let newest_ms = self.newest_ms();
        let mut kept = 1;
        for next in 1..self.samples.len() {
            let next_ms = self.samples[next].1;
            if kept >= 2 && next_ms - self.samples[kept - 2].1 <= (newest_ms - next_ms) / PRECISION
            {
                kept -= 1;
            }
            self.samples[kept] = self.samples[next];
            kept += 1;
        }
        self.samples.truncate(kept);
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

    /// The message at this position was published by the returned time.
    pub(super) fn published_ms(&self, position: Position) -> u64 {
        let at = self.samples.partition_point(|(of, _)| *of < position);
        self.samples
            .get(at)
            .map_or_else(|| self.newest_ms(), |it| it.1)
    }

    /// The latest time that is known.
    fn newest_ms(&self) -> u64 {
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
        // Ten messages a second, for three days.
        let (hour, now_ms) = (3_600_000, 3 * 86_400_000);
        for index in 1..=now_ms / 100 {
            times.note(Position::at(index, 0), index * 100);
        }
        assert!(times.samples.len() <= SAMPLES_MAX);
        for age in [0, 77_777, hour, 12 * hour, 24 * hour, 71 * hour] {
            let found = now_ms - times.published_by(now_ms - age).index() * 100;
            assert!(
                found >= age && found <= age + age / 500 + 100,
                "{age} {found}"
            );
        }
        assert_eq!(times.newest_ms(), now_ms);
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
