//! Push events.

use std::collections::BTreeMap;

use super::{Found, matches, owed};
use crate::plan::{CHATS, Profile, Role};
use crate::record::{At, Record, Session};

pub(super) fn names_only_recipients(record: &Record, found: &mut Found) {
    let mut events = BTreeMap::new();
    for push in &record.pushes {
        let message = record.message(push.newest);
        let mut sessions = record.sessions.iter().filter(|it| it.device == push.device);
        let is_recipient = record.plan.profile(push.device).role != Role::Worker
            && (sessions.any(|it| record.may_be_queued(it, message, push.at))
                // A CONNECT without an answer may have created a session.
                || record.may_be_member(push.device, message));
        let is_repeated = *events
            .entry((push.device, push.newest))
            .or_insert(&push.event)
            != &push.event;
        let broken = if !is_recipient {
            "a push event names only recipients"
        } else if is_repeated && message.copies_max == 1 && record.restores.is_empty() {
            "a push event names a client once for a message"
        } else {
            continue;
        };
        found.add(
            broken,
            format_args!(
                "device{} for {} at {:?}",
                push.device, push.newest, push.at.time
            ),
        );
    }
}

/// A device that has left is named at least once after a topic's last message.
pub(super) fn names_an_absent_device(record: &Record, session: &Session, found: &mut Found) {
    let device = session.device;
    let last = record
        .connections_of(device)
        .next_back()
        .expect("a connection");
    if !record.plan.settings.contains_key("cluster.push_filters")
        || record.plan.profile(device).expiry_s != Profile::LASTING_S
        || record.may_be_signed_out(device, last.span.sent, At::NEVER)
        || record
            .restores
            .iter()
            .any(|it| it.is_lossy && last.span.sent < it.span.answered)
    {
        return;
    }
    for (id, _) in owed::queued(record, session) {
        let message = record.message(id);
        let is_current = |other| {
            !owed::follows(record, message, other) && record.message(other).topic == message.topic
        };
        if !matches(CHATS, &message.topic) || message.span.sent < last.ended {
            continue;
        }
        let is_named = record
            .pushes
            .iter()
            .any(|it| it.device == device && is_current(it.newest));
        let mut others = record.all_messages().filter(|it| is_current(it.0));
        if !is_named
            && !others.any(|(other, it)| it.expires || record.may_be_erased(other, At::NEVER))
        {
            found.add(
                "a push event names an absent recipient",
                format_args!("device{device} for {id}"),
            );
        }
    }
}
