//! Idempotency keys. A retry with the same key is recognized for ten minutes, across reconnects and node failures.
//!
//! Keys are stored in generations, timed by the partition's clock. A generation takes keys for ten minutes, and is dropped as a whole ten
//! minutes later. So no key needs a timer, and none expires early.

use std::collections::BTreeMap;

use bytes::{BufMut, Bytes};
use hashbrown::HashTable;

use crate::partition::limits::heavy_users::HeavyUsers;
use crate::partition::limits::memory::Weight;
use crate::partition::limits::reserve::Usage;
use crate::partition::{Changed, mark, table};
use crate::wire::{Wire, layout, read, read_u32, read_u64};
use crate::{DecodeError, Position, PublishKey, Version};

/// The time during which a generation takes keys, which is also the minimum lifetime of a key.
const GENERATION_MS: u64 = 10 * 60 * 1000;
/// The number of keys per row. An insert rewrites only the last row of its generation.
const ROW_KEYS: usize = 256;
/// The encoded size of one key and its position.
const ENTRY_BYTES: usize = 32;
/// The generation before the first, which holds the keys from before a [split](crate::partition::Split).
const INHERITED: u32 = u32::MAX;

#[derive(Debug, Default)]
pub(crate) struct Keys {
    /// At most two generations. New keys go into the youngest.
    generations: BTreeMap<u32, Generation>,
    youngest: u32,
    /// The age of the youngest generation.
    age_ms: u64,
}

#[derive(Debug, Default)]
struct Generation {
    /// The entries in the order of their positions, divided into rows.
    rows: Vec<Vec<Entry>>,
    /// A hash index of entry numbers, which count across rows.
    by_name: HashTable<u32>,
    /// The number of keys by user. It is stored in the clock's row, since data format 7.
    users: HeavyUsers,
}

#[derive(Debug, Clone, Copy)]
struct Entry {
    key: PublishKey,
    position: Position,
}

layout! { struct Entry { key, position } }

/// The result of looking up a key.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum KeyLookup {
    /// The key was never seen, or has expired.
    New,
    /// The key belongs to the same message, which is at this position.
    Repeat(Position),
    /// The key belongs to another message.
    Conflict,
}

impl Keys {
    /// The memory of one key. All replicas must use the same value.
    pub(super) const KEY_BYTES: u64 = 48;

    /// `sent` is the key as its record has it, and `stored` as it would be stored now. A key from before format 4 was stored as sent.
    pub(crate) fn find(&self, sent: &PublishKey, stored: &PublishKey) -> KeyLookup {
        let found = self.generations.values().find_map(|it| it.find(sent));
        match found {
            None => KeyLookup::New,
            Some(entry) if entry.key == *stored || entry.key == *sent => {
                KeyLookup::Repeat(entry.position)
            }
            Some(_) => KeyLookup::Conflict,
        }
    }

    /// Whether a user may add a key.
    pub(crate) fn admits(&self, user: &[u8], limit: u64, version: Version) -> bool {
        let total = self.own_len() as u64;
        if total < limit {
            return true;
        }
        let usage = Usage {
            total,
            own: self.users().map(|it| it.of(user)).sum(),
            heaviest: self.users().map(HeavyUsers::heaviest).sum(),
        };
        usage.admits(1, limit, version)
    }

    pub(crate) fn memory(&self) -> u64 {
        self.len() as u64 * Self::KEY_BYTES
    }

    pub(crate) fn weight(&self, user: &[u8]) -> Weight {
        Weight {
            own: self.users().map(|it| it.of(user)).sum::<u64>() * Self::KEY_BYTES,
            heaviest: self.users().map(HeavyUsers::heaviest).sum::<u64>() * Self::KEY_BYTES,
        }
    }

    pub(crate) fn users(&self) -> impl Iterator<Item = &HeavyUsers> {
        self.generations.values().map(|it| &it.users)
    }

