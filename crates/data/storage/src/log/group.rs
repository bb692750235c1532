//! The in-memory state of one group's log: the location of each entry, cached payloads, and the vote, commit index and purge point.
//!
//! A change is visible here as soon as it is queued. Once it is durable, the committer adds its location on disk ([`Group::written`]). A
//! caller may truncate entries that are still queued, so each append records how many truncations preceded it. Its locations then apply
//! only to entries that no later truncation removed. This module does no I/O.

use std::collections::VecDeque;
use std::fmt;

use bytes::Bytes;
use parking_lot::{Mutex, MutexGuard};

use super::record::record_bytes;
use super::slots::{Slot, Slots};
use crate::GroupId;

/// One entry of a group's log.
#[derive(Clone, PartialEq, Eq)]
pub struct Entry {
    /// The entry's index in the group's log.
    pub index: u64,
    /// The entry's term, or any 64 bits that the caller chooses. It stays in memory, so that an entry's log id is known without a disk
    /// read.
    pub term: u64,
    /// The content; at most [`Options::payload_bytes_max`](super::Options::payload_bytes_max).
    pub payload: Bytes,
}

impl fmt::Debug for Entry {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Entry")
            .field("index", &self.index)
            .field("term", &self.term)
            .field("payload_bytes", &self.payload.len())
            .finish()
    }
}

/// The point up to which a group's log has been purged.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Purged {
    /// The index of the last purged entry.
    pub index: u64,
    /// The Raft term of the entry at `index`.
    pub term: u64,
    /// Opaque bytes that the caller stores with the purge.
    pub note: Bytes,
}

/// The location of a record on disk.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Extent {
    /// The segment's number; 0 if there is no record.
    pub(super) segment: u32,
    pub(super) offset: u32,
    /// The record's size, including header and padding.
    pub(super) bytes: u32,
}

impl Extent {
    pub(super) const NONE: Self = Self {
        segment: 0,
        offset: 0,
        bytes: 0,
    };

    pub(super) fn is_some(self) -> bool {
        self.segment != 0
    }
}

/// Bytes per segment number that become live or obsolete once an operation is durable.
#[derive(Debug, Default)]
pub(super) struct SegmentBytes(pub(super) Vec<(u32, u64)>);

impl SegmentBytes {
    pub(super) fn one(place: Extent) -> Self {
        let mut bytes = Self::default();
        bytes.add(place);
        bytes
    }

    pub(super) fn add(&mut self, place: Extent) {
        let bytes = u64::from(place.bytes);
        match self.0.last_mut() {
            Some((segment, sum)) if *segment == place.segment => *sum += bytes,
            _ if place.is_some() => self.0.push((place.segment, bytes)),
            _ => {}
        }
    }
}

impl SegmentBytes {
    pub(super) fn bytes(&self) -> u64 {
        self.0.iter().map(|(_, bytes)| bytes).sum()
    }
}

impl Slot {
    /// The location of the entry's record. Its segment is 0 until the entry is durable.
    pub(super) fn place(&self) -> Extent {
        Extent {
            segment: self.segment,
            offset: self.offset,
            bytes: record_bytes(self.payload_bytes as usize) as u32,
        }
    }
}

/// A single value of a group, which each write replaces: its vote, commit index or purge point.
#[derive(Debug)]
pub(super) struct Register<T> {
    pub(super) value: Option<T>,
    /// The location of the newest written record, which may hold an older value than `value`.
    pub(super) place: Extent,
    /// The number of records of this register that are queued and not yet written.
    queued: u32,
}

impl<T> Register<T> {
    /// Sets a value whose record has been queued.
    pub(super) fn set(&mut self, value: T) {
        self.value = Some(value);
        self.queued += 1;
    }

    /// Returns the value if its record is in `segment` and no newer record is queued.
    pub(super) fn value_in(&self, segment: u32) -> Option<&T> {
        self.value
            .as_ref()
            .filter(|_| self.queued == 0 && self.place.segment == segment)
    }
}

/// Lets the committer update a [`Register`] regardless of its value type.
pub(super) trait AnyRegister {
    /// Sets the location of a newly written record, and returns that of the previous one. `is_copy` marks a record that compaction rewrote,
    /// and that therefore was not counted as queued.
    fn written(&mut self, place: Extent, is_copy: bool) -> Extent;
}

impl<T> AnyRegister for Register<T> {
    fn written(&mut self, place: Extent, is_copy: bool) -> Extent {
        debug_assert!(place.is_some(), "a written record has a location");
        if !is_copy {
            self.queued -= 1;
        }
        std::mem::replace(&mut self.place, place)
    }
}

impl<T> Default for Register<T> {
    fn default() -> Self {
        Self {
            value: None,
            place: Extent::NONE,
            queued: 0,
        }
    }
}

#[derive(Debug)]
pub(super) struct GroupCell {
    pub(super) id: GroupId,
    state: Mutex<Group>,
}

impl GroupCell {
    pub(super) fn new(id: GroupId, group: Group) -> Self {
        Self {
            id,
            state: Mutex::new(group),
        }
    }

    pub(super) fn lock(&self) -> MutexGuard<'_, Group> {
        self.state.lock()
    }
}

