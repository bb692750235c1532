//! Edits, deletes and scheduled messages. A delete is an [erasure](crate::record::Erased) to all other checks.

use std::collections::BTreeSet;

use super::facts::group_of;
use super::owed::follows;
use super::{Found, excuses};
use crate::plan::{CHAT, EDIT_WITHIN_S, FAR_DELAY_S, Right};
use crate::record::{Amended, At, ChatRow, ChatView, Message, MessageId, Record, Span};

pub(super) fn are_answered_rightly(record: &Record, found: &mut Found) {
    for (id, message) in record.all_messages() {
        let Some(amendment) = &message.amendment else {
            continue;
        };
        let (original, is_permitted) = (
            record.message(amendment.original),
            record.may_amend(message, amendment.original),
        );
        if !is_permitted && record.sessions.iter().any(|it| it.received.contains(&id)) {
            found.add("only its sender or a backend amends a message", id);
        }
        let Some((answer, at)) = amendment.answer else {
            continue;
        };
        let since = Span {
            sent: original.span.sent,
            answered: at,
        };
        let (sent, is_time_in_doubt) = (message.span.sent, record.is_time_in_doubt(since));
        let is_late = !message.is_by_backend
            && original.settled().plus_s(EDIT_WITHIN_S + 1) < sent
            && !is_time_in_doubt;
        let may_be_gone = record.may_have_expired(original, at)
            || record.may_be_erased(amendment.original, at)
            || !record.keeps_all(since.sent, at)
            || record.may_be_undone(since);
        // Without the original, the window of a delete counts from the sender's last edit.
        let is_recent_edit = |it: &Message| {
            let edit = it.amendment.as_ref().filter(|it| !it.deletes);
            edit.is_some_and(|it| it.original == amendment.original)
                && it.user == message.user
                && it.span.sent <= original.settled().plus_s(EDIT_WITHIN_S + 1)
                && sent <= it.settled().plus_s(EDIT_WITHIN_S + 1)
        };
        let deletes_recent_edit =
            amendment.deletes && may_be_gone && record.messages.iter().any(is_recent_edit);
        let may_exist = |id| record.erased(id).min(record.expired(record.message(id))) > sent;
        // A backend's edit outlives the erasure of the original's sender, and a delete must still remove it.
        let is_remaining_edit = |(id, it): (MessageId, &Message)| {
            let edit = it.amendment.as_ref().filter(|it| !it.deletes);
            edit.is_some_and(|it| it.original == amendment.original)
                && it.is_by_backend
                && it.span.sent < at
                && record.expired(original) > sent
                && may_exist(id)
        };
        let is_right = match answer {
            Amended::Published => {
                is_permitted
                    && (!is_late || deletes_recent_edit)
                    && (may_exist(amendment.original)
                        || (amendment.deletes && record.all_messages().any(is_remaining_edit)))
            }
            Amended::Needless => amendment.deletes && (may_be_gone || original.schedule.is_some()),
            Amended::Missing => !amendment.deletes && may_be_gone,
            Amended::NotTheSender => {
                let is_foreign = |it: &Message| message.user.is_none() || message.user != it.user;
                // Without the original, a delete is verified against its edits.
                let is_foreign_edit = |it: &Message| {
                    let edit = it.amendment.as_ref().filter(|it| !it.deletes);
                    edit.is_some_and(|it| it.original == amendment.original) && is_foreign(it)
                };
                let has_only_edits =
                    amendment.deletes && may_be_gone && record.messages.iter().any(is_foreign_edit);
                // The remains of an erased edit or delete have no sender.
                let may_be_blank =
                    original.amendment.is_some() && record.may_be_erased(amendment.original, at);
                !message.is_by_backend && (is_foreign(original) || may_be_blank || has_only_edits)
            }
            Amended::TooLate => {
                !message.is_by_backend
                    && (is_time_in_doubt || since.sent.plus_s(EDIT_WITHIN_S) < at)
            }
            Amended::BeforeTheWindow => message.publisher.is_some_and(|(device, _)| {
                let lacks = |right| record.may_be_withheld(device, &message.topic, right, since);
                record.barred_until(device, &message.topic).0 >= Some(original.span.sent)
                    && (lacks(Right::EarlierHistory) || lacks(Right::History))
            }),
            Amended::NotAnOriginal => original.amendment.is_some(),
        };
        if !is_right {
            found.add(
                "an edit or a delete gets the answer that its original calls for",
                format_args!("{id} for {}: {answer:?}", amendment.original),
            );
        }
    }
}

