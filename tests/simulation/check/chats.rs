//! Read markers, mutes, the chat list, and push by membership.

use super::Found;
use super::amendments::broken_newest_edit;
use super::owed::follows;
use crate::plan::{CHAT, Right, USERS};
use crate::record::{
    At, ChatRow, ChatView, MarkerRequest, Message, MessageId, Record, Source, Span, Withheld,
    position_of,
};

fn is_member(withheld: &Withheld) -> bool {
    withheld.iter().all(|it| it.1 != Right::Subscribe)
}

impl Record {
    /// The moment since which a user is certainly a member, without a break until `at`; otherwise `NEVER`.
    pub(super) fn member_since(&self, user: usize, at: At) -> At {
        let since = self.access[&Source::Membership(user, 0)].certain_since(at, is_member);
        since.unwrap_or(At::NEVER)
    }

    /// The marks that may have taken effect by `at`.
    fn possible_marks(&self, user: usize, at: At) -> impl Iterator<Item = &MarkerRequest> + Clone {
        self.marks
            .iter()
            .filter(move |it| it.user == user && it.span.sent < at)
    }

    /// The marks that are certainly in effect during all of `span`.
    fn certain_marks(
        &self,
        user: usize,
        span: Span,
    ) -> impl Iterator<Item = &MarkerRequest> + Clone {
        let since = self.member_since(user, span.answered);
        let marks = self.possible_marks(user, span.sent);
        marks.filter(move |it| {
            since < it.span.sent && it.span.precedes(span) && !self.may_be_undone(it.span)
        })
    }

    /// Whether the mute may have this value at some time in `span`.
    pub(super) fn may_be_muted(&self, user: usize, span: Span, is_muted: bool) -> bool {
        let mut certain = self
            .certain_marks(user, span)
            .filter(|it| it.is_muted.is_some());
        let mut setting = self
            .possible_marks(user, span.answered)
            .filter(|it| it.is_muted == Some(is_muted));
        setting.any(|it| certain.clone().all(|later| !it.span.precedes(later.span)))
            || (!is_muted && certain.next().is_none())
    }

    fn mentions(&self, id: MessageId, user: usize) -> bool {
        let message = self.message(id);
        self.mentioned(id) == Some(user) && message.user != Some(user) && !message.is_quiet
    }

    /// Whether a message stays unread by a user who certainly may read it.
    pub(super) fn stays_unread(&self, user: usize, message: &Message) -> bool {
        let is_denied = self
            .access
            .keys()
            .any(|it| matches!(it, Source::Rule(of, _, Right::Subscribe) if *of == user));
        self.member_since(user, At::NEVER) < message.span.sent
            && !is_denied
            && self
                .possible_marks(user, At::NEVER)
                .all(|it| it.read < position(message))
    }

    /// The chat's messages that may be stored, and are not quiet.
    fn loud(&self) -> impl Iterator<Item = (MessageId, &Message)> + Clone {
        self.all_messages()
            .filter(|(_, it)| it.topic == CHAT && it.is_replicated() && !it.is_quiet)
    }
}

/// `None` unless it has one known id.
pub(super) fn position(message: &Message) -> Option<u64> {
    message
        .id
        .as_deref()
        .filter(|_| message.copies_max == 1)
        .map(position_of)
}

pub(super) fn list_is_accurate(record: &Record, view: &ChatView, found: &mut Found) {
    let (device, span) = (view.device, view.span);
    let broken = match &view.row {
        None if record.may_be_withheld(device, CHAT, Right::Subscribe, span) => None,
        None => Some("the list has each chat of its user"),
        Some(_)
            if record.withheld_since(device, CHAT, Right::Subscribe, span.answered) < span.sent =>
        {
            Some("the list has no other chat")
        }
        Some(row) => broken_marker(record, view, row)
            .or_else(|| broken_history(record, view, row))
            .or_else(|| broken_newest_edit(record, view, row)),
    };
    broken.into_iter().for_each(|it| {
        found.add(
            it,
            format_args!("device{device} at {:?}", span.answered.time),
        )
    });
}

