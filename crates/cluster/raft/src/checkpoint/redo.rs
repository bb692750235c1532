//! The redo record, which makes a checkpoint atomic although it exceeds a batch of the store.
//!
//! 1. Write all changes as redo pieces, and flush.
//! 2. Write `'e'`, and flush. This is the commit point.
//! 3. Write the rows in place. A last batch sets `'m'` and removes `'e'`.
//!
//! After a crash, opening repeats step 3 if `'e'` exists, and otherwise deletes the pieces. The pieces hold whole values, so step 3 is
//! idempotent.

use std::io;

use bytes::{Buf as _, BufMut as _, Bytes, BytesMut};
use magpie_state::{Row, RowValue};
use magpie_storage::Batch;

use super::rows::prefixed;
use super::{
    BATCH_BYTES, Change, Checkpoint, META, PendingBatch, ReadBack, decode_meta, encode_meta,
    value_of,
};
use crate::entry::SnapshotMeta;

const REDO: u8 = b'd';
const REDO_END: u8 = b'e';
/// Pieces of any length are read.
const PIECE_BYTES: usize = Batch::VALUE_BYTES_ADVISED;

impl Checkpoint {
    /// Writes the redo record and its commit marker, both durably.
    pub(super) fn write_redo(
        &self,
        rows: &[Row],
        meta: &SnapshotMeta,
        read_back: ReadBack<'_>,
    ) -> io::Result<()> {
        let mut pieces = 0u32;
        let mut batch = Batch::default();
        let mut buffer = BytesMut::new();
        let mut emit = |piece: Bytes, batch: &mut Batch| {
            batch.put(numbered(REDO, pieces), piece);
            pieces += 1;
            if batch.len() >= BATCH_BYTES / PIECE_BYTES {
                return self.apply(std::mem::take(batch));
            }
            Ok(())
        };
        for row in rows {
            match &row.value {
                Some(RowValue::Bytes(value)) => encode_change(&row.key, Some(value), &mut buffer),
                other => {
                    let value = value_of(other.clone(), read_back)?;
                    encode_change(&row.key, value.as_deref(), &mut buffer);
                }
            }
            while buffer.len() >= PIECE_BYTES {
                emit(buffer.split_to(PIECE_BYTES).freeze(), &mut batch)?;
            }
        }
        emit(buffer.freeze(), &mut batch)?;
        self.apply(batch)?;
        self.flush()?;
        let mut end = BytesMut::new();
        end.put_u32_le(pieces);
        end.put(&encode_meta(meta)[..]);
        let mut batch = Batch::default();
        batch.put(vec![REDO_END], end.freeze());
        self.apply(batch)?;
        self.flush()
    }

    pub(super) fn finish_in_place(
        &self,
        pending: PendingBatch,
        meta: &SnapshotMeta,
    ) -> io::Result<()> {
        self.apply_all(pending.batch)?;
        let mut batch = Batch::default();
        batch.put(vec![META], encode_meta(meta));
        batch.delete(vec![REDO_END]);
        self.apply(batch)?;
        // If a crash interrupts this, the remaining pieces are ignored, because their commit marker is gone.
        self.remove_pieces()
    }

    /// Replays a committed redo record, or deletes the pieces of an uncommitted one.
    pub(super) fn recover(&mut self) -> io::Result<()> {
        let Some(mut end) = self.get(&[REDO_END])? else {
            return self.remove_pieces();
        };
        if end.len() < 4 {
            return Err(io::Error::other("a redo record cannot be read"));
        }
        let pieces = end.get_u32_le();
        let meta = decode_meta(end)?;
        let mut buffer = BytesMut::new();
        let mut pending = PendingBatch::default();
        for piece in 0..pieces {
            let piece = self.get(&numbered(REDO, piece))?;
            buffer
                .put(piece.ok_or_else(|| io::Error::other("a piece of a redo record is missing"))?);
            while let Some(change) = take_change(&mut buffer) {
                self.write_in_place(&mut pending, change)?;
            }
        }
        if !buffer.is_empty() {
            return Err(io::Error::other("a redo record cannot be read"));
        }
        self.finish_in_place(pending, &meta)?;
        self.flush()?;
        self.meta = meta;
        Ok(())
    }

    fn remove_pieces(&self) -> io::Result<()> {
        let mut batch = Batch::default();
        self.tree
            .scan_prefix(&[REDO], &[REDO], &mut |key, _| {
                batch.delete(key.to_vec());
                true
            })
            .map_err(io::Error::other)?;
        self.apply_all(batch)
    }
}

fn numbered(prefix: u8, number: u32) -> Vec<u8> {
    prefixed(prefix, &number.to_be_bytes())
}

fn encode_change(key: &[u8], value: Option<&[u8]>, buffer: &mut BytesMut) {
    let length = |bytes: &[u8]| u32::try_from(bytes.len()).expect("rows are far below 4 GiB");
    buffer.put_u32_le(length(key));
    buffer.put(key);
    match value {
        None => buffer.put_u8(0),
        Some(value) => {
            buffer.put_u8(1);
            buffer.put_u32_le(length(value));
            buffer.put(value);
        }
    }
}

/// Removes one change from the front of `buffer`; returns `None` if it is incomplete.
fn take_change(buffer: &mut BytesMut) -> Option<Change> {
    let mut rest = &buffer[..];
    let key_bytes = rest.try_get_u32_le().ok()? as usize;
    rest = rest.get(key_bytes..)?;
    let value_bytes = match rest.try_get_u8().ok()? {
        0 => None,
        _ => Some(rest.try_get_u32_le().ok()? as usize),
    };
    rest.get(..value_bytes.unwrap_or(0))?;
    buffer.advance(4);
    let key = buffer.split_to(key_bytes).to_vec();
    buffer.advance(1);
    let value = value_bytes.map(|bytes| {
        buffer.advance(4);
        Bytes::copy_from_slice(&buffer.split_to(bytes))
    });
    Some((key, value))
}
