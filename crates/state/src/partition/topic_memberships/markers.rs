//! Read markers and mutes. They change no subscription, so they go to no other partition and need no confirmation. Since data format 5.

use std::ops::Bound::{Excluded, Unbounded};
use std::sync::Arc;

use super::{key, membership, pair};
use crate::partition::PartitionState;
use crate::{Position, TopicMembership};

impl PartitionState {
    /// One membership.
    #[must_use]
    pub fn membership(&self, user: &str, filter: &str) -> Option<TopicMembership> {
        let by_user = &self.topic_memberships.by_user;
        by_user.get_key_value(&pair(user, filter)).map(membership)
    }

    /// The members of a chat that have not read the message at `position`, and have not muted the chat. They are ordered by name, after `after`.
    pub fn unread_members<'a>(
        &'a self,
        chat: &'a str,
        position: Position,
        now_ms: u64,
        after: &str,
    ) -> impl Iterator<Item = &'a str> {
        let table = &self.topic_memberships;
        let members = table
            .by_filter
            .range((Excluded(pair(chat, after)), Unbounded));
        let members = members.take_while(move |(of, _)| **of == *chat);
        members.filter_map(move |(chat, user)| {
            let (_, start, marker) = table.by_user.get(&(Arc::clone(user), Arc::clone(chat)))?;
            (marker.read_since(start) < position && marker.muted_until_ms <= now_ms)
                .then_some(&**user)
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
        let (_, start, marker) = self.topic_memberships.by_user.get_mut(&pair(user, chat))?;
        let before = *marker;
        if read > marker.read_since(start) {
            marker.read = read;
        }
        marker.muted_until_ms = muted_until_ms.unwrap_or(marker.muted_until_ms);
        let is_changed = *marker != before;
        self.changed.extend(is_changed.then(|| key(user, chat)));
        Some(is_changed)
    }
}
