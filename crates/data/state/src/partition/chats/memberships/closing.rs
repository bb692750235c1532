//! The groups whose members the partition's leader is removing. A new leader continues with them.

use std::collections::BTreeMap;

use bytes::Bytes;
use magpie_codec::TopicFilter;

use super::TopicMemberships;
use crate::partition::restore::split::Children;
use crate::partition::{Changed, table};
use crate::wire::{Wire as _, finish, read, read_position};
use crate::{DecodeError, Position};

/// The most groups that close at a time. Others must retry. All replicas must use the same value.
const CLOSING_MAX: usize = 1024;

/// Maps each filter to the last position at which a membership that must end has begun.
#[derive(Debug, Default)]
pub(super) struct Closing(BTreeMap<String, Position>);

impl TopicMemberships {
    /// The filters that are being closed, each with the `upto` of its latest [record](crate::TopicMembershipRecord::Close).
    pub const fn closing(&self) -> &BTreeMap<String, Position> {
        &self.closing.0
    }

    /// Counts up to `limit` members of exactly this filter, after the user `after`. Also returns the last of them.
    pub fn count_members(&self, filter: &str, after: &str, limit: usize) -> (usize, String) {
        let members = self.users.with_filter(filter, after).take(limit);
        let last = members.zip(1..).last();
        last.map(|((user, _), count)| (count, user.name.to_string()))
            .unwrap_or_default()
    }

    /// Returns false if too many groups are closing.
    pub(super) fn close(
        &mut self,
        filter: &TopicFilter,
        (upto, is_pending): (Position, bool),
        changed: &mut Changed,
    ) -> bool {
        let (filter, closing) = (filter.as_str(), &mut self.closing.0);
        let known = closing.get(filter).copied();
        if !is_pending && known == Some(upto) {
            closing.remove(filter);
        } else if !is_pending
            || self.users.with_filter(filter, "").next().is_none() && known.is_none()
        {
            return true;
        } else if known.is_none() && closing.len() >= CLOSING_MAX {
            return false;
        } else {
            closing.insert(filter.to_owned(), known.map_or(upto, |it| it.max(upto)));
        }
        changed.insert(key(filter));
        true
    }
}

impl Closing {
    pub(super) fn split(&self, children: &mut Children<'_>) {
        for (_, child) in children.iter_mut() {
            child.topic_memberships.closing.0.clone_from(&self.0);
        }
    }

    pub(super) fn keys(&self) -> impl Iterator<Item = Vec<u8>> {
        self.0.keys().map(|it| key(it))
    }

    pub(super) fn value(&self, key: &[u8]) -> Option<Vec<u8>> {
        let filter: TopicFilter = read(&mut Bytes::copy_from_slice(key), "filter").ok()?;
        Some(self.0.get(filter.as_str())?.to_row())
    }

    pub(super) fn load(&mut self, mut key: Bytes, mut value: Bytes) -> Result<(), DecodeError> {
        let filter: TopicFilter = read(&mut key, "filter")?;
        self.0
            .insert(filter.to_string(), read_position(&mut value)?);
        finish(&value, "closing group")
    }
}

fn key(filter: &str) -> Vec<u8> {
    let mut key = vec![table::CLOSING_GROUP];
    crate::wire::put_text(&mut key, filter);
    key
}
