//! Those who get every chat message: the share group and the sink.

use std::collections::BTreeMap;

use super::Found;
use crate::plan::{CHATS, Role};
use crate::record::{At, Record, Session};
use crate::workload::receiver::rejects;

fn members(record: &Record) -> impl Iterator<Item = &Session> {
    record
        .sessions
        .iter()
        .filter(|it| record.plan.profile(it.device).role == Role::Worker)
}

pub(super) fn group_gets_all(record: &Record, found: &mut Found) {
    let joined = members(record)
        .flat_map(|it| &it.subscriptions)
        .map(|it| it.span.answered)
        .min();
    for (id, message) in record.promised(CHATS, At::NEVER) {
        if joined.is_some_and(|it| it < message.span.sent)
            && !members(record).any(|it| it.received.contains(&id))
        {
            found.add("a message reaches a member of the group", id);
        }
    }
}

pub(super) fn share_exactly_once(record: &Record, found: &mut Found) {
    let mut counts = BTreeMap::new();
    for session in members(record) {
        for delivery in session.deliveries.iter().filter(|it| it.qos == 2) {
            let connected = record.connections[delivery.connection].span.answered;
            let restores = record
                .restores
                .iter()
                .filter(|it| it.span.answered < connected)
                .count();
            let count = counts.entry((delivery.message, restores)).or_insert(0);
            *count += 1;
            if *count > record.message(delivery.message).copies_max {
                found.delivery(
                    "at QoS 2, one member gets a message once",
                    session,
                    delivery,
                );
            }
        }
    }
}

pub(super) fn sink_gets_all(record: &Record, found: &mut Found) {
    for (id, _) in record
        .promised(CHATS, At::NEVER)
        .filter(|_| record.plan.sink.is_some())
    {
        let has_arrived = match rejects(&record.plan, id) {
            true => record.dead_letters.contains(&id) || record.has_audit_gap(),
            false => record.sunk.contains(&id),
        };
        if !has_arrived {
            found.add(
                "an acknowledged message reaches the sink, or its dead letters",
                id,
            );
        }
    }
}

pub(super) fn sink_gets_nothing_expired(record: &Record, found: &mut Found) {
    let Some(stop) = record.long_stop else {
        return;
    };
    for id in &record.sunk[stop.sunk..] {
        if record.hidden(record.message(*id)) < stop.ended {
            found.add("an expired message is not delivered to the sink", id);
        }
    }
}

/// A receiver that merely fails, or closes connections, loses no message.
pub(super) fn sink_gives_up_nothing_else(record: &Record, found: &mut Found) {
    for id in record
        .dead_letters
        .iter()
        .filter(|it| !rejects(&record.plan, **it))
    {
        found.add(
            "a sink gives up no message that its receiver would take",
            id,
        );
    }
}
