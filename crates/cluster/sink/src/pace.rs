//! Limits the messages that one connection sends in any second.

use std::collections::VecDeque;
use std::num::NonZeroU32;
use std::time::Duration;

use tokio::time::Instant;

/// A second, and a margin for the network's jitter.
const PERIOD: Duration = Duration::from_millis(1020);

/// Allows a quota in every window. The windows are sliding, so no second has more than the rate, wherever it begins.
pub(crate) struct Pace {
    /// `None` without a limit.
    quota: Option<usize>,
    window: Duration,
    /// The sends of the last window, each with its number of messages.
    sent: VecDeque<(Instant, usize)>,
    total: usize,
}

impl Pace {
    /// Spreads the messages of a second over up to `parts` bursts.
    pub(crate) fn new(rate: Option<NonZeroU32>, parts: u32) -> Self {
        let quota = rate.map(|it| it.get().div_ceil(parts));
        Self {
            quota: quota.map(|it| it as usize),
            window: PERIOD
                / rate
                    .zip(quota)
                    .map_or(1, |(rate, quota)| rate.get() / quota),
            sent: VecDeque::new(),
            total: 0,
        }
    }

    /// Takes as many of `wanted` messages as may be sent now.
    pub(crate) fn take(&mut self, wanted: usize) -> usize {
        let Some(quota) = self.quota else {
            return wanted;
        };
        let now = Instant::now();
        while let Some((_, count)) = self.sent.pop_front_if(|it| it.0 + self.window <= now) {
            self.total -= count;
        }
        debug_assert_eq!(
            self.total == 0,
            self.sent.is_empty(),
            "the total counts the sends of the window"
        );
        let count = wanted.min(quota - self.total);
        if count > 0 {
            self.sent.push_back((now, count));
            self.total += count;
        }
        count
    }

    /// When to try again after [`take`](Self::take) has given nothing.
    pub(crate) fn next(&self) -> Instant {
        (self.sent.front()).map_or_else(Instant::now, |it| it.0 + self.window)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn every_second_is_near_the_rate_and_none_above() {
        for (rate, parts) in [(1, 20), (7, 20), (39, 20), (100, 20), (100, 1), (5001, 20)] {
            let mut pace = Pace::new(NonZeroU32::new(rate), parts);
            let mut times = Vec::new();
            let began = Instant::now();
            let rate = rate as usize;
            while began.elapsed() < Duration::from_secs(10) {
                match pace.take(times.len() % 7 + 1) {
                    0 => tokio::time::sleep_until(pace.next()).await,
                    count => times.extend(std::iter::repeat_n(Instant::now(), count)),
                }
            }
            let is_spread = |it: &[Instant]| it[rate] - it[0] > Duration::from_secs(1);
            assert!(times.windows(rate + 1).all(is_spread), "{rate}");
            assert!(times.len() >= rate * 9, "{rate}: {}", times.len());
        }
    }
}
