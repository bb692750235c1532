//! The handle from which a node reads cluster time.

use std::sync::Arc;
use std::sync::atomic::{AtomicI64, Ordering};
use std::time::{Duration, Instant, SystemTime};

use magpie_failpoint::wall_clock;

use crate::Interval;

/// In place of an offset: the reading is that of the system clock.
const SYSTEM: i64 = i64::MIN;
/// In place of an offset: there is no such reading.
const UNKNOWN: i64 = i64::MAX;
/// The latest time, in the year 6536. Sums of such times do not overflow, and dates can be printed.
pub(crate) const TIME_US_MAX: i64 = 1 << 57;

/// Cluster time on one node. Clones share their readings. The default is the system clock.
///
/// The readings are equal unless a jump is held, or the node has no agreed time yet. Choose the
/// reading whose error does no harm:
///
/// | Reading | For |
/// |---|---|
/// | [`now_ms`](Self::now_ms) | credentials, and whatever is compared with clocks outside the cluster |
/// | [`later_ms`](Self::later_ms) | timestamps and due times |
/// | [`earlier_ms`](Self::earlier_ms) | whatever deletes, skips or fires |
///
/// Every reading can step back. Measure durations with [`Instant`].
#[derive(Debug, Clone)]
pub struct Clock(Arc<Offsets>);

/// Each reading is the time since `origin` plus its offset, in microseconds.
#[derive(Debug)]
struct Offsets {
    /// Not tokio's instant, which depends on the runtime of the calling thread.
    origin: Instant,
    first: AtomicI64,
    later: AtomicI64,
    earlier: AtomicI64,
    unless_set_back: AtomicI64,
}

/// The two readings, as offsets from [`Clock::monotonic_us`] in microseconds.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Readings {
    /// The majority's time. Without an agreement, it is the likeliest system clock.
    pub first: i64,
    /// The time without the jump that is held. Without an agreement, it is a lower bound.
    pub second: i64,
    /// Whether the node has had an agreed time since its start.
    pub is_agreed: bool,
}

impl Clock {
    /// The first reading in Unix milliseconds.
    #[must_use]
    pub fn now_ms(&self) -> u64 {
        self.ms_at(Instant::now())
    }

    /// The first reading.
    #[must_use]
    pub fn now(&self) -> SystemTime {
        self.at(Instant::now())
    }

    /// The time of an instant by the first reading, in Unix milliseconds.
    #[must_use]
    pub fn ms_at(&self, instant: Instant) -> u64 {
        self.read_us(&self.0.first, instant).unwrap_or(0) / 1000
    }

    /// The time of an instant by the first reading.
    #[must_use]
    pub fn at(&self, instant: Instant) -> SystemTime {
        let us = self.read_us(&self.0.first, instant).unwrap_or(0);
        SystemTime::UNIX_EPOCH + Duration::from_micros(us)
    }

    /// The later of the two readings, in Unix milliseconds. Whatever is dated by it is never too
    /// old, whichever reading proves right.
    #[must_use]
    pub fn later_ms(&self) -> u64 {
        self.read_us(&self.0.later, Instant::now()).unwrap_or(0) / 1000
    }

    /// The earlier of the two readings, in Unix milliseconds. It is 0 until the node has an agreed
    /// time, so that nothing has expired or is due.
    #[must_use]
    pub fn earlier_ms(&self) -> u64 {
        self.earlier_ms_at(Instant::now())
    }

    /// As [`earlier_ms`](Self::earlier_ms), for a caller that has read the monotonic clock already.
    #[must_use]
    pub fn earlier_ms_at(&self, instant: Instant) -> u64 {
        self.read_us(&self.0.earlier, instant).unwrap_or(0) / 1000
    }

    /// As [`earlier_ms`](Self::earlier_ms), but `None` if readers may already have seen a later
    /// time: while a jump backwards is held, and until the node has an agreed time.
    #[must_use]
    pub fn earlier_ms_unless_set_back(&self) -> Option<u64> {
        let us = self.read_us(&self.0.unless_set_back, Instant::now())?;
        Some(us / 1000)
    }

