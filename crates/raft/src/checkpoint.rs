//! A group's applied state in the key-value store: incremental checkpoints, and the staging slot for incoming snapshots.
//!
//! Rows are opaque here. `driver` supplies them, and `snapshot` transfers them. Each group has two slots, one active and one for staging:
//!
//! ```text
//! tree "raft"                 group (u32)        -> slot: 0 or 1      the active slot
//! tree "raft-<group>-<slot>"  'm'                -> SnapshotMeta      applied index and membership
//!                             'r' key            -> 0 value | 1 parts (u32)
//!                             'p' key part (u32) -> part of a long value
//!                             'd' number (u32)   -> piece of a redo record
//!                             'e'                -> commit marker of the redo record: pieces (u32), SnapshotMeta
//! ```
//!
//! **A checkpoint is atomic.** Rows of a later index must never be found with an earlier `'m'`, because replaying the log over them would
//! apply commands twice. A small checkpoint writes its rows and `'m'` in one batch. One that exceeds a batch uses a redo record:
//!
//! 1. Write all changes as redo pieces, and flush.
//! 2. Write `'e'`, and flush. This is the commit point.
//! 3. Write the rows in place. A last batch sets `'m'` and removes `'e'`.
//!
//! After a crash, opening repeats step 3 if `'e'` exists, and otherwise deletes the pieces. The pieces hold whole values, so step 3 is
//! idempotent.
//!
//! **A snapshot is installed atomically.** It is written to the staging slot and flushed, and then a write of one key switches the slots. A
//! crash leaves either the old state or the new one.

mod long_keys;
mod rows;

use std::collections::{BTreeSet, HashMap, HashSet};
use std::io;
use std::sync::Arc;

use bytes::{Buf as _, BufMut as _, Bytes, BytesMut};
use magpie_state::{Position, Row, RowValue, Version};
use magpie_storage::{Batch, GroupId, KeyValue, Tree};
use parking_lot::Mutex;
use prost::Message as _;

pub(super) use self::rows::Rows;
use self::rows::{part_count, part_key, prefixed};
use super::entry::SnapshotMeta;
use super::row::StoredRow;
use super::{proto, wire};

const SLOTS: &str = "raft";
const META: u8 = b'm';
const ROW: u8 = b'r';
const PART: u8 = b'p';
const REDO: u8 = b'd';
const REDO_END: u8 = b'e';
/// The length of a redo piece, and of the parts into which longer values are split.
const PART_BYTES: usize = 60 << 10;
/// The limit on bytes of rows in one batch.
const BATCH_BYTES: usize = 2 << 20;
/// The bytes of unchanged rows that one checkpoint moves to shortened keys.
const MOVED_BYTES: usize = 64 << 20;

/// Reads the record at a position from the log, as the value of a [`RowValue::Logged`] row. Returns `None` if there is no such record.
pub(super) type ReadBack<'a> = &'a mut dyn FnMut(Position) -> io::Result<Option<Bytes>>;

/// The checkpoint of one group. All methods block.
pub(super) struct Checkpoint {
    store: Arc<dyn KeyValue>,
    group: GroupId,
    slot: u8,
    tree: Arc<dyn Tree>,
    meta: SnapshotMeta,
    /// The number of parts of each row whose value is split.
    parts: HashMap<Vec<u8>, u32>,
    /// The data format in effect, which decides whether [long keys](long_keys) are shortened.
    format: Version,
    /// The long keys that are stored in full, as before data format 5.
    unshortened: BTreeSet<Vec<u8>>,
}

