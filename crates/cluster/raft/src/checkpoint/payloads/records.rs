//! Reads a checkpoint's records without its lock: from payload files, or from the rows that a data format before 5 has left.

use std::collections::btree_map::Entry;
use std::io;
use std::sync::Arc;

use bytes::Bytes;
use magpie_state::{Position, RecordSummary, RecordTable};
use magpie_storage::PayloadReader;
use parking_lot::RwLock;

use super::catalog::{Catalog, Damage};
use super::page;
use crate::checkpoint::Rows;
use crate::row::StoredRow;

/// A reader of records. It keeps a file open, so use a clone for each batch of reads. Methods that return a `Result` block.
#[derive(Clone)]
pub(crate) struct Records {
    pub(super) table: Option<RecordTable>,
    pub(super) rows: Rows,
    pub(super) catalog: Arc<RwLock<Catalog>>,
    pub(super) files: PayloadReader,
}

impl Records {
    /// Reads a record; `None` if the checkpoint has none at this position. Damage is an error of the kind `InvalidData`, and is noted
    /// for repair.
    pub(crate) fn get(&mut self, position: Position) -> io::Result<Option<Bytes>> {
        loop {
            let location = self.catalog.read().location(position);
            let Some(location) = location else {
                let key = self.table.map(|table| table.key(position));
                return key.map_or(Ok(None), |key| self.rows.row(&key));
            };
            let error = match self.files.read(position.0, location) {
                Ok(record) => return Ok(Some(record)),
                Err(error) if error.is_damage() => error,
                Err(error) => {
                    // The record may be intact, so it does not count as damaged: the repair could then drop it.
                    let is_closed = matches!(error, magpie_storage::Error::Closed);
                    if !is_closed && self.catalog.write().unreadable.insert(location.file) {
                        tracing::error!(%error, "cannot read a payload file");
                    }
                    return Err(io::Error::other(error));
                }
            };
            let mut catalog = self.catalog.write();
            // Otherwise the record was moved or deleted during the read.
            if catalog.location(position) == Some(location) {
                if let Entry::Vacant(file) = catalog.damaged.entry(location.file) {
                    tracing::error!(%error, "a payload file is damaged");
                    file.insert(Damage::Found);
                    // A verification that has passed this record ran before the damage.
                    if catalog.verify_from.is_none_or(|from| position < from) {
                        catalog.verify_from = Some(Position::START);
                    }
                }
                return Err(io::Error::new(io::ErrorKind::InvalidData, error));
            }
        }
    }

    /// Passes the position, length and summary of each record to `each`, ascending, without reading payload files. Deleted records may
    /// be among them.
    pub(crate) fn for_each_summary(
        &self,
        bytes_max: usize,
        each: &mut dyn FnMut(Position, u32, RecordSummary),
    ) -> io::Result<()> {
        let Some(table) = self.table else {
            return Ok(());
        };
        let prefix = [table.prefix];
        let mut rows = self.rows.clone().scan(&prefix, bytes_max).peekable();
        let mut pass_rows =
            |before: Position, each: &mut dyn FnMut(Position, u32, RecordSummary)| {
                let is_before = |(key, _): &StoredRow| table.position(key) < Some(before);
                while let Some(row) = rows.next_if(|row| row.as_ref().ok().is_none_or(is_before)) {
                    let (key, record) = row?;
                    let position = table.position(&key).ok_or_else(page::unreadable)?;
                    let bytes = u32::try_from(record.len()).map_err(io::Error::other)?;
                    each(position, bytes, (table.summary)(&record));
                }
                io::Result::Ok(())
            };
        // Pages are never split or merged, so a checkpoint that is being written moves no record past this scan.
        for row in self.rows.clone().scan(&page::SLOTS, bytes_max) {
            for slot in page::decode(row?.1)? {
                pass_rows(slot.position, each)?;
                each(slot.position, slot.location.bytes, slot.summary);
            }
        }
        pass_rows(Position(u64::MAX), each)
    }

    /// The position in this key, if its record is in a payload file.
    pub(crate) fn position_of(&self, key: &[u8]) -> Option<Position> {
        let position = self.table?.position(key)?;
        self.catalog.read().location(position).map(|_| position)
    }

    /// The positions of the records in payload files, ascending.
    pub(crate) fn positions(&self) -> Vec<Position> {
        self.catalog
            .read()
            .after(None)
            .map(|it| it.position)
            .collect()
    }

