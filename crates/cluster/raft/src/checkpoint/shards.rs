//! Keeps the rows of [`ShardedTables`] out of the store. Since data format 7; see ADR 23.
//!
//! Each shard has one append-only file of [records], whose length and checksum commit with the
//! checkpoint's other rows, in the [catalog]. The state has all these rows in memory, so a checkpoint
//! can *rewrite* a shard without reading its file. That one operation compacts a file, clears it of
//! erased names, replaces a lost one, and converts a shard that is still in the store.
//!
//! The store's rows of a converted shard are *stale*: they are neither read nor changed. Once all
//! shards are converted, the next rewrite of the store leaves them out.

mod catalog;
mod records;
mod write;

use std::collections::BTreeMap;
use std::io;
use std::path::PathBuf;
use std::sync::Arc;

use magpie_state::{Shard, ShardedTables};
use magpie_storage::{Claim, Error, ShardFile, ShardFiles};
use parking_lot::Mutex;

use self::catalog::{Catalog, Entry};
pub(crate) use self::write::{Rewrite, Rewritten, ShardChanges};
use super::{PART, ROW, Rows};
use crate::row::StoredRow;

/// The shards of a replica, as of its last checkpoint. Take a new handle for each use, because
/// installing a snapshot replaces them.
#[derive(Clone)]
pub struct Shards {
    tables: Option<ShardedTables>,
    rows: Rows,
    files: ShardFiles,
    status: Arc<Mutex<Status>>,
}

#[derive(Default)]
struct Status {
    catalog: Catalog,
    /// Whether the store may have rows of the shards that the catalog lacks.
    needs_conversion: bool,
    /// The number of the last file of each shard that was found missing, truncated or corrupt.
    damaged: BTreeMap<Shard, u32>,
}

impl Shards {
    /// The length of all files.
    pub fn file_bytes(&self) -> u64 {
        self.current_files().iter().map(|file| file.bytes).sum()
    }

    /// The shards whose rows are still in the store.
    pub fn unconverted(&self) -> Vec<Shard> {
        let status = self.status.lock();
        let shards = Shard::all().filter(|_| status.needs_conversion);
        shards
            .filter(|it| !status.catalog.contains_key(it))
            .collect()
    }

    /// The shards whose files are mostly garbage.
    pub fn sparse(&self) -> Vec<Shard> {
        self.select(Entry::is_sparse)
    }

    /// The shards whose files still have names or texts that their rows have lost.
    pub fn with_removed_names(&self) -> Vec<Shard> {
        self.select(|entry| entry.has_removed_names)
    }

    /// The files that are missing, truncated, or known to be corrupt. Blocks.
    pub fn find_lost(&self) -> Vec<(Shard, PathBuf)> {
        for file in self.current_files() {
            // Any other error is no evidence of a loss.
            let _ = self.noting_damage(file, self.files.check(file));
        }
        let status = self.status.lock();
        let entries = status.catalog.iter();
        let lost = entries.filter(|(shard, it)| status.damaged.get(shard) == Some(&it.file.number));
        lost.map(|(shard, it)| (*shard, self.files.path(it.file)))
            .collect()
    }

    /// Reads a file, so that damage is [found](Self::find_lost). Returns its length. Blocks.
    #[must_use]
    pub fn verify(&self, shard: Shard) -> u64 {
        let file = self.file(shard);
        if let Err(error @ Error::Io { .. }) = self.noting_damage(file, self.files.read(file)) {
            tracing::warn!(%error, "cannot verify a file of memberships");
        }
        file.bytes
    }

    /// Call [`load`](Self::load) next, unless there are no rows.
    pub(super) fn new(claim: &Claim, rows: Rows, tables: Option<ShardedTables>) -> Self {
        Self {
            tables,
            rows,
            files: ShardFiles::beside(claim),
            status: Arc::default(),
        }
    }

    /// Reads the catalog from the store.
    pub(super) fn load(&self) -> io::Result<()> {
        let catalog = catalog::decode(self.rows.row(&catalog::KEY)?.unwrap_or_default());
        let unreadable = |_| io::Error::other("the catalog of memberships/ cannot be read");
        self.set_catalog(catalog.map_err(unreadable)?)
    }

    /// The rows in a shard's file. The caller holds the checkpoint's lock.
    pub(crate) fn read(&self, shard: Shard) -> io::Result<Vec<StoredRow>> {
        let file = self.file(shard);
        let rows = self.files.read(file).and_then(|content| {
            records::replay(&content.into()).ok_or_else(|| Error::Damaged {
                file: self.files.path(file),
                offset: 0,
                reason: "its records are not valid",
            })
        });
        self.noting_damage(file, rows).map_err(io::Error::other)
    }

    /// Whether the store's row with this key must be ignored.
    pub(crate) fn is_stale(&self, key: &[u8]) -> bool {
        let shard = self.shard_of(key);
        shard.is_some_and(|shard| self.status.lock().catalog.contains_key(&shard))
    }

    fn set_catalog(&self, catalog: Catalog) -> io::Result<()> {
        let mut needs_conversion = false;
        for &table in self.tables.iter().flat_map(|it| it.prefixes) {
            if self.rows.after(&[table], None, 1)?.is_empty() {
                continue;
            }
            if Shard::all().all(|shard| catalog.contains_key(&shard)) {
                for kind in [PART, ROW] {
                    self.rows
                        .tree
                        .abandon(vec![kind, table]..vec![kind, table + 1]);
                }
            } else {
                needs_conversion = true;
            }
        }
        let mut status = self.status.lock();
        status.catalog = catalog;
        status.needs_conversion = needs_conversion;
        Ok(())
    }

    /// Passes on the result of using a file. One that a rewrite has just removed is not damaged.
    fn noting_damage<T>(&self, file: ShardFile, result: Result<T, Error>) -> Result<T, Error> {
        let shard = Shard::of(file.number);
        if let Err(error) = &result
            && error.is_damage()
            && self.file(shard).number == file.number
            && self.status.lock().damaged.insert(shard, file.number) != Some(file.number)
        {
            tracing::error!(%error, "a file of memberships is damaged");
        }
        result
    }

    fn shard_of(&self, key: &[u8]) -> Option<Shard> {
        (self.tables?.shard_of)(key)
    }

    fn file(&self, shard: Shard) -> ShardFile {
        let status = self.status.lock();
        status
            .catalog
            .get(&shard)
            .map(|it| it.file)
            .unwrap_or_default()
    }

    fn current_files(&self) -> Vec<ShardFile> {
        self.status
            .lock()
            .catalog
            .values()
            .map(|it| it.file)
            .collect()
    }

    fn select(&self, is_wanted: fn(&Entry) -> bool) -> Vec<Shard> {
        let status = self.status.lock();
        let wanted = status.catalog.iter().filter(|(_, entry)| is_wanted(entry));
        wanted.map(|(shard, _)| *shard).collect()
    }
}
