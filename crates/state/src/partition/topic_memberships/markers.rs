//! Read markers and mutes. They change no subscription, so they go to no other partition and need no confirmation. Since data format 5.

use crate::partition::{NewestMessage, PartitionState};
use crate::{Position, TopicMembership, Version};

impl PartitionState {
    /// One membership.
    #[must_use]
    pub fn membership(&self, user: &str, filter: &str) -> Option<TopicMembership> {
        let user = self.topic_memberships.users.get(user)?;
        Some(user.get(filter)?.membership(user.text()))
    }

    /// The members of a chat that have not read its newest message of another sender, and have not muted it. They are ordered by name, after
    /// `after`. Here the publisher is a user.
    pub fn unread_members<'a>(
        &'a self,
        newest: &'a NewestMessage,
        now_ms: u64,
        after: &'a str,
    ) -> impl Iterator<Item = &'a str> {
        let members = self
            .topic_memberships
            .users
            .with_filter(newest.topic.as_str(), after);
        members.filter_map(move |(user, entry)| {
            let position = if *user.name == *newest.publisher.0 {
                newest.by_others
            } else {
                newest.position
            };
            let terms = entry.terms();
            let is_unread = terms.marker.read_since(&terms.start) < position;
            (is_unread && terms.marker.muted_until_ms <= now_ms).then_some(&*user.name)
        })
    }

    /// Returns whether the marker has changed; `None` without the membership.
    pub(super) fn mark(
        &mut self,
        user: &str,
        chat: &str,
        read: Position,
        muted_until_ms: Option<u64>,
    ) -> Option<bool> {
        let mut terms = self.topic_memberships.users.get(user)?.get(chat)?.terms();
        let (before, marker) = (terms.marker, &mut terms.marker);
        // A position before the join changes no unread count, but it is a receipt.
        let known = if self.version >= Version::SIXTH {
            marker.read
        } else {
            marker.read_since(&terms.start)
        };
        if read > known {
            marker.read = read;
        }
        marker.muted_until_ms = muted_until_ms.unwrap_or(marker.muted_until_ms);
        let is_changed = *marker != before;
        if is_changed {
            self.put_membership(user, chat, &terms);
        }
        Some(is_changed)
    }
}