#[derive(Debug, Default)]
pub(super) struct Group {
    pub(super) slots: Slots,
    /// The cached payloads: a contiguous suffix of the log, which includes all entries that are not durable yet.
    recent: VecDeque<Bytes>,
    /// All entries below this index are durable.
    durable_next: u64,
    pub(super) vote: Register<Bytes>,
    pub(super) committed: Register<Bytes>,
    /// Whether a commit index record is queued. One is enough, because it takes the newest value when it is written.
    pub(super) committed_is_queued: bool,
    pub(super) purged: Register<Purged>,
    /// The number of truncations so far.
    truncations: u64,
    /// The truncations that are not durable yet, each as its number and the first index that it removed.
    truncations_queued: VecDeque<(u64, u64)>,
    pub(super) is_removed: bool,
}

impl Group {
    /// The index at which the next append must start; `None` if the log is empty and was never purged, so that any index is valid.
    pub(super) fn expected(&self) -> Option<u64> {
        if self.slots.is_empty() {
            return self.purged.value.as_ref().map(|purged| purged.index + 1);
        }
        Some(self.slots.next())
    }

    /// Index and term of the last entry, or of the last purged one.
    pub(super) fn last(&self) -> Option<(u64, u64)> {
        if self.slots.is_empty() {
            return self.purged.value.as_ref().map(|p| (p.index, p.term));
        }
        let index = self.slots.next() - 1;
        self.slots.get(index).map(|slot| (index, slot.term()))
    }

    pub(super) fn truncations(&self) -> u64 {
        self.truncations
    }

    pub(super) fn durable_next(&self) -> u64 {
        self.durable_next
    }

    /// Marks all entries as durable, at the end of recovery.
    pub(super) fn all_durable(&mut self) {
        self.durable_next = self.slots.next();
    }

    pub(super) fn append(&mut self, entry: &Entry) {
        debug_assert!(
            self.expected().is_none_or(|it| it == entry.index),
            "a log has no gaps"
        );
        let slot = Slot::pending(entry.payload.len() as u32, entry.term);
        if self.slots.is_empty() {
            self.durable_next = entry.index;
        }
        self.slots.insert(entry.index, slot);
        self.recent.push_back(entry.payload.clone());
        debug_assert!(
            self.recent.len() as u64 <= self.slots.next() - self.slots.first(),
            "the cache is a suffix of the log"
        );
    }

    /// Records the locations of a durable append that starts at index `first`, except for entries truncated or purged since. Returns the
    /// bytes that become live.
    pub(super) fn written(
        &mut self,
        first: u64,
        places: &[Extent],
        truncations_before: u64,
    ) -> SegmentBytes {
        let mut live = SegmentBytes::default();
        if self.is_removed {
            return live;
        }
        let limit = self
            .truncations_queued
            .iter()
            .filter(|(number, _)| *number > truncations_before)
            .map(|(_, from)| *from)
            .min()
            .unwrap_or(u64::MAX);
        for (index, place) in (first..limit).zip(places) {
            if let Some(slot) = self.slots.get_mut(index) {
                debug_assert!(place.is_some(), "a durable entry has a location");
                slot.segment = place.segment;
                slot.offset = place.offset;
                live.add(*place);
            }
        }
        let end = (first + places.len() as u64).min(limit);
        self.durable_next = self.durable_next.max(end).min(self.slots.next());
        live
    }

    pub(super) fn truncate(&mut self, from: u64) -> SegmentBytes {
        let mut freed = SegmentBytes::default();
        let dropped = self.slots.next().saturating_sub(from) as usize;
        self.slots.truncate(from, |slot| freed.add(slot.place()));
        debug_assert!(self.slots.next() <= from, "no truncated entry stays");
        self.recent
            .truncate(self.recent.len().saturating_sub(dropped));
        self.durable_next = self.durable_next.min(from);
        self.truncations += 1;
        self.truncations_queued.push_back((self.truncations, from));
        freed
    }

    pub(super) fn truncation_written(&mut self) {
        debug_assert!(
            self.is_removed || !self.truncations_queued.is_empty(),
            "each truncation is written once"
        );
        self.truncations_queued.pop_front();
    }

    pub(super) fn purge(&mut self, purged: Purged) -> SegmentBytes {
        let mut freed = SegmentBytes::default();
        let upto = purged.index;
        self.slots.purge(upto, |slot| freed.add(slot.place()));
        debug_assert!(self.slots.first() > upto, "no purged entry stays");
        let kept = (self.slots.next() - self.slots.first()) as usize;
        while self.recent.len() > kept {
            self.recent.pop_front();
        }
        self.durable_next = self.durable_next.max(upto + 1);
        self.purged.set(purged);
        freed
    }

    /// Clears the group and marks it as removed. Returns the bytes that become obsolete once the removal is durable.
    pub(super) fn remove(&mut self) -> SegmentBytes {
        let mut freed = SegmentBytes::default();
        self.slots.truncate(0, |slot| freed.add(slot.place()));
        for place in [self.vote.place, self.committed.place, self.purged.place] {
            freed.add(place);
        }
        *self = Self {
            is_removed: true,
            ..Self::default()
        };
        freed
    }

    pub(super) fn recent(&self, index: u64) -> Option<&Bytes> {
        let first = self.slots.next() - self.recent.len() as u64;
        self.recent.get(index.checked_sub(first)? as usize)
    }

    /// Evicts the cached payloads of durable entries through `upto`, and returns their total size.
    pub(super) fn evict_recent(&mut self, upto: u64) -> usize {
        let mut bytes = 0;
        let limit = self.durable_next.min(upto + 1);
        let mut first = self.slots.next() - self.recent.len() as u64;
        while first < limit {
            let Some(payload) = self.recent.pop_front() else {
                break;
            };
            bytes += payload.len();
            first += 1;
        }
        bytes
    }
}
