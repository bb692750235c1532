//! For each chat of this partition, the partitions that have members of it. The set may be too large, but never too small.
//!
//! A chat is known by its [hash](FilterHash) alone. The entries are sorted and cut into pages. An import adds to all pages between two
//! checkpoints, so a page keeps its recent entries in a small second row, and its large row is rarely written.

use std::collections::BTreeMap;

use crate::partition::{Changed, table};
use crate::{DecodeError, FilterHash, PartitionId};

/// A longer page is split. All replicas must use the same value, as for the next one.
const PAGE_MAX: usize = 2048;
/// So many recent entries are merged into the older ones.
const RECENT_MAX: usize = 256;

// The parts of a page. The number is in the key of the row.
const OLDER: usize = 0;
const RECENT: usize = 1;

/// A hash and a partition, big-endian, so that the bytes sort by hash.
type Entry = [u8; 6];
/// Each part is sorted. An entry is in only one, and an empty part has no row.
type Page = [Vec<Entry>; 2];

#[derive(Debug, Default)]
pub(super) struct MemberPartitions {
    /// By a lower bound of their entries. None is empty.
    pages: BTreeMap<Entry, Page>,
}

impl MemberPartitions {
    pub(super) fn new(all: impl IntoIterator<Item = (FilterHash, PartitionId)>) -> Self {
        let mut all = Vec::from_iter(
            all.into_iter()
                .map(|(hash, partition)| entry(hash, partition)),
        );
        all.sort_unstable();
        all.dedup();
        let pages = all
            .chunks(PAGE_MAX * 3 / 4)
            .map(|it| (it[0], [it.to_vec(), Vec::new()]));
        Self {
            pages: pages.collect(),
        }
    }

    /// The partitions of a hash, ascending.
    pub(super) fn of(&self, hash: FilterHash) -> Vec<PartitionId> {
        let (first, last) = (
            entry(hash, PartitionId(0)),
            entry(hash, PartitionId(u16::MAX)),
        );
        let pages = self
            .pages
            .range(self.bound_of(first).unwrap_or(first)..=last);
        let entries = pages.flat_map(|(_, page)| page).flat_map(|part| {
            let from_first = part[part.partition_point(|it| *it < first)..].iter();
            from_first.take_while(|it| **it <= last)
        });
        let mut found = Vec::from_iter(
            entries.map(|[.., high, low]| PartitionId(u16::from_be_bytes([*high, *low]))),
        );
        found.sort_unstable();
        found
    }

    pub(super) fn insert(
        &mut self,
        hash: FilterHash,
        partition: PartitionId,
        changed: &mut Changed,
    ) {
        let entry = entry(hash, partition);
        let bound = self.bound_of(entry).unwrap_or_default();
        let [older, recent] = self.pages.entry(bound).or_default();
        let (Err(at), Err(_)) = (find(recent, entry), find(older, entry)) else {
            return;
        };
        recent.insert(at, entry);
        changed.insert(key(RECENT, &bound));
        if recent.len() < RECENT_MAX {
            return;
        }
        *older = [&older[..], &std::mem::take(recent)].concat();
        older.sort_by_key(|it| number(*it));
        changed.insert(key(OLDER, &bound));
        if older.len() >= PAGE_MAX {
            let second = older.split_off(older.len() / 2);
            older.shrink_to_fit();
            changed.insert(key(OLDER, &second[0]));
            self.pages.insert(second[0], [second, Vec::new()]);
        }
    }

    pub(super) fn remove(
        &mut self,
        hash: FilterHash,
        partition: PartitionId,
        changed: &mut Changed,
    ) {
        let entry = entry(hash, partition);
        let Some((&bound, page)) = self.pages.range_mut(..=entry).next_back() else {
            return;
        };
        for (number, part) in page.iter_mut().enumerate() {
            if let Ok(at) = find(part, entry) {
                part.remove(at);
                part.shrink_to(part.len().next_multiple_of(RECENT_MAX));
                changed.insert(key(number, &bound));
            }
        }
        if page.iter().all(Vec::is_empty) {
            self.pages.remove(&bound);
        }
    }

    pub(super) fn keys(&self) -> impl Iterator<Item = Vec<u8>> {
        self.pages.iter().flat_map(|(bound, page)| {
            let stored = [OLDER, RECENT]
                .into_iter()
                .filter(|it| !page[*it].is_empty());
            stored.map(|it| key(it, bound))
        })
    }

