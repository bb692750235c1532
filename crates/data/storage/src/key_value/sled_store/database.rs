//! One sled database in one directory, and the number of live bytes and rows in each of its trees.
//!
//! sled cannot report its live bytes without reading everything. So every change updates a count, which is kept in sled's default tree. A
//! crash, or a release that does not count, makes it inexact until the next rewrite.

use std::collections::BTreeMap;
use std::fs::{File, OpenOptions};
use std::io;
use std::path::Path;
use std::thread;
use std::time::{Duration, Instant};

use parking_lot::RwLock;

use super::eviction::{self, ROW_MEMORY_BYTES, scan};
use super::room::Room;
use crate::disk::{Disk as _, RealDisk};
use crate::error::{Error, is_out_of_space};
use crate::key_value::Batch;

const SEGMENT_BYTES: usize = 8 << 20;

/// How long a lock on the store is waited for.
const LOCK_WAIT: Duration = Duration::from_secs(10);

/// sled's tree that exists always; not one of ours.
const DEFAULT_TREE: &str = "__sled__default";

/// A row counts as its key, its value and this much, for sled's headers.
const ROW_OVERHEAD_BYTES: usize = 16;

/// The caller makes one change at a time. Reads and flushes may run beside it.
#[derive(Debug)]
pub(super) struct Database {
    db: sled::Db,
    trees: RwLock<BTreeMap<String, Counted>>,
    /// The file that holds all trees, and the space reserved for it.
    pub(super) room: Room,
}

#[derive(Debug, Clone)]
struct Counted {
    tree: sled::Tree,
    live_bytes: u64,
    rows: u64,
}

impl Database {
    /// Opens the database in `dir`, or creates it.
    pub(super) fn open(dir: &Path, cache_bytes: u64) -> Result<Self, Error> {
        let config = sled::Config::new()
            .path(dir)
            .cache_capacity(cache_bytes)
            // sled writes a node beyond a quarter of a segment to a file of its own and never syncs
            // that file. A node holds at most 17 values of Batch::VALUE_BYTES_MAX, and checkpoints
            // shorten long keys, so with this there are no such files.
            .segment_size(SEGMENT_BYTES)
            // sled's flusher thread would write at any time, also when `Room` has neither reserved space nor synced the file's length.
            .flush_every_ms(None);
        remove_unfinished(dir)?;
        let path = dir.join("db");
        let db = open_unlocked(&config).map_err(|error| failed(error, &path))?;
        let trees = counted_trees(&db).map_err(|error| failed(error, &path))?;
        let file = OpenOptions::new().read(true).write(true).open(&path);
        let file = file.map_err(Error::io("open", &path))?;
        // sled never syncs this file.
        let conf = dir.join("conf");
        let synced = File::open(&conf).and_then(|conf| conf.sync_all());
        synced.map_err(Error::io("sync", &conf))?;
        for dir in [Some(dir), dir.parent()].into_iter().flatten() {
            RealDisk.sync_dir(dir).map_err(Error::io("sync", dir))?;
        }
        Ok(Self {
            db,
            trees: RwLock::new(trees),
            room: Room::new(file, path)?,
        })
    }

    pub(super) fn tree(&self, name: &str) -> Option<sled::Tree> {
        Some(self.trees.read().get(name)?.tree.clone())
    }

    pub(super) fn tree_names(&self) -> Vec<String> {
        self.trees.read().keys().cloned().collect()
    }

    pub(super) fn live_bytes(&self) -> u64 {
        self.trees.read().values().map(|it| it.live_bytes).sum()
    }

    pub(super) fn rows(&self) -> u64 {
        self.trees.read().values().map(|it| it.rows).sum()
    }

    /// About the memory that all rows of a tree would take.
    pub(super) fn memory_bytes(&self, name: &str) -> u64 {
        let memory = |it: &Counted| it.live_bytes + it.rows * ROW_MEMORY_BYTES as u64;
        self.trees.read().get(name).map_or(0, memory)
    }

    /// Applies a batch atomically. Creates the tree if there is none.
    pub(super) fn apply(&self, name: &str, batch: &Batch) -> Result<(), Error> {
        let apply = || {
            let mut counted = match self.trees.read().get(name) {
                Some(known) => known.clone(),
                None => Counted {
                    tree: self.db.open_tree(name)?,
                    live_bytes: 0,
                    rows: 0,
                },
            };
            let rows_before = counted.rows;
            let last_changes: BTreeMap<_, _> = batch.changes.iter().map(|(k, v)| (k, v)).collect();
            let mut changes = sled::Batch::default();
            let average_bytes = (counted.live_bytes / counted.rows.max(1)) as usize;
            let mut previous = None;
            for (key, value) in last_changes {
                let replaced = counted.tree.get(key)?;
                // Keys that differ only in their last byte share pages, and each is an access.
                let stem = key.split_last().map(|(_, stem)| stem);
                if std::mem::replace(&mut previous, stem) != stem {
                    let bytes = replaced.as_ref().map_or(0, |it| it.len());
                    eviction::after_lookup(&counted.tree, key, bytes.max(average_bytes))?;
                }
                counted.rows = (counted.rows + u64::from(value.is_some()))
                    .saturating_sub(replaced.is_some().into());
                let freed = replaced.map_or(0, |value| row_bytes(key, &value));
                counted.live_bytes = counted.live_bytes.saturating_sub(freed);
                match value {
                    Some(value) => {
                        counted.live_bytes += row_bytes(key, value);
                        changes.insert(&key[..], &value[..]);
                    }
                    None => changes.remove(&key[..]),
                }
            }
            counted.tree.apply_batch(changes)?;
            self.db.insert(name, &counted.live_bytes.to_le_bytes())?;
            if counted.rows != rows_before {
                self.db
                    .insert(rows_key(name.as_bytes()), &counted.rows.to_le_bytes())?;
            }
            Ok(counted)
        };
        let counted = apply().map_err(|error| self.failed(error))?;
        self.trees.write().insert(name.to_owned(), counted);
        eviction::collect_garbage();
        Ok(())
    }