impl Checkpoint {
    /// Opens the group's checkpoint, and completes or rolls back a write that a crash interrupted.
    pub(super) fn open(store: Arc<dyn KeyValue>, group: GroupId) -> io::Result<Self> {
        let slots = store.tree(SLOTS).map_err(io::Error::other)?;
        let slot = match slots
            .get(&group.0.to_be_bytes())
            .map_err(io::Error::other)?
        {
            Some(value) if value[..] == [1] => 1,
            _ => 0,
        };
        // A crash may have left a snapshot that was never installed, or the rows that one replaced.
        store
            .drop_tree(&tree_name(group, 1 - slot))
            .map_err(io::Error::other)?;
        let tree = store
            .tree(&tree_name(group, slot))
            .map_err(io::Error::other)?;
        let mut checkpoint = Self::empty(store, group, slot, tree);
        if let Some(meta) = checkpoint.get(&[META])? {
            checkpoint.meta = decode_meta(meta)?;
        }
        checkpoint.scan_keys()?;
        checkpoint.recover()?;
        Ok(checkpoint)
    }

    fn empty(store: Arc<dyn KeyValue>, group: GroupId, slot: u8, tree: Arc<dyn Tree>) -> Self {
        Self {
            store,
            group,
            slot,
            tree,
            meta: SnapshotMeta::default(),
            parts: HashMap::new(),
            format: Version::FIRST,
            unshortened: BTreeSet::new(),
        }
    }

    /// The data format of the state, as last [raised](Self::raise_format).
    pub(super) const fn format(&self) -> Version {
        self.format
    }

    /// Allows later writes to use this data format.
    pub(super) fn raise_format(&mut self, format: Version) {
        self.format = self.format.max(format);
    }

    /// The last entry that the checkpoint includes, and the membership at that entry.
    pub(super) fn meta(&self) -> &SnapshotMeta {
        &self.meta
    }

    /// Durably writes the rows that changed since the last checkpoint.
    ///
    /// Values that are in the log are read one at a time, and again for each pass of a large checkpoint, so that they are never all in
    /// memory. After an error, the disk holds either the previous checkpoint or this one. The group must then stop, because the state
    /// machine cannot report the same changes again.
    pub(super) fn write(
        &mut self,
        rows: Vec<Row>,
        meta: SnapshotMeta,
        read_back: ReadBack<'_>,
    ) -> io::Result<()> {
        let rows = self.shorten_keys(rows, read_back)?;
        if let Some(changes) = self.resolve_if_small(&rows, read_back)? {
            let mut batch = Batch::default();
            for change in changes {
                self.put(&mut batch, change);
            }
            batch.put(vec![META], encode_meta(&meta));
            self.apply(batch)?;
        } else {
            self.write_redo(&rows, &meta, read_back)?;
            let mut pending = PendingBatch::default();
            for row in rows {
                let value = value_of(row.value, read_back)?;
                self.write_in_place(&mut pending, (row.key, value))?;
            }
            self.finish_in_place(pending, &meta)?;
        }
        self.flush()?;
        self.meta = meta;
        Ok(())
    }

    /// Returns the rows after the key `after`, in order: about `bytes_max` bytes, and at least one row if any remains.
    pub(super) fn rows_after(
        &self,
        after: Option<&[u8]>,
        bytes_max: usize,
    ) -> io::Result<Vec<StoredRow>> {
        self.rows().after(&[], after, bytes_max)
    }

    /// A view of the rows for readers that do not hold the checkpoint's lock.
    pub(super) fn rows(&self) -> Rows {
        Rows {
            tree: Arc::clone(&self.tree),
        }
    }

    /// Clears the staging slot for a new snapshot of a state in this data format.
    pub(super) fn stage(&self, format: Version) -> io::Result<Staging> {
        let name = tree_name(self.group, 1 - self.slot);
        self.store.drop_tree(&name).map_err(io::Error::other)?;
        let tree = self.store.tree(&name).map_err(io::Error::other)?;
        let mut staged = Self::empty(Arc::clone(&self.store), self.group, 1 - self.slot, tree);
        staged.raise_format(self.format.max(format));
        Ok(Staging(staged))
    }

