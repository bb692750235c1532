//! For each chat of this partition, the partitions that have members of it. The set may be too large, but never too small. Since data format 6.
//!
//! A chat is known by its [hash](FilterHash) alone. The entries are sorted and cut into pages, each of which is a row.

use std::collections::BTreeMap;

use crate::partition::{Changed, table};
use crate::{DecodeError, FilterHash, PartitionId};

/// A longer page is split. An import changes all pages of a large partition, and they must be too few to make checkpoints frequent. All
/// replicas must use the same value.
const PAGE_MAX: usize = 2048;
/// A page grows by this many entries. Doubling would waste a third of the memory.
const GROWTH: usize = 64;

/// A hash and a partition, big-endian, so that the bytes sort by hash.
type Entry = [u8; 6];

#[derive(Debug, Default)]
pub(super) struct MemberPartitions {
    /// By a lower bound of their entries. None is empty.
    pages: BTreeMap<Entry, Vec<Entry>>,
}

impl MemberPartitions {
    pub(super) fn new(all: impl IntoIterator<Item = (FilterHash, PartitionId)>) -> Self {
        let mut all = Vec::from_iter(
            all.into_iter()
                .map(|(hash, partition)| entry(hash, partition)),
        );
        all.sort_unstable();
        all.dedup();
        let pages = all.chunks(PAGE_MAX * 3 / 4).map(|it| (it[0], it.to_vec()));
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
        let entries = pages.flat_map(|(_, page)| &page[page.partition_point(|it| *it < first)..]);
        let entries = entries.take_while(|it| **it <= last);
        entries
            .map(|[.., high, low]| PartitionId(u16::from_be_bytes([*high, *low])))
            .collect()
    }

    pub(super) fn insert(
        &mut self,
        hash: FilterHash,
        partition: PartitionId,
        changed: &mut Changed,
    ) {
        let entry = entry(hash, partition);
        let bound = self.bound_of(entry).unwrap_or_default();
        let page = self.pages.entry(bound).or_default();
        let Err(at) = page.binary_search(&entry) else {
            return;
        };
        if page.len() == page.capacity() {
            page.reserve_exact(GROWTH);
        }
        page.insert(at, entry);
        changed.insert(key(&bound));
        if page.len() >= PAGE_MAX {
            let second = page.split_off(PAGE_MAX / 2);
            page.shrink_to_fit();
            changed.insert(key(&second[0]));
            self.pages.insert(second[0], second);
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
        if let Ok(at) = page.binary_search(&entry) {
            page.remove(at);
            page.shrink_to(page.len().next_multiple_of(GROWTH) + GROWTH);
            changed.insert(key(&bound));
        }
        if page.is_empty() {
            self.pages.remove(&bound);
        }
    }

    pub(super) fn keys(&self) -> impl Iterator<Item = Vec<u8>> {
        self.pages.keys().map(key)
    }

    pub(super) fn value(&self, key: &[u8]) -> Option<Vec<u8>> {
        Some(self.pages.get(key)?.as_flattened().to_vec())
    }

    pub(super) fn load(&mut self, key: &[u8], value: &[u8]) -> Result<(), DecodeError> {
        match (Entry::try_from(key), value.as_chunks()) {
            (Ok(bound), (page @ [_, ..], [])) => {
                self.pages.insert(bound, page.to_vec());
                Ok(())
            }
            _ => Err(DecodeError::new(
                "partitions of members",
                "unexpected length",
            )),
        }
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

fn key(bound: &Entry) -> Vec<u8> {
    [&[table::MEMBER_PARTITIONS], &bound[..]].concat()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_partitions_of_a_hash_are_found_across_pages_and_after_a_load() {
        let (mut set, mut changed, mut loaded) = (
            MemberPartitions::default(),
            Changed::default(),
            MemberPartitions::default(),
        );
        let (hashes, partitions) = (
            (0..100).map(|it| FilterHash(it * 37 % 100)),
            (0..63).map(PartitionId),
        );
        for (hash, partition) in partitions
            .clone()
            .flat_map(|partition| hashes.clone().map(move |hash| (hash, partition)))
        {
            set.insert(hash, partition, &mut changed);
        }
        assert!(set.pages.len() > 3);
        hashes
            .clone()
            .for_each(|hash| set.remove(hash, PartitionId(0), &mut changed));
        for key in set.keys() {
            assert!(changed.contains(&key));
            assert_eq!(
                set.value(&key[1..]).map(|it| loaded.load(&key[1..], &it)),
                Some(Ok(()))
            );
        }
        for hash in hashes {
            assert!(loaded.of(hash).into_iter().eq(partitions.clone().skip(1)));
        }
        assert_eq!(loaded.of(FilterHash(100)), []);
    }
}