fn broken_marker(record: &Record, view: &ChatView, row: &ChatRow) -> Option<&'static str> {
    let (user, span) = (record.plan.user(view.device)?, view.span);
    let since = record.member_since(user, span.answered);
    let highest = record
        .possible_marks(user, span.answered)
        .filter_map(|it| it.read)
        .max();
    let mut later = record
        .loud()
        .filter(|it| since < it.1.span.sent && !record.may_be_undone(it.1.span));
    if record
        .certain_marks(user, span)
        .any(|it| it.read > Some(row.read))
    {
        Some("a marker never moves back")
    } else if highest < Some(row.read)
        && later.any(|it| position(it.1).is_some_and(|it| it <= row.read))
    {
        Some("only its user moves a marker")
    } else {
        (!record.may_be_muted(user, span, row.is_muted))
            .then_some("a mute stays until it is changed")
    }
}

fn broken_history(record: &Record, view: &ChatView, row: &ChatRow) -> Option<&'static str> {
    let (device, user, span) = (view.device, record.plan.user(view.device), view.span);
    let is_gone = |id| record.erased(id).min(record.hidden(record.message(id))) < span.sent;
    let may_be_unread = record.loud().filter(|(id, it)| {
        it.user != user
            && it.span.sent < span.answered
            && !is_gone(*id)
            && position(it).is_none_or(|it| it > row.read)
    });
    let may_read = !record.may_be_withheld(device, CHAT, Right::History, span);
    let stored = record.promised(CHAT, span.answered).filter(|(_, it)| {
        may_read
            && !it.is_quiet
            && it.span.precedes(span)
            && record.keeps_all(it.span.sent, span.answered)
            && position(it) > Some(row.read)
    });
    let stored = Vec::from_iter(stored);
    let is_mention = |id| user.is_some_and(|user| record.mentions(id, user));
    let mentions_min = stored.iter().filter(|it| is_mention(it.0)).count();
    let possible = may_be_unread.clone().filter(|it| is_mention(it.0));
    let mentions_max: usize = possible.map(|it| it.1.copies_max).sum();
    let stored: Vec<_> = stored.into_iter().map(|it| it.1).collect();
    if row.unread > may_be_unread.map(|it| it.1.copies_max).sum() {
        Some("only the loud messages of others after the marker are unread")
    } else if !row.more && row.unread < stored.iter().filter(|it| it.user != user).count() {
        Some("the unread count has all messages after the marker")
    } else if row.mentions > mentions_max.min(row.unread)
        || (!row.more && row.mentions < mentions_min)
    {
        Some("the list counts the unread messages that mention its user")
    } else if row.newest.is_some()
        && record.withheld_since(device, CHAT, Right::History, span.answered) < span.sent
    {
        Some("the list needs the permission History")
    } else if row
        .newest
        .is_some_and(|id| record.message(id).is_quiet || is_gone(id))
    {
        Some("the newest message is not quiet, erased or expired")
    } else {
        let is_newer = |it: &&Message| row.newest.is_none_or(|newest| follows(record, it, newest));
        stored
            .iter()
            .any(is_newer)
            .then_some("the list has the newest message")
    }
}

/// This covers the connections that are still open, and marks that certainly moved the marker.
pub(super) fn markers_reach_other_devices(record: &Record, found: &mut Found) {
    for mark in record.marks.iter().filter(|it| it.span.is_answered()) {
        let Span { sent, answered } = mark.span;
        let since = record.member_since(mark.user, answered);
        let rivals = record
            .possible_marks(mark.user, answered)
            .filter(|it| it.read >= mark.read);
        let is_after_join = record
            .loud()
            .any(|it| since < it.1.span.sent && position(it.1) == mark.read);
        if mark.read.is_none()
            || rivals.count() > 1
            || !is_after_join
            || record.is_disturbed(sent, answered)
        {
            continue;
        }
        let delivery = Span {
            sent,
            answered: answered.plus_s(1),
        };
        for view in record
            .views
            .iter()
            .filter(|it| it.row.is_some() && it.span.precedes(mark.span))
        {
            let mut notices = record
                .chat_notices
                .iter()
                .filter(|it| it.device == view.device);
            if record.plan.user(view.device) == Some(mark.user)
                && Some(view.device) != mark.device
                && record.connections[view.connection].ended == At::NEVER
                && !record.may_be_withheld(view.device, CHAT, Right::Subscribe, delivery)
                && !notices.any(|it| Some(it.read) >= mark.read)
            {
                found.add(
                    "a marker reaches the other devices",
                    format_args!("device{} at {:?}", view.device, answered.time),
                );
            }
        }
    }
}

