//! Wills, as the auditor receives them. The check for duplicates covers one that is published twice.

use std::time::Duration;

use super::{Found, excuses};
use crate::plan::{Leave, WILLS};
use crate::record::{At, Connection, Delivery, MessageId, Record};

impl Record {
    fn wills(&self) -> impl Iterator<Item = (&Connection, MessageId)> {
        self.connections
            .iter()
            .filter_map(|it| Some((it, it.will?)))
    }

    fn audited(&self) -> impl Iterator<Item = &Delivery> {
        let sessions = self
            .sessions
            .iter()
            .filter(|it| it.device == self.plan.auditor());
        sessions
            .flat_map(|it| &it.deliveries)
            .filter(|it| it.topic == WILLS)
    }

    fn published(&self, message: MessageId) -> At {
        self.audited()
            .find(|it| it.message == message)
            .map_or(At::NEVER, |it| it.at)
    }

    /// A will is due at the latest when its session ends.
    fn will_delay_s(&self, connection: &Connection) -> u32 {
        let profile = self.plan.profile(connection.device);
        profile.will_delay_s.unwrap_or(0).min(profile.expiry_s)
    }

    /// Whether the node may not have got the DISCONNECT of a connection, or not have been able to act on it.
    fn may_miss_disconnect(&self, it: &Connection, published: At) -> bool {
        // A device sees a close this soon after its DISCONNECT if the two have crossed.
        let crossing = Duration::from_millis(2 * self.plan.latency_max_ms + 50);
        let has_died = self.lives.iter().any(|(node, life)| {
            *node == it.node
                && life.sent < it.span.answered
                && (it.span.sent..self.in_effect(it.ended)).contains(&life.answered)
        });
        let is_taken_over = self
            .next_connection(it)
            .is_some_and(|next| next.span.sent < published);
        let is_disturbed = self.is_disturbed(it.ended.min(published), it.ended.min(published));
        excuses("a refusal precedes a DISCONNECT", self.may_be_refused(it))
            || excuses(
                "a message to the will's topic precedes a DISCONNECT",
                self.may_discard_status(it, published),
            )
            || is_disturbed
                && (excuses("a node dies with a DISCONNECT", has_died)
                    || excuses(
                        "a close crosses a DISCONNECT",
                        it.closed.time < it.ended.time + crossing,
                    )
                    || excuses("a takeover overtakes a DISCONNECT", is_taken_over))
    }

    /// Whether the node may have discarded a message of the connection to the will's topic: it was
    /// unacknowledged at the DISCONNECT, and either is a retry or did not arrive before the will.
    fn may_discard_status(&self, it: &Connection, published: At) -> bool {
        self.messages.iter().enumerate().any(|(id, message)| {
            message.topic == WILLS
                && message.publisher.is_some_and(|by| by.0 == it.device)
                && message.span.sent <= it.ended
                && it.ended < message.span.answered
                && (message.attempts > 1 || published < self.published(MessageId(id)))
        })
    }

    /// Whether the publish check may have refused a message of the connection, which MQTT 3 reports with a close.
    fn may_be_refused(&self, it: &Connection) -> bool {
        !self.plan.profile(it.device).is_v5
            && self.messages.iter().any(|message| {
                message.publisher.is_some_and(|by| by.0 == it.device)
                    && message.verdicts.denied + message.verdicts.failed > 0
                    && message.span.sent <= it.ended
                    && it.ended < message.span.answered
            })
    }

    fn next_connection(&self, after: &Connection) -> Option<&Connection> {
        self.connections_of(after.device)
            .find(|it| after.span.sent < it.span.sent)
    }
}

pub(super) fn none_is_undue(record: &Record, found: &mut Found) {
    for (it, will) in record.wills() {
        let published = record.published(will);
        let (due, next) = (
            it.ended.plus_s(record.will_delay_s(it)),
            record.next_connection(it),
        );
        let is_undue = match it.left {
            _ if published == At::NEVER => false,
            _ if record.is_abandoned_unread(it) => true,
            Some(Leave::Disconnect) => !record.may_miss_disconnect(it, published),
            _ if record.is_disturbed(
                it.ended.min(published),
                it.ended.min(published).max(due.min(published)),
            ) =>
            {
                false
            }
            None => it.ended == At::NEVER,
            Some(_) if next.is_some_and(|it| it.clean_start) => false,
            Some(_) => published < due || next.is_some_and(|it| it.span.answered < due),
        };
        // A restore publishes the wills of the clients that were connected at the backup.
        if is_undue
            && !record.restores.iter().any(|restore| {
                it.span.sent < restore.span.answered
                    && restore.span.sent < it.ended.plus_s(record.slack_s())
            })
        {
            found.add("a will is published only when it is due", will);
        }
    }
}

pub(super) fn due_ones_are_published(record: &Record, found: &mut Found) {
    let auditor = record
        .sessions
        .iter()
        .filter(|it| it.device == record.plan.auditor());

    let subscribed = auditor
        .flat_map(|it| &it.subscriptions)
        .map(|it| it.span.answered)
        .min();
    for (it, will) in record.wills() {
        let delay_s = record.will_delay_s(it);
        let has_stayed_away = record.next_connection(it).is_none_or(|next| {
            it.left == Some(Leave::Close)
                && it.ended.plus_s(delay_s + record.slack_s()) < next.span.sent
                && !record.is_disturbed(it.ended, next.span.sent)
        });
        if it.span.is_answered()
            && it.ended != At::NEVER
            && it.left != Some(Leave::Disconnect)
            && (delay_s == 0 || has_stayed_away)
            && subscribed < Some(it.span.sent)
            && record.published(will) == At::NEVER
            && !record.has_audit_gap()
            && !record.may_be_undone(it.span)
            && !record.may_be_erased(will, At::NEVER)
        {
            found.add("a due will is published", will);
        }
    }
}

/// A client's messages follow the wills of its earlier connections.
pub(super) fn precede_later_messages(record: &Record, found: &mut Found) {
    for (it, will) in record.wills().filter(|it| it.0.span.is_answered()) {
        let published = record.published(will);
        let is_later = |delivery: &&Delivery| {
            let message = record.message(delivery.message);
            message
                .publisher
                .is_some_and(|publisher| publisher.0 == it.device)
                && it.ended < message.span.sent
                && !record.may_be_undone(message.span)
        };
        let first = record.audited().find(is_later);
        if let Some(first) = first.filter(|first| first.at < published && published != At::NEVER) {
            found.add(
                "a client's messages follow its earlier wills",
                format_args!("{will} came after {}", first.message),
            );
        }
    }
}
