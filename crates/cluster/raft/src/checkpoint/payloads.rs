//! Keeps the values of a [`RecordTable`] out of the store: they go to payload files, and a catalog finds them. Since data format 5.
//!
//! The catalog consists of [pages](page), which are rows that only the checkpoint sees. So a change has three steps (ADR 10):
//!
//! 1. Append the new records to the files, which results in an [`Update`], and [sync](Payloads::sync).
//! 2. The checkpoint writes the update's rows together with all others.
//! 3. [Publish](Payloads::publish) the update to readers, and remove the files that have no live record left.

mod catalog;
mod page;
mod records;

use std::collections::BTreeMap;
use std::io;
use std::sync::Arc;

use bytes::Bytes;
use magpie_failpoint::{Size, fail_point};
use magpie_state::{Position, RecordTable, Row};
use magpie_storage::{Claim, PayloadFiles};
use parking_lot::RwLock;

use self::catalog::{Catalog, Damage};
use self::page::{Page, Slot};
pub(crate) use self::records::Records;
use super::{ReadBack, Rows, value_of};

/// The most slots of a new page, and the most bytes of their topics unless it has only one.
const PAGE_SLOTS: Size<usize> = Size::new(256, "payload file", 3);
const PAGE_TOPIC_BYTES: usize = 16 << 10;
/// Bytes of the catalog's rows that are read at a time.
const READ_BYTES: usize = 1 << 20;
/// The free space that a compaction needs besides its copies.
const COMPACTION_MARGIN_BYTES: u64 = 1 << 20;

/// The payload files of one slot of a checkpoint, and their catalog. Methods that return a `Result` block.
pub(super) struct Payloads {
    files: PayloadFiles,
    records: Records,
}

/// A change of the catalog.
#[derive(Default)]
pub(super) struct Update {
    pub(super) rows: Vec<Row>,
    /// `None` removes the page.
    pages: Vec<(Position, Option<Page>)>,
    /// A file in which only damaged records remain.
    isolates: Option<u32>,
}

/// The changes of one page.
#[derive(Default)]
struct Edit {
    /// Ascending.
    added: Vec<Slot>,
    removed: Vec<Position>,
    /// Whether the slots of deleted records must leave the page's row.
    must_rewrite: bool,
}

impl Payloads {
    /// Finds the files. Call [`load`](Self::load) next, unless there are no rows.
    pub(super) fn new(claim: Claim, rows: Rows, table: Option<RecordTable>) -> io::Result<Self> {
        let files = PayloadFiles::open(claim).map_err(io::Error::other)?;
        let records = Records {
            table,
            rows,
            catalog: Arc::new(RwLock::default()),
            files: files.reader(),
        };
        Ok(Self { files, records })
    }

    /// Reads the catalog from the rows, and notes the files that are missing or truncated.
    pub(super) fn load(&mut self) -> io::Result<()> {
        let (rows, mut catalog) = (&self.records.rows, Catalog::default());
        let mut deleted = BTreeMap::new();
        for row in rows.clone().scan(&page::DELETED, READ_BYTES) {
            let (key, bits) = row?;
            deleted.insert(page::first_of(&key)?, bits);
        }
        for row in rows.clone().scan(&page::SLOTS, READ_BYTES) {
            let (key, slots) = row?;
            let first = page::first_of(&key)?;
            let page = Page::of(
                &page::decode(slots)?,
                &deleted.remove(&first).unwrap_or_default(),
            );
            let page = page.ok_or_else(page::unreadable)?;
            for entry in &page.entries {
                if !self.files.retain(entry.location) {
                    catalog.damaged.insert(entry.location.file, Damage::Found);
                }
            }
            catalog.pages.insert(first, page);
        }
        if !catalog.damaged.is_empty() {
            self.claim()
                .dir()
                .check_exists()
                .map_err(io::Error::other)?;
            for number in catalog.damaged.keys() {
                let file = self.claim().path(*number);
                tracing::error!(file = %file.display(), "a payload file is missing or truncated");
            }
            catalog.verify_from = Some(Position::START);
        }
        catalog.file_bytes = self.files.bytes();
        *self.records.catalog.write() = catalog;
        Ok(())
    }

    pub(super) const fn claim(&self) -> &Claim {
        self.files.claim()
    }

    pub(super) fn records(&self) -> Records {
        self.records.clone()
    }

