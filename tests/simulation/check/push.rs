//! Push events.

use std::collections::{BTreeMap, BTreeSet};

use super::{Found, excuses, matches, owed};
use crate::plan::{CHATS, Profile, Role};
use crate::record::{At, MessageId, Record, Session};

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
        let broken =
            if !is_recipient || message.is_quiet || record.plan.pushes_to_members(&message.topic) {
                "a push event names only recipients"
            } else if is_repeated
                && message.copies_max == 1
                && record.restores.is_empty()
                && !may_be_queued_again(record, push.newest, push.at)
            {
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

/// An event whose preview is erased while it is queued can come once more without that preview.
fn may_be_queued_again(record: &Record, id: MessageId, until: At) -> bool {
    let mut versions = record.edits_of(id).map(|it| it.0).chain([id]);
    excuses(
        "a push event is queued again without its preview",
        versions.any(|it| record.may_be_erased(it, until)),
    )
}

/// The events that name a device that has left count all messages that it has missed.
pub(super) fn names_an_absent_device(record: &Record, session: &Session, found: &mut Found) {
    let device = session.device;
    let last = record
        .connections_of(device)
        .next_back()
        .expect("a connection");
    if !record.plan.settings.contains_key("cluster.push_filters")
        || session.lost > 0
        || record.has_audit_gap()
        || record.plan.profile(device).expiry_s != Profile::LASTING_S
        || record.may_be_signed_out(device, last.span.sent, At::NEVER)
        || record
            .restores
            .iter()
            .any(|it| it.is_lossy && last.span.sent < it.span.answered)
    {
        return;
    }
    let mut missed: BTreeMap<&str, BTreeSet<MessageId>> = BTreeMap::new();
    for (id, _) in owed::queued(record, session) {
        let message = record.message(id);
        if matches(CHATS, &message.topic)
            && !record.plan.pushes_to_members(&message.topic)
            && !message.is_quiet
            && last.ended < message.span.sent
        {
            missed.entry(&message.topic).or_default().insert(id);
        }
    }
    for (topic, missed) in missed {
        // An event names the client only if it still needs the newest message.
        let first = record.message(*missed.first().expect("not empty"));
        let mut later = record
            .all_messages()
            .filter(|it| it.1.topic == topic && !owed::follows(record, first, it.0));
        if later.any(|(id, it)| {
            record.may_have_expired(it, At::NEVER)
                || it.is_quiet
                || record.may_be_erased(id, At::NEVER)
        }) {
            continue;
        }
        let naming = record
            .pushes
            .iter()
            .filter(|it| it.device == device && record.message(it.newest).topic == topic);
        let recent = naming.filter(|it| !owed::follows(record, first, it.newest));
        let counts: BTreeMap<_, _> = recent.map(|it| (&it.event, it.count)).collect();
        if counts.values().sum::<usize>() < missed.len() {
            found.add(
                "push events count what an absent device has missed",
                format_args!("device{device}, {missed:?}: {counts:?}"),
            );
        }
    }
}
