//! The topic memberships of the users whose names hash to this partition. Since data format 4.
//!
//! A change takes effect here first, and the outbox carries it to the user's sessions in all partitions. The user stays *unconfirmed* until
//! the leader has seen those batches committed and every node has updated its connections. A *revision* is the position of a change.

mod markers;

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::ops::Bound::{Excluded, Included, Unbounded};
use std::sync::Arc;

use bytes::{BufMut, Bytes, BytesMut};
use magpie_codec::{Text, TopicFilter};

use super::answer::Outcome;
use super::split::Children;
use super::{Changed, PartitionState, table};
use crate::record::{put_terms, read_position, read_terms};
use crate::wire::{finish, put_text, read_filter, read_text};
use crate::{
    DecodeError, Marker, MembershipChange, MembershipLimits, MembershipOptions, MembershipStart,
    NodeIncarnation, Position, Record, TopicMembership, TopicMembershipRecord,
};

/// The most unconfirmed users. Further changes must be retried. All replicas must use the same value.
const UNCONFIRMED_MAX: usize = 8192;
/// The most start positions that a user's memberships add to a session, whose row must fit into a message between nodes. A filter with a
/// wildcard has one per partition. All replicas must use the same value.
const POSITIONS_MAX: u64 = 1_000_000;

/// A user name and a filter, in either order. Each text is allocated once.
type Pair = (Arc<str>, Arc<str>);

/// All of a membership but its names.
type Terms = (MembershipOptions, MembershipStart, Marker);

#[derive(Debug, Default)]
pub(super) struct TopicMemberships {
    by_user: BTreeMap<Pair, Terms>,
    by_filter: BTreeSet<Pair>,
    /// The number of memberships of each user.
    counts: HashMap<Arc<str>, u32, foldhash::fast::RandomState>,
    /// The revision of each unconfirmed user's newest change.
    unconfirmed: BTreeMap<Text, Position>,
    /// The revision of the newest change.
    revision: Position,
    /// All changes up to this revision are in effect everywhere.
    confirmed: Position,
}

/// Why a change was not applied.
enum Rejection {
    UserLimit,
    PartitionLimit,
    Retry,
}

impl PartitionState {
    /// The number of topic memberships.
    #[must_use]
    pub fn topic_membership_count(&self) -> usize {
        self.topic_memberships.by_user.len()
    }

    /// Lists up to `limit` memberships of a user, ordered by filter, after the filter `after`.
    #[must_use]
    pub fn memberships_of_user(
        &self,
        user: &str,
        after: &str,
        limit: usize,
    ) -> Vec<TopicMembership> {
        let by_user = &self.topic_memberships.by_user;
        let found = by_user.range((Excluded(pair(user, after)), Unbounded));
        let found = found.take_while(|((of, _), _)| **of == *user);
        found.take(limit).map(membership).collect()
    }

    /// Lists up to `limit` memberships of exactly this filter, ordered by user, after the user `after`.
    #[must_use]
    pub fn memberships_of_filter(
        &self,
        filter: &str,
        after: &str,
        limit: usize,
    ) -> Vec<TopicMembership> {
        let TopicMemberships {
            by_user, by_filter, ..
        } = &self.topic_memberships;
        let found = by_filter.range((Excluded(pair(filter, after)), Unbounded));
        let found = found.take_while(|(of, _)| **of == *filter).take(limit);
        let keys = found.map(|(filter, user)| (Arc::clone(user), Arc::clone(filter)));
        let entries = keys.filter_map(|key| by_user.get_key_value(&key));
        entries.map(membership).collect()
    }

    /// The revision of the newest change of a topic membership.
    #[must_use]
    pub const fn membership_revision(&self) -> Position {
        self.topic_memberships.revision
    }

    /// The revision up to which all changes are in effect on every session and connection.
    #[must_use]
    pub const fn confirmed_membership_revision(&self) -> Position {
        self.topic_memberships.confirmed
    }

    /// The users with changes above the [confirmed revision](Self::confirmed_membership_revision).
    pub fn unconfirmed_users(&self) -> impl ExactSizeIterator<Item = &Text> {
        self.topic_memberships.unconfirmed.keys()
    }

