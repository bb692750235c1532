//! Limits how often a lasting condition is logged.

use std::time::Duration;

use parking_lot::Mutex;
use tokio::time::Instant;

/// Admits one event per interval, or one for each subject `K`.
#[derive(Debug)]
pub struct Throttle<K = ()> {
    interval: Duration,
    /// The subjects that were admitted within the interval. They are few, so this is a list.
    recent: Mutex<Vec<(K, Instant)>>,
}

impl<K: PartialEq> Throttle<K> {
    /// Creates a throttle that admits the first event at once.
    pub const fn new(interval: Duration) -> Self {
        Self {
            interval,
            recent: Mutex::new(Vec::new()),
        }
    }

    /// Whether an event about `subject` may be logged now. If so, its next interval begins.
    pub fn admits_about(&self, subject: K) -> bool {
        let mut recent = self.recent.lock();
        recent.retain(|(_, at)| at.elapsed() < self.interval);
        let is_due = recent.iter().all(|(other, _)| *other != subject);
        if is_due {
            recent.push((subject, Instant::now()));
        }
        is_due
    }
}

impl Throttle {
    /// Whether an event may be logged now. If so, the next interval begins.
    pub fn admits(&self) -> bool {
        self.admits_about(())
    }
}

/// The interval suits a warning about a condition that an operator must end.
impl<K: PartialEq> Default for Throttle<K> {
    fn default() -> Self {
        Self::new(Duration::from_secs(30))
    }
}
