//! Every lost queued message is reported, and without a fault, nothing else is.

use super::{Found, excuses, matches};
use crate::plan::{CANARIES, GROUPS, QUEUE_LIMIT, Right};
use crate::record::{At, Kind, Message, MessageId, Record, Session, Span};

/// Checks a message that the session must have had queued, and has not received.
pub(super) fn is_reported(record: &Record, session: &Session, id: MessageId, found: &mut Found) {
    let (device, sent) = (session.device, record.message(id).span.sent);
    // The limit takes messages only from an offline session, so a CONNACK has followed the loss.
    let is_reported = if record.plan.profile(device).is_v5 {
        let mut connections = record.connections_of(device);
        connections.any(|it| it.reports_loss && sent < it.span.answered)
    } else {
        let mut events = record.loss_events.iter();
        session.has_loss
            || events.any(|it| it.0 == device && sent < it.1)
            || excuses(
                "the event of a loss is lost itself",
                record.has_audit_gap() || record.restores.iter().any(|it| it.is_lossy),
            )
    };
    if !is_reported {
        let detail = format_args!("device{device} lacks {id}");
        found.add("a lost queued message is reported", detail);
    }
}

pub(super) fn reports_have_a_cause(record: &Record, found: &mut Found) {
    let connacks = record.connections.iter().filter(|it| it.reports_loss);
    let connacks = connacks.map(|it| (it.device, it.span.answered));
    for (device, at) in connacks.chain(record.loss_events.iter().copied()) {
        let mut sessions = record.sessions.iter().filter(|it| it.device == device);
        if !sessions.any(|it| may_have_lost(record, it, at))
            && !excuses(
                "a loss is reported needlessly after a fault",
                record.node_faults().any(|it| it.sent < at),
            )
        {
            let detail = format_args!("device{device} at {:?}", at.time);
            found.add("only a loss is reported", detail);
        }
    }
}

/// Whether the limit or a missing permission may have taken a message from a session before `at`.
fn may_have_lost(record: &Record, session: &Session, at: At) -> bool {
    let has_limit = record.plan.settings.contains_key(QUEUE_LIMIT);
    let is_denied = |filter: &str, sent| {
        let span = Span { sent, answered: at };
        record.may_be_withheld(session.device, filter, Right::Subscribe, span)
    };
    let may_be_suspended = |message: &Message| {
        let mut groups = GROUPS.iter().map(|it| it.1);
        groups.any(|it| matches(it, &message.topic) && is_denied(it, message.span.sent))
    };
    // A replay or a retained message can bring what the queue has lost.
    let came_from_queue = |id, message: &Message| {
        let mut deliveries = session.deliveries.iter();
        message.copies_max == 1
            && session
                .matching(&message.topic)
                .all(|it| it.kind == Kind::Plain)
            && deliveries.any(|it| it.message == id && !it.retain)
    };
    let is_lost = record.all_messages().any(|(id, it)| {
        it.is_replicated()
            && it.span.sent < at
            && record.may_be_subscribed(session, it)
            && (may_be_suspended(it) || (has_limit && !came_from_queue(id, it)))
    });
    // The record has neither events, nor the messages of observers, nor the notices of erasures.
    let has_notices = record.plan.announces_erasures && !record.erasures.is_empty();
    let may_lose_unrecorded = session.subscriptions.iter().any(|it| {
        let level = it.filter.split('/').next();
        has_limit && (has_notices || matches!(level, Some("#" | "+" | "$events" | CANARIES)))
    });
    // The end of a suspension is reported whether or not a message was published meanwhile.
    let mut subscriptions = session.subscriptions.iter();
    let has_gap = subscriptions.any(|it| is_denied(&it.filter, it.span.sent));
    is_lost || may_lose_unrecorded || has_gap
}