pub(super) fn push_spares_the_others(record: &Record, found: &mut Found) {
    for push in &record.member_pushes {
        let (user, message) = (push.user, record.message(push.newest));
        let (sent, answered) = (message.span.sent, push.at);
        let membership = &record.access[&Source::Membership(user, 0)];
        let lookup = Span {
            sent: record.earliest_push(message),
            answered,
        };
        let is_calm = !record.is_disturbed(sent, answered);
        let may_be_mention = |at| {
            let mut mentions = record.loud().filter(|it| record.mentions(it.0, user));
            mentions.any(|it| position(it.1).is_none_or(|it| it == at))
        };
        let broken = if message.is_quiet || message.user == Some(user) {
            "a quiet or own message causes no push event"
        } else if is_calm && membership.possible_until(answered, is_member) < Some(sent) {
            "a push event names only members"
        } else if !push.mention.is_none_or(may_be_mention) {
            "a push event reports only real mentions"
        } else if is_calm
            && !record.may_be_muted(user, lookup, false)
            && push.mention != Some(push.position)
        {
            "only a mention pushes through a mute"
        } else if is_calm
            && record
                .certain_marks(user, lookup)
                .any(|it| it.read >= Some(push.position))
        {
            "a push event names nobody who has read the message"
        } else {
            continue;
        };
        found.add(
            broken,
            format_args!("user{user} for {} at {:?}", push.newest, answered.time),
        );
    }
}

/// This covers the chat's last message.
pub(super) fn push_names_unread_members(record: &Record, found: &mut Found) {
    let last = record
        .promised(CHAT, At::NEVER)
        .filter(|it| !it.1.is_quiet && position(it.1).is_some())
        .last();
    let Some((id, message)) =
        last.filter(|_| record.plan.pushes_to_members(CHAT) && !record.has_audit_gap())
    else {
        return;
    };
    let since = Span {
        answered: At::NEVER,
        ..message.span
    };
    if record.loud().any(|it| {
        it.0 != id
            && position(it.1).is_none_or(|it| Some(it) > position(message))
            && !follows(record, message, it.0)
    }) || !record.keeps_all(since.sent, At::NEVER)
        || record.may_be_undone(since)
    {
        return;
    }
    for user in (0..USERS).filter(|it| message.user != Some(*it)) {
        if record.stays_unread(user, message)
            && !record.may_be_muted(user, since, true)
            && !record
                .member_pushes
                .iter()
                .any(|it| it.user == user && it.newest == id)
        {
            found.add(
                "a push event names a member who has not read the message",
                format_args!("user{user} for {id}"),
            );
        }
    }
}

/// An event may report a later mention in place of an earlier one.
pub(super) fn push_reports_mentions(record: &Record, found: &mut Found) {
    if !record.plan.pushes_to_members(CHAT) || record.has_audit_gap() {
        return;
    }
    for (id, message) in record.promised(CHAT, At::NEVER) {
        let user = record.mentioned(id).filter(|it| record.mentions(id, *it));
        let (Some(user), Some(at)) = (user, position(message)) else {
            continue;
        };
        let since = Span {
            answered: At::NEVER,
            ..message.span
        };
        let mut pushes = record.member_pushes.iter();
        if record.stays_unread(user, message)
            && record.keeps_all(since.sent, At::NEVER)
            && !record.may_be_undone(since)
            && !pushes.any(|it| it.user == user && it.mention >= Some(at))
        {
            found.add(
                "a push event reports an unread mention, whatever the mute",
                format_args!("user{user} for {id}"),
            );
        }
    }
}
