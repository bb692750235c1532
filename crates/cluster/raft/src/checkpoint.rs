//! A group's applied state in the key-value store: incremental checkpoints, and the staging slot for incoming snapshots.
//!
//! Rows are opaque here. `driver` supplies them, and `snapshot` transfers them. The values of queued messages are in [payload files](payloads).
//! Memberships are in the files of [shards].
//! Each group has two slots, one active and one for staging:
//!
//! ```text
//! tree "raft"                 group (u32)        -> slot: 0 or 1      the active slot
//! tree "raft-<group>-<slot>"  'm'                -> SnapshotMeta      applied index and membership
//!                             'l'                -> Lineage           may be ahead of 'm'
//!                             'r' key            -> 0 value | 1 parts (u32)
//!                             'p' key part (u32) -> part of a long value
//!                             'd' number (u32)   -> piece of a redo record
//!                             'e'                -> commit marker of the redo record: pieces (u32), SnapshotMeta
//! ```
//!
//! **A checkpoint is atomic.** Rows of a later index must never be found with an earlier `'m'`, because replaying the log over them would
//! apply commands twice. A small checkpoint writes its rows and `'m'` in one batch. One that exceeds a batch uses a [redo record](redo).
//!
//! **A snapshot is installed atomically.** It is written to the staging slot and flushed, and then a write of one key switches the slots. A
//! crash leaves either the old state or the new one.

mod long_keys;
mod parts;
mod payloads;
mod redo;
mod rows;
mod shards;
mod staging;
mod upkeep;

use std::collections::{BTreeSet, HashSet};
use std::io;
use std::sync::Arc;

use bytes::Bytes;
use magpie_failpoint::fail_point;
use magpie_state::{Position, Row, RowValue, Shard, Tables, Version};
use magpie_storage::{Batch, Claim, GroupId, KeyValue, PayloadDir, ShardFiles, Tree};
use parking_lot::Mutex;
use prost::Message as _;

use self::parts::Replacement;
pub(super) use self::payloads::Records;
use self::payloads::{Payloads, Update};
pub(super) use self::rows::Rows;
use self::rows::prefixed;
pub use self::shards::Shards;
pub(super) use self::shards::{Rewrite, Rewritten, ShardChanges};
pub(super) use self::staging::Staging;
use super::entry::SnapshotMeta;
use super::lineage::Lineage;
use super::row::StoredRow;
use super::{proto, wire};

const SLOTS: &str = "raft";
const META: u8 = b'm';
const LINEAGE: u8 = b'l';
const ROW: u8 = b'r';
const PART: u8 = b'p';
/// The first byte of the keys of rows that belong to the checkpoint and not to the state. They sort last.
const OWN_ROWS: u8 = 0xFF;
/// The limit on bytes of rows in one batch.
const BATCH_BYTES: usize = 2 << 20;
/// The bytes of unchanged rows that one checkpoint moves to shortened keys.
const MOVED_BYTES: usize = 64 << 20;

/// Reads the record at a position from the log, as the value of a [`RowValue::Logged`] row. Returns `None` if there is no such record.
pub(super) type ReadBack<'a> = &'a mut dyn FnMut(Position) -> io::Result<Option<Bytes>>;

/// Where a node keeps the checkpoints of its groups.
#[derive(Clone)]
pub struct Stores {
    /// The rows of their states.
    pub rows: Arc<dyn KeyValue>,
    /// The queued messages that have left the log. The files of shards are beside them.
    pub payloads: PayloadDir,
}

/// The checkpoint of one group. All methods block.
pub(super) struct Checkpoint {
    store: Arc<dyn KeyValue>,
    group: GroupId,
    slot: u8,
    tree: Arc<dyn Tree>,
    meta: SnapshotMeta,
    /// The keys of the rows that an earlier release has stored in long [parts].
    coarse: Vec<Vec<u8>>,
    /// The data format in effect, which decides whether [long keys](long_keys) are shortened.
    format: Version,
    /// The long keys that are stored in full, as before data format 5.
    unshortened: BTreeSet<Vec<u8>>,
    tables: Tables,
    payloads: Payloads,
    shards: Shards,
    /// Set while rows are written, and for good if that fails. The store may then be ahead of what is known here.
    is_torn: bool,
}