    pub(super) fn drop_tree(&self, name: &str) -> Result<(), Error> {
        self.trees.write().remove(name);
        let dropped = self
            .db
            .remove(name)
            .and_then(|_| self.db.remove(rows_key(name.as_bytes())))
            .and_then(|_| self.db.drop_tree(name));
        eviction::collect_garbage();
        dropped.map(drop).map_err(|error| self.failed(error))
    }

    pub(super) fn flush(&self) -> Result<(), Error> {
        self.room.sync_length()?;
        self.db.flush().map_err(|error| self.failed(error))?;
        eviction::collect_garbage();
        // sled's flush hands the pages to the disk but does not wait for its cache
        // (spacejam/sled#1452).
        self.room.sync()
    }

    pub(super) fn has_found_no_room(&self) -> bool {
        let failure = self.db.context.global_error();
        matches!(failure, Err(sled::Error::Io(error)) if is_out_of_space(&error))
    }

    pub(super) fn failed(&self, error: sled::Error) -> Error {
        failed(error, self.room.path())
    }
}

/// All our trees. One without a stored count is read in full.
fn counted_trees(db: &sled::Db) -> sled::Result<BTreeMap<String, Counted>> {
    let mut trees = BTreeMap::new();
    for name in db.tree_names().iter().filter(|name| **name != DEFAULT_TREE) {
        let tree = db.open_tree(name)?;
        let count = |key: &[u8]| {
            Ok::<_, sled::Error>(
                db.get(key)?
                    .and_then(|it| it[..].try_into().ok())
                    .map(u64::from_le_bytes),
            )
        };
        let (live_bytes, rows) = match (count(name)?, count(&rows_key(name))?) {
            (Some(live_bytes), Some(rows)) => (live_bytes, rows),
            _ => {
                let (mut bytes, mut rows) = (0, 0);
                scan(&tree, &[], &mut |key, value| {
                    bytes += row_bytes(key, value);
                    rows += 1;
                    true
                })?;
                (bytes, rows)
            }
        };
        let name = String::from_utf8_lossy(name).into_owned();
        trees.insert(
            name,
            Counted {
                tree,
                live_bytes,
                rows,
            },
        );
    }
    Ok(trees)
}

/// The key of a tree's count of rows. No name starts with this byte, which is not UTF-8.
fn rows_key(name: &[u8]) -> Vec<u8> {
    [&[0xff], name].concat()
}

fn row_bytes(key: &[u8], value: &[u8]) -> u64 {
    (key.len() + value.len() + ROW_OVERHEAD_BYTES) as u64
}

/// At its opening, sled writes what it found to a new file, and renames that when it is whole. If the disk was full or the process died before,
/// the next opening would take the half file for damage of the store.
fn remove_unfinished(dir: &Path) -> Result<(), Error> {
    let files = match std::fs::read_dir(dir) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(()),
        files => files.map_err(Error::io("list", dir))?,
    };
    for file in files {
        let path = file.map_err(Error::io("list", dir))?.path();
        if path.extension().is_some_and(|end| end == "generating") {
            std::fs::remove_file(&path).map_err(Error::io("remove", &path))?;
        }
    }
    Ok(())
}

/// A dropped store keeps its lock until sled's threads have finished their pending work, soon after the drop. This function therefore waits for the lock,
/// and concludes that it has another owner only if it stays locked.
fn open_unlocked(config: &sled::Config) -> sled::Result<sled::Db> {
    let began = Instant::now();
    loop {
        match config.open() {
            Err(sled::Error::Io(error))
                if error.to_string().contains("could not acquire lock")
                    && began.elapsed() < LOCK_WAIT =>
            {
                thread::sleep(Duration::from_millis(10));
            }
            opened => return opened,
        }
    }
}

/// Only what sled has read and cannot make sense of is damage. What the system refuses may work another time.
fn failed(error: sled::Error, path: &Path) -> Error {
    match error {
        sled::Error::Io(error) if error.kind() != io::ErrorKind::UnexpectedEof => {
            Error::io("use", path)(error)
        }
        // Here, an I/O error is a file that ends too early.
        sled::Error::Io(_) | sled::Error::Corruption { .. } => {
            Error::damaged_store(path.parent().unwrap_or(path))
        }
        error => Error::KeyValue {
            reason: format!("{}: {error}", path.display()).into(),
        },
    }
}
