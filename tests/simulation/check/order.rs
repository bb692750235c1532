//! The order of messages.

use std::collections::{BTreeMap, BTreeSet};

use super::Found;
use crate::plan::{Role, ShareGroup};
use crate::record::{MessageId, Record, Session};
use crate::story::count;

pub(super) fn per_publisher(record: &Record, session: &Session, found: &mut Found) {
    let (mut seen, mut newest) = (BTreeSet::new(), BTreeMap::new());
    for delivery in session.in_sequence() {
        let message = record.message(delivery.message);
        let Some((device, connection)) = message.publisher else {
            continue;
        };
        if message.attempts > 1 || message.schedule.is_some() || !seen.insert(delivery.message) {
            continue;
        }
        // Direct messages of a connection that has ended may still be on their way.
        let over = (!message.is_replicated()).then_some(connection);
        let sequence = (device, over, &message.topic, message.qos, delivery.qos);
        if newest.insert(sequence, delivery.message) > Some(delivery.message) {
            found.delivery("a publisher's messages stay in order", session, delivery);
        }
    }
}

/// History, the sink, an ordered share group and every session agree on the order of a topic's replicated messages.
pub(super) fn is_the_same_for_all(record: &Record, found: &mut Found) {
    let mut sequences = vec![("the sink".to_owned(), record.sunk.clone())];
    for (session, qos) in record.sessions.iter().flat_map(|it| [(it, 1), (it, 2)]) {
        // A redelivery has another QoS than the first delivery if the subscription has changed in between.
        let mut seen = BTreeMap::new();
        let first = session.in_sequence().filter(|it| {
            let earlier = seen.insert(it.message, it.qos);
            if earlier.is_some_and(|earlier| earlier < it.qos) {
                count("delivery: repeated at a higher QoS");
            }
            earlier.is_none()
        });
        let deliveries = first.filter(|it| it.qos == qos);
        sequences.push((
            format!("device{}", session.device),
            deliveries.map(|it| it.message).collect(),
        ));
    }
    sequences.extend(
        record
            .reads
            .iter()
            .map(|it| ("history".into(), it.messages.clone())),
    );
    if record.plan.share_group == ShareGroup::Ordered {
        let members = record
            .sessions
            .iter()
            .filter(|it| record.plan.profile(it.device).role == Role::Worker);
        let by_time: BTreeMap<_, _> = members
            .flat_map(|it| &it.deliveries)
            // A stalled member reads late. The member that has replaced it got the message in time, unless it was gone by then.
            .filter(|it| {
                !record.may_be_erased(it.message, it.at)
                    && !record.may_have_expired(record.message(it.message), it.at)
            })
            .map(|it| (it.at, it.message))
            .collect();
        sequences.push(("the ordered group".into(), by_time.into_values().collect()));
    }
    let is_comparable = |id: &&MessageId| {
        let message = record.message(**id);
        message.copies_max == 1 && message.is_replicated() && !record.may_be_undone(message.span)
    };
    // For two messages, who saw the first before the second.
    let mut witnesses = BTreeMap::new();
    for (who, sequence) in &sequences {
        let mut by_topic: BTreeMap<&str, BTreeSet<MessageId>> = BTreeMap::new();
        for &id in sequence.iter().filter(is_comparable) {
            let earlier = by_topic.entry(&record.message(id).topic).or_default();
            if earlier.contains(&id) {
                continue;
            }
            for &before in &*earlier {
                if let Some(other) = witnesses.get(&(id, before)) {
                    let detail =
                        format_args!("{who} has {before} before {id}, and {other} after it");
                    return found.add("all readers see one order", detail);
                }
                witnesses.insert((before, id), who);
            }
            earlier.insert(id);
        }
    }
}
