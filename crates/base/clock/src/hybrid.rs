//! A hybrid logical clock, which orders the writes of retained messages. See ADR 85.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::SystemTime;

use crate::Clock;
use crate::clock::micros;

/// The cluster time of two nodes differs by at most 5 s. A stamp that is further ahead than this
/// comes from a jump that has been corrected, and must not keep the stamps in the future.
const AHEAD_MAX_US: u64 = 10_000_000;

/// Issues stamps: cluster time in Unix microseconds, raised above every stamp that this node has
/// issued or [observed](Self::observe). Clones share their stamps.
#[derive(Debug, Clone, Default)]
pub struct HybridClock {
    clock: Clock,
    /// Relaxed ordering is enough: the message that a stamp belongs to passes a lock or a channel.
    latest: Arc<AtomicU64>,
}

impl HybridClock {
    /// Follows the first reading of `clock`.
    pub fn new(clock: Clock) -> Self {
        Self {
            clock,
            latest: Arc::default(),
        }
    }

    /// Issues a new stamp.
    pub fn stamp(&self) -> u64 {
        let now_us = self.now_us();
        let next = |latest: u64| {
            if latest > now_us + AHEAD_MAX_US {
                now_us
            } else {
                now_us.max(latest + 1)
            }
        };
        let raise = |latest| Some(next(latest));
        let (Ok(before) | Err(before)) =
            self.latest
                .fetch_update(Ordering::Relaxed, Ordering::Relaxed, raise);
        next(before)
    }

    /// The latest stamp that this node has issued or observed; 0 before the first.
    pub fn latest(&self) -> u64 {
        self.latest.load(Ordering::Relaxed)
    }

    /// Makes all further stamps later than `stamp`, which comes from another node.
    pub fn observe(&self, stamp: u64) {
        if stamp > self.latest() && stamp <= self.now_us() + AHEAD_MAX_US {
            self.latest.fetch_max(stamp, Ordering::Relaxed);
        }
    }

    fn now_us(&self) -> u64 {
        let since = self.clock.now().duration_since(SystemTime::UNIX_EPOCH);
        micros(since.unwrap_or_default()).cast_unsigned()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::Readings;

    const DAY_US: i64 = 86_400_000_000;

    fn set(hybrid: &HybridClock, us: i64) {
        hybrid.clock.set(Readings {
            first: us,
            second: us,
            is_agreed: true,
            held_since_us: None,
        });
    }

    #[test]
    fn an_answer_is_later_than_a_stamp_of_a_faster_clock() {
        let [fast, slow] = [HybridClock::default(), HybridClock::default()];
        set(&fast, DAY_US + 4_000_000);
        set(&slow, DAY_US);
        let stamp = fast.stamp();
        slow.observe(fast.latest());
        let answer = slow.stamp();
        assert!(stamp < answer && answer < slow.stamp());
    }

    #[test]
    fn the_stamps_return_from_a_jump_that_is_corrected() {
        let hybrid = HybridClock::default();
        set(&hybrid, 9 * DAY_US);
        let future = hybrid.stamp();
        set(&hybrid, DAY_US);
        assert_eq!(hybrid.stamp().cast_signed() / DAY_US, 1);
        for stamp in [future, u64::MAX] {
            hybrid.observe(stamp);
            assert_eq!(hybrid.latest().cast_signed() / DAY_US, 1);
        }
    }
}
