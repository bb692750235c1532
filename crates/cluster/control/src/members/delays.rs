//! The recent durations of one kind of probe, and their rating. This module reads no clock.
//!
//! A probe has a weight that grows with its duration, because no other probe runs meanwhile. The
//! weight is capped, so that a single stall never counts as slowness, however long it is.

use std::cmp::Reverse;
use std::collections::VecDeque;
use std::time::Duration;

use tokio::time::Instant;

use crate::proto::Rating;

/// The weight of a stall. A quick probe weighs 1.
pub(crate) const WEIGHT_MAX: u32 = 4;
/// A suspect is rated by the delay that probes of this weight reached in so many intervals.
const SUSTAINED_WEIGHT: u32 = 2 * WEIGHT_MAX;
pub(crate) const SUSTAINED_INTERVALS: u32 = 24;
/// The others' rating rises sooner and falls later. So when all nodes become slow or recover,
/// neither the first nor the last stands out.
const OCCASIONAL_WEIGHT: u32 = WEIGHT_MAX + 1;
pub(crate) const OCCASIONAL_INTERVALS: u32 = 32;
/// The number of probes in [`Delays::least`], and of intervals in the latest rating.
const LATEST: usize = 4;

/// The probes of one disk, link or scheduler. `interval` is always the usual time between two.
#[derive(Default)]
pub(crate) struct Delays {
    /// The end and the duration of each probe, oldest first.
    finished: VecDeque<(Instant, Duration)>,
    /// The start of the probe that is running.
    pub(crate) unfinished: Option<Instant>,
}

impl Delays {
    pub(crate) fn finish(&mut self, began: Instant, now: Instant, interval: Duration) {
        self.unfinished = None;
        self.finished
            .retain(|(ended, _)| now - *ended <= interval * OCCASIONAL_INTERVALS);
        self.finished.push_back((now, now - began));
    }

    pub(crate) fn rating(&self, now: Instant, interval: Duration) -> Rating {
        let mut probes = Vec::from_iter(self.finished.iter().copied());
        probes.extend(self.unfinished.map(|began| (now, now - began)));
        probes.sort_unstable_by_key(|(_, delay)| Reverse(*delay));
        let reached_ms = |needed: u32, intervals: u32| {
            let mut weight = 0;
            let mut recent = probes
                .iter()
                .filter(|(ended, _)| now - *ended <= interval * intervals);
            let found = recent.find(|(_, delay)| {
                weight += WEIGHT_MAX.min((1.0 + delay.div_duration_f32(interval / 2)) as u32);
                weight >= needed
            });
            found.map_or(0, |(_, delay)| millis(*delay))
        };
        Rating {
            sustained_ms: reached_ms(SUSTAINED_WEIGHT, SUSTAINED_INTERVALS),
            occasional_ms: reached_ms(OCCASIONAL_WEIGHT, OCCASIONAL_INTERVALS),
            latest_ms: Some(reached_ms(1, LATEST as u32)),
        }
    }

    pub(crate) fn last(&self) -> Duration {
        self.finished
            .back()
            .map_or(Duration::ZERO, |(_, delay)| *delay)
    }

    /// The shortest of the latest probes, which has waited least behind other work.
    pub(crate) fn least(&self) -> Duration {
        let latest = self.finished.iter().rev().take(LATEST);
        latest.map(|(_, delay)| *delay).min().unwrap_or_default()
    }
}

pub(crate) fn millis(time: Duration) -> u32 {
    u32::try_from(time.as_millis()).unwrap_or(u32::MAX)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The sustained and the occasional delay after runs of equal probes, as (count, milliseconds).
    fn rate(runs: &[(usize, u64)]) -> (u32, u32) {
        let interval = Duration::from_millis(500);
        let mut delays = Delays::default();
        let mut now = Instant::now();
        for ms in runs.iter().flat_map(|(count, ms)| vec![*ms; *count]) {
            let delay = Duration::from_millis(ms);
            delays.finish(now, now + delay, interval);
            now += delay.max(interval);
        }
        let rating = delays.rating(now, interval);
        (rating.sustained_ms, rating.occasional_ms)
    }

    #[test]
    fn one_stall_does_not_count_but_two_do() {
        assert_eq!(rate(&[(20, 1), (1, 6000), (4, 1)]), (1, 1));
        assert_eq!(rate(&[(1, 2000), (4, 1), (1, 3000)]), (2000, 2000));
    }

    #[test]
    fn the_occasional_delay_rises_first_and_falls_last() {
        assert_eq!(rate(&[(20, 1), (5, 100)]), (1, 100));
        assert_eq!(rate(&[(20, 1), (8, 100)]), (100, 100));
        assert_eq!(rate(&[(20, 100), (24, 1)]), (1, 100));
        assert_eq!(rate(&[(20, 100), (32, 1)]), (1, 1));
    }
}