/// A delete that succeeds without a message id has cancelled its original, or has found no copy of it.
pub(super) fn needless_deletes_leave_nothing(record: &Record, found: &mut Found) {
    for delete in record
        .messages
        .iter()
        .filter(|_| record.restores.is_empty())
    {
        let Some((original, Some((Amended::Needless, at)))) =
            delete.amendment.as_ref().map(|it| (it.original, it.answer))
        else {
            continue;
        };
        let is_version = |id: MessageId| {
            let message = record.message(id);
            id == original
                || (message
                    .amendment
                    .as_ref()
                    .is_some_and(|it| !it.deletes && it.original == original)
                    && message.settled() < delete.span.sent)
        };
        let deliveries = record.sessions.iter().flat_map(|it| &it.deliveries);
        let delivered = deliveries
            .filter(|it| at < record.connections[it.connection].span.sent && !it.dup)
            .map(|it| it.message);
        let read = record
            .reads
            .iter()
            .filter(|it| at < it.span.sent)
            .flat_map(|it| it.messages.iter().copied());
        for id in delivered
            .chain(read)
            .filter(|it| is_version(*it) && !record.may_be_destroyed(record.message(*it), at))
        {
            found.add("an acknowledged delete has had its effect", id);
        }
    }
}

/// This also covers an edit that is sent before the delete is acknowledged. The order is that of first deliveries with the same QoS.
pub(super) fn no_edit_follows_a_delete(record: &Record, found: &mut Found) {
    for session in &record.sessions {
        let (mut seen, mut deleted) = (BTreeSet::new(), BTreeSet::new());
        for delivery in session
            .in_sequence()
            .filter(|it| seen.insert(it.message) && it.qos > 0)
        {
            let message = record.message(delivery.message);
            let Some(amendment) = &message.amendment else {
                continue;
            };
            let original = (amendment.original, &amendment.id, delivery.qos);
            if !amendment.deletes && deleted.contains(&original) {
                found.delivery("no edit is accepted after a delete", session, delivery);
            } else if amendment.deletes && !record.may_be_undone(message.span) {
                deleted.insert(original);
            }
        }
    }
}

pub(super) fn edits_show_nothing_older(record: &Record, found: &mut Found) {
    let deliveries = record.sessions.iter().flat_map(|session| {
        let live = session.deliveries.iter().filter(|it| !it.retain && !it.dup);
        live.map(|it| (session.device, it.message, it.at))
    });
    let reads = record.reads.iter().flat_map(|read| {
        read.messages
            .iter()
            .filter_map(|id| Some((read.device?, *id, read.span.answered)))
    });
    for (device, id, at) in deliveries.chain(reads) {
        let edit = record.message(id);
        if record
            .edited_in_group(device, edit)
            .is_some_and(|it| !record.may_be_member(device, it))
            && record.withheld_since(device, &edit.topic, Right::EarlierHistory, at)
                < edit.span.sent
        {
            found.add(
                "an edit shows no message from before the join",
                format_args!("device{device} got {id}"),
            );
        }
    }
}

