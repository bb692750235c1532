//! The copy-on-write table of revocations, by the digests of their user names.
//!
//! Every logout changes it while a snapshot shares it. So each shard holds buckets, and not the
//! entries themselves: in a full table, a change copies about 500 pointers and 15 entries.

use std::sync::Arc;

use sha2::{Digest as _, Sha256};

use super::Revocation;
use crate::name::NAME_BYTES_MAX;
use crate::shards::Shards;
use crate::{Key, KeyHash};

/// Begins the key of a row without a name. No user name contains this character.
const DIGEST_PREFIX: char = '\0';

/// The SHA-256 of a user name.
pub(super) type Digest = [u8; 32];

#[derive(Debug, Clone, Default)]
pub(crate) struct Revocations {
    /// By the first two bytes of the digest.
    buckets: Shards<[u8; 2], Arc<Vec<Entry>>>,
    pub(super) len: usize,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Entry {
    pub(super) digest: Digest,
    /// With the name, a node finds the user's connections without a pass over all of them.
    pub(super) name: Option<Arc<str>>,
    pub(super) revocation: Revocation,
}

impl Revocations {
    pub(super) fn get(&self, digest: &Digest) -> Option<&Entry> {
        self.bucket(digest).iter().find(|it| it.digest == *digest)
    }

    /// The table must have no entry with the same digest.
    pub(super) fn insert(&mut self, entry: Entry) {
        debug_assert!(self.get(&entry.digest).is_none());
        let prefix = prefix_of(&entry.digest);
        let entries = [self.bucket(&entry.digest), &[entry]].concat();
        self.buckets.insert(prefix, Arc::new(entries));
        self.len += 1;
    }

    pub(super) fn remove(&mut self, digest: &Digest) -> Option<Entry> {
        let bucket = self.bucket(digest);
        let at = bucket.iter().position(|it| it.digest == *digest)?;
        let mut entries = bucket.to_vec();
        let removed = entries.swap_remove(at);
        if entries.is_empty() {
            self.buckets.remove(&prefix_of(digest));
        } else {
            self.buckets.insert(prefix_of(digest), Arc::new(entries));
        }
        self.len -= 1;
        Some(removed)
    }

    /// The entries whose revocation `older` lacks. Buckets that both share are skipped.
    pub(super) fn changed_since<'a>(&'a self, older: &'a Self) -> impl Iterator<Item = &'a Entry> {
        let prefixes = self.buckets.changed_since(&older.buckets);
        let buckets = prefixes.filter_map(|it| self.buckets.get(it));
        let entries = buckets.flat_map(|it| it.iter());
        entries.filter(|it| older.get(&it.digest).map(|old| old.revocation) != Some(it.revocation))
    }

    /// The keys of all rows, in arbitrary order.
    pub(crate) fn keys(&self) -> impl Iterator<Item = Key> {
        let entries = self.buckets.iter().flat_map(|(_, it)| it.iter());
        entries.map(Entry::key)
    }

    /// The value of a row. An entry is stored either under its name or under its digest.
    pub(crate) fn row(&self, key: &str) -> Option<&Revocation> {
        let entry = self.get(&digest_of_key(key)?)?;
        (entry.name.is_none() == key.starts_with(DIGEST_PREFIX)).then_some(&entry.revocation)
    }

    fn bucket(&self, digest: &Digest) -> &[Entry] {
        let bucket = self.buckets.get(&prefix_of(digest));
        bucket.map_or(&[], |it| it.as_slice())
    }
}

impl Entry {
    /// A long name is left out, so that the table stays small.
    pub(super) fn new(user: &str, revocation: Revocation) -> Self {
        Self {
            digest: digest_of(user),
            name: (user.len() <= NAME_BYTES_MAX).then(|| user.into()),
            revocation,
        }
    }

    pub(super) fn of_row(key: &str, revocation: Revocation) -> Option<Self> {
        Some(Self {
            digest: digest_of_key(key)?,
            name: (!key.starts_with(DIGEST_PREFIX)).then(|| key.into()),
            revocation,
        })
    }

    pub(super) fn key(&self) -> Key {
        Key::Revocation(match &self.name {
            Some(name) => name.to_string(),
            None => format!("{DIGEST_PREFIX}{}", KeyHash(self.digest)),
        })
    }
}

pub(super) fn digest_of(user: &str) -> Digest {
    Sha256::digest(user.as_bytes()).into()
}

fn digest_of_key(key: &str) -> Option<Digest> {
    match key.strip_prefix(DIGEST_PREFIX) {
        Some(digits) => digits.parse().ok().map(|KeyHash(digest)| digest),
        None => Some(digest_of(key)),
    }
}

const fn prefix_of(digest: &Digest) -> [u8; 2] {
    [digest[0], digest[1]]
}
