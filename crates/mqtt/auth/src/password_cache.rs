//! The passwords that were verified, as fast keyed hashes in memory. Nodes exchange entries, so that the clients of a failed node need no
//! slow check elsewhere (ADR 15).
//!
//! An entry belongs to a user name *and* its stored hash. A changed password or a removed user therefore never finds an old entry.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Bound;
use std::time::{Duration, Instant};

use bytes::{Buf, BufMut, Bytes};
use hmac::{Hmac, Mac};
use magpie_access::PasswordHash;
use parking_lot::Mutex;
use sha2::{Digest, Sha256};
use subtle::ConstantTimeEq;
use tokio::sync::Notify;

use crate::proven::random;

/// The most users in the cache. Further ones are checked at each login.
const ENTRIES_MAX: usize = 200_000;
/// The most entries in one message between nodes.
const PAGE_ENTRIES: usize = 8192;
/// An encoded entry: its id, key, digest, and the milliseconds that it has left.
const ENTRY_BYTES: usize = 16 + 16 + 32 + 8;
/// A longer setting counts as this, which no process outlives.
const KEEP_MAX: Duration = Duration::from_secs(10 * 365 * 24 * 3600);

/// Identifies a user name together with its stored hash.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Id([u8; 16]);

impl Id {
    pub(crate) fn of(name: &str, hash: &PasswordHash) -> Self {
        let digest = Sha256::new()
            .chain_update((name.len() as u64).to_le_bytes())
            .chain_update(name)
            .chain_update(hash.as_str())
            .finalize();
        Self(std::array::from_fn(|at| digest[at]))
    }
}

struct Entry {
    /// Random for each entry, so nodes need not agree on a key.
    key: [u8; 16],
    digest: [u8; 32],
    until: Instant,
}

#[derive(Default)]
struct Table {
    entries: BTreeMap<Id, Entry>,
    /// The entries that this node added or extended since [`PasswordCache::take_changes`].
    changed: BTreeSet<Id>,
}

/// The verified passwords. `Debug` shows none of them.
pub struct PasswordCache {
    /// The least time for which an entry outlives its user's last connection.
    keep: Duration,
    table: Mutex<Table>,
    has_changes: Notify,
}

impl PasswordCache {
    pub(crate) fn new(keep: Duration) -> Self {
        Self {
            keep: keep.min(KEEP_MAX),
            table: Mutex::default(),
            has_changes: Notify::new(),
        }
    }

    /// How often the caller must [`renew`](Self::renew) the connected users and [`expire`](Self::expire) the others. `None` if the cache
    /// is off.
    pub fn renew_every(&self) -> Option<Duration> {
        (!self.keep.is_zero()).then(|| self.period())
    }

    fn period(&self) -> Duration {
        (self.keep / 8).max(Duration::from_millis(100))
    }

    /// The time that an entry gets at once. It has a period to spare, so that most logins change nothing.
    fn lifetime(&self) -> Duration {
        self.keep + 2 * self.period()
    }

    /// Whether this password was verified. If so, its entry is renewed.
    pub(crate) fn accepts(&self, id: Id, password: &[u8], now: Instant) -> bool {
        let table = self.table.lock();
        let entry = table.entries.get(&id).filter(|entry| entry.until > now);
        let Some((key, known)) = entry.map(|entry| (entry.key, entry.digest)) else {
            return false;
        };
        drop(table);
        let is_right = bool::from(digest(&key, password).ct_eq(&known));
        if is_right {
            self.extend(id, now);
        }
        is_right
    }

    /// Records a password that its stored hash has accepted.
    pub(crate) fn insert(&self, id: Id, password: &[u8], now: Instant) {
        let key = random();
        let entry = Entry {
            key,
            digest: digest(&key, password),
            until: now + self.lifetime(),
        };
        let mut table = self.table.lock();
        if self.has_room(&table) || table.entries.contains_key(&id) {
            table.entries.insert(id, entry);
            table.changed.insert(id);
            self.has_changes.notify_one();
        }
    }

    fn has_room(&self, table: &Table) -> bool {
        !self.keep.is_zero() && table.entries.len() < ENTRIES_MAX
    }

    /// Keeps the entry of a connected user.
    pub fn renew(&self, name: &str, hash: &PasswordHash, now: Instant) {
        self.extend(Id::of(name, hash), now);
    }

    fn extend(&self, id: Id, now: Instant) {
        let Table { entries, changed } = &mut *self.table.lock();
        if let Some(entry) = entries.get_mut(&id)
            && entry.until < now + self.keep + self.period()
        {
            entry.until = now + self.lifetime();
            changed.insert(id);
            self.has_changes.notify_one();
        }
    }

    /// Removes the expired entries.
    pub fn expire(&self, now: Instant) {
        let Table { entries, changed } = &mut *self.table.lock();
        entries.retain(|_, entry| entry.until > now);
        changed.retain(|id| entries.contains_key(id));
    }

    /// The number of entries.
    pub fn count(&self) -> usize {
        self.table.lock().entries.len()
    }

    /// Waits until there may be [changes](Self::take_changes).
    pub async fn changed(&self) {
        self.has_changes.notified().await;
    }

    /// A page of the entries that this node added or extended, for the other nodes to [`merge`](Self::merge). `None` if there are none.
    pub fn take_changes(&self, now: Instant) -> Option<Bytes> {
        let Table { entries, changed } = &mut *self.table.lock();
        let ids = std::iter::from_fn(|| changed.pop_first());
        let page = encode(ids.filter_map(|id| entries.get_key_value(&id)), now);
        (!page.is_empty()).then_some(page)
    }

