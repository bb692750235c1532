//! Reads the rows of a checkpoint, and names the keys under which they and their parts are stored.

use std::borrow::Cow;
use std::io;
use std::sync::Arc;

use bytes::{BufMut as _, Bytes, BytesMut};
use magpie_storage::{Batch, Tree};

use super::{OWN_ROWS, PART, ROW, long_keys};
use crate::row::StoredRow;

/// Reads rows without the checkpoint's lock. Two rows may therefore come from different checkpoints, and so may the parts of a long row
/// that is being overwritten.
#[derive(Clone)]
pub(crate) struct Rows {
    pub(super) tree: Arc<dyn Tree>,
}

impl Rows {
    /// Returns the value of the row with this key.
    pub(crate) fn row(&self, key: &[u8]) -> io::Result<Option<Bytes>> {
        let key = self.stored_key(key)?;
        let row = |value| Ok(self.read(key.to_vec(), value)?.1);
        self.get(&key)?.map(row).transpose()
    }

    /// Returns the rows whose key begins with `prefix`, after the key `after`: about `bytes_max` bytes, and at least one row if any
    /// remains. An empty prefix leaves out the checkpoint's own rows.
    pub(crate) fn after(
        &self,
        prefix: &[u8],
        after: Option<&[u8]>,
        bytes_max: usize,
    ) -> io::Result<Vec<StoredRow>> {
        let (is_all, prefix) = (prefix.is_empty(), prefixed(ROW, prefix));
        let mut from = prefix.clone();
        if let Some(after) = after {
            from = prefixed(ROW, &self.stored_key(after)?);
            // Appending a zero byte gives the smallest greater key.
            from.push(0);
        }
        let mut rows = Vec::new();
        let mut bytes = 0;
        let visited = self.tree.scan_prefix(&prefix, &from, &mut |key, value| {
            if is_all && key.get(1) == Some(&OWN_ROWS) {
                return false;
            }
            let parts = part_count(value).unwrap_or(0) as usize;
            bytes += key.len() + value.len() + parts * Batch::VALUE_BYTES_ADVISED;
            rows.push((key[1..].to_vec(), Bytes::copy_from_slice(value)));
            bytes < bytes_max
        });
        visited.map_err(io::Error::other)?;
        // Parts can be longer than was assumed above.
        let (mut read, mut bytes) = (Vec::with_capacity(rows.len()), 0);
        for (key, value) in rows {
            let (key, value) = self.read(key, value)?;
            bytes += key.len() + value.len();
            read.push((key, value));
            if bytes >= bytes_max {
                break;
            }
        }
        Ok(read)
    }

    /// Iterates over the rows whose key begins with `prefix`, reading about `bytes_max` bytes at a time. Stop at the first error.
    pub(crate) fn scan(
        self,
        prefix: &[u8],
        bytes_max: usize,
    ) -> impl Iterator<Item = io::Result<StoredRow>> {
        let (mut read, mut last) = (Vec::new().into_iter(), None::<Vec<u8>>);
        std::iter::from_fn(move || {
            if read.len() == 0 {
                let rows = match self.after(prefix, last.as_deref(), bytes_max) {
                    Ok(rows) => rows,
                    Err(error) => return Some(Err(error)),
                };
                last = Some(rows.last()?.0.clone());
                read = rows.into_iter();
            }
            read.next().map(Ok)
        })
    }

    /// The key under which a row is stored. A long key is shortened, unless its row was written before data format 5.
    pub(super) fn stored_key<'a>(&self, key: &'a [u8]) -> io::Result<Cow<'a, [u8]>> {
        Ok(match long_keys::is_long(key) && self.get(key)?.is_none() {
            true => long_keys::shortened_key(key).into(),
            false => key.into(),
        })
    }

    fn get(&self, key: &[u8]) -> io::Result<Option<Bytes>> {
        self.tree.get(&prefixed(ROW, key)).map_err(io::Error::other)
    }

    fn read(&self, key: Vec<u8>, value: Bytes) -> io::Result<StoredRow> {
        let value = self.assemble(&key, value)?;
        long_keys::original((key, value))
    }

    /// Converts a stored value into the row's value: strips its marker byte, or joins its parts.
    fn assemble(&self, key: &[u8], value: Bytes) -> io::Result<Bytes> {
        let Some(count) = part_count(&value) else {
            return Ok(value.slice(1.min(value.len())..));
        };
        let mut whole = BytesMut::new();
        for part in 0..count {
            let part = self
                .tree
                .get(&part_key(key, part))
                .map_err(io::Error::other)?;
            whole.put(part.ok_or_else(|| io::Error::other("a part of a row is missing"))?);
        }
        Ok(whole.freeze())
    }
}

pub(super) fn prefixed(prefix: u8, key: &[u8]) -> Vec<u8> {
    let mut prefixed = Vec::with_capacity(key.len() + 1);
    prefixed.push(prefix);
    prefixed.extend_from_slice(key);
    prefixed
}

pub(super) fn part_key(key: &[u8], part: u32) -> Vec<u8> {
    let mut part_key = prefixed(PART, key);
    part_key.extend_from_slice(&part.to_be_bytes());
    part_key
}

pub(super) fn part_count(value: &[u8]) -> Option<u32> {
    let (&1, count) = value.split_first()? else {
        return None;
    };
    Some(u32::from_le_bytes(count.try_into().ok()?))
}
