//! The tables of a state that a checkpoint keeps in append-only files, and not in the store. Their
//! rows are divided into shards, each of which has one file. See ADR 23.

use std::collections::HashMap;

/// A row with more splices in one checkpoint is written whole.
const SPLICES_MAX: usize = 16;

/// Describes the sharded tables of a state. They must hold nothing of a message, because a delete
/// does not rewrite their files.
#[derive(Debug, Clone, Copy)]
pub struct ShardedTables {
    /// The first byte of each table's keys.
    pub prefixes: &'static [u8],
    /// The shard of a key; `None` for a key of another table. It is part of the stored format.
    pub shard_of: fn(&[u8]) -> Option<Shard>,
}

/// A fixed fraction of the rows of the [sharded tables](ShardedTables).
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct Shard(u32);

impl Shard {
    /// More shards would make each rewrite smaller, but a checkpoint syncs the file of each.
    pub const COUNT: u32 = 16;

    /// The shard for a hash.
    pub const fn of(hash: u32) -> Self {
        Self(hash % Self::COUNT)
    }

    /// All shards, ascending.
    pub fn all() -> impl Iterator<Item = Self> {
        (0..Self::COUNT).map(Self)
    }

    /// Its number, which is below [`COUNT`](Self::COUNT).
    pub const fn number(self) -> u32 {
        self.0
    }
}

/// The edits of rows, by their keys.
pub type RowEdits = HashMap<Vec<u8>, RowEdit, foldhash::fast::FixedState>;

/// How a row of a sharded table has changed since the last checkpoint.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct RowEdit {
    /// The length of its previous value; 0 for a new row.
    pub old_bytes: usize,
    /// The steps from that value to the current one; `None` if the row must be written whole.
    pub splices: Option<Vec<Splice>>,
    /// Whether a name or a text was removed that an erasure may have to clear from the disk.
    pub removes_name: bool,
}

/// Replaces a range of a value.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Splice {
    /// The start of the range.
    pub offset: usize,
    /// The length of the range.
    pub removed: usize,
    /// The bytes that take its place.
    pub inserted: Vec<u8>,
}

impl RowEdit {
    pub(crate) fn push(&mut self, splice: Splice) {
        let Some(splices) = &mut self.splices else {
            return;
        };
        if let Some(last) = splices.last_mut()
            && last.offset == splice.offset
            && last.inserted.len() == splice.removed
        {
            last.inserted = splice.inserted;
        } else if splices.len() < SPLICES_MAX {
            splices.push(splice);
        } else {
            self.splices = None;
        }
    }
}