    pub(crate) fn erase_users(&mut self, is_erased: impl Fn(&[u8]) -> bool, changed: &mut Changed) {
        for generation in self.generations.values_mut() {
            if generation.users.erase(&is_erased) {
                mark(changed, &[table::KEY_CLOCK]);
            }
        }
    }

    /// Inserts a key, which must be [new](KeyLookup::New), and counts it for `user`.
    pub(crate) fn insert(
        &mut self,
        key: PublishKey,
        position: Position,
        user: Option<&[u8]>,
        changed: &mut Changed,
    ) {
        if self.is_empty() {
            // Restart the numbering, because a replica that loaded an empty table knows nothing of earlier generations.
            (self.youngest, self.age_ms) = (0, 0);
            changed.insert(vec![table::KEY_CLOCK]);
        }
        let generation = self.generations.entry(self.youngest).or_default();
        let row = generation.push(Entry { key, position });
        mark(changed, &row_key(self.youngest, row));
        if let Some(user) = user {
            generation.users.add(user, 1);
            mark(changed, &[table::KEY_CLOCK]);
        }
    }

    /// Makes each further use of the key of the message at `position` a conflict. A repeat would report a cancelled message as stored, and
    /// without the key, a late retry would schedule it again.
    pub(super) fn spoil(&mut self, position: Position, changed: &mut Changed) {
        for (number, generation) in &mut self.generations {
            let row = generation
                .rows
                .partition_point(|it| it.last().is_none_or(|last| last.position < position));
            let mut entries = generation.rows.get_mut(row).into_iter().flatten();
            if let Some(entry) = entries.find(|it| it.position == position) {
                entry.key.content = !entry.key.content;
                mark(changed, &row_key(*number, row));
            }
        }
    }

    pub(crate) fn len(&self) -> usize {
        self.generations.values().map(|it| it.by_name.len()).sum()
    }

    /// The number of keys that count against the limit. Inherited ones do not: most are in every child, whose share of the limit is smaller.
    pub(crate) fn own_len(&self) -> usize {
        let own = self.generations.range(..INHERITED);
        own.map(|(_, it)| it.by_name.len()).sum()
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.generations.is_empty()
    }

    /// Ages the keys, and drops an expired generation.
    pub(crate) fn tick(&mut self, elapsed_ms: u32, changed: &mut Changed) {
        if self.is_empty() {
            return;
        }
        changed.insert(vec![table::KEY_CLOCK]);
        self.age_ms += u64::from(elapsed_ms);
        if self.age_ms < GENERATION_MS {
            return;
        }
        self.age_ms = 0;
        if let Some(dropped) = self.generations.remove(&self.youngest.wrapping_sub(1)) {
            let rows = 0..dropped.rows.len();
            changed.extend(rows.map(|row| row_key(self.youngest.wrapping_sub(1), row).to_vec()));
        }
        self.youngest = self.youngest.wrapping_add(1);
    }

    /// The keys for a child of this partition: those whose message `keeps` accepts, by its position.
    pub(crate) fn inherit(&self, keeps: impl Fn(Position) -> bool) -> Self {
        let mut child = Self::default();
        let rows = self.generations.values().flat_map(|it| &it.rows);
        let mut kept = Vec::from_iter(rows.flatten().filter(|it| keeps(it.position)));
        kept.sort_by_key(|it| it.position);
        for entry in kept {
            child.generations.entry(INHERITED).or_default().push(*entry);
        }
        child
    }