impl Record {
    /// The original of an edit, if the device needs a membership for its topic.
    fn edited_in_group(&self, device: usize, edit: &Message) -> Option<&Message> {
        let original = edit.amendment.as_ref().filter(|it| !it.deletes)?.original;
        self.plan
            .user(device)
            .and_then(|_| group_of(&edit.topic))
            .map(|_| self.message(original))
    }

    /// Whether a message may be an edit of one that the device must not see.
    pub(super) fn may_be_hidden(&self, device: usize, message: &Message) -> bool {
        let since = Span {
            answered: At::NEVER,
            ..message.span
        };
        self.edited_in_group(device, message)
            .is_some_and(|it| self.barred_until(device, &it.topic).0 >= Some(it.span.sent))
            && self.may_be_withheld(device, &message.topic, Right::EarlierHistory, since)
    }
}

pub(super) fn broken_newest_edit(
    record: &Record,
    view: &ChatView,
    row: &ChatRow,
) -> Option<&'static str> {
    let is_edit = |id| {
        record
            .message(id)
            .amendment
            .as_ref()
            .is_some_and(|it| !it.deletes && Some(it.original) == row.newest)
    };
    let mut stored = record
        .promised(CHAT, view.span.answered)
        .filter(|(id, it)| {
            is_edit(*id)
                && it.span.precedes(view.span)
                && record.keeps_all(it.span.sent, view.span.answered)
        });
    if row.has_blank_edit {
        let stored = Vec::from_iter(stored);
        let is_explained = record.all_messages().any(|(id, _)| {
            is_edit(id)
                && record.may_be_erased(id, view.span.answered)
                && !stored.iter().any(|it| follows(record, it.1, id))
        });
        return (!is_explained).then_some("only an erased edit is listed as blank");
    }
    let is_outdated = stored.any(|it| {
        row.newest_edit
            .is_none_or(|listed| follows(record, it.1, listed))
    });
    (is_outdated || !row.newest_edit.is_none_or(is_edit))
        .then_some("the list has the latest edit of the newest message")
}

pub(super) fn none_is_early_or_denied(record: &Record, found: &mut Found) {
    for (id, message) in record.all_messages().filter(|it| it.1.span.is_answered()) {
        let Some(schedule) = &message.schedule else {
            continue;
        };
        let (due, received) = (
            message.span.sent.plus_s(schedule.delay_s),
            message.span.answered,
        );
        let haste_s = record.haste_s(message.span);
        if received < due && !excuses("a small step of the time", due <= received.plus_s(haste_s)) {
            found.add("a scheduled message is never early", id);
        }
        if message.publisher.is_some_and(|it| {
            record
                .withheld_by_cluster_since(it.0, &message.topic, Right::Publish, received)
                .plus_s(haste_s)
                < due
        }) {
            found.add(
                "a scheduled message needs the permission when it is due",
                id,
            );
        }
    }
}

pub(super) fn scheduled_ones_are_published(record: &Record, found: &mut Found) {
    for (id, message) in record.all_messages().filter(|it| !it.1.span.is_answered()) {
        if let Some(schedule) = &message.schedule
            && schedule.acknowledged != At::NEVER
            && schedule.delay_s < FAR_DELAY_S
            && !schedule.may_be_cancelled
            && !record.has_audit_gap()
            && !record.may_be_dropped(message)
            && !record.may_be_erased(id, At::NEVER)
            && !record.may_be_undone(Span {
                answered: schedule.acknowledged,
                ..message.span
            })
            && !message.publisher.is_some_and(|it| {
                record.may_be_withheld(it.0, &message.topic, Right::Publish, message.span)
            })
            && !excuses(
                "a message was scheduled before a long stop",
                record
                    .long_stop
                    .is_some_and(|it| message.span.sent < it.ended),
            )
            && !excuses(
                "a message is scheduled while the time is in doubt",
                record.is_time_in_doubt(Span {
                    answered: schedule.acknowledged,
                    ..message.span
                }),
            )
        {
            found.add("a scheduled message is published", id);
        }
    }
}
