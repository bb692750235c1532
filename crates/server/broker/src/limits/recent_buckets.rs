//! A bounded table of token buckets, for rates per address or per user.

use std::collections::HashMap;
use std::hash::Hash;
use std::time::Instant;

use super::token_bucket::TokenBucket;

/// The most keys in each of the table's two generations.
pub(super) const KEYS_MAX: usize = 16 * 1024;

/// A token bucket per key, in two generations: when the newer is full, the older is dropped.
#[derive(Debug)]
pub(super) struct RecentBuckets<K> {
    newer: HashMap<K, TokenBucket>,
    older: HashMap<K, TokenBucket>,
}

impl<K: Hash + Eq> RecentBuckets<K> {
    /// The bucket of `key`. An unknown key gets a full one with the rate `per_s`.
    pub(super) fn of(&mut self, key: K, per_s: u64, now: Instant) -> &mut TokenBucket {
        if self.newer.len() >= KEYS_MAX && !self.newer.contains_key(&key) {
            self.older = std::mem::take(&mut self.newer);
        }
        self.newer.entry(key).or_insert_with_key(|key| {
            let known = self.older.remove(key);
            known.unwrap_or_else(|| TokenBucket::new(per_s, now))
        })
    }

    #[cfg(test)]
    pub(super) fn largest_generation(&self) -> usize {
        self.newer.len().max(self.older.len())
    }
}

impl<K> Default for RecentBuckets<K> {
    fn default() -> Self {
        Self {
            newer: HashMap::new(),
            older: HashMap::new(),
        }
    }
}
