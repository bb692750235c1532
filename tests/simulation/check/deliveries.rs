//! What a session must receive, may receive, and in which order.

use std::collections::{BTreeMap, BTreeSet};

use super::matches;
use crate::record::{At, Delivery, Kind, Message, Record, Session, Subscription, Violation};

impl Session {
    pub(super) fn matching(&self, topic: &str) -> impl Iterator<Item = &Subscription> {
        self.subscriptions
            .iter()
            .filter(move |it| matches(&it.filter, topic))
    }

    /// Whether the topic's messages form one sequence for this session. A share group reassigns them, and a replay repeats those that
    /// another subscription has brought.
    pub(super) fn has_one_sequence(&self, topic: &str) -> bool {
        let kinds: Vec<_> = self.matching(topic).map(|it| it.kind).collect();
        kinds == [Kind::Replay] || kinds.iter().all(|it| *it == Kind::Plain)
    }

    /// Without the copies of retained messages.
    pub(super) fn live(&self) -> impl Iterator<Item = &Delivery> {
        self.deliveries.iter().filter(|it| !it.retain)
    }

    pub(super) fn violation(&self, guarantee: &str, delivery: &Delivery) -> Violation {
        let Delivery {
            message, topic, at, ..
        } = delivery;
        let detail = format_args!(
            "device{} got {message} on {topic} at {:?}",
            self.device, at.time
        );
        Violation::new(guarantee, detail)
    }
}

pub(super) fn are_allowed(record: &Record, session: &Session, found: &mut Vec<Violation>) {
    for delivery in &session.deliveries {
        let message = record.message(delivery.message);
        let may_bring = |it: &Subscription| {
            let reaches_back = delivery.retain || it.kind != Kind::Plain;
            it.span.sent < delivery.at
                && (reaches_back || it.span.sent < message.settled())
                && message.span.sent < it.unsubscribed.answered
        };
        let connected = record.connections[delivery.connection].span.sent;
        let broken = if message.topic != delivery.topic || message.qos < delivery.qos {
            "a message keeps its topic, and its QoS is never raised"
        } else if message.copies_max == 0 {
            "a refused message is not delivered"
        } else if !session.matching(&message.topic).any(may_bring) {
            "only subscribers receive a message"
        } else if record.erased(message) < connected {
            "an erased message is not delivered"
        } else {
            continue;
        };
        found.push(session.violation(broken, delivery));
    }
}

/// At QoS 2 a message arrives once per session, and otherwise once per connection.
pub(super) fn are_unique(record: &Record, session: &Session, found: &mut Vec<Violation>) {
    let mut counts = BTreeMap::new();
    for delivery in session
        .live()
        .filter(|it| session.has_one_sequence(&it.topic))
    {
        let scope = (delivery.qos < 2).then_some(delivery.connection);
        let count = counts.entry((delivery.message, scope)).or_insert(0);
        *count += 1;
        if *count > record.message(delivery.message).copies_max {
            found.push(session.violation("the cluster creates no duplicates", delivery));
        }
    }
}

pub(super) fn are_in_order(record: &Record, session: &Session, found: &mut Vec<Violation>) {
    let (mut seen, mut newest) = (BTreeSet::new(), BTreeMap::new());
    for delivery in session
        .live()
        .filter(|it| session.has_one_sequence(&it.topic))
    {
        let message = record.message(delivery.message);
        if message.publisher.is_none() || message.attempts > 1 || !seen.insert(delivery.message) {
            continue;
        }
        // QoS 0 messages of a connection that has ended may still be on their way.
        let over = record.connections.iter().rposition(|it| {
            Some(it.device) == message.publisher && it.span.sent < message.span.sent
        });
        let sequence = (
            message.publisher,
            over.filter(|_| message.qos == 0),
            &message.topic,
            message.qos,
            delivery.qos,
        );
        if newest.insert(sequence, delivery.message) > Some(delivery.message) {
            found.push(session.violation("a publisher's messages stay in order", delivery));
        }
    }
}

/// A session gets the acknowledged messages that a subscription at QoS 1 or 2 covered, unless it unsubscribes.
pub(super) fn are_complete(record: &Record, session: &Session, found: &mut Vec<Violation>) {
    let delivered: BTreeSet<_> = session.deliveries.iter().map(|it| it.message).collect();
    for (index, it) in session.subscriptions.iter().enumerate() {
        if it.qos == 0 || !it.span.is_answered() || it.unsubscribed.sent != At::NEVER {
            continue;
        }
        let of_filter = |other: &&Subscription| other.filter == it.filter;
        let later = session.subscriptions[index + 1..].iter().filter(of_filter);
        // At QoS 0, what remains of a replay may be lost. A changed subscription keeps its messages for eight changes.
        let has_replay = session
            .subscriptions
            .iter()
            .filter(of_filter)
            .any(|it| it.kind == Kind::Replay);
        if later.clone().count() > 8 || (has_replay && later.clone().any(|it| it.qos == 0)) {
            continue;
        }
        let is_covered = |message: &Message| match it.kind {
            Kind::Plain => it.span.precedes(message.span) && message.span.answered < it.changed,
            Kind::Replay => message.span.answered < it.changed && is_first_replay(session, index),
            Kind::Shared => false,
        };
        for (id, message) in record.promised(&it.filter, At::NEVER) {
            if is_covered(message) && !delivered.contains(&id) {
                let detail = format_args!(
                    "device{} lacks {id}, for its {:?} subscription to {}",
                    session.device, it.kind, it.filter
                );
                found.push(Violation::new(
                    "an acknowledged message is delivered",
                    detail,
                ));
            }
        }
    }
}

/// A SUBSCRIBE with the same start changes only the options, unless an UNSUBSCRIBE came between.
fn is_first_replay(session: &Session, index: usize) -> bool {
    let this = &session.subscriptions[index];
    let mut earlier = session.subscriptions[..index]
        .iter()
        .filter(|it| it.filter == this.filter);
    !earlier.any(|it| {
        it.kind == Kind::Replay && it.span.is_answered() && !it.unsubscribed.precedes(this.span)
    })
}

pub(super) fn reach_the_group(record: &Record, found: &mut Vec<Violation>) {
    let is_shared = |it: &&Subscription| it.kind == Kind::Shared;
    let members = record
        .sessions
        .iter()
        .filter(|it| it.subscriptions.iter().any(|it| is_shared(&it)));
    let delivered: BTreeSet<_> = members
        .clone()
        .flat_map(|it| &it.deliveries)
        .map(|it| it.message)
        .collect();
    let Some(joined) = members.flat_map(|it| &it.subscriptions).find(is_shared) else {
        return;
    };
    for (id, message) in record.promised(&joined.filter, At::NEVER) {
        if joined.span.precedes(message.span) && !delivered.contains(&id) {
            found.push(Violation::new(
                "a message reaches a member of the group",
                id,
            ));
        }
    }
}
