//! The previews and the senders of push events, and their withdrawals.

use super::Found;
use super::owed::follows;
use crate::plan::{CHAT, Profile, Right, USERS};
use crate::record::{
    At, Erased, Kind, Message, MessageId, Preview, PushEvent, Record, Span, position_of,
};

impl Record {
    /// No push event about this message is composed earlier.
    pub(super) fn earliest_push(&self, message: &Message) -> At {
        let delay = self.plan.settings.get("cluster.push_delay");
        let delay_s = if delay.is_some_and(|it| it == "3s") {
            2
        } else {
            0
        };
        message.span.sent.plus_s(delay_s)
    }

    pub(super) fn edits_of(
        &self,
        original: MessageId,
    ) -> impl Iterator<Item = (MessageId, &Message)> {
        self.all_messages().filter(move |(_, it)| {
            let edit = it.amendment.as_ref();
            edit.is_some_and(|it| !it.deletes && it.original == original)
        })
    }

    /// Whether a named user or device is certainly still a recipient of the message's topic.
    fn stays_recipient(&self, name: &str, message: &Message) -> bool {
        let since = Span {
            answered: At::NEVER,
            ..message.span
        };
        let Some(device) = name.strip_prefix("device").and_then(|it| it.parse().ok()) else {
            let user = (0..USERS).find(|it| name == format!("user{it}"));
            return user.is_some_and(|it| self.member_since(it, At::NEVER) < since.sent);
        };
        let mut sessions = self.sessions.iter();
        let session = sessions.find(|it| it.device == device && it.ended == At::NEVER);
        let is_subscribed = session.is_some_and(|session| {
            session.matching(&message.topic).any(|it| {
                it.kind == Kind::Plain
                    && it.qos > 0
                    && it.span.precedes(since)
                    && it.changed == At::NEVER
            })
        });
        is_subscribed
            && self.plan.profile(device).expiry_s == Profile::LASTING_S
            && !self.may_be_signed_out(device, At::START, At::NEVER)
            && !self.may_be_withheld(device, &message.topic, Right::Subscribe, since)
    }
}

pub(super) fn previews_are_current(record: &Record, found: &mut Found) {
    for event in &record.push_events {
        let Some(id) = event.message else {
            continue;
        };
        if let Some(broken) = broken_preview(record, event, id) {
            let detail = format_args!("{:?} for {id} at {:?}", event.preview, event.at.time);
            found.add(broken, detail);
        }
    }
}

fn broken_preview(record: &Record, event: &PushEvent, id: MessageId) -> Option<&'static str> {
    let message = record.message(id);
    let composed = record.earliest_push(message);
    let is_kept = record.keeps_all(message.span.sent, event.at);
    let may_be_gone = |(id, it): (MessageId, &Message)| {
        record.may_be_erased(id, event.at) || record.may_have_expired(it, event.at)
    };
    let Preview::Of(shown) = event.preview else {
        let is_explained = !is_kept
            || record.is_disturbed(message.span.sent, event.at)
            || record.edits_of(id).chain([(id, message)]).any(may_be_gone);
        return (!is_explained).then_some("a push event has its preview");
    };
    if record.erased(shown) < composed {
        return Some("a push event previews no erased text");
    }
    let erased = record.erased(shown);
    if erased != At::NEVER && record.in_effect(erased) < event.connected {
        return Some("a queued push event loses its erased preview");
    }
    let is_outdated = record.edits_of(id).any(|(edit, it)| {
        it.span.answered < composed
            && (shown == id || follows(record, it, shown))
            && !may_be_gone((edit, it))
            && !record.may_be_undone(it.span)
    });
    // An edit names one copy of its original.
    (is_outdated && is_kept && message.copies_max == 1)
        .then_some("a push event previews the newest edit")
}

