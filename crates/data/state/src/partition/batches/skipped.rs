//! The log entries and records that readers must skip: duplicates, batches out of sequence, and rejected publishes.

use std::collections::BTreeMap;

use bytes::{BufMut, Bytes};

use crate::DecodeError;
use crate::partition::{Changed, table};
use crate::wire::{Wire, read, read_u64};

/// The records that a reader must skip in a log entry.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Skip<'a> {
    /// No record is skipped.
    Nothing,
    /// The whole entry.
    Whole,
    /// The records with these ordinals.
    Records(&'a [u32]),
}

/// The skipped ordinals by log index; an empty list means the whole entry. They are rare, and mostly come from retries after a change of
/// leader and from fenced publishers.
#[derive(Debug, Default)]
pub(crate) struct Skipped {
    by_index: BTreeMap<u64, Vec<u32>>,
    /// The entries below this index are forgotten.
    from: u64,
}

impl Skipped {
    pub(crate) const fn from(&self) -> u64 {
        self.from
    }

    pub(crate) fn at(&self, index: u64) -> Skip<'_> {
        if self.by_index.is_empty() {
            return Skip::Nothing;
        }
        match self.by_index.get(&index) {
            None => Skip::Nothing,
            Some(ordinals) if ordinals.is_empty() => Skip::Whole,
            Some(ordinals) => Skip::Records(ordinals),
        }
    }

    pub(crate) fn whole(&mut self, index: u64, changed: &mut Changed) {
        self.records(index, Vec::new(), changed);
    }

    pub(crate) fn records(&mut self, index: u64, ordinals: Vec<u32>, changed: &mut Changed) {
        changed.insert(key(index));
        self.by_index.insert(index, ordinals);
    }

    pub(crate) fn forget(&mut self, below: u64, changed: &mut Changed) {
        if below <= self.from {
            return;
        }
        self.from = below;
        changed.insert(vec![table::SKIPPED]);
        let kept = self.by_index.split_off(&below);
        changed.extend(
            std::mem::replace(&mut self.by_index, kept)
                .into_keys()
                .map(key),
        );
    }

    pub(crate) fn keys(&self) -> impl Iterator<Item = Vec<u8>> + '_ {
        let from = (self.from > 0).then(|| vec![table::SKIPPED]);
        self.by_index.keys().map(|index| key(*index)).chain(from)
    }

    pub(crate) fn value(&self, key: &[u8]) -> Option<Vec<u8>> {
        if key.is_empty() {
            return Some(self.from.to_le_bytes().to_vec());
        }
        let ordinals = self
            .by_index
            .get(&u64::from_le_bytes(key.try_into().ok()?))?;
        Some(ordinals.to_row())
    }

    pub(crate) fn load(&mut self, mut key: Bytes, mut value: Bytes) -> Result<(), DecodeError> {
        if key.is_empty() {
            self.from = read_u64(&mut value, "log index")?;
            return Ok(());
        }
        let index = read_u64(&mut key, "log index")?;
        self.by_index.insert(index, read(&mut value, "ordinals")?);
        Ok(())
    }
}

fn key(index: u64) -> Vec<u8> {
    let mut key = vec![table::SKIPPED];
    key.put_u64_le(index);
    key
}
