//! Writes an incoming snapshot beside the checkpoint that it will replace.

use std::io;

use magpie_state::Row;
use magpie_storage::Batch;

use super::{Checkpoint, META, PendingBatch, encode_meta, value_of};
use crate::entry::SnapshotMeta;
use crate::lineage::Lineage;
use crate::row::StoredRow;

/// A snapshot that is being written to the staging slot.
pub(crate) struct Staging(pub(super) Checkpoint);

impl Staging {
    /// Adds rows. Only the key of a record may occur more than once.
    pub(crate) fn put(&mut self, rows: Vec<StoredRow>) -> io::Result<()> {
        self.0.exclusively(|staged| {
            let row = |(key, value): StoredRow| Row {
                key,
                value: Some(value.into()),
            };
            let (mut rows, read_back) = (rows.into_iter().map(row).collect(), &mut |_| Ok(None));
            let mut update = staged.take_records(&mut rows, read_back)?;
            rows.append(&mut update.rows);
            staged.shards.stage(&mut rows, staged.format)?;
            let mut pending = PendingBatch::default();
            for row in staged.shorten_keys(rows, read_back)? {
                staged.write_in_place(&mut pending, (row.key, value_of(row.value, read_back)?))?;
            }
            staged.apply_all(pending.batch)?;
            staged.payloads.publish(update);
            Ok(())
        })
    }

    /// Stores the sender's lineage. It has terms only if the data format allows storing them.
    pub(crate) fn put_lineage(&mut self, lineage: &Lineage) -> io::Result<()> {
        if lineage.starts.is_empty() {
            return Ok(());
        }
        self.0.put_lineage(lineage)
    }

    /// Completes the snapshot with its applied index and membership, after the last row.
    pub(crate) fn finish(&mut self, meta: SnapshotMeta) -> io::Result<()> {
        self.0.exclusively(|staged| {
            staged.payloads.sync()?;
            staged.payloads.remove_unused_files()?;
            staged.shards.finish_staging()?;
            let mut batch = Batch::default();
            batch.put(vec![META], encode_meta(&meta));
            staged.meta = meta;
            staged.apply(batch)
        })
    }

    pub(crate) const fn checkpoint(&mut self) -> &mut Checkpoint {
        &mut self.0
    }
}