    pub(super) fn apply_membership_record(
        &mut self,
        position: Position,
        stream: NodeIncarnation,
        record: TopicMembershipRecord,
        outcome: &mut Outcome,
    ) {
        let ordinal = position.ordinal();
        match record {
            TopicMembershipRecord::Change {
                change,
                start,
                based_on,
                limits,
            } => match self.change_membership(position, change, start, based_on, limits) {
                Ok(true) => {}
                Ok(false) => outcome.duplicates.push(ordinal),
                Err(Rejection::UserLimit) => outcome.refused.push(ordinal),
                Err(Rejection::PartitionLimit) => outcome.full.push(ordinal),
                Err(Rejection::Retry) => outcome.conflicting.push(ordinal),
            },
            TopicMembershipRecord::Changed {
                change,
                start,
                revision,
            } if stream.is_outbox() => {
                let (sessions, changed) = (&mut self.sessions, &mut self.changed);
                sessions.membership_changed(&change, &start.since, revision, changed);
            }
            TopicMembershipRecord::Changed { .. } => {}
            TopicMembershipRecord::Mark {
                user,
                chat,
                read,
                muted_until_ms,
            } => match self.mark(&user, chat.as_str(), read, muted_until_ms) {
                Some(true) => {}
                Some(false) => outcome.duplicates.push(ordinal),
                None => outcome.refused.push(ordinal),
            },
            TopicMembershipRecord::Started {
                client,
                epoch,
                revision,
                subscriptions,
            } => {
                let (sessions, changed) = (&mut self.sessions, &mut self.changed);
                let started =
                    sessions.memberships_started(&client, epoch, revision, &subscriptions, changed);
                outcome.refused.extend(started.is_err().then_some(ordinal));
            }
            TopicMembershipRecord::Synchronize {
                client,
                epoch,
                revision,
                memberships,
                covered,
                since,
            } => match self.sessions.synchronizable(&client, epoch, revision) {
                Ok(Some(number)) => {
                    let (sessions, changed) = (&mut self.sessions, &mut self.changed);
                    sessions.synchronize(number, &memberships, &covered, &since, changed);
                }
                Ok(None) => outcome.conflicting.push(ordinal),
                Err(_) => outcome.refused.push(ordinal),
            },
        }
    }

    /// Returns whether the membership changed. A request that changes nothing still goes to the sessions, and is confirmed like any other:
    /// it may be the retry of one that is not confirmed yet.
    fn change_membership(
        &mut self,
        revision: Position,
        change: MembershipChange,
        start: MembershipStart,
        based_on: u64,
        limits: MembershipLimits,
    ) -> Result<bool, Rejection> {
        let mut record = BytesMut::new();
        Record::TopicMembership(Box::new(TopicMembershipRecord::Changed {
            change: change.clone(),
            start: start.clone(),
            revision,
        }))
        .encode(&mut record);
        let table = &mut self.topic_memberships;
        // This record may be left from a request that timed out, and must not undo a later change, confirmed or not. If its caller is still
        // waiting, it proposes the change again. The records of one entry come from one node, in order.
        let unconfirmed = table.unconfirmed.get(&change.user);
        let earlier = unconfirmed.filter(|it| it.index() < revision.index());
        let newest = earlier.copied().unwrap_or(table.confirmed);
        let is_overtaken = newest > Position::end_of(based_on);
        // Half of the outbox is reserved for wills and session ends.
        let is_busy = table.unconfirmed.len() >= UNCONFIRMED_MAX
            || self.outbox.bytes_with_open() > self.limits.outbox_bytes_max / 2;
        if is_overtaken || is_busy {
            return Err(Rejection::Retry);
        }
        let (user, filter) = (change.user.as_str(), change.filter.as_str());
        let is_changed = match change.options {
            Some(options) => table.set(user, filter, options, start, limits)?,
            None => table.remove(user, filter),
        };
        table.unconfirmed.insert(change.user.compact(), revision);
        table.revision = revision;
        self.changed.extend(is_changed.then(|| key(user, filter)));
        self.changed.insert(unconfirmed_key(user));
        self.changed.insert(unconfirmed_key(""));
        self.send(&record);
        Ok(is_changed)
    }
}

