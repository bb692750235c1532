//! For each user of this partition, the partitions that have persistent sessions of the user. The set may be too large, but never too small.
//!
//! A user is known by a [digest](UserDigest), so an entry that is left over keeps no name after an erasure.

use std::collections::BTreeMap;

use bytes::Bytes;
use smallvec::SmallVec;

use crate::partition::{Changed, table};
use crate::wire::{Wire, finish, put_list, read_array};
use crate::{DecodeError, PartitionId, Position, UserDigest};

#[derive(Debug, Default)]
pub(super) struct SessionPartitions {
    /// Ordered by partition, each with the position in that partition's log at which it is last known to have had a session.
    by_user: BTreeMap<UserDigest, SmallVec<[(PartitionId, Position); 1]>>,
}

impl SessionPartitions {
    pub(super) fn user_count(&self) -> usize {
        self.by_user.len()
    }

    pub(super) fn of(&self, user: &str) -> impl Iterator<Item = PartitionId> + use<'_> {
        let found = (!self.by_user.is_empty()).then(|| self.by_user.get(&UserDigest::of(user)));
        found
            .flatten()
            .into_iter()
            .flatten()
            .map(|(partition, _)| *partition)
    }

    pub(super) fn insert(
        &mut self,
        user: UserDigest,
        partition: PartitionId,
        at: Position,
        changed: &mut Changed,
    ) {
        let places = self.by_user.entry(user).or_default();
        match places.binary_search_by_key(&partition, |it| it.0) {
            Ok(known) => places[known].1 = places[known].1.max(at),
            Err(new) => places.insert(new, (partition, at)),
        }
        changed.insert(key(&user));
    }

    /// Removes a partition that had no session at the position `at`, unless it has had one since.
    pub(super) fn remove(
        &mut self,
        user: UserDigest,
        partition: PartitionId,
        at: Position,
        changed: &mut Changed,
    ) {
        if let Some(places) = self.by_user.get_mut(&user) {
            places.retain(|it| it.0 != partition || it.1 > at);
            if places.is_empty() {
                self.by_user.remove(&user);
            }
            changed.insert(key(&user));
        }
    }

    /// The keys of the users for whose checksum `is_wanted` is true.
    pub(super) fn keys(&self, is_wanted: impl Fn(u32) -> bool) -> impl Iterator<Item = Vec<u8>> {
        let checksum =
            |UserDigest([a, b, c, d, ..]): &UserDigest| u32::from_le_bytes([*a, *b, *c, *d]);
        self.by_user
            .keys()
            .filter(move |it| is_wanted(checksum(it)))
            .map(key)
    }

    pub(super) fn value(&self, key: &[u8]) -> Option<Vec<u8>> {
        let mut out = Vec::new();
        put_list(
            &mut out,
            self.by_user.get(&UserDigest(key.try_into().ok()?))?,
        );
        Some(out)
    }

    pub(super) fn load(&mut self, mut key: Bytes, mut value: Bytes) -> Result<(), DecodeError> {
        let user = UserDigest(read_array(&mut key, "user digest")?);
        let places = Vec::read(&mut value, "partitions of sessions")?;
        self.by_user.insert(user, places.into_iter().collect());
        finish(&value, "partitions of sessions")
    }
}

fn key(user: &UserDigest) -> Vec<u8> {
    [&[table::SESSION_PARTITIONS], &user.0[..]].concat()
}
