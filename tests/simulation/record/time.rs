//! Moments, requests, and values that requests change.

use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use crate::os;

/// A moment. All observers share one thread, so of two moments one is always the earlier.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct At {
    pub(crate) time: Duration,
    number: u64,
}

impl At {
    pub(crate) const START: Self = Self {
        time: Duration::ZERO,
        number: 0,
    };
    pub(crate) const NEVER: Self = Self {
        time: Duration::MAX,
        number: 0,
    };

    pub(crate) fn now() -> Self {
        static NEXT: AtomicU64 = AtomicU64::new(1);
        let (time, number) = (os::true_time(), NEXT.fetch_add(1, Ordering::Relaxed));
        Self { time, number }
    }

    pub(crate) const fn minus(self, time: Duration) -> Self {
        Self {
            time: self.time.saturating_sub(time),
            ..self
        }
    }

    pub(crate) const fn plus_s(self, seconds: u32) -> Self {
        let time = self
            .time
            .saturating_add(Duration::from_secs(seconds as u64));
        Self { time, ..self }
    }
}

/// A request. It takes effect between these moments; without an answer, at any later time or never.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Span {
    pub(crate) sent: At,
    pub(crate) answered: At,
}

impl Span {
    pub(crate) const UNSENT: Self = Self::at(At::NEVER);

    pub(crate) const fn at(moment: At) -> Self {
        Self {
            sent: moment,
            answered: moment,
        }
    }

    pub(crate) fn begin() -> Self {
        let (sent, answered) = (At::now(), At::NEVER);
        Self { sent, answered }
    }

    /// Records the first answer.
    pub(crate) fn end(&mut self) {
        self.answered = self.answered.min(At::now());
    }

    pub(crate) fn is_answered(self) -> bool {
        self.answered != At::NEVER
    }

    pub(crate) fn precedes(self, other: Self) -> bool {
        self.answered < other.sent
    }

    pub(crate) fn overlaps(self, other: Self) -> bool {
        !self.precedes(other) && !other.precedes(self)
    }
}

/// A value that one actor changes, one request after the other.
pub(crate) struct Timeline<T>(Vec<Entry<T>>);

struct Entry<T> {
    value: T,
    span: Span,
    /// An attempt to set it got no answer, and may take effect after any later change.
    may_return: bool,
}

impl<T> Timeline<T> {
    pub(crate) fn new(value: T) -> Self {
        let span = Span::at(At::START);
        Self(vec![Entry {
            value,
            span,
            may_return: false,
        }])
    }

    pub(crate) fn begin(&mut self, value: T) {
        let span = Span::begin();
        self.0.push(Entry {
            value,
            span,
            may_return: false,
        });
    }

    /// Records that an attempt of the last change has an unknown outcome.
    pub(crate) fn doubt(&mut self) {
        self.0.last_mut().expect("an initial value").may_return = true;
    }

    /// Records that the last change, and so every earlier one, is answered.
    pub(crate) fn end(&mut self) {
        self.0.iter_mut().for_each(|it| it.span.end());
    }

    pub(crate) const fn changes(&self) -> usize {
        self.0.len() - 1
    }

    pub(crate) fn changes_between(&self, sent: At, answered: At) -> bool {
        self.0
            .iter()
            .any(|it| it.span.overlaps(Span { sent, answered }))
    }

    /// Each change, with the values before and after it.
    pub(crate) fn transitions(&self) -> impl Iterator<Item = (&T, &T, Span)> {
        (self.0.windows(2)).map(|it| (&it[0].value, &it[1].value, it[1].span))
    }

    /// The last moment at which a value may hold that `is` so, and was requested by `at`.
    pub(crate) fn possible_until(&self, at: At, is: impl Fn(&T) -> bool) -> Option<At> {
        let entries = self.0.iter().enumerate();
        let matching = entries.filter(|(_, it)| it.span.sent <= at && is(&it.value));
        let ends = matching.map(|(index, it)| match self.0.get(index + 1) {
            Some(next) if !it.may_return => next.span.answered,
            _ => At::NEVER,
        });
        ends.max()
    }

    /// The moment since which the value certainly `is` so, without a break until `at`.
    pub(crate) fn certain_since(&self, at: At, is: impl Fn(&T) -> bool) -> Option<At> {
        let since = self.possible_until(at, |it| !is(it));
        Some(since.unwrap_or(At::START)).filter(|it| *it < at)
    }
}