    /// Takes the changes of records out of `rows`. New records stay among them unless the data format `allows_files`.
    pub(super) fn take(
        &mut self,
        rows: &mut Vec<Row>,
        allows_files: bool,
        read_back: ReadBack<'_>,
    ) -> io::Result<Update> {
        let Some(table) = self.records.table else {
            return Ok(Update::default());
        };
        let (mut added, mut removed) = (Vec::new(), Vec::new());
        for row in std::mem::take(rows) {
            let filed = self.records.position_of(&row.key);
            let is_new = allows_files && row.value.is_some();
            let Some(position) = filed.or_else(|| table.position(&row.key).filter(|_| is_new))
            else {
                rows.push(row);
                continue;
            };
            match value_of(row.value, read_back)? {
                Some(record) => added.push(self.append(table, position, &record)?),
                None => removed.extend(filed),
            }
        }
        self.update(added, &removed)
    }

    /// Makes all appended records durable.
    pub(super) fn sync(&mut self) -> io::Result<()> {
        self.files.sync().map_err(io::Error::other)
    }

    /// Shows an update to readers, once its rows are written.
    pub(super) fn publish(&mut self, update: Update) {
        let mut catalog = self.records.catalog.write();
        for (first, page) in update.pages {
            for entry in page.iter().flat_map(|page| &page.entries) {
                self.files.retain(entry.location);
            }
            let old = match page {
                Some(page) => catalog.pages.insert(first, page),
                None => catalog.pages.remove(&first),
            };
            for entry in old.iter().flat_map(|page| &page.entries) {
                self.files.release(entry.location);
            }
        }
        catalog
            .damaged
            .extend(update.isolates.map(|file| (file, Damage::Isolated)));
        catalog
            .damaged
            .retain(|file, _| self.files.live_bytes(*file) > 0);
        catalog
            .unreadable
            .retain(|file| self.files.live_bytes(*file) > 0);
        catalog
            .damaged
            .keys()
            .for_each(|file| self.files.seal(*file));
    }

    /// Removes the files without a live record. The rows must be durable.
    pub(super) fn remove_unused_files(&mut self) -> io::Result<()> {
        if self.files.has_unused() {
            fail_point!("payloads.committed", [b""]);
            self.files.remove_unused().map_err(io::Error::other)?;
        }
        self.records.catalog.write().file_bytes = self.files.bytes();
        Ok(())
    }

    /// The file to [evacuate](Self::evacuate) next: a damaged one, or else a sparse one.
    pub(super) fn file_to_evacuate(&self) -> Option<u32> {
        let catalog = self.records.catalog.read();
        let is_intact = |file: &u32| !catalog.damaged.contains_key(file);
        let found = catalog.files_with(Damage::Found).next();
        found.or_else(|| self.files.sparse().into_iter().find(is_intact))
    }

    /// Appends the intact live records of a file to another one. Returns `None` if the disk has no space for them.
    pub(super) fn evacuate(&mut self, file: u32) -> io::Result<Option<Update>> {
        let needed = self.files.live_bytes(file) + COMPACTION_MARGIN_BYTES;
        let Some(table) = self
            .records
            .table
            .filter(|_| self.claim().dir().make_room(needed))
        else {
            return Ok(None);
        };
        self.files.seal(file);
        let entries = Vec::from_iter(self.records.catalog.read().in_file(file).copied());
        let (mut records, mut added, mut isolates) = (self.records(), Vec::new(), None);
        for entry in entries {
            match records.get(entry.position) {
                Ok(record) => {
                    let record = record.ok_or_else(page::unreadable)?;
                    added.push(self.append(table, entry.position, &record)?);
                }
                Err(error) if error.kind() == io::ErrorKind::InvalidData => isolates = Some(file),
                Err(error) => return Err(error),
            }
        }
        let update = self.update(added, &[])?;
        Ok(Some(Update { isolates, ..update }))
    }

    /// The files and the pages that may still have something of a deleted record.
    pub(super) fn remains(&self) -> (Vec<u32>, Vec<Position>) {
        let catalog = self.records.catalog.read();
        let pages = catalog.pages.iter().filter(|(_, page)| page.has_deleted());
        (
            self.files.uncleared(),
            pages.map(|(first, _)| *first).collect(),
        )
    }

