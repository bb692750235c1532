//! What a session may receive, and how often.

use std::collections::BTreeMap;

use super::{Found, excuses};
use crate::plan::{CHAT, Right};
use crate::record::{At, Kind, Message, Record, Session, Span, Subscription};

pub(super) fn are_allowed(record: &Record, session: &Session, found: &mut Found) {
    for delivery in &session.deliveries {
        let message = record.message(delivery.message);
        let reaches_back = |it: &Subscription| {
            let starts_before = match it.kind {
                Kind::Replay(Some(after)) => {
                    after != delivery.message && record.message(after).span.sent < message.settled()
                }
                Kind::Replay(None) => true,
                Kind::Plain | Kind::Shared => false,
            };
            (delivery.retain || starts_before)
                && it.span.sent < delivery.at
                && message.span.sent < it.unsubscribed.answered
        };
        let is_subscribed = record.may_be_queued(session, message, delivery.at)
            || session.matching(&message.topic).any(reaches_back);
        let connected = record.connections[delivery.connection].span.sent;
        let sent = message.span.sent;
        let may_pass_a_fence = message.is_after_takeover
            && !message.is_replicated()
            && excuses(
                "a direct message passes a takeover near a fault",
                record.is_disturbed(sent, sent),
            );
        let may_precede_a_refusal = precedes_refusal(message) && !delivery.retain;
        let broken = if message.topic != delivery.topic || message.qos < delivery.qos {
            "a message keeps its topic, and its QoS is never raised"
        } else if message.copies_max == 0 && !may_pass_a_fence && !may_precede_a_refusal {
            "a message that was refused, or sent after a takeover, is not delivered"
        } else if !is_subscribed {
            "only subscribers receive a message"
        } else if record.erased(delivery.message) < connected {
            "an erased message is not delivered"
        } else if record.hidden(message) < connected && !delivery.dup {
            "an expired message is not delivered"
        } else {
            continue;
        };
        found.delivery(broken, session, delivery);
    }
}

/// A retained direct message is delivered before its partition can refuse it.
fn precedes_refusal(message: &Message) -> bool {
    message.retain && !message.is_replicated()
}

/// At QoS 2 a message arrives once per session, and otherwise once per connection.
pub(super) fn are_unique(record: &Record, session: &Session, found: &mut Found) {
    let mut counts = BTreeMap::new();
    for delivery in session.in_sequence() {
        let scope = (delivery.qos < 2).then_some(delivery.connection);
        let count = counts.entry((delivery.message, scope)).or_insert(0);
        *count += 1;
        let message = record.message(delivery.message);
        let copies_max = match precedes_refusal(message) {
            true => message.attempts,
            false => message.copies_max,
        };
        if *count > copies_max.max(1) {
            found.delivery("the cluster creates no duplicates", session, delivery);
        }
    }
}

/// Also at QoS 0 and in the direct class, if no fault is near and the mailbox has room.
pub(super) fn reach_a_connected_subscriber(record: &Record, session: &Session, found: &mut Found) {
    let device = session.device;
    let connection = record
        .connections_of(device)
        .next_back()
        .expect("a connection");
    if connection.ended != At::NEVER || record.plan.settings["mailbox.bytes_max"] != "8MiB" {
        return;
    }
    for (id, message) in record
        .all_messages()
        .filter(|it| !session.received.contains(&it.0))
    {
        let sent = message.span.sent;
        let is_read = message
            .publisher
            .is_some_and(|it| sent.plus_s(2) < record.connections[it.1].ended);
        let covers = |it: &Subscription| {
            let since = Span {
                answered: At::NEVER,
                ..it.span
            };
            it.kind == Kind::Plain
                && it.changed == At::NEVER
                && it.span.answered.max(connection.span.answered).plus_s(1) < sent
                && !record.may_be_withheld(device, &it.filter, Right::Subscribe, since)
        };
        // A chat may have only a covering route.
        let by_membership = message.topic == CHAT
            && record.plan.user(device).is_some()
            && session.matching(CHAT).next().is_none()
            && connection.span.answered.plus_s(1) < sent
            && !record.may_be_withheld(
                device,
                CHAT,
                Right::Subscribe,
                Span {
                    answered: At::NEVER,
                    ..connection.span
                },
            );
        if is_read
            && (message.qos == 0 || message.span.is_answered())
            && !record.may_have_expired(message, At::NEVER)
            && !record.may_be_hidden(device, message)
            && message.schedule.is_none()
            && (by_membership || session.matching(&message.topic).any(covers))
            && !record.may_be_dropped(message)
            && !record.may_be_erased(id, At::NEVER)
            && !excuses(
                "a live message is missed near a fault",
                record.is_disturbed(sent, sent),
            )
        {
            found.add(
                "a connected subscriber gets a message",
                format_args!("device{device} lacks {id}"),
            );
        }
    }
}
