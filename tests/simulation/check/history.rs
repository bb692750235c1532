//! Pages of history, and gaps: none is silent, and none is reported without a cause.

use super::owed::follows;
use super::{Found, excuses};
use crate::os::EPOCH_MS;
use crate::plan::{Right, Rule};
use crate::record::{At, HistoryRead, Kind, Kinds, MessageId, Record, Session, Span};

impl Record {
    /// Whether the history rule has certainly kept all messages of this time, and no jump of the
    /// clocks can have hidden any.
    pub(super) fn keeps_all(&self, from: At, until: At) -> bool {
        let served = Span {
            sent: from,
            answered: until,
        };
        self.has_ample_rule(from, until) && !self.may_run_ahead(served)
    }

    fn has_ample_rule(&self, from: At, until: At) -> bool {
        let since = self
            .rule
            .certain_since(until, |it| *it == Some(Rule::Ample));
        since.is_some_and(|it| it < from)
    }

    /// Whether a message passes the filters of a read.
    fn is_of(&self, id: MessageId, kinds: Kinds) -> bool {
        let message = self.message(id);
        let is_selected = !(kinds.without_quiet && message.is_quiet)
            && kinds
                .mentioning
                .is_none_or(|it| self.mentioned(id) == Some(it));
        is_selected || message.amendment.is_some()
    }

    /// Whether a longer period was requested before a message expired, and was not yet confirmed at the time of a read.
    fn expires_during_a_raise(&self, id: MessageId, read: Span) -> bool {
        let expired = self.message(id).settled().plus_s(Rule::SHORT_PERIOD_S);
        self.rule.transitions().any(|(old, new, change)| {
            let is_raise = *old == Some(Rule::ShortPeriod) && new.is_some() && new != old;
            is_raise && change.sent < expired && change.overlaps(read)
        })
    }

    /// Whether a longer period can have saved messages that only the hold after a long stop has kept.
    fn is_raised_during_a_hold(&self, span: Span) -> bool {
        self.long_stop.is_some_and(|it| it.ended < span.answered)
            && self.rule.changes_between(span.sent, span.answered)
    }

    /// Whether history may lack messages for a reader that starts after a message, or else with what is kept at `began`.
    fn may_have_gap(&self, after: Option<MessageId>, began: At, until: At) -> bool {
        let from = after.map_or(began, |it| self.message(it).span.sent);
        let mut restores = self
            .restores
            .iter()
            .filter(|it| it.is_lossy && it.span.sent < until);
        !self.keeps_all(from, until)
            || restores.any(|it| after.is_none() || from < it.span.answered)
    }
}

pub(super) fn is_complete(record: &Record, read: &HistoryRead, found: &mut Found) {
    if read.resumes.is_some() {
        return;
    }
    let Span { sent, answered } = read.span;
    let mut violate = |guarantee, what: &dyn std::fmt::Display| {
        found.add(
            guarantee,
            format_args!(
                "{what}, in the read of {} at {:?}",
                read.topic, answered.time
            ),
        );
    };
    if read.has_gap && !record.may_have_gap(read.after, sent, answered) {
        violate("complete history has no gap", &"a gap");
    }
    let is_limited =
        |device| record.may_be_withheld(device, &read.topic, Right::EarlierHistory, read.span);
    if read.is_partial
        || read.device.is_some_and(is_limited)
        || excuses(
            "history is read during a jump",
            record.may_run_ahead(read.span),
        )
    {
        return;
    }
    for (id, message) in record.stored(&read.topic, answered) {
        let is_wanted = message.span.precedes(read.span)
            && record.is_of(id, read.kinds)
            && read.only_sender.is_none_or(|it| message.user == Some(it))
            && read.after.is_none_or(|it| follows(record, message, it));
        if !is_wanted || read.messages.contains(&id) {
            continue;
        }
        let sent_ms = EPOCH_MS + message.span.sent.time.as_millis() as u64;
        if record.has_ample_rule(message.span.sent, answered) && !record.may_be_undone(message.span)
        {
            violate("an acknowledged message is in history", &id);
        } else if read.after.is_some() && !read.has_gap {
            violate("a page reports a gap", &id);
        } else if sent_ms >= read.complete_from_ms
            && !excuses(
                "a timestamp is in doubt",
                record.is_time_in_doubt(message.span),
            )
        {
            violate("history is complete from `complete_from_ms` on", &id);
        }
    }
}

