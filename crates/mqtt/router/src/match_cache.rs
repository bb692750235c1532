//! What a task found for the topics it meets again and again.

use std::sync::Arc;

use foldhash::fast::RandomState;
use hashbrown::HashMap;

/// The halves also rotate after this many generations. An outdated entry is noticed only when it is
/// used, and until then it keeps alive what the table has removed.
const GENERATIONS_MAX: u64 = 256;

/// Topic or filter -> what was found for it in a table, until a change of the table concerns it.
///
/// Bounded in entries and bytes. There are two halves, a young and an old one; what is asked for is in the young half or
/// moves there, and when the young half is full, the old one is dropped and the young one becomes it. So a burst of
/// topics that come once passes through, and what is in use stays. An unused cache owns no memory.
#[derive(Debug)]
pub struct MatchCache<T> {
    young: Half<T>,
    old: Half<T>,
    /// The generation at which age last rotated the halves.
    aged_at: u64,
    limits: CacheLimits,
}

/// How much a [`MatchCache`] keeps.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct CacheLimits {
    /// Topics. Default 1024.
    pub entries_max: usize,
    /// Bytes of topics, values as their makers weigh them, and [`ENTRY_BYTES`] for each. Default 256 KiB. What weighs more
    /// than half of it is not kept.
    pub bytes_max: usize,
}

/// The memory overhead of an entry, excluding its topic and value.
pub const ENTRY_BYTES: usize = 64;

#[derive(Debug)]
struct Half<T> {
    entries: HashMap<Box<str>, CachedMatch<T>, RandomState>,
    bytes: usize,
}

#[derive(Debug)]
struct CachedMatch<T> {
    found: Arc<T>,
    /// The last generation at which `found` is known to be correct.
    generation: u64,
    bytes: usize,
}

impl<T> MatchCache<T> {
    /// An empty cache.
    pub fn new(limits: CacheLimits) -> Self {
        Self {
            young: Half::default(),
            old: Half::default(),
            aged_at: 0,
            limits,
        }
    }

    /// Returns the cached value for a topic at this `generation` of the table, or else calls `find`. `find` also returns the number of bytes that the
    /// value owns. A value of an earlier generation is kept unless the topic `has_changed_since`.
    pub fn get_or_find(
        &mut self,
        topic: &str,
        generation: u64,
        has_changed_since: impl Fn(u64) -> bool,
        find: impl FnOnce() -> (T, usize),
    ) -> Arc<T> {
        if generation.wrapping_sub(self.aged_at) >= GENERATIONS_MAX {
            self.age(generation);
        }
        let renew = |cached: &mut CachedMatch<T>| {
            let since = std::mem::replace(&mut cached.generation, generation);
            (since == generation || !has_changed_since(since)).then(|| Arc::clone(&cached.found))
        };
        if let Some(cached) = self.young.entries.get_mut(topic) {
            if let Some(found) = renew(cached) {
                return found;
            }
            self.young.take(topic);
        } else if let Some((topic, mut cached)) = self.old.take(topic)
            && let Some(found) = renew(&mut cached)
        {
            self.keep(topic, cached);
            return found;
        }
        let (found, bytes) = find();
        let found = Arc::new(found);
        let cached = CachedMatch {
            found: Arc::clone(&found),
            generation,
            bytes: bytes.saturating_add(topic.len() + ENTRY_BYTES),
        };
        if cached.bytes <= self.limits.bytes_max / 2 {
            self.keep(topic.into(), cached);
        }
        found
    }

    /// Forgets everything and gives the memory back.
    pub fn clear(&mut self) {
        self.young = Half::default();
        self.old = Half::default();
    }

    /// Topics in the cache.
    pub fn len(&self) -> usize {
        self.young.entries.len() + self.old.entries.len()
    }

    /// Whether nothing is in the cache.
    pub fn is_empty(&self) -> bool {
        self.len() == 0
    }

    /// The weight of all that is in the cache, as [`CacheLimits::bytes_max`] counts it.
    pub const fn bytes(&self) -> usize {
        self.young.bytes + self.old.bytes
    }