    /// Durably makes a staged snapshot the checkpoint. The old rows stay readable until [`drop_replaced`](Self::drop_replaced).
    pub(super) fn install(&mut self, staged: Staging) -> io::Result<()> {
        let staged = staged.0;
        if staged.slot == self.slot {
            return Err(io::Error::other("another snapshot was installed meanwhile"));
        }
        staged.flush()?;
        let mut batch = Batch::default();
        batch.put(self.group.0.to_be_bytes().to_vec(), vec![staged.slot]);
        let slots = self.store.tree(SLOTS).map_err(io::Error::other)?;
        slots.apply(batch).map_err(io::Error::other)?;
        self.flush()?;
        *self = staged;
        Ok(())
    }

    /// Clears the inactive slot, which holds the rows that [`install`](Self::install) replaced, or a discarded snapshot. Otherwise the next
    /// start or the next snapshot clears it.
    pub(super) fn drop_replaced(&self) -> io::Result<()> {
        let old = tree_name(self.group, 1 - self.slot);
        self.store.drop_tree(&old).map_err(io::Error::other)
    }

    fn get(&self, key: &[u8]) -> io::Result<Option<Bytes>> {
        self.tree.get(key).map_err(io::Error::other)
    }

    fn apply(&self, batch: Batch) -> io::Result<()> {
        self.tree.apply(batch).map_err(io::Error::other)
    }

    fn flush(&self) -> io::Result<()> {
        self.store.flush().map_err(io::Error::other)
    }

    /// Finds the rows that are split, and those with a long key.
    fn scan_keys(&mut self) -> io::Result<()> {
        let visited = self.tree.scan_prefix(&[ROW], &[ROW], &mut |key, value| {
            if let Some(count) = part_count(value) {
                self.parts.insert(key[1..].to_vec(), count);
            }
            if long_keys::is_long(&key[1..]) {
                self.unshortened.insert(key[1..].to_vec());
            }
            true
        });
        visited.map_err(io::Error::other)
    }

    fn must_shorten(&self, key: &[u8]) -> bool {
        long_keys::is_long(key) && self.format >= Version::FIFTH
    }

    /// Replaces the changes of rows with long keys by those of their stored form, and adds some rows that an earlier format has left.
    fn shorten_keys(&self, rows: Vec<Row>, read_back: ReadBack<'_>) -> io::Result<Vec<Row>> {
        if self.format < Version::FIFTH {
            return Ok(rows);
        }
        let (long, mut rows): (Vec<_>, Vec<_>) = rows
            .into_iter()
            .partition(|row| self.must_shorten(&row.key));
        let mut shorten = |key: &[u8], value: Option<Bytes>| {
            if self.unshortened.contains(key) {
                let key = key.to_vec();
                rows.push(Row { key, value: None });
            }
            rows.push(Row {
                key: long_keys::shortened_key(key),
                value: value.map(|value| long_keys::value_with_key(key, &value).into()),
            });
        };
        let mut changed = HashSet::new();
        for Row { key, value } in long {
            shorten(&key, value_of(value, read_back)?);
            changed.insert(key);
        }
        let mut moved_bytes = 0;
        for key in self.unshortened.iter().filter(|it| !changed.contains(*it)) {
            let value = self.rows().row(key)?;
            moved_bytes += key.len() + value.as_ref().map_or(0, Bytes::len);
            shorten(key, value);
            if moved_bytes >= MOVED_BYTES {
                break;
            }
        }
        Ok(rows)
    }

    /// Resolves the rows' values if all of them fit into one batch; returns `None` otherwise.
    fn resolve_if_small(
        &self,
        rows: &[Row],
        read_back: ReadBack<'_>,
    ) -> io::Result<Option<Vec<Change>>> {
        if rows.len() >= Batch::KEYS_MAX {
            return Ok(None);
        }
        let (mut keys, mut bytes) = (0, 0);
        let mut changes = Vec::with_capacity(rows.len());
        for row in rows {
            let change = (row.key.clone(), value_of(row.value.clone(), read_back)?);
            // Parts and deletions of former parts count as keys, too.
            keys += 1 + self.part_keys_max(&change);
            bytes += change_bytes(&change);
            if keys >= Batch::KEYS_MAX || bytes > BATCH_BYTES {
                return Ok(None);
            }
            changes.push(change);
        }
        Ok(Some(changes))
    }