    /// Overwrites the dead bytes of a file.
    pub(super) fn clear_file(&mut self, file: u32) -> io::Result<()> {
        let catalog = self.records.catalog.read();
        let live = catalog.in_file(file).map(|it| it.location).collect();
        let last = catalog.in_file(file).max_by_key(|it| it.location).copied();
        drop(catalog);
        if let Some(last) = last {
            // The read notes a missing file, so that it is replaced when it comes back.
            let _ = self.records().get(last.position);
        }
        self.files.clear(file, live).map_err(io::Error::other)
    }

    /// Takes the slots of deleted records, which have their topics, out of some pages.
    pub(super) fn clear_pages(&self, pages: &[Position]) -> io::Result<Update> {
        let mut update = Update::default();
        for first in pages {
            let edit = Edit {
                must_rewrite: true,
                ..Edit::default()
            };
            self.edit(*first, edit, &mut update)?;
        }
        Ok(update)
    }

    fn append(
        &mut self,
        table: RecordTable,
        position: Position,
        record: &Bytes,
    ) -> io::Result<Slot> {
        let location = self.files.append(position.0, record);
        let mut summary = (table.summary)(record);
        // A slice would keep the record's whole log entry in memory.
        summary.topic = Bytes::copy_from_slice(&summary.topic);
        Ok(Slot {
            position,
            location: location.map_err(io::Error::other)?,
            summary,
        })
    }

    fn update(&self, mut added: Vec<Slot>, removed: &[Position]) -> io::Result<Update> {
        added.sort_by_key(|slot| slot.position);
        added.dedup_by_key(|slot| slot.position);
        let (mut edits, catalog) = (
            BTreeMap::<Position, Edit>::new(),
            self.records.catalog.read(),
        );
        for position in removed {
            let (first, _) = catalog.page_of(*position).ok_or_else(page::unreadable)?;
            edits.entry(first).or_default().removed.push(*position);
        }
        // The key of the newest new page, and the bytes of its topics.
        let mut open: Option<(Position, usize)> = None;
        for slot in added {
            let before = catalog.page_of(slot.position);
            let ends_later = |page: &Page| {
                page.entries
                    .last()
                    .is_some_and(|it| it.position >= slot.position)
            };
            let topic_bytes = slot.summary.topic.len();
            let first = match (before, open) {
                (Some((first, page)), _) if ends_later(page) => first,
                (_, Some((first, bytes)))
                    if before.is_none_or(|(before, _)| before < first)
                        && edits[&first].added.len() < PAGE_SLOTS.get()
                        && bytes + topic_bytes <= PAGE_TOPIC_BYTES =>
                {
                    open.insert((first, bytes + topic_bytes)).0
                }
                _ => open.insert((slot.position, topic_bytes)).0,
            };
            edits.entry(first).or_default().added.push(slot);
        }
        drop(catalog);
        let mut update = Update::default();
        for (first, edit) in edits {
            self.edit(first, edit, &mut update)?;
        }
        Ok(update)
    }

    fn edit(&self, first: Position, mut edit: Edit, update: &mut Update) -> io::Result<()> {
        let mut put = |table, value: Option<Vec<u8>>| {
            let (key, value) = (page::key(table, first), value.map(Into::into));
            update.rows.push(Row { key, value });
        };
        let (mut live, slots, had_deleted) = match self.records.catalog.read().pages.get(&first) {
            Some(old) => (old.entries.to_vec(), old.slots, old.has_deleted()),
            None => (Vec::new(), 0, false),
        };
        edit.removed.extend(edit.added.iter().map(|it| it.position));
        edit.removed.sort_unstable();
        live.retain(|entry| edit.removed.binary_search(&entry.position).is_err());
        if edit.added.is_empty() && !edit.must_rewrite && live.len() * 2 > slots {
            let page = Page::new(live, slots);
            put(page::DELETED, page.as_ref().map(Page::deleted));
            update.pages.push((first, page));
            return Ok(());
        }
        let mut slots = edit.added;
        if !live.is_empty() {
            let row = self.records.rows.row(&page::key(page::SLOTS, first))?;
            let old = page::decode(row.ok_or_else(page::unreadable)?)?;
            for entry in live {
                slots.push(
                    old.get(entry.slot as usize)
                        .ok_or_else(page::unreadable)?
                        .clone(),
                );
            }
            slots.sort_by_key(|slot| slot.position);
        }
        put(
            page::SLOTS,
            (!slots.is_empty()).then(|| page::encode(&slots)),
        );
        if had_deleted {
            put(page::DELETED, None);
        }
        update.pages.push((first, Page::of(&slots, &[])));
        Ok(())
    }
}