    /// A page of all entries. It begins behind `after`, which is empty or a result of [`merge`](Self::merge).
    pub fn page(&self, after: &[u8], now: Instant) -> Bytes {
        let start = <[u8; 16]>::try_from(after);
        let start = start.map_or(Bound::Unbounded, |id| Bound::Excluded(Id(id)));
        let table = self.table.lock();
        encode(table.entries.range((start, Bound::Unbounded)), now)
    }

    /// Adds a page from another node, for no longer than this node would keep its own entries. Returns the start of the next page, unless
    /// this one was empty.
    pub fn merge(&self, page: &[u8], now: Instant) -> Option<Bytes> {
        let mut table = self.table.lock();
        let mut last = None;
        for mut encoded in page.chunks_exact(ENTRY_BYTES).take(PAGE_ENTRIES) {
            let (id, key, digest) = (
                Id(take(&mut encoded)),
                take(&mut encoded),
                take(&mut encoded),
            );
            let until = now + Duration::from_millis(encoded.get_u64_le()).min(self.lifetime());
            if let Some(known) = table.entries.get_mut(&id) {
                known.until = known.until.max(until);
            } else if self.has_room(&table) {
                table.entries.insert(id, Entry { key, digest, until });
            }
            last = Some(id);
        }
        last.map(|Id(id)| Bytes::copy_from_slice(&id))
    }
}

impl std::fmt::Debug for PasswordCache {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("PasswordCache").finish_non_exhaustive()
    }
}

fn digest(key: &[u8], password: &[u8]) -> [u8; 32] {
    let mac = Hmac::<Sha256>::new_from_slice(key).expect("HMAC takes keys of any length");
    mac.chain_update(password).finalize().into_bytes().into()
}

fn encode<'a>(entries: impl Iterator<Item = (&'a Id, &'a Entry)>, now: Instant) -> Bytes {
    let mut page = Vec::new();
    for (Id(id), Entry { key, digest, until }) in entries.take(PAGE_ENTRIES) {
        page.put(id.chain(&key[..]).chain(&digest[..]));
        let left = until.saturating_duration_since(now).as_millis();
        page.put_u64_le(u64::try_from(left).unwrap_or(u64::MAX));
    }
    page.into()
}

fn take<const N: usize>(encoded: &mut &[u8]) -> [u8; N] {
    std::array::from_fn(|_| encoded.get_u8())
}

#[cfg(test)]
mod tests {
    #![expect(clippy::unwrap_used, reason = "tests")]
    use super::*;

    const KEEP: Duration = Duration::from_secs(800);

    fn id(number: usize) -> Id {
        Id((number as u128).to_be_bytes())
    }

    #[test]
    fn an_entry_outlives_the_last_connection_by_the_setting_on_every_node() {
        let (own, other) = (PasswordCache::new(KEEP), PasswordCache::new(KEEP));
        let (period, mut now) = (own.renew_every().unwrap(), Instant::now());
        own.insert(id(1), b"secret", now);
        for _ in 0..100 {
            if let Some(page) = own.take_changes(now) {
                other.merge(&page, now);
            }
            // The client may disconnect, or its node may fail, just before the next renewal.
            now += period;
            assert!(other.table.lock().entries[&id(1)].until >= now + KEEP);
            own.extend(id(1), now);
        }
        for cache in [own, other] {
            let late = now + KEEP * 5 / 4;
            assert!(!cache.accepts(id(1), b"secret", late));
            cache.expire(late);
            assert_eq!((cache.count(), cache.take_changes(late)), (0, None));
        }
    }

    #[test]
    fn a_copy_accepts_only_the_verified_password_and_is_not_sent_on() {
        let (own, other, now) = (
            PasswordCache::new(KEEP),
            PasswordCache::new(KEEP),
            Instant::now(),
        );
        own.insert(id(1), b"secret", now);
        other.merge(&own.take_changes(now).unwrap(), now);
        assert!(other.accepts(id(1), b"secret", now));
        assert!(!other.accepts(id(1), b"wrong", now));
        assert!(!other.accepts(id(2), b"secret", now));
        assert_eq!(
            (own.take_changes(now), other.take_changes(now)),
            (None, None)
        );
    }

    #[test]
    fn a_node_applies_its_own_setting_to_copies() {
        let (own, now) = (PasswordCache::new(Duration::MAX), Instant::now());
        own.insert(id(1), b"secret", now);
        let page = own.page(&[], now);
        let (short, off) = (PasswordCache::new(KEEP), PasswordCache::new(Duration::ZERO));
        short.merge(&page, now);
        assert!(!short.accepts(id(1), b"secret", now + 2 * KEEP));
        off.merge(&page, now);
        off.insert(id(2), b"secret", now);
        assert_eq!(
            (short.count(), off.count(), off.renew_every()),
            (1, 0, None)
        );
        assert_eq!(short.merge(&page[1..], now), None, "a truncated entry");
    }

    #[test]
    fn pages_copy_everything_up_to_the_limit() {
        let (own, other, now) = (
            PasswordCache::new(KEEP),
            PasswordCache::new(KEEP),
            Instant::now(),
        );
        let entry = |number| {
            (
                id(number),
                Entry {
                    key: [0; 16],
                    digest: [0; 32],
                    until: now + KEEP,
                },
            )
        };
        own.table.lock().entries.extend((0..ENTRIES_MAX).map(entry));
        own.insert(id(ENTRIES_MAX), b"secret", now);
        assert_eq!(own.count(), ENTRIES_MAX);
        other.insert(id(ENTRIES_MAX), b"secret", now);
        let mut after = Bytes::new();
        while let Some(next) = other.merge(&own.page(&after, now), now) {
            after = next;
        }
        assert_eq!(after, id(ENTRIES_MAX - 1).0[..]);
        assert_eq!(other.count(), ENTRIES_MAX);
    }
}
