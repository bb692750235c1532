//! What the cluster stores: retained messages, history, a sink's messages, and nothing that is erased.

use std::collections::BTreeMap;
use std::io::BufRead as _;

use crate::os::disk::Disk;
use crate::plan::CHATS;
use crate::record::{At, Kind, MessageId, Record, Session, Violation};
use crate::world::World;

/// A retained copy is not older than a value that was acknowledged before every SUBSCRIBE that can have caused it.
pub(super) fn retained_are_current(record: &Record, found: &mut Vec<Violation>) {
    for session in &record.sessions {
        for delivery in session.deliveries.iter().filter(|it| it.retain) {
            let message = record.message(delivery.message);
            let subscribed = session
                .matching(&message.topic)
                .map(|it| it.span.sent)
                .min();
            let is_replaced = record.messages.iter().any(|it| {
                it.retain
                    && it.topic == message.topic
                    && message.settled() < it.span.sent
                    && Some(it.span.answered) < subscribed
            });
            if !message.retain || is_replaced {
                found.push(session.violation("a retained message is the topic's last", delivery));
            }
        }
    }
}

pub(super) fn retained_are_delivered(
    record: &Record,
    session: &Session,
    found: &mut Vec<Violation>,
) {
    for it in &session.subscriptions {
        if it.kind != Kind::Plain
            || it.qos == 0
            || !it.span.is_answered()
            || it.changed != At::NEVER
        {
            continue;
        }
        for (id, message) in record.promised(&it.filter, At::NEVER) {
            // A later value at QoS 0 is sent once, and may be lost.
            let may_be_lost = record.messages.iter().any(|other| {
                other.retain
                    && other.topic == message.topic
                    && (other.qos == 0 || other.span.answered > it.span.sent)
            });
            let is_delivered = session
                .deliveries
                .iter()
                .any(|got| got.retain && got.topic == message.topic && got.at > it.span.sent);
            if message.retain && !may_be_lost && !is_delivered {
                let detail = format_args!(
                    "device{} lacks {id}, or a later one, for {}",
                    session.device, it.filter
                );
                found.push(Violation::new(
                    "a subscriber gets the retained message",
                    detail,
                ));
            }
        }
    }
}

pub(super) fn history_is_complete(record: &Record, found: &mut Vec<Violation>) {
    for read in &record.reads {
        let mut violate = |guarantee, what: &dyn std::fmt::Display| {
            let detail = format_args!(
                "{what}, in the read of {} at {:?}",
                read.topic, read.span.answered.time
            );
            found.push(Violation::new(guarantee, detail));
        };
        if read.has_gap {
            violate("complete history has no gap", &"a gap");
        }
        for (id, message) in record.promised(&read.topic, read.span.answered) {
            if message.span.precedes(read.span) && !read.messages.contains(&id) {
                violate("an acknowledged message is in history", &id);
            }
        }
        for id in &read.messages {
            let message = record.message(*id);
            let copies = read.messages.iter().filter(|it| *it == id).count();
            if message.topic != read.topic || message.qos == 0 || copies > message.copies_max {
                violate("history has each accepted message once", id);
            }
            if record.erased(message) < read.span.sent {
                violate("an erased message is not in history", id);
            }
        }
    }
}

/// History, the sink and every session agree on the order of a topic's replicated messages.
pub(super) fn all_see_one_order(record: &Record, found: &mut Vec<Violation>) {
    let mut sequences: Vec<(String, Vec<MessageId>)> =
        vec![("the sink".into(), record.sunk.clone())];
    for session in &record.sessions {
        for qos in [1, 2] {
            let deliveries = session
                .live()
                .filter(|it| it.qos == qos && session.has_one_sequence(&it.topic));
            sequences.push((
                format!("device{}", session.device),
                deliveries.map(|it| it.message).collect(),
            ));
        }
    }
    sequences.extend(
        record
            .reads
            .iter()
            .map(|it| ("history".into(), it.messages.clone())),
    );
    // For two messages, who saw the first before the second.
    let mut witnesses = BTreeMap::new();
    for (who, sequence) in &sequences {
        let mut earlier: Vec<MessageId> = Vec::new();
        for &id in sequence
            .iter()
            .filter(|id| record.message(**id).copies_max == 1)
        {
            if earlier.contains(&id) {
                continue;
            }
            for &before in earlier
                .iter()
                .filter(|it| record.message(**it).topic == record.message(id).topic)
            {
                if let Some(other) = witnesses.get(&(id, before)) {
                    let detail =
                        format_args!("{who} has {before} before {id}, and {other} after it");
                    return found.push(Violation::new("all readers see one order", detail));
                }
                witnesses.insert((before, id), who);
            }
            earlier.push(id);
        }
    }
}

pub(super) fn sink_is_complete(record: &Record, found: &mut Vec<Violation>) {
    for (id, _) in record
        .promised(CHATS, At::NEVER)
        .filter(|(id, _)| !record.sunk.contains(id))
    {
        found.push(Violation::new(
            "an acknowledged message reaches the sink",
            id,
        ));
    }
}

/// After an erasure is complete, no file holds the payloads that it covered.
pub(crate) fn disks(world: &World) -> Result<(), Violation> {
    let record = world.record.borrow();
    let is_erased = |id: &MessageId| {
        record
            .messages
            .get(id.0)
            .is_some_and(|it| record.erased(it) != At::NEVER)
    };
    if !(0..record.messages.len())
        .map(MessageId)
        .any(|id| is_erased(&id))
    {
        return Ok(());
    }
    let mut result = Ok(());
    for machine in &world.machines {
        let mut search = |path: &std::path::Path, content: &[u8]| {
            if let Some(id) = payloads(content).find(is_erased) {
                let detail = format_args!("{id} is in {}", path.display());
                result = Err(Violation::new("an erased message is on no disk", detail));
            }
        };
        Disk::read_all(&machine.disk.root, &mut search).expect("readable files");
    }
    result
}

fn payloads(mut content: &[u8]) -> impl Iterator<Item = MessageId> {
    let next = move || {
        content.skip_until(b'<').ok().filter(|it| *it > 0)?;
        let end = content.iter().take(32).position(|it| *it == b'>');
        Some(end.and_then(|end| MessageId::parse(&[b"<", &content[..=end]].concat())))
    };
    std::iter::from_fn(next).flatten()
}