    /// An upper bound on the part keys that a change writes or deletes in addition to its row key.
    fn part_keys_max(&self, (key, value): &Change) -> usize {
        let new = value
            .as_ref()
            .map_or(0, |value| value.len() / PART_BYTES + 1);
        self.parts.get(key).map_or(0, |old| *old as usize) + new
    }

    fn put(&mut self, batch: &mut Batch, (key, value): Change) {
        if long_keys::is_long(&key) {
            match value {
                Some(_) => self.unshortened.insert(key.clone()),
                None => self.unshortened.remove(&key),
            };
        }
        let old = self.parts.remove(&key).unwrap_or(0);
        let mut new = 0;
        let long = value.as_ref().filter(|value| value.len() > PART_BYTES);
        for part in long.into_iter().flat_map(|value| value.chunks(PART_BYTES)) {
            batch.put(part_key(&key, new), part.to_vec());
            new += 1;
        }
        for part in new..old {
            batch.delete(part_key(&key, part));
        }
        // Write the row key last, so that its parts exist before it does, even if the batch is split.
        match value {
            None => batch.delete(prefixed(ROW, &key)),
            Some(_) if new > 0 => {
                let mut head = vec![1];
                head.put_u32_le(new);
                batch.put(prefixed(ROW, &key), head);
            }
            Some(value) => {
                let mut whole = Vec::with_capacity(value.len() + 1);
                whole.push(0);
                whole.extend_from_slice(&value);
                batch.put(prefixed(ROW, &key), whole);
            }
        }
        if new > 0 {
            self.parts.insert(key, new);
        }
    }

