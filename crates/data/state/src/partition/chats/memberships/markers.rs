//! Markers and mutes. They change no subscription, so they go to no other partition and need no confirmation.

use magpie_codec::TopicFilter;

use super::page::{Entry, Terms};
use super::users::User;
use super::{MembershipHandler, TopicMemberships};
use crate::partition::NewestMessage;
use crate::{FilterHash, PartitionId, Position, TopicMembership, Version};

impl TopicMemberships {
    /// One membership.
    pub fn get(&self, user: &str, filter: &str) -> Option<TopicMembership> {
        let user = self.users.get(user)?;
        Some(user.get(filter)?.membership(user.text()))
    }

    /// The first `limit` members of a topic that have not read its newest message of another sender, and have not muted it. They are ordered
    /// by name, after `after`. Here the publisher is a user. A membership with a wildcard has no marker, so it counts only for a user without
    /// an exact one.
    pub fn unread_members<'a>(
        &'a self,
        (partition, newest): (PartitionId, &'a NewestMessage),
        now_ms: u64,
        after: &'a str,
        limit: usize,
    ) -> Vec<&'a str> {
        let (users, topic) = (&self.users, newest.topic.as_str());
        let is_unread = |user: &User, entry: Entry<'_>| {
            let position = if *user.name == *newest.publisher.0 {
                newest.by_others
            } else {
                newest.position
            };
            let Terms { start, marker, .. } = entry.terms();
            let joined = start.since.iter().find(|it| it.0 == partition);
            let read = marker.read_or_cleared();
            let is_behind = read.max(joined.map_or(Position::START, |it| it.1)) < position;
            let is_muted = marker.muted_until_ms > now_ms;
            magpie_failpoint::case!("a mute prevents a push", is_behind && is_muted);
            is_behind && !is_muted
        };
        let exact = users
            .with_filter(topic, after)
            .filter(|it| is_unread(it.0, it.1));
        let mut found = Vec::from_iter(exact.map(|it| &*it.0.name).take(limit));
        for (prefix, hash) in FilterHash::of_wildcards_for(topic) {
            let is_named = |user: &&User| {
                let matches = |it: &Entry<'_>| {
                    TopicFilter::try_from(it.text()).is_ok_and(|it| it.matches_text(topic))
                };
                let mut entries = ['#', '+']
                    .into_iter()
                    .flat_map(|wildcard| user.entries_with(format!("{prefix}{wildcard}")));
                user.get(topic).is_none() && entries.any(|it| matches(&it) && is_unread(user, it))
            };
            let named = users.with_hash(hash, after).filter(is_named);
            found.extend(named.map(|it| &*it.name).take(limit));
        }
        found.sort_unstable();
        found.dedup();
        found.truncate(limit);
        found
    }
}

impl MembershipHandler<'_> {
    /// Returns whether the marker has changed; `None` without the membership.
    pub(super) fn mark(
        &mut self,
        at: Position,
        user: &str,
        chat: &str,
        read: Position,
        muted_until_ms: Option<u64>,
    ) -> Option<bool> {
        let mut terms = self.table.users.get(user)?.get(chat)?.terms();
        let (before, marker) = (terms.marker, &mut terms.marker);
        // A position before the join changes no unread count, but it is a receipt.
        let known = if self.version >= Version::RECEIPTS_BEFORE_JOIN {
            marker.read
        } else {
            marker.read_since(&terms.start)
        };
        if read > known {
            marker.read = read;
        }
        marker.muted_until_ms = muted_until_ms.unwrap_or(marker.muted_until_ms);
        if terms.options.receipts && self.version >= Version::PRIVATE_MARKERS {
            marker.set_receipt(before.read_receipt(terms.options).max(read), terms.options);
        }
        let is_changed = *marker != before;
        if is_changed {
            self.put_membership(at, user, chat, terms);
        }
        Some(is_changed)
    }

    /// As [`mark`](Self::mark), for the marker `delivered`. No row of a chat list shows that marker,
    /// so the membership does not count as changed.
    pub(super) fn deliver(&mut self, user: &str, chat: &str, upto: Position) -> Option<bool> {
        let users = &mut self.table.users;
        let mut terms = users.get(user)?.get(chat)?.terms();
        let before = terms.marker;
        if terms.options.receipts {
            terms.marker.deliver(upto, terms.options);
        }
        let is_changed = terms.marker != before;
        if is_changed {
            users.put(user, chat, &terms, true, Some(self.changed));
        }
        Some(is_changed)
    }
}
