//! Notices what keeps happening to a client, and remembers the client for an alarm.

use std::collections::BTreeMap;
use std::hash::{BuildHasher as _, Hash};
use std::time::{Duration, Instant};

use foldhash::fast::FixedState;
use parking_lot::Mutex;

use super::recent_map::RecentMap;

/// The most series in each generation.
const SERIES_MAX: usize = 1 << 15;
/// The most series whose subjects are kept for the alarm.
const NAMED_MAX: usize = 100;

/// The recent series of one kind of event. `T` describes the subject of a series.
pub(crate) struct Repeats<T> {
    /// A series is named from this many events on.
    events_min: u32,
    /// A longer pause between two events ends their series.
    pause_max: Duration,
    recent: Mutex<Recent<T>>,
}

struct Recent<T> {
    /// The series by a hash of their key.
    series: RecentMap<u64, Series, SERIES_MAX>,
    /// The subjects of the long series, with the time of their last event.
    named: BTreeMap<u64, (T, Instant)>,
}

struct Series {
    events: u32,
    last: Instant,
}

impl<T: Clone + Ord> Repeats<T> {
    pub(crate) fn new(events_min: u32, pause_max: Duration) -> Self {
        Self {
            events_min,
            pause_max,
            recent: Mutex::new(Recent {
                series: RecentMap::default(),
                named: BTreeMap::new(),
            }),
        }
    }

    /// Adds an event to the series of `key`. Returns whether the series is long enough to be named.
    pub(crate) fn note(&self, key: impl Hash, now: Instant, subject: impl FnOnce() -> T) -> bool {
        let hash = FixedState::default().hash_one(key);
        let recent = &mut *self.recent.lock();
        let series = recent.series.of(hash, || Series {
            events: 0,
            last: now,
        });
        if !self.is_recent(series.last, now) {
            series.events = 0;
        }
        series.events = series.events.saturating_add(1);
        series.last = now;
        if series.events < self.events_min {
            return false;
        }
        recent.named.retain(|_, it| self.is_recent(it.1, now));
        if recent.named.len() < NAMED_MAX || recent.named.contains_key(&hash) {
            recent.named.insert(hash, (subject(), now));
        }
        true
    }

    /// The subjects of the long series that have not ended, in order.
    pub(crate) fn named(&self, now: Instant) -> Vec<T> {
        let named = &mut self.recent.lock().named;
        named.retain(|_, it| self.is_recent(it.1, now));
        let mut subjects = Vec::from_iter(named.values().map(|it| it.0.clone()));
        subjects.sort();
        subjects
    }

    fn is_recent(&self, event: Instant, now: Instant) -> bool {
        now.saturating_duration_since(event) <= self.pause_max
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const EVENTS_MIN: u32 = 5;
    const PAUSE_MAX: Duration = Duration::from_secs(120);

    #[test]
    fn only_events_in_close_succession_are_named() {
        let repeats = Repeats::new(EVENTS_MIN, PAUSE_MAX);
        let mut now = Instant::now();
        for round in 1..=20 {
            now += PAUSE_MAX * 2 / 3;
            let is_long = round >= EVENTS_MIN;
            assert_eq!(repeats.note(1, now, || 1), is_long);
            if round % 2 == 0 {
                assert!(!repeats.note(2, now, || 2));
            }
            assert_eq!(repeats.named(now), Vec::from_iter(is_long.then_some(1)));
        }
        assert!(repeats.named(now + PAUSE_MAX * 2).is_empty());
    }

    #[test]
    fn a_wave_of_single_events_is_not_named_and_hides_no_series() {
        let repeats = Repeats::new(EVENTS_MIN, PAUSE_MAX);
        let now = Instant::now();
        for number in 1..=3 * SERIES_MAX {
            repeats.note(number, now, || number);
            if number % (SERIES_MAX / 2) == 0 {
                repeats.note(0_usize, now, || 0);
            }
        }
        assert_eq!(repeats.named(now), [0]);
        let recent = repeats.recent.lock();
        assert!(recent.series.largest_generation() <= SERIES_MAX);
    }
}