    pub(super) fn value(&self, key: &[u8]) -> Option<Vec<u8>> {
        let (part, bound) = parse_key(key)?;
        Some(self.pages.get(&bound)?[part].as_flattened().to_vec()).filter(|it| !it.is_empty())
    }

    pub(super) fn load(&mut self, key: &[u8], value: &[u8]) -> Result<(), DecodeError> {
        let (Some((part, bound)), (entries @ [_, ..], [])) = (parse_key(key), value.as_chunks())
        else {
            return Err(DecodeError::new(
                "partitions of members",
                "unexpected key or length",
            ));
        };
        self.pages.entry(bound).or_default()[part] = entries.to_vec();
        Ok(())
    }

    /// The bound of the page that covers an entry.
    fn bound_of(&self, entry: Entry) -> Option<Entry> {
        self.pages
            .range(..=entry)
            .next_back()
            .map(|(bound, _)| *bound)
    }
}

fn entry(hash: FilterHash, partition: PartitionId) -> Entry {
    let ([a, b, c, d], [e, f]) = (hash.0.to_be_bytes(), partition.0.to_be_bytes());
    [a, b, c, d, e, f]
}

/// It has the order of the bytes, and compares faster.
const fn number([a, b, c, d, e, f]: Entry) -> u64 {
    u64::from_be_bytes([0, 0, a, b, c, d, e, f])
}

fn find(part: &[Entry], entry: Entry) -> Result<usize, usize> {
    part.binary_search_by_key(&number(entry), |it| number(*it))
}

fn key(part: usize, bound: &Entry) -> Vec<u8> {
    [&[table::MEMBER_PARTITIONS, part as u8], &bound[..]].concat()
}

fn parse_key(key: &[u8]) -> Option<(usize, Entry)> {
    let (part, bound) = key
        .split_first()
        .filter(|(part, _)| usize::from(**part) <= RECENT)?;
    Some(((*part).into(), bound.try_into().ok()?))
}

#[cfg(test)]
mod tests {
    #![expect(clippy::unwrap_used, reason = "tests")]

    use super::*;

    /// A set, and the rows that its checkpoints have written.
    #[derive(Default)]
    struct Stored(MemberPartitions, BTreeMap<Vec<u8>, Vec<u8>>);

    impl Stored {
        /// Adds or removes a partition for 1,000 hashes, and then writes a checkpoint. Returns its bytes.
        fn change(&mut self, partition: u16, is_added: bool) -> usize {
            let mut changed = Changed::default();
            let change = if is_added {
                MemberPartitions::insert
            } else {
                MemberPartitions::remove
            };
            (0..1000).for_each(|it| {
                change(
                    &mut self.0,
                    FilterHash(it * 37 % 1000),
                    PartitionId(partition),
                    &mut changed,
                )
            });
            changed.iter().for_each(|key| drop(self.1.remove(key)));
            let rows = Vec::from_iter(
                changed
                    .into_iter()
                    .filter_map(|key| Some((key.clone(), self.0.value(&key[1..])?))),
            );
            let bytes = rows.iter().map(|(_, value)| value.len()).sum();
            self.1.extend(rows);
            bytes
        }
    }

    #[test]
    fn the_partitions_of_a_hash_are_found_across_pages_and_after_a_load() {
        let (mut stored, mut loaded) = (Stored::default(), MemberPartitions::default());
        for (partition, is_added) in
            (0..9)
                .rev()
                .map(|it| (it, true))
                .chain([(0, false), (8, false), (1, true)])
        {
            stored.change(partition, is_added);
        }
        assert!(stored.0.pages.len() > 3 && stored.0.keys().count() == stored.1.len());
        stored
            .1
            .iter()
            .for_each(|(key, value)| loaded.load(&key[1..], value).unwrap());
        assert!((0..1000).all(|it| {
            loaded
                .of(FilterHash(it))
                .into_iter()
                .eq((1..8).map(PartitionId))
        }));
        assert!(loaded.of(FilterHash(1000)).is_empty());
        (1..8).for_each(|it| _ = stored.change(it, false));
        assert!(stored.0.pages.is_empty() && stored.1.is_empty());
    }

    #[test]
    fn additions_to_all_pages_rewrite_a_fraction_of_the_set() {
        let mut stored = Stored::default();
        let written = Vec::from_iter((0..100).map(|it| stored.change(it, true)));
        let size: usize = stored.1.values().map(Vec::len).sum();
        assert!(
            written[80..].iter().sum::<usize>() / 20 < size / 4,
            "{written:?}"
        );
    }
}
