//! The handle from which a node reads cluster time.

use std::sync::Arc;
use std::sync::atomic::{AtomicI64, Ordering};
use std::time::{Duration, Instant, SystemTime};

use magpie_failpoint::wall_clock;

use crate::sample::to_ms;
use crate::{DueTime, Earlier, Interval, Later};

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
/// | [`later`](Self::later) | whatever shows, counts or delivers messages |
/// | [`earlier`](Self::earlier) | whatever destroys data, or ends a ban |
/// | [`due_time`](Self::due_time) | the publication of scheduled messages |
///
/// Every reading can step back. Measure durations with [`Instant`].
#[derive(Debug, Clone)]
pub struct Clock(Arc<Offsets>);

/// Each reading is the time since `origin`, including the machine's sleep, plus its offset, in
/// microseconds.
#[derive(Debug)]
struct Offsets {
    /// Not tokio's instant, which depends on the runtime of the calling thread.
    origin: Instant,
    /// A clock that continues during a sleep, and its reading just after `origin`.
    since_boot: Option<(SinceBoot, Duration)>,
    first: AtomicI64,
    later: AtomicI64,
    earlier: AtomicI64,
    unless_set_back: AtomicI64,
    /// The monotonic time of the jump that is held.
    held_since: AtomicI64,
}

type SinceBoot = fn() -> Duration;

/// The two readings, as offsets from [`Clock::monotonic_us`] in microseconds.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Readings {
    /// The majority's time. Without an agreement, it is the likeliest system clock.
    pub first: i64,
    /// The time without the jump that is held. Without an agreement, it is a lower bound.
    pub second: i64,
    /// Whether the node has had an agreed time since its start.
    pub is_agreed: bool,
    /// The monotonic time of the jump that is held.
    pub held_since_us: Option<i64>,
}

impl Clock {
    /// A clock for a node. It measures the machine's sleep with `since_boot`, so that a sleep is
    /// no jump. It is the system clock until it is [set](Self::set).
    pub fn counting_sleep(since_boot: SinceBoot) -> Self {
        Self::new(Some(since_boot))
    }

    fn new(since_boot: Option<SinceBoot>) -> Self {
        let origin = Instant::now();
        Self(Arc::new(Offsets {
            origin,
            since_boot: since_boot.map(|read| (read, read())),
            first: SYSTEM.into(),
            later: SYSTEM.into(),
            earlier: SYSTEM.into(),
            unless_set_back: SYSTEM.into(),
            held_since: UNKNOWN.into(),
        }))
    }

    /// The first reading in Unix milliseconds.
    pub fn now_ms(&self) -> u64 {
        self.read_ms(&self.0.first).unwrap_or(0)
    }

    /// The first reading.
    pub fn now(&self) -> SystemTime {
        self.at(Instant::now())
    }

    /// The time of an instant by the first reading, in Unix milliseconds.
    pub fn ms_at(&self, instant: Instant) -> u64 {
        self.first_us_at(instant) / 1000
    }

    /// The time of an instant by the first reading.
    pub fn at(&self, instant: Instant) -> SystemTime {
        SystemTime::UNIX_EPOCH + Duration::from_micros(self.first_us_at(instant))
    }

    /// The later of the two readings, in Unix milliseconds. Whatever is dated by it is never too
    /// old, whichever reading proves right.
    pub fn later_ms(&self) -> u64 {
        self.later().ms()
    }

    /// The reading by which expired messages are hidden.
    pub fn later(&self) -> Later {
        Later(self.read_ms(&self.0.later).unwrap_or(0))
    }

    /// The reading by which expired data is destroyed.
    pub fn earlier(&self) -> Earlier {
        Earlier(self.read_ms(&self.0.earlier).unwrap_or(0))
    }

    /// As [`earlier`](Self::earlier), but `None` while a jump backwards is held, and until the node
    /// has an agreed time.
    pub fn earlier_unless_set_back(&self) -> Option<Earlier> {
        self.read_ms(&self.0.unless_set_back).map(Earlier)
    }

    /// The time by which scheduled messages are due.
    pub fn due_time(&self) -> DueTime {
        // This comes first, so that the hold is never older than the jump of this reading.
        let later = self.later();
        let since_us = self.0.held_since.load(Ordering::Acquire);
        let hold = (since_us != UNKNOWN).then(|| (later, to_ms(self.monotonic_us() - since_us)));
        DueTime {
            earlier: self.earlier(),
            hold,
        }
    }

    /// Whether the node has had an agreed time since its start.
    pub fn is_agreed(&self) -> bool {
        self.0.earlier.load(Ordering::Relaxed) != UNKNOWN
    }

