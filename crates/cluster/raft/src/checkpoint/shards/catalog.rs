//! The row that commits the files of the shards, and counts their garbage.
//!
//! ```text
//! OWN_ROWS 'c'  ->  for each shard: number of the file (u32), length (u64), checksum (u32),
//!                   live bytes (u64), dead bytes (u64), `CLEAN` or 1 (u8)
//! ```

use std::collections::BTreeMap;

use bytes::{Buf as _, BufMut as _, Bytes, TryGetError};
use magpie_failpoint::Size;
use magpie_state::{Row, RowEdit, Shard};
use magpie_storage::ShardFile;

use super::records;
use crate::checkpoint::OWN_ROWS;

pub(super) const KEY: [u8; 2] = [OWN_ROWS, b'c'];

/// A file may have this many more dead bytes than live ones.
const SLACK_BYTES: Size<u64> = Size::new(64 << 10, "payload file", 0);
/// A splice counts as at least this many dead bytes. It is short, but a start has to replay it.
const SPLICE_BYTES_MIN: u64 = 512;

/// Marks a file without removed names or texts. Release 0.7.0 wrote 0 for a file without removed
/// names, which may have replaced texts.
const CLEAN: u8 = 2;

/// A shard that is missing here has its rows in the store.
pub(super) type Catalog = BTreeMap<Shard, Entry>;

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(super) struct Entry {
    /// Its number is congruent to that of the shard.
    pub(super) file: ShardFile,
    /// Both are estimates, which a rewrite corrects.
    live_bytes: u64,
    dead_bytes: u64,
    pub(super) has_removed_names: bool,
}

impl Entry {
    /// The entry of a file without garbage.
    pub(super) fn new(file: ShardFile) -> Self {
        Self {
            file,
            live_bytes: file.bytes,
            ..Self::default()
        }
    }

    pub(super) fn empty(shard: Shard) -> Self {
        Self::new(ShardFile {
            number: shard.number(),
            ..ShardFile::default()
        })
    }

    pub(super) fn is_sparse(&self) -> bool {
        self.dead_bytes > self.live_bytes + SLACK_BYTES.get()
    }

    /// Counts the change of a row, and appends its records to `out`.
    pub(super) fn record(
        &mut self,
        out: &mut Vec<u8>,
        key: &[u8],
        value: Option<&[u8]>,
        edit: Option<&RowEdit>,
    ) {
        let new = records::row_bytes(key, value.map_or(0, <[u8]>::len));
        // Without an edit, the row is assumed to replace one of the same length.
        let old = edit.map_or(new, |edit| records::row_bytes(key, edit.old_bytes));
        let start = out.len();
        let mut dead_min = 0;
        match value.and(edit).and_then(|edit| edit.splices.as_ref()) {
            Some(splices) => {
                magpie_failpoint::case!("a row of a shard is spliced");
                for splice in splices {
                    records::put_splice(out, key, splice);
                    dead_min += SPLICE_BYTES_MIN;
                }
            }
            None => records::put_row(out, key, value),
        }
        let written = (out.len() - start) as u64;
        self.live_bytes = (self.live_bytes + new).saturating_sub(old);
        self.dead_bytes += (written + old).saturating_sub(new).max(dead_min);
        self.has_removed_names |= edit.is_some_and(|edit| edit.removes_name);
    }
}

pub(super) fn to_row(catalog: &Catalog) -> Row {
    let mut out = Vec::new();
    for entry in catalog.values() {
        out.put_u32_le(entry.file.number);
        out.put_u64_le(entry.file.bytes);
        out.put_u32_le(entry.file.checksum);
        out.put_u64_le(entry.live_bytes);
        out.put_u64_le(entry.dead_bytes);
        out.put_u8(if entry.has_removed_names { 1 } else { CLEAN });
    }
    Row {
        key: KEY.to_vec(),
        value: Some(out.into()),
    }
}

pub(super) fn decode(mut value: Bytes) -> Result<Catalog, TryGetError> {
    let mut catalog = Catalog::new();
    while !value.is_empty() {
        let entry = Entry {
            file: ShardFile {
                number: value.try_get_u32_le()?,
                bytes: value.try_get_u64_le()?,
                checksum: value.try_get_u32_le()?,
            },
            live_bytes: value.try_get_u64_le()?,
            dead_bytes: value.try_get_u64_le()?,
            has_removed_names: value.try_get_u8()? != CLEAN,
        };
        catalog.insert(Shard::of(entry.file.number), entry);
    }
    Ok(catalog)
}
