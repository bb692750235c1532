//! A copy-on-write map that is split into shards. A clone shares them, so cloning is cheap and a change copies only one shard.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BinaryHeap};
use std::hash::{BuildHasher, Hash};
use std::ops::Bound;
use std::sync::Arc;

use foldhash::fast::FixedState;

/// With a million entries, each shard has a few thousand.
const SHARDS: usize = 256;

/// A map for many entries. The assignment of entries to shards is internal, and is never stored.
#[derive(Debug, Clone)]
pub(crate) struct Shards<K, V> {
    shards: Arc<[Arc<BTreeMap<K, V>>]>,
    len: usize,
}

impl<K: Ord + Hash + Clone, V: Clone> Shards<K, V> {
    pub(crate) const fn len(&self) -> usize {
        self.len
    }

    pub(crate) fn get<Q: Ord + Hash + ?Sized>(&self, key: &Q) -> Option<&V>
    where
        K: std::borrow::Borrow<Q>,
    {
        self.shards[shard_of(key)].get(key)
    }

    pub(crate) fn insert(&mut self, key: K, value: V) -> Option<V> {
        let before = self.shard_mut(shard_of(&key)).insert(key, value);
        self.len += usize::from(before.is_none());
        before
    }

    pub(crate) fn remove<Q: Ord + Hash + ?Sized>(&mut self, key: &Q) -> Option<V>
    where
        K: std::borrow::Borrow<Q>,
    {
        // Do not copy a shard for a key that is absent.
        self.get(key)?;
        let removed = self.shard_mut(shard_of(key)).remove(key);
        self.len -= usize::from(removed.is_some());
        removed
    }

    /// Iterates in arbitrary order.
    pub(crate) fn iter(&self) -> impl Iterator<Item = (&K, &V)> {
        self.shards.iter().flat_map(|shard| shard.iter())
    }

    /// Whether neither map has changed since one was cloned from the other.
    pub(crate) fn is_clone_of(&self, other: &Self) -> bool {
        Arc::ptr_eq(&self.shards, &other.shards)
    }

    /// The keys that `older` lacks, or has with another value. Shards that both share are skipped.
    pub(crate) fn changed_since<'a>(&'a self, older: &'a Self) -> impl Iterator<Item = &'a K>
    where
        V: PartialEq,
    {
        let pairs = self.shards.iter().zip(older.shards.iter());
        let copied = pairs.filter(|(new, old)| !Arc::ptr_eq(new, old));
        copied.flat_map(|(new, old)| {
            let changed = new
                .iter()
                .filter(|(key, value)| old.get(*key) != Some(*value));
            changed.map(|(key, _)| key)
        })
    }

    /// Returns up to `limit` entries that follow `after`, in key order.
    pub(crate) fn page(&self, after: Option<&K>, limit: usize) -> Vec<(&K, &V)> {
        let from = after.map_or(Bound::Unbounded, Bound::Excluded);
        // Each shard is sorted, so the merge compares only their next keys.
        let mut pieces: Vec<_> = self
            .shards
            .iter()
            .map(|shard| BTreeMap::range(&**shard, (from, Bound::Unbounded)).peekable())
            .collect();
        let firsts = pieces.iter_mut().enumerate();
        let mut next: BinaryHeap<Reverse<(&K, usize)>> = firsts
            .filter_map(|(at, piece)| piece.peek().map(|(key, _)| Reverse((*key, at))))
            .collect();
        let mut page = Vec::new();
        while page.len() < limit
            && let Some(Reverse((_, at))) = next.pop()
        {
            page.extend(pieces[at].next());
            next.extend(pieces[at].peek().map(|(key, _)| Reverse((*key, at))));
        }
        page
    }

    fn shard_mut(&mut self, at: usize) -> &mut BTreeMap<K, V> {
        Arc::make_mut(&mut Arc::make_mut(&mut self.shards)[at])
    }
}

impl<K, V> Default for Shards<K, V> {
    fn default() -> Self {
        Self {
            shards: (0..SHARDS).map(|_| Arc::default()).collect(),
            len: 0,
        }
    }
}

fn shard_of(key: &(impl Hash + ?Sized)) -> usize {
    let hash = FixedState::with_seed(0).hash_one(key);
    usize::try_from(hash >> 56).expect("eight bits fit") % SHARDS
}
