//! The open messages of one member of a share group, in *batches*: one for each log entry that
//! assigned some.
//!
//! A client acknowledges in the order of delivery, so a message normally enters at the back of the
//! newest batch, and leaves at the front of the oldest.

use std::collections::btree_map::Entry;
use std::collections::{BTreeMap, VecDeque};

use crate::Position;

#[derive(Debug, Default)]
pub(super) struct Batches {
    /// The positions by log index. Each batch is ascending, and none is empty.
    by_index: BTreeMap<u64, VecDeque<Position>>,
    /// The number of positions in all batches.
    len: usize,
}

impl Batches {
    pub(super) const fn len(&self) -> usize {
        self.len
    }

    /// The log index of each batch.
    pub(super) fn indexes(&self) -> impl Iterator<Item = u64> {
        self.by_index.keys().copied()
    }

    /// The positions of one batch, ascending.
    pub(super) fn batch(&self, index: u64) -> impl Iterator<Item = Position> {
        self.by_index.get(&index).into_iter().flatten().copied()
    }

    /// The positions of all batches.
    pub(super) fn positions(&self) -> impl Iterator<Item = Position> {
        self.by_index.values().flatten().copied()
    }

    /// Adds a message that the member does not have. Returns true if it begins a batch.
    pub(super) fn insert(&mut self, index: u64, position: Position) -> bool {
        let batch = self.by_index.entry(index).or_default();
        if batch.back().is_none_or(|last| *last < position) {
            batch.push_back(position);
        } else {
            batch.insert(batch.partition_point(|it| *it < position), position);
        }
        self.len += 1;
        batch.len() == 1
    }

    /// Removes a message that the member has. Returns true if it ends its batch.
    pub(super) fn remove(&mut self, index: u64, position: Position) -> bool {
        let Entry::Occupied(mut entry) = self.by_index.entry(index) else {
            return false;
        };
        let batch = entry.get_mut();
        if batch.front() == Some(&position) {
            batch.pop_front();
        } else if let Ok(at) = batch.binary_search(&position) {
            batch.remove(at);
        } else {
            return false;
        }
        self.len -= 1;
        if batch.is_empty() {
            entry.remove();
            return true;
        }
        // One unacknowledged message must not keep the memory of its whole batch.
        if batch.len() < batch.capacity() / 8 {
            batch.shrink_to_fit();
        }
        false
    }
}