pub(super) fn senders_are_real(record: &Record, found: &mut Found) {
    for event in record
        .push_events
        .iter()
        .filter(|it| !record.may_be_undone(until(it)))
    {
        for (name, position) in &event.senders {
            let Some(id) = record.stored_at(&event.topic, *position) else {
                continue;
            };
            let message = record.message(id);
            let is_own = match message.user {
                Some(user) => *name == format!("user{user}"),
                // Workers and observers have the token of a service.
                None => !message.is_by_backend && name == "service",
            };
            if !is_own || message.is_quiet || *position > event.position {
                let detail = format_args!("{name} with {id} at {:?}", event.at.time);
                found.add("a push event lists only senders of its interval", detail);
            }
        }
    }
}

pub(super) fn have_a_cause(record: &Record, found: &mut Found) {
    for event in record
        .withdrawals
        .iter()
        .filter(|it| !record.may_be_undone(until(it)))
    {
        let is_deleted = |id| {
            let mut erasures = record.erasures.iter();
            erasures.any(|it| it.0 == Erased::Message(id) && it.1.sent < event.at)
        };
        if let Some(id) = event.message.filter(|it| !is_deleted(*it)) {
            found.add("only a deleted message is withdrawn", id);
        }
    }
}

/// A backend that leaves out blocked users must still learn of every other sender.
pub(super) fn no_sender_is_missing(record: &Record, found: &mut Found) {
    if !record.plan.pushes_to_members(CHAT) || record.has_audit_gap() {
        return;
    }
    for (id, message) in record.promised(CHAT, At::NEVER).filter(|it| !it.1.is_quiet) {
        let Some(position) = super::chats::position(message) else {
            continue;
        };
        let since = Span {
            answered: At::NEVER,
            ..message.span
        };
        if !record.keeps_all(since.sent, At::NEVER) || record.may_be_undone(since) {
            continue;
        }
        let lists = |event: &PushEvent| match message.user {
            Some(sender) => event.senders.get(&format!("user{sender}")) >= Some(&position),
            // The sender is a service, or anonymous.
            None => {
                (!message.is_by_backend && event.senders.get("service") >= Some(&position))
                    || (event.has_more_senders && event.position >= position)
            }
        };
        for user in (0..USERS).filter(|it| message.user != Some(*it)) {
            let name = format!("user{user}");
            let mut events = record.push_events.iter().filter(|it| it.topic == CHAT);
            if record.stays_unread(user, message)
                && !record.may_be_muted(user, since, true)
                && !events.any(|it| it.names.contains(&name) && lists(it))
            {
                let detail = format_args!("{name} for {id}");
                found.add(
                    "a push event lists the sender of each unread message",
                    detail,
                );
            }
        }
    }
}

pub(super) fn reach_the_recipients(record: &Record, found: &mut Found) {
    for (erased, span) in record.erasures.iter().filter(|_| !record.has_audit_gap()) {
        let Erased::Message(id) = erased else {
            continue;
        };
        let message = record.message(*id);
        let since = Span {
            answered: At::NEVER,
            ..message.span
        };
        let is_certain =
            span.is_answered() && message.copies_max == 1 && !record.may_be_undone(since);
        let Some(position) = message
            .id
            .as_deref()
            .filter(|_| is_certain)
            .map(position_of)
        else {
            continue;
        };
        let is_about = |it: &&PushEvent| it.topic == message.topic && it.has(position);
        let events = record.push_events.iter().filter(is_about);
        for name in events
            .filter(|it| message.span.sent < it.at)
            .flat_map(|it| &it.names)
        {
            let mut withdrawals = record.withdrawals.iter().filter(is_about);
            if record.stays_recipient(name, message)
                && !withdrawals.any(|it| it.names.contains(name))
            {
                let detail = format_args!("{name} for {id}");
                found.add("a delete withdraws its push events", detail);
            }
        }
    }
}

/// The whole run up to an event.
const fn until(event: &PushEvent) -> Span {
    Span {
        sent: At::START,
        answered: event.at,
    }
}
