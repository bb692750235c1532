//! A bounded table for limits per address, user or client.

use std::collections::HashMap;
use std::hash::Hash;

/// A map in two generations of up to `KEYS_MAX` keys: when the newer is full, the older is dropped.
/// So a mass of keys that come once displaces only those that were not used meanwhile.
#[derive(Debug)]
pub(super) struct RecentMap<K, V, const KEYS_MAX: usize> {
    newer: HashMap<K, V>,
    older: HashMap<K, V>,
}

impl<K: Hash + Eq, V, const KEYS_MAX: usize> RecentMap<K, V, KEYS_MAX> {
    /// The value of `key`, which moves to the newer generation. An unknown key gets a `new` one.
    pub(super) fn of(&mut self, key: K, new: impl FnOnce() -> V) -> &mut V {
        if self.newer.len() >= KEYS_MAX && !self.newer.contains_key(&key) {
            self.older = std::mem::take(&mut self.newer);
        }
        let entry = self.newer.entry(key);
        entry.or_insert_with_key(|key| self.older.remove(key).unwrap_or_else(new))
    }

    #[cfg(test)]
    pub(super) fn largest_generation(&self) -> usize {
        self.newer.len().max(self.older.len())
    }
}

impl<K, V, const KEYS_MAX: usize> Default for RecentMap<K, V, KEYS_MAX> {
    fn default() -> Self {
        Self {
            newer: HashMap::new(),
            older: HashMap::new(),
        }
    }
}
