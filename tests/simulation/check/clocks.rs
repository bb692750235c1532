//! Lifetimes by the simulation's true time, and the few cases in which the cluster's time may differ from it.

use std::collections::BTreeSet;

use super::owed::reconnected;
use crate::plan::Leave;
use crate::record::{At, Message, Record, Span, WrongClock};

/// The largest step that the cluster's time follows at once, and a second for the uncertainty of round trips.
const STEP_MAX_S: u32 = 6;
/// How long the nodes may take to agree on a corrected time.
const AGREED_WITHIN_S: u32 = 3;
/// The default of `cluster.clock_hold`.
const HOLD_MS: i64 = 900_000;

impl Record {
    /// Whether the message may have expired by `until`, or a reader may have taken it for expired.
    pub(super) fn may_have_expired(&self, message: &Message, until: At) -> bool {
        let served = Span {
            sent: At::START,
            answered: until,
        };
        self.may_be_destroyed(message, until) || self.may_seem_expired(message, served)
    }

    /// Whether the message may really have expired by `until`, or by now if that is earlier.
    pub(super) fn may_be_destroyed(&self, message: &Message, until: At) -> bool {
        let span = Span {
            sent: self.dated_from(message),
            answered: until.min(At::now()),
        };
        // The broker counts whole seconds.
        let ends = |lifetime_s| {
            span.sent.plus_s(lifetime_s) < span.answered.plus_s(1 + self.haste_s(span))
        };
        message.expiry_s.is_some_and(ends)
    }

    /// Whether a reader that was served at this time may have skipped the message for a jump.
    pub(super) fn may_seem_expired(&self, message: &Message, served: Span) -> bool {
        let sent = served.sent.max(self.dated_from(message));
        message.expiry_s.is_some()
            && sent < served.answered
            && self.may_run_ahead(Span { sent, ..served })
    }

    /// Whether the device may have skipped the message for a jump. An offline device never does.
    pub(super) fn may_be_skipped_by(&self, device: usize, message: &Message) -> bool {
        self.connections_of(device).any(|it| {
            let closed = match it.left {
                Some(Leave::Disconnect) => it.closed.min(self.in_effect(it.ended)),
                _ => At::NEVER,
            };
            let answered = closed.min(reconnected(self, device, it.span.sent));
            self.may_seem_expired(
                message,
                Span {
                    answered,
                    ..it.span
                },
            )
        })
    }

    /// From when on the message is certainly hidden from readers, also during a hold.
    pub(super) fn hidden(&self, message: &Message) -> At {
        let dated = Span {
            sent: self.dated_from(message),
            answered: message.settled(),
        };
        let since = Span {
            sent: At::START,
            answered: At::NEVER,
        };
        let may_delay = |it: &WrongClock| {
            let is_small_step_back = it.ahead_ms < 0 && it.is_small();
            is_small_step_back || self.effect_of(it).overlaps(dated) || self.may_last(it)
        };
        match message.expiry_s {
            Some(lifetime_s) if !self.credible_clocks(since).any(may_delay) => {
                message.settled().plus_s(lifetime_s + 1)
            }
            _ => self.expired(message),
        }
    }

    /// From when on the message has certainly expired, and no hold delays its destruction.
    pub(super) fn expired(&self, message: &Message) -> At {
        let since = Span {
            sent: self.dated_from(message),
            answered: At::NEVER,
        };
        match message.expiry_s {
            Some(lifetime_s) if !self.is_time_in_doubt(since) && self.long_stop.is_none() => {
                message.settled().plus_s(lifetime_s + 1)
            }
            _ => At::NEVER,
        }
    }

    /// An edit expires with its original.
    fn dated_from(&self, message: &Message) -> At {
        let edited = message.amendment.as_ref().map(|it| it.original);
        edited.map_or(message, |it| self.message(it)).span.sent
    }

    /// Whether readers may have been served by a time far ahead of the true one.
    pub(super) fn may_run_ahead(&self, served: Span) -> bool {
        let until = Span {
            sent: At::START,
            ..served
        };
        self.credible_clocks(until).any(|it| {
            let is_ahead = !it.is_small() && (it.ahead_ms > 0 || self.may_last(it));
            is_ahead && self.effect_of(it).overlaps(served)
        })
    }

    /// The time in which a node may follow a wrong clock. Another fault can keep it from learning
    /// of the correction.
    fn effect_of(&self, clock: &WrongClock) -> Span {
        let wrong = clock.until_agreed();
        let faults = self.node_faults().filter(|it| it.overlaps(wrong));
        // A clock that is not outvoted is one of those faults.
        let has_other_fault = faults.count() > usize::from(!clock.is_outvoted);
        let answered = if self.may_last(clock) {
            At::NEVER
        } else if has_other_fault {
            self.in_effect(wrong.answered)
        } else {
            wrong.answered
        };
        Span { answered, ..wrong }
    }

    /// Whether a start may have mistaken the jump for the time of a stop, or the reverse.
    fn may_last(&self, clock: &WrongClock) -> bool {
        clock.ahead_ms < HOLD_MS && self.restarts_during(clock, At::NEVER).next().is_some()
    }

    /// Whether timestamps may have been wrong, so that what depends on them may be late.
    pub(crate) fn is_time_in_doubt(&self, span: Span) -> bool {
        self.credible_clocks(span).next().is_some()
    }

    /// By how much something may be deleted or fired early. A large jump makes nothing early.
    pub(super) fn haste_s(&self, span: Span) -> u32 {
        let steps = self.credible_clocks(span).filter(|it| it.is_small());
        steps.map(|it| it.step_s() as u32).sum()
    }

    /// The wrong clocks that a node may have believed. If a majority is right, that takes two nodes
    /// that restart, because either would otherwise learn the time from the other.
    fn credible_clocks(&self, span: Span) -> impl Iterator<Item = &WrongClock> {
        self.wrong_clocks.iter().filter(move |clock| {
            let restarts = self.restarts_during(clock, span.answered);
            clock.until_agreed().overlaps(span)
                && (!clock.is_outvoted || BTreeSet::from_iter(restarts).len() > 1)
        })
    }

    /// The machines whose nodes have restarted while a clock was wrong, and before `until`.
    fn restarts_during(&self, clock: &WrongClock, until: At) -> impl Iterator<Item = usize> {
        let wrong = clock.until_agreed();
        let restarts = self.lives.iter().filter(move |(_, life)| {
            At::START.plus_s(1) < life.sent
                && wrong.sent < life.sent.plus_s(AGREED_WITHIN_S)
                && life.sent < wrong.answered.min(until)
        });
        restarts.map(|it| it.0)
    }
}

impl WrongClock {
    fn is_small(&self) -> bool {
        self.step_s() <= STEP_MAX_S.into()
    }

    const fn step_s(&self) -> u64 {
        self.ahead_ms.unsigned_abs().div_ceil(1000)
    }

    /// From the jump until the nodes have agreed on its correction.
    const fn until_agreed(&self) -> Span {
        Span {
            answered: self.span.answered.plus_s(AGREED_WITHIN_S),
            ..self.span
        }
    }
}