    #[cold]
    fn age(&mut self, generation: u64) {
        self.old = std::mem::take(&mut self.young);
        self.aged_at = generation;
    }

    /// Puts what is not in the young half into it.
    fn keep(&mut self, topic: Box<str>, cached: CachedMatch<T>) {
        let CacheLimits {
            entries_max,
            bytes_max,
        } = self.limits;
        debug_assert!(
            !self.young.entries.contains_key(&topic),
            "a topic is weighed once"
        );
        debug_assert!(cached.bytes <= bytes_max / 2, "an entry fits into a half");
        if self.young.entries.len() + 1 > entries_max / 2
            || self.young.bytes + cached.bytes > bytes_max / 2
        {
            self.old = std::mem::take(&mut self.young);
        }
        if entries_max >= 2 {
            self.young.bytes += cached.bytes;
            self.young.entries.insert(topic, cached);
        }
    }
}

impl<T> Half<T> {
    fn take(&mut self, topic: &str) -> Option<(Box<str>, CachedMatch<T>)> {
        let (topic, cached) = self.entries.remove_entry(topic)?;
        self.bytes -= cached.bytes;
        debug_assert!(
            self.entries.is_empty() == (self.bytes == 0),
            "only entries have weight"
        );
        Some((topic, cached))
    }
}

impl<T> Default for Half<T> {
    fn default() -> Self {
        Self {
            entries: HashMap::default(),
            bytes: 0,
        }
    }
}

impl Default for CacheLimits {
    fn default() -> Self {
        Self {
            entries_max: 1024,
            bytes_max: 256 << 10,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn topic(number: usize) -> String {
        format!("topic/{number}")
    }

    #[test]
    fn finds_once_per_generation() {
        let mut cache = MatchCache::new(CacheLimits::default());
        let mut finds = 0;
        for generation in [1, 1, 2, 2, 1] {
            let found = cache.get_or_find(
                &topic(0),
                generation,
                |_| true,
                || {
                    finds += 1;
                    (generation, 8)
                },
            );
            assert_eq!(*found, generation);
        }
        assert_eq!(finds, 3);
    }

    #[test]
    fn changes_keep_a_used_entry_and_free_an_unused_one() {
        let mut cache = MatchCache::new(CacheLimits::default());
        let unused = cache.get_or_find("unused", 1, |_| false, || (1, 0));
        for generation in 1..=2 * GENERATIONS_MAX {
            let used = cache.get_or_find("used", generation, |_| false, || (generation, 0));
            assert_eq!(*used, 1);
        }
        assert_eq!(Arc::strong_count(&unused), 1);
        let old = cache.get_or_find("used", 3 * GENERATIONS_MAX, |_| true, || (2, 0));
        assert_eq!((*old, cache.len()), (2, 1));
    }

    #[test]
    fn stays_within_its_limits() {
        let limits = CacheLimits {
            entries_max: 100,
            bytes_max: 10_000,
        };
        let mut cache = MatchCache::new(limits);
        for number in 0..1000 {
            cache.get_or_find(&topic(number), 1, |_| true, || (number, number % 300));
            assert!(cache.len() <= limits.entries_max && cache.bytes() <= limits.bytes_max);
            // Asked for again and again, it stays.
            cache.get_or_find(
                &topic(0),
                1,
                |_| true,
                || {
                    assert_eq!(number, 0);
                    (0, 0)
                },
            );
        }
        let weight = cache.bytes();
        cache.get_or_find(&topic(5000), 1, |_| true, || (0, 6000));
        assert_eq!(cache.bytes(), weight, "too heavy to be kept");
        cache.clear();
        assert_eq!((cache.len(), cache.bytes()), (0, 0));
    }

    #[test]
    fn may_be_turned_off() {
        let limits = CacheLimits {
            entries_max: 0,
            bytes_max: 0,
        };
        let mut cache = MatchCache::new(limits);
        assert_eq!(*cache.get_or_find(&topic(0), 1, |_| true, || (7, 0)), 7);
        assert!(cache.is_empty());
    }
}