impl Checkpoint {
    /// Opens the group's checkpoint, and completes or rolls back a write that a crash interrupted. `tables` are those of the group's state.
    /// [Load](Self::load) it before writing to it.
    ///
    /// It removes no file. The store may be the wrong one, which shows only when the group starts.
    pub(super) fn open(stores: &Stores, group: GroupId, tables: Tables) -> io::Result<Self> {
        let claims = [0, 1].map(|slot| stores.payloads.claim(&tree_name(group, slot)));
        let slots = stores.rows.tree(SLOTS).map_err(io::Error::other)?;
        let slot = slots
            .get(&group.0.to_be_bytes())
            .map_err(io::Error::other)?;
        let slot = u8::from(slot.is_some_and(|value| value[..] == [1]));
        let claim = claims[usize::from(slot)].clone();
        let mut checkpoint = Self::empty(Arc::clone(&stores.rows), claim, (group, slot), tables)?;
        if let Some(meta) = checkpoint.get(&[META])? {
            checkpoint.meta = decode_meta(meta)?;
        }
        checkpoint.recover()?;
        checkpoint.payloads.load()?;
        checkpoint.shards.load()?;
        // A process that was killed may have left rows that a power loss would still revert. They must not outlive their files.
        checkpoint.flush()?;

        Ok(checkpoint)
    }