    /// The records in payload files above a position, as rows: about `bytes_max` bytes, and at least one if any remains.
    pub(crate) fn after(
        &mut self,
        after: Option<Position>,
        bytes_max: usize,
    ) -> io::Result<Vec<StoredRow>> {
        let positions = self.positions_after(after, bytes_max);
        let mut rows = Vec::with_capacity(positions.len());
        for position in positions {
            let key = self.table.map(|table| table.key(position));
            rows.push(key.zip(self.get(position)?).ok_or_else(page::unreadable)?);
        }
        Ok(rows)
    }

    fn positions_after(&self, after: Option<Position>, bytes_max: usize) -> Vec<Position> {
        let (catalog, mut bytes) = (self.catalog.read(), 0);
        let entries = catalog.after(after).take_while(|entry| {
            let has_room = bytes < bytes_max;
            bytes += entry.location.bytes as usize;
            has_room
        });
        entries.map(|entry| entry.position).collect()
    }

    /// Reads a record of each missing file, so that it is repaired before a session needs it. Blocks.
    pub(crate) fn find_missing_files(&mut self) {
        let samples = self.catalog.read().one_record_per_file();
        for (file, position) in samples {
            if self.files.is_missing(file) {
                // The read itself reports the failure.
                let _ = self.get(position);
            }
        }
    }

    /// Whether damage was found, and [`verify`](Self::verify) has not read all records since.
    pub(crate) fn is_verification_due(&self) -> bool {
        self.catalog.read().verify_from.is_some()
    }

    /// Searches the next `bytes_max` bytes of records for damage. Blocks. Other readers stop at the first damaged file, so without this an
    /// erasure, a snapshot or a backup would wait for a separate repair of each.
    pub(crate) fn verify(&mut self, bytes_max: usize) {
        let Some(from) = self.catalog.read().verify_from else {
            return;
        };
        let next = self.read_from(from, bytes_max).map(|(next, _)| next);
        let mut catalog = self.catalog.write();
        if catalog.verify_from == Some(from) {
            catalog.verify_from = next;
        }
    }

    /// Reads about `bytes_max` bytes of records to find damage. Blocks. Returns where to continue and the bytes read; `None` at the end.
    pub(crate) fn read_from(
        &mut self,
        from: Position,
        bytes_max: usize,
    ) -> Option<(Position, usize)> {
        let positions = self.positions_after(from.0.checked_sub(1).map(Position), bytes_max);
        let next = Position(positions.last()?.0 + 1);
        // The read itself reports a failure.
        let records = positions.into_iter().filter_map(|it| self.get(it).ok()?);
        Some((next, records.map(|it| it.len()).sum()))
    }

    /// The positions and lengths of at most `count_max` records that are known to be damaged, and that are `wanted`.
    pub(crate) fn damaged(
        &self,
        count_max: usize,
        wanted: impl Fn(Position) -> bool,
    ) -> Vec<(Position, u32)> {
        let catalog = self.catalog.read();
        let files = catalog.files_with(Damage::Isolated);
        let entries = files.flat_map(|file| catalog.in_file(file));
        let entries = entries.filter(|it| wanted(it.position)).take(count_max);
        entries.map(|it| (it.position, it.location.bytes)).collect()
    }

    /// Whether this error of [`get`](Self::get) leaves open that the record's file comes back.
    pub(crate) fn may_return(&self, position: Position, error: &io::Error) -> bool {
        let catalog = self.catalog.read();
        let cause = error.get_ref().and_then(|it| it.downcast_ref());
        let location = catalog.location(position);
        matches!(cause, Some(magpie_storage::Error::Absent { .. }))
            && location.is_none_or(|it| !catalog.given_up.contains(&it.file))
    }

    /// Declares the files lost that are damaged now. Returns whether there are any.
    pub(crate) fn give_up(&self) -> bool {
        let mut catalog = self.catalog.write();
        catalog.given_up = catalog.damaged.keys().copied().collect();
        !catalog.given_up.is_empty()
    }

    /// The length of all payload files, and the number of those that are damaged.
    pub(crate) fn usage(&self) -> (u64, usize) {
        let catalog = self.catalog.read();
        (catalog.file_bytes, catalog.damaged.len())
    }
}
