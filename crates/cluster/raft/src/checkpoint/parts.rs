//! Splits long values into parts, because the store keeps hundreds of pages of values in memory.
//!
//! A reader joins parts of any length, so all releases read each other's rows. Releases up to 0.6.0
//! wrote parts of 60 KiB. A replica finds those rows when it loads its state, and splits them again.

use std::io;

use bytes::{BufMut as _, Bytes};
use magpie_state::Row;
use magpie_storage::Batch;

use super::rows::{part_count, part_key, prefixed};
use super::{BATCH_BYTES, Change, Checkpoint, OWN_ROWS, ROW, Update};

const PART_BYTES: usize = Batch::VALUE_BYTES_ADVISED;
const PART_BYTES_MAX: usize = 60 << 10;

/// The length of a row's parts. A value that is no longer is not split.
fn part_bytes(key: &[u8]) -> usize {
    // The catalog is read without a lock, which is safe only for rows that are not split.
    if key.first() == Some(&OWN_ROWS) {
        return PART_BYTES_MAX;
    }
    // Each part repeats the key.
    (4 * key.len()).clamp(PART_BYTES, PART_BYTES_MAX)
}

/// The number of parts for a value of this length; 0 if it is not split.
fn parts_for(key: &[u8], value_bytes: usize) -> u32 {
    let parts = value_bytes.div_ceil(part_bytes(key));
    let parts = u32::try_from(parts).expect("rows are far below 4 GiB");
    if parts > 1 { parts } else { 0 }
}

/// A change of a row, with what it replaces in the store.
pub(super) struct Replacement {
    pub(super) key: Vec<u8>,
    pub(super) value: Option<Bytes>,
    old_parts: u32,
    old_bytes: usize,
}

impl Replacement {
    /// The number of keys that it writes or deletes.
    pub(super) fn keys(&self) -> usize {
        1 + self.new_parts().max(self.old_parts) as usize
    }

    /// About the bytes that it makes the store write or load.
    pub(super) fn bytes(&self) -> usize {
        let new_bytes = self.value.as_ref().map_or(0, Bytes::len);
        self.key.len() + new_bytes.max(self.old_bytes)
    }

    fn new_parts(&self) -> u32 {
        parts_for(&self.key, self.value.as_ref().map_or(0, Bytes::len))
    }

    pub(super) fn add_to(&self, batch: &mut Batch) {
        let (key, parts) = (&self.key, self.new_parts());
        if let Some(value) = self.value.as_ref().filter(|_| parts > 0) {
            for (number, part) in (0..).zip(value.chunks(part_bytes(key))) {
                batch.put(part_key(key, number), value.slice_ref(part));
            }
        }
        for number in parts..self.old_parts {
            batch.delete(part_key(key, number));
        }
        // The row key comes last. If a crash interrupts a split batch, the key still counts the old
        // parts, so the replay of the redo record deletes them.
        match &self.value {
            None => batch.delete(prefixed(ROW, key)),
            Some(_) if parts > 0 => {
                let mut head = vec![1];
                head.put_u32_le(parts);
                batch.put(prefixed(ROW, key), head);
            }
            Some(value) => batch.put(prefixed(ROW, key), prefixed(0, value)),
        }
    }
}

impl Checkpoint {
    /// Looks up what a change replaces. A batch must not change one key twice.
    pub(super) fn replacement(&self, (key, value): Change) -> io::Result<Replacement> {
        let old = self.get(&prefixed(ROW, &key))?.unwrap_or_default();
        let old_parts = part_count(&old).unwrap_or(0);
        Ok(Replacement {
            key,
            value,
            old_parts,
            old_bytes: old.len() + old_parts as usize * PART_BYTES,
        })
    }

    /// Whether the store has this loaded row in longer parts than this release writes.
    pub(super) fn is_coarse(&self, key: &[u8], value_bytes: usize) -> io::Result<bool> {
        // Records are read without a lock, so their rows must not change.
        let is_record = self.tables.records.and_then(|it| it.position(key));
        if value_bytes <= PART_BYTES || is_record.is_some() {
            return Ok(false);
        }
        let key = self.rows().stored_key(key)?;
        let stored = self.get(&prefixed(ROW, &key))?;
        let parts = stored.map(|it| part_count(&it).unwrap_or(0));
        Ok(parts.is_some_and(|it| it < parts_for(&key, value_bytes)))
    }

    /// Whether [`split_coarse_rows`](Self::split_coarse_rows) has work.
    pub(crate) const fn has_coarse_rows(&self) -> bool {
        !self.coarse.is_empty()
    }

    /// Writes some of the rows again that an earlier release has stored in long parts.
    pub(crate) fn split_coarse_rows(&mut self) -> io::Result<()> {
        self.exclusively(|this| {
            let (mut rows, mut bytes) = (Vec::new(), 0);
            while bytes < BATCH_BYTES * 3 / 4
                && let Some(key) = this.coarse.pop()
            {
                if !this.shards.is_stale(&key)
                    && let Some(value) = this.rows().row(&key)?
                {
                    bytes += key.len() + value.len();
                    let value = Some(value.into());
                    rows.push(Row { key, value });
                }
            }
            if this.coarse.is_empty() {
                this.coarse.shrink_to_fit();
            }
            this.commit(rows, Update::default(), this.meta.clone(), &mut |_| {
                Ok(None)
            })
        })
    }
}