    /// Whether the node has had an agreed time since its start.
    #[must_use]
    pub fn is_agreed(&self) -> bool {
        self.0.earlier.load(Ordering::Relaxed) != UNKNOWN
    }

    /// Replaces the readings of all clones.
    pub fn set(&self, readings: Readings) {
        let Readings {
            first,
            second,
            is_agreed,
        } = readings;
        let earlier = is_agreed.then(|| first.min(second));
        let unless_set_back = earlier.filter(|_| first >= second);
        // No caller needs two readings of the same moment, so their order does not matter.
        for (reading, offset) in [
            (&self.0.first, Some(first)),
            (&self.0.later, Some(first.max(second))),
            (&self.0.earlier, earlier),
            (&self.0.unless_set_back, unless_set_back),
        ] {
            reading.store(offset.unwrap_or(UNKNOWN), Ordering::Relaxed);
        }
    }

    /// The monotonic clock to which all offsets refer.
    #[must_use]
    pub fn monotonic_us(&self) -> i64 {
        self.since_origin_us(Instant::now())
    }

    /// The offset of the system clock. It is an interval because the thread may be interrupted
    /// between its readings of the two clocks.
    #[must_use]
    pub fn system_offset(&self) -> Interval {
        let before_us = self.monotonic_us();
        let system_us = system_us();
        // Both clocks are rounded down.
        Interval {
            low: system_us - self.monotonic_us() - 1,
            high: system_us - before_us + 1,
        }
    }

    fn read_us(&self, offset: &AtomicI64, instant: Instant) -> Option<u64> {
        let offset = match offset.load(Ordering::Relaxed) {
            UNKNOWN => return None,
            SYSTEM => self.system_offset().middle(),
            offset => offset,
        };
        let us = self.since_origin_us(instant) + offset;
        Some(us.clamp(0, TIME_US_MAX).cast_unsigned())
    }

    fn since_origin_us(&self, instant: Instant) -> i64 {
        micros(instant.saturating_duration_since(self.0.origin))
    }
}

impl Default for Clock {
    fn default() -> Self {
        Self(Arc::new(Offsets {
            origin: Instant::now(),
            first: SYSTEM.into(),
            later: SYSTEM.into(),
            earlier: SYSTEM.into(),
            unless_set_back: SYSTEM.into(),
        }))
    }
}

fn system_us() -> i64 {
    let since = wall_clock().duration_since(SystemTime::UNIX_EPOCH);
    micros(since.unwrap_or_default())
}

/// A duration in microseconds, up to [`TIME_US_MAX`].
pub(crate) fn micros(duration: Duration) -> i64 {
    i64::try_from(duration.as_micros()).map_or(TIME_US_MAX, |us| us.min(TIME_US_MAX))
}

#[cfg(test)]
mod tests {
    use super::*;

    const DAY_US: i64 = 86_400_000_000;

    /// The first, the later and the earlier reading, and the latter unless it was set back, in days.
    fn check(first: i64, second: i64, is_agreed: bool, expected: ([u64; 3], Option<u64>)) {
        let clock = Clock::default();
        clock.clone().set(Readings {
            first: first * DAY_US,
            second: second * DAY_US,
            is_agreed,
        });
        let day = |ms| ms / 86_400_000;
        let days = [clock.now_ms(), clock.later_ms(), clock.earlier_ms()].map(day);
        let unless_set_back = clock.earlier_ms_unless_set_back().map(day);
        assert_eq!((days, unless_set_back), expected);
        assert_eq!(clock.is_agreed(), is_agreed);
    }

    #[test]
    fn each_reading_errs_on_its_safe_side() {
        check(7, 7, true, ([7, 7, 7], Some(7)));
        check(9, 7, true, ([9, 9, 7], Some(7)));
        check(5, 7, true, ([5, 7, 5], None));
        check(5, 7, false, ([5, 7, 0], None));
        check(-1, -1, true, ([0, 0, 0], Some(0)));
    }

    #[test]
    fn the_default_is_the_system_clock() {
        let clock = Clock::default();
        for ms in [clock.now_ms(), clock.later_ms(), clock.earlier_ms()] {
            assert!(ms.abs_diff(magpie_failpoint::wall_ms()) < 3_600_000);
        }
    }
}