/// A read from an earlier one's `upto` has what was published since, and nothing twice.
pub(super) fn resumes_exactly(record: &Record, read: &HistoryRead, found: &mut Found) {
    let Some(earlier) = read.resumes.map(|it| &record.reads[it]) else {
        return;
    };
    let whole = Span {
        sent: earlier.span.sent,
        ..read.span
    };
    let mut violate = |guarantee, what: &dyn std::fmt::Display| {
        found.add(
            guarantee,
            format_args!(
                "{what}, in the read of {} at {:?}",
                read.topic, whole.answered.time
            ),
        );
    };
    let is_kept = record.keeps_all(whole.sent, whole.answered) && !record.may_be_undone(whole);
    if read.has_gap && is_kept {
        violate("`upto` causes no false gap", &"a gap");
    }
    let accepted = record.accepted(&read.topic, whole.answered);
    for (id, message) in accepted.filter(|it| record.is_of(it.0, read.kinds)) {
        let (before, after) = (earlier.messages.contains(&id), read.messages.contains(&id));
        let is_since = earlier.span.precedes(message.span)
            || (is_kept && earlier.device.is_none() && whole.sent < message.span.sent);
        if before && after && message.copies_max == 1 {
            violate("`upto` repeats no message", &id);
        } else if !before && !after && !read.has_gap && is_since && message.span.precedes(read.span)
        {
            violate("`upto` skips no message", &id);
        }
    }
}

pub(super) fn has_nothing_else(record: &Record, read: &HistoryRead, found: &mut Found) {
    let is_whole = |it: &&HistoryRead| {
        it.topic == read.topic
            && it.device.is_none()
            && it.after.is_none()
            && it.resumes.is_none()
            && it.only_sender.is_none()
            && it.kinds == Kinds::default()
            && it.span.precedes(read.span)
    };
    let earlier: Vec<_> = record.reads.iter().filter(is_whole).collect();
    for id in &read.messages {
        let message = record.message(*id);
        let copies = read.messages.iter().filter(|it| *it == id).count();
        let was_gone = |it: &&HistoryRead| {
            let between = Span {
                sent: it.span.sent,
                answered: read.span.answered,
            };
            message.settled() < it.span.sent
                && !it.messages.contains(id)
                && !record.may_be_undone(between)
                && !record.expires_during_a_raise(*id, it.span)
                && !record.may_run_ahead(it.span)
                && !record.is_raised_during_a_hold(between)
        };
        let broken = if message.topic != read.topic
            || !message.is_replicated()
            || copies > message.copies_max
        {
            "history has each accepted message once"
        } else if read
            .after
            .is_some_and(|it| it == *id || follows(record, record.message(it), *id))
        {
            "a page starts where it is asked to"
        } else if !record.is_of(*id, read.kinds) {
            "a page has only the kinds that it is asked for"
        } else if record.erased(*id).min(record.hidden(message)) < read.span.sent {
            "an erased or expired message is not in history"
        } else if earlier.iter().any(was_gone) {
            "a message never returns to history"
        } else {
            continue;
        };
        found.add(
            broken,
            format_args!(
                "{id}, in the read of {} at {:?}",
                read.topic, read.span.answered.time
            ),
        );
    }
}

pub(super) fn notices_have_a_cause(record: &Record, session: &Session, found: &mut Found) {
    for notice in &session.notices {
        let mut replays = session
            .subscriptions
            .iter()
            .filter(|it| it.filter == notice.filter);
        let has_cause = replays.any(|it| {
            let running = Span {
                answered: notice.at,
                ..it.span
            };
            match (it.kind, notice.reason.as_str()) {
                (Kind::Replay(after), "not_kept") => {
                    record.may_have_gap(after, it.span.sent, notice.at)
                }
                (Kind::Replay(_), "not_authorized") => record.may_be_withheld(
                    session.device,
                    &it.filter,
                    Right::EarlierHistory,
                    running,
                ),
                (Kind::Replay(_), "unsubscribed") => it.unsubscribed.sent < notice.at,
                _ => false,
            }
        });
        if !has_cause {
            let detail = format_args!(
                "device{} got {} at {:?}",
                session.device, notice.reason, notice.at.time
            );
            found.add("a notice of a gap has a cause", detail);
        }
    }
}
