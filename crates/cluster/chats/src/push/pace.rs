//! Decides when a round of push events is due, and which messages are old enough for it. Followers keep pace too, so that a change of leader
//! neither shortens the interval nor restarts it.

use std::collections::VecDeque;
use std::time::Duration;

use magpie_state::Position;
use magpie_state::partition::PushCursor;
use tokio::time::Instant;

pub(super) struct Pace {
    interval: Duration,
    delay: Duration,
    cursor: Option<PushCursor>,
    /// The latest time at which events may have been published.
    published_at: Instant,
    /// Applied indexes with the time of their observation, oldest first. Only the first may be older than `delay`.
    applied: VecDeque<(Instant, u64)>,
}

impl Pace {
    pub(super) const fn new(interval: Duration, delay: Duration, now: Instant) -> Self {
        Self {
            interval,
            delay,
            cursor: None,
            published_at: now,
            applied: VecDeque::new(),
        }
    }

    /// Records the replica's state. Any move of the cursor may have published events.
    pub(super) fn observe(&mut self, cursor: Option<&PushCursor>, applied: u64, now: Instant) {
        if cursor != self.cursor.as_ref() {
            self.cursor = cursor.cloned();
            self.restart(now);
        }
        self.applied.push_back((now, applied));
        while (self.applied.get(1)).is_some_and(|(at, _)| now - *at >= self.delay) {
            self.applied.pop_front();
        }
    }

    /// Begins an interval.
    pub(super) const fn restart(&mut self, now: Instant) {
        self.published_at = now;
    }

    /// Records a move of the cursor that has published nothing.
    pub(super) fn ignore(&mut self, cursor: PushCursor) {
        self.cursor = Some(cursor);
    }

    /// The end of the next round, if one is due.
    pub(super) fn due(&self, now: Instant) -> Option<Position> {
        let (at, applied) = *self.applied.front()?;
        let is_due = now - self.published_at >= self.interval && now - at >= self.delay;
        is_due.then(|| Position::end_of(applied))
    }
}