    /// Writes the redo record and its commit marker, both durably.
    fn write_redo(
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
            if batch.len() >= BATCH_BYTES / PART_BYTES {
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
            while buffer.len() >= PART_BYTES {
                emit(buffer.split_to(PART_BYTES).freeze(), &mut batch)?;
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

    /// Adds a row to the pending batch. Writes that batch first if the row would overfill it.
    fn write_in_place(&mut self, pending: &mut PendingBatch, change: Change) -> io::Result<()> {
        let more = change_bytes(&change);
        let keys = 1 + self.part_keys_max(&change);
        if pending.batch.len() + keys > Batch::KEYS_MAX || pending.bytes + more > BATCH_BYTES {
            self.apply_all(std::mem::take(&mut pending.batch))?;
            pending.bytes = 0;
        }
        pending.bytes += more;
        self.put(&mut pending.batch, change);
        Ok(())
    }

    /// Writes a batch of any size by splitting it, and therefore not atomically.
    fn apply_all(&self, batch: Batch) -> io::Result<()> {
        batch.split().try_for_each(|batch| self.apply(batch))
    }

    fn finish_in_place(&self, pending: PendingBatch, meta: &SnapshotMeta) -> io::Result<()> {
        self.apply_all(pending.batch)?;
        let mut batch = Batch::default();
        batch.put(vec![META], encode_meta(meta));
        batch.delete(vec![REDO_END]);
        self.apply(batch)?;
        // If a crash interrupts this, the remaining pieces are ignored, because their commit marker is gone.
        self.remove_pieces()
    }

    /// Replays a committed redo record, or deletes the pieces of an uncommitted one.
    fn recover(&mut self) -> io::Result<()> {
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
        let mut keys = Vec::new();
        self.tree
            .scan_prefix(&[REDO], &[REDO], &mut |key, _| {
                keys.push(key.to_vec());
                true
            })
            .map_err(io::Error::other)?;
        for chunk in keys.chunks(Batch::KEYS_MAX) {
            let mut batch = Batch::default();
            chunk.iter().for_each(|key| batch.delete(key.clone()));
            self.apply(batch)?;
        }
        Ok(())
    }
}

/// Row changes collected for the next batch.
#[derive(Default)]
struct PendingBatch {
    batch: Batch,
    bytes: usize,
}

/// A row's key and new value; `None` deletes the row.
type Change = (Vec<u8>, Option<Bytes>);

/// A snapshot that is being written to the staging slot.
pub(super) struct Staging(Checkpoint);

impl Staging {
    /// Adds rows. Each key may occur only once in a snapshot.
    pub(super) fn put(&mut self, rows: Vec<StoredRow>) -> io::Result<()> {
        let mut pending = PendingBatch::default();
        for (mut key, mut value) in rows {
            if self.0.must_shorten(&key) {
                value = long_keys::value_with_key(&key, &value).into();
                key = long_keys::shortened_key(&key);
            }
            self.0.write_in_place(&mut pending, (key, Some(value)))?;
        }
        self.0.apply_all(pending.batch)
    }

    /// Completes the snapshot with its applied index and membership, after the last row.
    pub(super) fn finish(&mut self, meta: SnapshotMeta) -> io::Result<()> {
        let mut batch = Batch::default();
        batch.put(vec![META], encode_meta(&meta));
        self.0.apply(batch)?;
        self.0.meta = meta;
        Ok(())
    }

    pub(super) fn rows_after(
        &self,
        after: Option<&[u8]>,
        bytes_max: usize,
    ) -> io::Result<Vec<StoredRow>> {
        self.0.rows_after(after, bytes_max)
    }
}

/// Deletes the checkpoint of a group that is not running. Blocks.
pub(super) fn remove(store: &dyn KeyValue, group: GroupId) -> io::Result<()> {
    let slots = store.tree(SLOTS).map_err(io::Error::other)?;
    for slot in [0, 1] {
        store
            .drop_tree(&tree_name(group, slot))
            .map_err(io::Error::other)?;
    }
    let mut batch = Batch::default();
    batch.delete(group.0.to_be_bytes().to_vec());
    slots.apply(batch).map_err(io::Error::other)?;
    store.flush().map_err(io::Error::other)
}

fn tree_name(group: GroupId, slot: u8) -> String {
    format!("raft-{group}-{slot}")
}

fn numbered(prefix: u8, number: u32) -> Vec<u8> {
    prefixed(prefix, &number.to_be_bytes())
}

fn change_bytes((key, value): &Change) -> usize {
    key.len() + value.as_ref().map_or(0, Bytes::len)
}

fn value_of(value: Option<RowValue>, read_back: ReadBack<'_>) -> io::Result<Option<Bytes>> {
    match value {
        None => Ok(None),
        Some(RowValue::Bytes(value)) => Ok(Some(value.into())),
        Some(RowValue::Logged { position }) => read_back(position),
    }
}

fn encode_meta(meta: &SnapshotMeta) -> Vec<u8> {
    wire::snapshot_meta(meta).encode_to_vec()
}

fn decode_meta(bytes: Bytes) -> io::Result<SnapshotMeta> {
    let meta = proto::SnapshotMeta::decode(bytes).map_err(io::Error::other)?;
    wire::to_snapshot_meta(meta)
        .ok_or_else(|| io::Error::other("the checkpoint's membership is missing or invalid"))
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

/// A group's checkpoint, shared by its driver and snapshot transfers. A sender holds the read lock to keep it unchanged.
pub(super) type CheckpointLock = Arc<tokio::sync::RwLock<Checkpoint>>;

/// The metadata of the latest checkpoint, readable without waiting for the [`CheckpointLock`].
#[derive(Default)]
pub(super) struct LatestMeta(Mutex<SnapshotMeta>);

impl LatestMeta {
    pub(super) fn set(&self, meta: SnapshotMeta) {
        *self.0.lock() = meta;
    }

    pub(super) fn meta(&self) -> SnapshotMeta {
        self.0.lock().clone()
    }
}