    pub(crate) fn row_keys(&self) -> impl Iterator<Item = Vec<u8>> + '_ {
        let clock = (!self.is_empty()).then(|| vec![table::KEY_CLOCK]);
        let rows = self.generations.iter().flat_map(|(number, generation)| {
            (0..generation.rows.len()).map(|row| row_key(*number, row).to_vec())
        });
        rows.chain(clock)
    }

    pub(crate) fn clock_value(&self) -> Option<Vec<u8>> {
        let mut out = Vec::with_capacity(12);
        out.put_u32_le(self.youngest);
        out.put_u64_le(self.age_ms);
        for (number, generation) in &self.generations {
            if !generation.users.is_empty() {
                number.put(&mut out);
                generation.users.put(&mut out);
            }
        }
        (!self.is_empty()).then_some(out)
    }

    pub(crate) fn load_clock(&mut self, mut value: Bytes) -> Result<(), DecodeError> {
        self.youngest = read_u32(&mut value, "generation of keys")?;
        self.age_ms = read_u64(&mut value, "age of keys")?;
        while !value.is_empty() {
            let (number, users) = read(&mut value, "users of keys")?;
            self.generations.entry(number).or_default().users = users;
        }
        Ok(())
    }

    pub(crate) fn value(&self, key: &[u8]) -> Option<Vec<u8>> {
        let (number, row) = key.split_at_checked(4)?;
        let number = u32::from_le_bytes(number.try_into().ok()?);
        let row = u32::from_le_bytes(row.try_into().ok()?);
        let entries = self.generations.get(&number)?.rows.get(row as usize)?;
        let mut out = Vec::with_capacity(entries.len() * ENTRY_BYTES);
        for entry in entries {
            entry.put(&mut out);
        }
        Some(out)
    }

    pub(crate) fn load(&mut self, mut key: Bytes, mut value: Bytes) -> Result<(), DecodeError> {
        let number = read_u32(&mut key, "generation of keys")?;
        let row = read_u32(&mut key, "row of keys")? as usize;
        let generation = self.generations.entry(number).or_default();
        let mut entries = Vec::with_capacity(value.len() / ENTRY_BYTES);
        while !value.is_empty() {
            entries.push(read(&mut value, "idempotency key")?);
        }
        if entries.len() > ROW_KEYS {
            return Err(DecodeError::new("row of keys", "too long"));
        }
        generation.load(row, entries);
        Ok(())
    }
}

impl Generation {
    fn find(&self, key: &PublishKey) -> Option<&Entry> {
        let is_it = |number: &u32| self.entry(*number).key.name == key.name;
        let number = self.by_name.find(hash(key), is_it)?;
        Some(self.entry(*number))
    }

    fn entry(&self, number: u32) -> &Entry {
        &self.rows[number as usize / ROW_KEYS][number as usize % ROW_KEYS]
    }

    /// Appends an entry, and returns the number of its row.
    fn push(&mut self, entry: Entry) -> usize {
        if self.rows.last().is_none_or(|row| row.len() == ROW_KEYS) {
            self.rows.push(Vec::new());
        }
        let row = self.rows.len() - 1;
        self.rows[row].push(entry);
        self.note(row, self.rows[row].len() - 1);
        row
    }

    /// Loads a row. Rows may arrive in any order.
    fn load(&mut self, row: usize, entries: Vec<Entry>) {
        if self.rows.len() <= row {
            self.rows.resize_with(row + 1, Vec::new);
        }
        let count = entries.len();
        self.rows[row] = entries;
        (0..count).for_each(|at| self.note(row, at));
    }

    fn note(&mut self, row: usize, at: usize) {
        let number = u32::try_from(row * ROW_KEYS + at).expect("fewer keys than a limit admits");
        let rows = &self.rows;
        let hash_of = |number: &u32| {
            let number = *number as usize;
            hash(&rows[number / ROW_KEYS][number % ROW_KEYS].key)
        };
        self.by_name
            .insert_unique(hash(&rows[row][at].key), number, hash_of);
    }
}

/// A key's name is a digest, so any part of it is a good hash.
fn hash(key: &PublishKey) -> u64 {
    let [first, ..] = key.name.as_chunks().0 else {
        unreachable!("16 bytes")
    };
    u64::from_le_bytes(*first)
}

fn row_key(generation: u32, row: usize) -> [u8; 9] {
    let row = u32::try_from(row).expect("fewer rows than keys");
    let mut key = [table::KEY; 9];
    key[1..5].copy_from_slice(&generation.to_le_bytes());
    key[5..].copy_from_slice(&row.to_le_bytes());
    key
}
