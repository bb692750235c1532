//! Retained messages.

use std::collections::BTreeSet;

use super::Found;
use super::owed::follows;
use crate::plan::Right;
use crate::record::{At, Delivery, Kind, Record, Session, Span, Subscription};

/// A retained copy is not older than a value that was acknowledged before every SUBSCRIBE that can have caused it.
pub(super) fn are_current(record: &Record, session: &Session, found: &mut Found) {
    for delivery in session.deliveries.iter().filter(|it| it.retain) {
        let message = record.message(delivery.message);
        let subscribed = session
            .matching(&message.topic)
            .map(|it| it.span.sent)
            .min();
        let is_replaced = record.promised(&message.topic, At::START).any(|(_, it)| {
            it.retain && message.settled() < it.span.sent && Some(it.span.answered) < subscribed
        });
        if !message.retain || (is_replaced && message.is_replicated()) {
            found.delivery("a retained message is the topic's last", session, delivery);
        }
    }
}

pub(super) fn are_delivered(record: &Record, session: &Session, found: &mut Found) {
    for it in &session.subscriptions {
        let since = Span {
            answered: At::NEVER,
            ..it.span
        };
        if it.kind != Kind::Plain
            || it.qos == 0
            || !it.span.is_answered()
            || it.changed != At::NEVER
            || record.may_be_undone(since)
            || record.may_be_withheld(session.device, &it.filter, Right::Subscribe, since)
        {
            continue;
        }
        let before = record.stored(&it.filter, At::NEVER).filter(|(_, message)| {
            message.retain
                && message.span.precedes(it.span)
                && !record.may_be_undone(message.span)
                && !record.may_seem_expired(message, since)
        });
        let before: BTreeSet<_> = before.map(|it| it.0).collect();
        for topic in before
            .iter()
            .map(|id| &record.message(*id).topic)
            .collect::<BTreeSet<_>>()
        {
            // Any other value may have replaced them, and be lost or gone.
            let is_certain = record
                .all_messages()
                .all(|(id, other)| !other.retain || other.topic != *topic || before.contains(&id));
            let mut copies = session
                .deliveries
                .iter()
                .filter(|got| got.retain && got.topic == *topic);
            let is_restored = record
                .restores
                .iter()
                .any(|restore| it.span.sent < restore.span.answered);
            // If the connection breaks between two copies of one message, only the first may arrive.
            let is_last = |got: &Delivery| {
                !before.iter().any(|id| {
                    record.message(*id).topic == *topic
                        && follows(record, record.message(*id), got.message)
                })
            };
            let is_enough = |got: &Delivery| {
                let ended = record.connections[got.connection].ended;
                it.span.sent < got.at
                    || (is_last(got) && it.span.sent < ended && ended != At::NEVER)
            };
            let mut live = session
                .deliveries
                .iter()
                .filter(|got| got.topic == *topic && before.contains(&got.message));
            let came_by_queue = is_interrupted_repeat(record, session, it) && live.any(is_last);
            if is_certain && !is_restored && !came_by_queue && !copies.any(is_enough) {
                let detail = format_args!(
                    "device{} lacks that of {topic}, for {}",
                    session.device, it.filter
                );
                found.add("a subscriber gets the retained message", detail);
            }
        }
    }
}

/// Whether the session already had this filter, and the connection of this SUBSCRIBE has ended.
fn is_interrupted_repeat(record: &Record, session: &Session, it: &Subscription) -> bool {
    let mut all = session.subscriptions.iter();
    let mut connections = record.connections_of(session.device);
    all.any(|first| first.filter == it.filter && first.span.sent < it.span.sent)
        && connections.any(|of| {
            of.span.sent < it.span.sent && it.span.sent < of.ended && of.ended != At::NEVER
        })
}
