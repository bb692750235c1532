//! Lifetimes by the simulation's true time, and the few cases in which the cluster's time may differ from it.

use std::collections::BTreeSet;

use crate::record::{At, Message, Record, Span, WrongClock};

/// The largest step that the cluster's time follows at once, and a second for the uncertainty of round trips.
const STEP_MAX_S: u32 = 6;
/// How long the nodes may take to agree on a corrected time.
const AGREED_WITHIN_S: u32 = 3;

impl Record {
    /// Whether the message may have expired by `until`, or by now if that is earlier.
    pub(super) fn may_have_expired(&self, message: &Message, until: At) -> bool {
        let edited = message.amendment.as_ref().map(|it| it.original);
        let span = Span {
            sent: edited.map_or(message, |it| self.message(it)).span.sent,
            answered: until.min(At::now()),
        };
        // The broker counts whole seconds.
        let ends = |lifetime_s| {
            span.sent.plus_s(lifetime_s) < span.answered.plus_s(1 + self.haste_s(span))
        };
        message.expiry_s.is_some_and(ends)
    }

    /// From when on the message has certainly expired.
    pub(super) fn expired(&self, message: &Message) -> At {
        let edited = message.amendment.as_ref().map(|it| it.original);
        let since = Span {
            sent: edited.map_or(message, |it| self.message(it)).span.sent,
            answered: At::NEVER,
        };
        match message.expiry_s {
            Some(lifetime_s) if !self.is_time_in_doubt(since) => {
                message.settled().plus_s(lifetime_s + 1)
            }
            _ => At::NEVER,
        }
    }

    /// Whether timestamps may have been wrong, so that what depends on them may be late.
    pub(crate) fn is_time_in_doubt(&self, span: Span) -> bool {
        self.credible_clocks(span).next().is_some()
    }

    /// By how much something may be deleted or fired early. A large jump makes nothing early.
    pub(super) fn haste_s(&self, span: Span) -> u32 {
        let steps_s = self
            .credible_clocks(span)
            .map(|it| it.ahead_ms.unsigned_abs().div_ceil(1000));
        steps_s.filter(|it| *it <= STEP_MAX_S.into()).sum::<u64>() as u32
    }

    /// The wrong clocks that a node may have believed. If a majority is right, that takes two nodes
    /// that restart, because either would otherwise learn the time from the other.
    fn credible_clocks(&self, span: Span) -> impl Iterator<Item = &WrongClock> {
        self.wrong_clocks.iter().filter(move |clock| {
            let wrong = Span {
                answered: clock.span.answered.plus_s(AGREED_WITHIN_S),
                ..clock.span
            };
            let restarts = self.lives.iter().filter(|(_, life)| {
                At::START.plus_s(1) < life.sent
                    && wrong.sent < life.sent.plus_s(AGREED_WITHIN_S)
                    && life.sent < wrong.answered.min(span.answered)
            });
            wrong.overlaps(span)
                && (!clock.is_outvoted || BTreeSet::from_iter(restarts.map(|it| it.0)).len() > 1)
        })
    }
}