impl TopicMemberships {
    pub(super) fn all(&self) -> impl Iterator<Item = TopicMembership> + '_ {
        self.by_user.iter().map(membership)
    }

    /// Gives each user's memberships to the user's new partition.
    pub(super) fn split(&self, children: &mut Children<'_>) {
        // Every field is named, so that a new one needs a decision.
        let Self {
            by_user,
            unconfirmed,
            revision,
            confirmed,
            // These are derived.
            by_filter: _,
            counts: _,
        } = self;
        for mut it in by_user.iter().map(membership) {
            it.start.since = children.split.positions(&it.filter, &it.start.since);
            let child = &mut children.of(&it.user).topic_memberships;
            child.insert(
                &it.user,
                it.filter.as_str(),
                (it.options, it.start, it.marker),
            );
        }
        for (user, revision) in unconfirmed {
            let child = &mut children.of(user).topic_memberships;
            child.unconfirmed.insert(user.clone(), *revision);
        }
        for (_, child) in children.iter_mut() {
            let child = &mut child.topic_memberships;
            (child.revision, child.confirmed) = (*revision, *confirmed);
        }
    }

    pub(super) fn contains(&self, user: &str, filter: &str) -> bool {
        self.by_user.contains_key(&pair(user, filter))
    }

    fn set(
        &mut self,
        user: &str,
        filter: &str,
        options: MembershipOptions,
        start: MembershipStart,
        limits: MembershipLimits,
    ) -> Result<bool, Rejection> {
        if let Some((known, ..)) = self.by_user.get_mut(&pair(user, filter)) {
            return Ok(std::mem::replace(known, options) != options);
        }
        let count = u64::from(self.counts.get(user).copied().unwrap_or_default());
        if count >= limits.user_max || count * start.since.len() as u64 >= POSITIONS_MAX {
            return Err(Rejection::UserLimit);
        }
        if self.by_user.len() as u64 >= limits.partition_max {
            return Err(Rejection::PartitionLimit);
        }
        self.insert(user, filter, (options, start, Marker::default()));
        Ok(true)
    }

    fn insert(&mut self, user: &str, filter: &str, terms: Terms) {
        let count = self.counts.entry(user.into());
        let user = Arc::clone(count.key());
        *count.or_default() += 1;
        let from = pair(filter, "");
        let filter = match self.by_filter.range((Included(&from), Unbounded)).next() {
            Some((known, _)) if *known == from.0 => Arc::clone(known),
            _ => from.0,
        };
        self.by_filter
            .insert((Arc::clone(&filter), Arc::clone(&user)));
        self.by_user.insert((user, filter), terms);
    }

    fn remove(&mut self, user: &str, filter: &str) -> bool {
        let Some(((user, filter), _)) = self.by_user.remove_entry(&pair(user, filter)) else {
            return false;
        };
        match self.counts.get_mut(&user) {
            Some(count) if *count > 1 => *count -= 1,
            _ => drop(self.counts.remove(&user)),
        }
        self.by_filter.remove(&(filter, user))
    }

    /// Removes all memberships of some users, for a restore.
    pub(super) fn erase_users(&mut self, is_erased: impl Fn(&str) -> bool) {
        let erased = self.by_user.keys().filter(|(user, _)| is_erased(user));
        for (user, filter) in Vec::from_iter(erased.cloned()) {
            self.remove(&user, &filter);
        }
    }

    pub(super) fn confirm(&mut self, upto: Position, changed: &mut Changed) {
        self.confirmed = self.confirmed.max(upto.min(self.revision));
        changed.insert(unconfirmed_key(""));
        self.unconfirmed.retain(|user, revision| {
            if *revision <= upto {
                changed.insert(unconfirmed_key(user));
            }
            *revision > upto
        });
    }

    pub(super) fn keys(&self) -> impl Iterator<Item = Vec<u8>> + '_ {
        let memberships = self.by_user.keys().map(|(user, filter)| key(user, filter));
        let unconfirmed = self.unconfirmed.keys().map(|user| unconfirmed_key(user));
        let revisions = (self.revision > Position::START).then(|| unconfirmed_key(""));
        memberships.chain(unconfirmed).chain(revisions)
    }

    pub(super) fn value(&self, key: &[u8]) -> Option<Vec<u8>> {
        let (user, filter) = read_key(Bytes::copy_from_slice(key)).ok()?;
        let (options, start, marker) = self.by_user.get(&pair(&user, filter.as_str()))?;
        let mut out = Vec::new();
        put_terms(&mut out, *options, start, *marker);
        Some(out)
    }

    pub(super) fn load(&mut self, key: Bytes, mut value: Bytes) -> Result<(), DecodeError> {
        let (user, filter) = read_key(key)?;
        self.insert(&user, filter.as_str(), read_terms(&mut value)?);
        finish(&value, "membership")
    }

    /// The row without a user name holds the partition's two revisions.
    pub(super) fn unconfirmed_value(&self, key: &[u8]) -> Option<Vec<u8>> {
        let revisions = match std::str::from_utf8(key).ok()? {
            "" if self.revision > Position::START => vec![self.revision, self.confirmed],
            user => vec![*self.unconfirmed.get(user)?],
        };
        Some(revisions.iter().flat_map(|it| it.0.to_le_bytes()).collect())
    }

    pub(super) fn load_unconfirmed(
        &mut self,
        key: Bytes,
        mut value: Bytes,
    ) -> Result<(), DecodeError> {
        let revision = read_position(&mut value)?;
        if key.is_empty() {
            (self.revision, self.confirmed) = (revision, read_position(&mut value)?);
        } else {
            let user = Text::try_from(key)
                .map_err(|_| DecodeError::new("user name", "not an MQTT string"))?;
            self.unconfirmed.insert(user.compact(), revision);
        }
        finish(&value, "membership revision")
    }
}

fn pair(first: &str, second: &str) -> Pair {
    (first.into(), second.into())
}

fn membership(((user, filter), (options, start, marker)): (&Pair, &Terms)) -> TopicMembership {
    TopicMembership {
        user: Text::try_from(&**user).expect("it was a user name"),
        filter: TopicFilter::try_from(&**filter).expect("it was a topic filter"),
        options: *options,
        start: start.clone(),
        marker: *marker,
    }
}

fn key(user: &str, filter: &str) -> Vec<u8> {
    let mut key = Vec::with_capacity(5 + user.len() + filter.len());
    key.put_u8(table::TOPIC_MEMBERSHIP);
    put_text(&mut key, user);
    put_text(&mut key, filter);
    key
}

fn read_key(mut key: Bytes) -> Result<(Text, TopicFilter), DecodeError> {
    let user = read_text(&mut key, "user name")?;
    Ok((user, read_filter(&mut key, "topic filter")?))
}

fn unconfirmed_key(user: &str) -> Vec<u8> {
    [&[table::UNCONFIRMED_USER], user.as_bytes()].concat()
}