    fn empty(
        store: Arc<dyn KeyValue>,
        claim: Claim,
        (group, slot): (GroupId, u8),
        tables: Tables,
    ) -> io::Result<Self> {
        let tree = store
            .tree(&tree_name(group, slot))
            .map_err(io::Error::other)?;
        let rows = Rows {
            tree: Arc::clone(&tree),
        };
        Ok(Self {
            store,
            group,
            slot,
            tree,
            meta: SnapshotMeta::default(),
            coarse: Vec::new(),
            format: Version::FIRST,
            unshortened: BTreeSet::new(),
            tables,
            shards: Shards::new(&claim, rows.clone(), tables.sharded),
            payloads: Payloads::new(claim, rows, tables.records)?,
            is_torn: false,
        })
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

    /// The lineage up to the checkpoint's last entry.
    pub(super) fn lineage(&self) -> io::Result<Lineage> {
        let stored = Lineage::decode(self.get(&[LINEAGE])?.unwrap_or_default());
        Ok(stored
            .map_err(io::Error::other)?
            .until(self.meta.last_log_id))
    }

    /// Stores the lineage for the next [`write`](Self::write), which makes it durable.
    pub(super) fn put_lineage(&mut self, lineage: &Lineage) -> io::Result<()> {
        let mut batch = Batch::default();
        batch.put(vec![LINEAGE], lineage.encode_to_vec());
        self.exclusively(|this| this.apply(batch))
    }

    /// Durably writes the rows that changed since the last checkpoint.
    ///
    /// Values that are in the log are read one at a time, and again for each pass of a large checkpoint, so that they are never all in
    /// memory. After an error, the disk holds either the previous checkpoint or this one. The group must then stop, because the state
    /// machine cannot report the same changes again.
    pub(super) fn write(
        &mut self,
        mut rows: Vec<Row>,
        changes: ShardChanges,
        meta: SnapshotMeta,
        read_back: ReadBack<'_>,
    ) -> io::Result<()> {
        self.exclusively(|this| {
            let update = this.take_records(&mut rows, read_back)?;
            this.payloads.sync()?;
            let shards = this.shards.take(&mut rows, changes, this.format)?;
            this.shards.sync(&shards)?;
            let committed = this.commit(rows, update, meta, read_back);
            committed
                .and_then(|()| this.shards.publish(shards))
                .inspect_err(|_| this.is_torn = true)
        })
    }

    fn take_records(&mut self, rows: &mut Vec<Row>, read_back: ReadBack<'_>) -> io::Result<Update> {
        self.payloads
            .take(rows, self.format >= Version::PAYLOAD_FILES, read_back)
    }

    /// Makes a change, unless the slot has another owner by now.
    fn exclusively(&mut self, change: impl FnOnce(&mut Self) -> io::Result<()>) -> io::Result<()> {
        let claim = self.payloads.claim().clone();
        let _busy = claim.lock().map_err(io::Error::other)?;
        if self.is_torn {
            return Err(io::Error::other(
                "an earlier write of the checkpoint has failed",
            ));
        }
        change(self)
    }

    /// Writes rows and an update of the catalog, whose records are durable, in one step.
    fn commit(
        &mut self,
        mut rows: Vec<Row>,
        mut update: Update,
        meta: SnapshotMeta,
        read_back: ReadBack<'_>,
    ) -> io::Result<()> {
        if !update.rows.is_empty() {
            fail_point!("payloads.written", [b""]);
        }
        self.is_torn = true;
        rows.append(&mut update.rows);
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
        self.is_torn = false;
        self.meta = meta;
        self.payloads.publish(update);
        self.payloads.remove_unused_files()
    }

    /// Returns the rows after the one with the key `after`: about `bytes_max` bytes, and at least one row if any remains. Those in payload
    /// files come last. Those of [shards](Self::shards) are missing, or [stale](Shards::is_stale).
    pub(super) fn rows_after(
        &self,
        after: Option<&[u8]>,
        bytes_max: usize,
    ) -> io::Result<Vec<StoredRow>> {
        let mut records = self.records();
        let filed = after.and_then(|key| records.position_of(key));
        if filed.is_none() {
            let rows = self.rows().after(&[], after, bytes_max)?;
            if !rows.is_empty() {
                return Ok(rows);
            }
        }
        records.after(filed, bytes_max)
    }

    /// The rows from which the state is loaded, reading about `bytes_max` bytes at a time. Those in payload files have only a position.
    pub(super) fn state_rows(&self, bytes_max: usize) -> impl Iterator<Item = io::Result<Row>> {
        let stored = self.rows().scan(&[], bytes_max);
        let stored = stored.filter(|row| !matches!(row, Ok((key, _)) if self.shards.is_stale(key)));
        let sharded = Shard::all().flat_map(|shard| match self.shards.read(shard) {
            Ok(rows) => rows.into_iter().map(Ok).collect(),
            Err(error) => vec![Err(error)],
        });
        let stored = stored.chain(sharded).map(|row| {
            let (key, value) = row?;
            let value = Some(value.to_vec().into());
            Ok(Row { key, value })
        });
        let filed = self
            .records()
            .positions()
            .into_iter()
            .filter_map(|position| {
                let (key, value) = (
                    self.tables.records?.key(position),
                    Some(RowValue::Logged { position }),
                );
                Some(Ok(Row { key, value }))
            });
        stored.chain(filed)
    }

    /// Passes the [state's rows](Self::state_rows) to `each`, and finds those that an earlier
    /// release has stored with a long key in full, or in long parts.
    pub(super) fn load(
        &mut self,
        bytes_max: usize,
        each: &mut dyn FnMut(Row) -> io::Result<()>,
    ) -> io::Result<()> {
        let mut unshortened = BTreeSet::new();
        let mut coarse = Vec::new();
        for row in self.state_rows(bytes_max) {
            let row = row?;
            if long_keys::is_long(&row.key) && self.get(&prefixed(ROW, &row.key))?.is_some() {
                unshortened.insert(row.key.clone());
            }
            if let Some(RowValue::Bytes(value)) = &row.value
                && self.is_coarse(&row.key, value.len())?
            {
                coarse.push(row.key.clone());
            }
            each(row)?;
        }
        self.coarse = coarse;
        self.unshortened = unshortened;
        Ok(())
    }

    /// A reader of the records that needs no lock.
    pub(super) fn records(&self) -> Records {
        self.payloads.records()
    }

    pub(super) const fn shards(&self) -> &Shards {
        &self.shards
    }

    /// The rows that are in the store.
    pub(super) fn rows(&self) -> Rows {
        Rows {
            tree: Arc::clone(&self.tree),
        }
    }

    /// Clears the staging slot for a new snapshot of a state in this data format.
    pub(super) fn stage(&self, format: Version) -> io::Result<Staging> {
        let (claim, slot) = (self.clear_inactive()?, (self.group, 1 - self.slot));
        let mut staged = Self::empty(Arc::clone(&self.store), claim, slot, self.tables)?;
        staged.raise_format(self.format.max(format));
        Ok(Staging(staged))
    }

    /// Durably makes a staged snapshot the checkpoint. The old rows stay readable until [`drop_replaced`](Self::drop_replaced).
    pub(super) fn install(&mut self, staged: Staging) -> io::Result<()> {
        let staged = staged.0;
        if staged.slot == self.slot {
            return Err(io::Error::other("another snapshot was installed meanwhile"));
        }
        let claim = staged.payloads.claim().clone();
        let _busy = claim.lock().map_err(io::Error::other)?;
        staged.flush()?;
        let mut batch = Batch::default();
        batch.put(self.group.0.to_be_bytes().to_vec(), vec![staged.slot]);
        let slots = self.store.tree(SLOTS).map_err(io::Error::other)?;
        slots.apply(batch).map_err(io::Error::other)?;
        self.flush()?;
        *self = staged;
        Ok(())
    }

    /// Clears the inactive slot, which holds the rows that [`install`](Self::install) replaced, or a discarded snapshot.
    /// It also removes the replaced files of shards that a crash has left.
    pub(super) fn drop_replaced(&self) -> io::Result<()> {
        self.clear_inactive().map(drop)
    }

    fn clear_inactive(&self) -> io::Result<Claim> {
        let own = self.payloads.claim();
        let _busy = own.lock().map_err(io::Error::other)?;
        if !self.is_torn {
            self.shards.remove_unused_files()?;
        }
        clear_slot(&*self.store, own.dir(), self.group, 1 - self.slot)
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

    fn must_shorten(&self, key: &[u8]) -> bool {
        long_keys::is_long(key) && self.format >= Version::SHORTENED_KEYS
    }

    /// Replaces the changes of rows with long keys by those of their stored form, and adds some rows that an earlier format has left.
    fn shorten_keys(&self, rows: Vec<Row>, read_back: ReadBack<'_>) -> io::Result<Vec<Row>> {
        if self.format < Version::SHORTENED_KEYS {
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
    ) -> io::Result<Option<Vec<Replacement>>> {
        if rows.len() >= Batch::KEYS_MAX {
            return Ok(None);
        }
        let (mut keys, mut bytes) = (0, 0);
        let mut changes = Vec::with_capacity(rows.len());
        for row in rows {
            let value = value_of(row.value.clone(), read_back)?;
            let change = self.replacement((row.key.clone(), value))?;
            keys += change.keys();
            bytes += change.bytes();
            if keys >= Batch::KEYS_MAX || bytes > BATCH_BYTES {
                return Ok(None);
            }
            changes.push(change);
        }
        Ok(Some(changes))
    }

    fn put(&mut self, batch: &mut Batch, change: Replacement) {
        change.add_to(batch);
        if long_keys::is_long(&change.key) {
            match change.value {
                Some(_) => self.unshortened.insert(change.key),
                None => self.unshortened.remove(&change.key),
            };
        }
    }

    /// Adds a row to the pending batch. Writes that batch first if the row would overfill it.
    fn write_in_place(&mut self, pending: &mut PendingBatch, change: Change) -> io::Result<()> {
        let change = self.replacement(change)?;
        let more = change.bytes();
        let keys = change.keys();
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
}

/// Row changes collected for the next batch.
#[derive(Default)]
struct PendingBatch {
    batch: Batch,
    bytes: usize,
}

/// A row's key and new value; `None` deletes the row.
type Change = (Vec<u8>, Option<Bytes>);

/// Deletes the checkpoint of a group that is not running. Blocks.
pub(super) fn remove(stores: &Stores, group: GroupId) -> io::Result<()> {
    for slot in [0, 1] {
        clear_slot(&*stores.rows, &stores.payloads, group, slot)?;
    }
    let mut batch = Batch::default();
    batch.delete(group.0.to_be_bytes().to_vec());
    let slots = stores.rows.tree(SLOTS).map_err(io::Error::other)?;
    slots.apply(batch).map_err(io::Error::other)?;
    stores.rows.flush().map_err(io::Error::other)
}

/// The groups that have a checkpoint.
pub(super) fn groups(stores: &Stores) -> BTreeSet<GroupId> {
    let group = |name: &String| name.strip_prefix("raft-")?.split_once('-')?.0.parse().ok();
    stores
        .rows
        .tree_names()
        .iter()
        .filter_map(group)
        .map(GroupId)
        .collect()
}

/// The files go first: that frees disk space, which a change of the store may wait for.
fn clear_slot(
    store: &dyn KeyValue,
    dir: &PayloadDir,
    group: GroupId,
    slot: u8,
) -> io::Result<Claim> {
    let name = tree_name(group, slot);
    let claim = dir.claim(&name);
    claim.remove_all().map_err(io::Error::other)?;
    ShardFiles::beside(&claim)
        .retain(&[])
        .map_err(io::Error::other)?;
    store.drop_tree(&name).map_err(io::Error::other)?;
    Ok(claim)
}

/// Also the name of the slot's files.
fn tree_name(group: GroupId, slot: u8) -> String {
    format!("raft-{group}-{slot}")
}

fn value_of(value: Option<RowValue>, read_back: ReadBack<'_>) -> io::Result<Option<Bytes>> {
    match value {
        None => Ok(None),
        Some(RowValue::Bytes(value)) => Ok(Some(value)),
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