    /// Replaces the readings of all clones.
    pub fn set(&self, readings: Readings) {
        let Readings {
            first,
            second,
            is_agreed,
            held_since_us,
        } = readings;
        let earlier = is_agreed.then(|| first.min(second));
        let unless_set_back = earlier.filter(|_| first >= second);
        // `due_time` relies on the hold being stored before the later reading.
        for (reading, offset) in [
            (&self.0.held_since, held_since_us),
            (&self.0.first, Some(first)),
            (&self.0.later, Some(first.max(second))),
            (&self.0.earlier, earlier),
            (&self.0.unless_set_back, unless_set_back),
        ] {
            reading.store(offset.unwrap_or(UNKNOWN), Ordering::Release);
        }
    }

    /// The monotonic clock to which all offsets refer. It continues while the machine sleeps.
    pub fn monotonic_us(&self) -> i64 {
        let (awake_us, slept_us) = self.awake_and_slept_us();
        awake_us + slept_us
    }

    /// The offset of the system clock. It is an interval because the thread may be interrupted
    /// between its readings of the two clocks.
    pub fn system_offset(&self) -> Interval {
        let before_us = self.monotonic_us();
        let system_us = system_us();
        // Both clocks are rounded down.
        Interval {
            low: system_us - self.monotonic_us() - 1,
            high: system_us - before_us + 1,
        }
    }

    fn read_ms(&self, offset: &AtomicI64) -> Option<u64> {
        Some(self.read_us(offset, self.monotonic_us())? / 1000)
    }

    /// An instant before a sleep seems later by the length of that sleep.
    fn first_us_at(&self, instant: Instant) -> u64 {
        let (_, slept_us) = self.awake_and_slept_us();
        let monotonic_us = self.since_origin_us(instant) + slept_us;
        self.read_us(&self.0.first, monotonic_us).unwrap_or(0)
    }

    fn read_us(&self, offset: &AtomicI64, monotonic_us: i64) -> Option<u64> {
        let offset = match offset.load(Ordering::Acquire) {
            UNKNOWN => return None,
            SYSTEM => self.system_offset().middle(),
            offset => offset,
        };
        let us = monotonic_us + offset;
        Some(us.clamp(0, TIME_US_MAX).cast_unsigned())
    }

    /// The two parts of the time since the origin.
    fn awake_and_slept_us(&self) -> (i64, i64) {
        // This span lies within the other, so an interruption of the thread never counts as sleep.
        let since_boot = self.0.since_boot;
        let all_us = since_boot.map_or(0, |(read, origin)| micros(read().saturating_sub(origin)));
        let awake_us = self.since_origin_us(Instant::now());
        (awake_us, (all_us - awake_us).max(0))
    }

    fn since_origin_us(&self, instant: Instant) -> i64 {
        micros(instant.saturating_duration_since(self.0.origin))
    }
}

impl Default for Clock {
    fn default() -> Self {
        Self::new(None)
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
    use std::sync::atomic::AtomicU64;

    use super::*;

    const DAY_US: i64 = 86_400_000_000;

    /// The first, the later and the earlier reading, and the latter unless it was set back, in days.
    fn check(first: i64, second: i64, is_agreed: bool, expected: ([u64; 3], Option<u64>)) {
        let clock = Clock::default();
        clock.clone().set(Readings {
            first: first * DAY_US,
            second: second * DAY_US,
            is_agreed,
            held_since_us: None,
        });
        let day = |ms| ms / 86_400_000;
        let days = [clock.now_ms(), clock.later_ms(), clock.earlier().ms()].map(day);
        let unless_set_back = clock.earlier_unless_set_back().map(|it| day(it.ms()));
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
    fn the_readings_and_a_hold_continue_during_a_sleep() {
        static SLEPT_DAYS: AtomicU64 = AtomicU64::new(0);
        let clock = Clock::counting_sleep(|| {
            Duration::from_secs(SLEPT_DAYS.load(Ordering::Relaxed) * 86_400)
        });
        clock.set(Readings {
            first: 9 * DAY_US,
            second: 5 * DAY_US,
            is_agreed: true,
            held_since_us: Some(0),
        });
        let day_ms = 86_400_000;
        assert!(!clock.due_time().is_due(8 * day_ms, 9 * day_ms));
        SLEPT_DAYS.store(2, Ordering::Relaxed);
        let all = [clock.now_ms(), clock.later_ms(), clock.earlier().ms()];
        assert_eq!(all.map(|ms| ms / day_ms), [11, 11, 7]);
        let instant = Instant::now() + Duration::from_secs(3600);
        assert_eq!(clock.ms_at(instant) / day_ms, 11);
        assert!(clock.due_time().is_due(8 * day_ms, 9 * day_ms));
    }

    #[test]
    fn the_default_is_the_system_clock() {
        let clock = Clock::default();
        for ms in [clock.now_ms(), clock.later_ms(), clock.earlier().ms()] {
            assert!(ms.abs_diff(magpie_failpoint::wall_ms()) < 3_600_000);
        }
    }
}
