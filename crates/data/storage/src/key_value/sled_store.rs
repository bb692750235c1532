//! The store on sled 0.34.7.
//!
//! sled's file keeps growing under a steady load, and holds on to deleted values. So a thread [rewrites](rewrite) the store whenever most of the
//! file is garbage.

mod database;
mod directories;
mod eviction;
mod rewrite;
mod room;

use std::collections::{HashMap, HashSet};
use std::ops::Range;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::mpsc::SyncSender;
use std::thread::{self, JoinHandle};

use bytes::Bytes;
use parking_lot::{Mutex, RwLock};

use self::database::Database;
use self::directories::{Directories, device};
use self::eviction::scan;
use super::{Batch, KeyValue, StoreUsage, Tree};
use crate::error::Error;
use crate::log::Log;
use crate::space::Earmark;

/// sled loads a whole tree to drop it. The rows of a larger tree are deleted first.
const DROPPED_BYTES_MAX: u64 = 4 << 20;

/// The store on disk.
#[derive(Debug)]
pub struct SledStore {
    shared: Arc<Shared>,
    /// The handle of each tree that was asked for, until the tree is dropped.
    handles: Mutex<HashMap<String, Arc<SledTree>>>,
    rewriter: Option<JoinHandle<()>>,
}

/// The state that the store shares with its trees and its thread.
#[derive(Debug)]
struct Shared {
    directories: Directories,
    cache_bytes: u64,
    /// Readers hold the lock while they read. A rewrite replaces the database while it also holds `changing`.
    database: RwLock<Arc<Database>>,
    /// Held by the change that is being made. During a rewrite, it has the queue that takes each change to the copy.
    changing: Mutex<Option<SyncSender<Change>>>,
    /// Each change passes it first. A rewrite holds it to get its turn at `changing`, for which it cannot simply wait.
    turnstile: Mutex<()>,
    /// Held by the rewrite that is running.
    rewriting: Mutex<()>,
    /// The keys that a rewrite leaves out, each range with the name of its tree.
    abandoned: Mutex<HashSet<(String, Keys)>>,
    usage: Mutex<StoreUsage>,
    /// The space for the next rewrite, if the store is on the log's disk. Locked after `usage`.
    earmark: Mutex<Option<Earmark>>,
    /// The length of the running rewrite's copy.
    copied_bytes: AtomicU64,
    is_closing: AtomicBool,
}

type Keys = Range<Vec<u8>>;

/// A change of the tree with this name.
#[derive(Debug)]
enum Change {
    /// Also creates the tree.
    Apply(String, Batch),
    Drop(String),
}

impl Change {
    fn bytes(&self) -> usize {
        match self {
            Self::Apply(_, batch) => batch.bytes(),
            Self::Drop(_) => 0,
        }
    }

    fn make(&self, database: &Database) -> Result<(), Error> {
        match self {
            Self::Apply(name, batch) => database.apply(name, batch),
            Self::Drop(name) => database.drop_tree(name),
        }
    }
}

impl SledStore {
    /// Opens the store in `dir`, or creates it. `cache_bytes` bounds sled's page cache. Rewrites use two directories beside `dir`, whose names
    /// end with `.new` and `.old`.
    ///
    /// # Errors
    /// [`Error::KeyValue`] if it is damaged; [`Error::Io`], also if it is still in use after 10 s.
    pub fn open(dir: impl AsRef<Path>, cache_bytes: u64) -> Result<Self, Error> {
        let directories = Directories::of(dir.as_ref())?;
        directories.recover()?;
        let database = Database::open(&directories.current, cache_bytes)?;
        directories.clean_up()?;
        let shared = Arc::new(Shared {
            directories,
            cache_bytes,
            database: RwLock::new(Arc::new(database)),
            changing: Mutex::default(),
            turnstile: Mutex::default(),
            rewriting: Mutex::default(),
            abandoned: Mutex::default(),
            usage: Mutex::default(),
            earmark: Mutex::default(),
            copied_bytes: AtomicU64::new(0),
            is_closing: AtomicBool::new(false),
        });
        let rewriter = thread::Builder::new().name("store-rewrite".into()).spawn({
            let shared = Arc::clone(&shared);
            move || rewrite::whenever_due(&shared)
        });
        Ok(Self {
            shared,
            handles: Mutex::default(),
            rewriter: Some(rewriter.map_err(Error::io("start a thread for", dir.as_ref()))?),
        })
    }

    /// Keeps the space for a rewrite earmarked from now on, unless `log` is on another disk.
    ///
    /// # Errors
    /// [`Error::Io`].
    pub fn share_disk_with(&self, log: &Log) -> Result<(), Error> {
        if device(log.dir())? == device(&self.shared.directories.current)? {
            *self.shared.earmark.lock() = Some(log.free_space().earmark_rewrite());
            rewrite::measure(&self.shared);
        }
        Ok(())
    }

    /// Rewrites the store if another program has deleted or replaced its file, after passing the
    /// path to `found`. sled creates its other files again when it opens. Blocks.
    ///
    /// # Errors
    /// As [`rewrite`](KeyValue::rewrite).
    pub fn save_deleted(&self, found: &dyn Fn(&Path)) -> Result<(), Error> {
        // The lock keeps a rewrite from moving the file during the check.
        if self.shared.database.read().room.is_in_place()? {
            return Ok(());
        }
        let dir = &self.shared.directories.current;
        found(dir);
        std::fs::create_dir_all(dir).map_err(Error::io("create", dir))?;
        self.rewrite()
    }

    /// The directory that has all data of the closed store in `dir`, whose rewrite may have been interrupted. Changes nothing.
    pub(crate) fn complete_dir(dir: &Path) -> PathBuf {
        Directories::complete(dir)
    }
}

impl Drop for SledStore {
    fn drop(&mut self) {
        self.shared.is_closing.store(true, Ordering::Release);
        if let Some(rewriter) = self.rewriter.take() {
            rewriter.thread().unpark();
            if rewriter.join().is_err() {
                tracing::error!("the thread that rewrites the store panicked");
            }
        }
    }
}

impl Shared {
    fn database(&self) -> Arc<Database> {
        Arc::clone(&self.database.read())
    }

    /// Makes a change when the disk has space for it, and passes it on to a rewrite that is running. `check` runs when no other change can
    /// come in between.
    fn change(
        &self,
        change: Change,
        check: impl FnOnce() -> Result<(), Error>,
    ) -> Result<(), Error> {
        drop(self.turnstile.lock());
        let changing = self.changing.lock();
        check()?;
        let database = self.database();
        database.room.wait()?;
        change.make(&database)?;
        if let Some(to_copy) = &*changing {
            // An error means that the rewrite has ended.
            let _ = to_copy.send(change);
        }
        Ok(())
    }

    /// Deletes the first rows of a tree until it is small enough to be dropped.
    fn shrink(&self, name: &str) -> Result<(), Error> {
        let mut from = Vec::new();
        loop {
            let database = self.database.read();
            let is_large = database.memory_bytes(name) > DROPPED_BYTES_MAX;
            let Some(tree) = database.tree(name).filter(|_| is_large) else {
                return Ok(());
            };
            let (mut batch, mut bytes) = (Batch::default(), 0);
            let scanned = scan(&tree, &from.clone(), &mut |key, value| {
                from = key.to_vec();
                batch.delete(key.to_vec());
                bytes += (key.len() + value.len()) as u64;
                batch.len() < Batch::KEYS_MAX && bytes < DROPPED_BYTES_MAX
            });
            scanned.map_err(|error| database.failed(error))?;
            drop(database);
            if batch.is_empty() {
                return Ok(());
            }
            self.change(Change::Apply(name.to_owned(), batch), || Ok(()))?;
        }
    }
}

impl KeyValue for SledStore {
    fn tree(&self, name: &str) -> Result<Arc<dyn Tree>, Error> {
        if self.shared.database().tree(name).is_none() {
            let create = Change::Apply(name.to_owned(), Batch::default());
            self.shared.change(create, || Ok(()))?;
        }
        let mut handles = self.handles.lock();
        let handle = handles.entry(name.to_owned()).or_insert_with(|| {
            Arc::new(SledTree {
                shared: Arc::clone(&self.shared),
                name: name.to_owned(),
                is_dropped: AtomicBool::new(false),
            })
        });
        Ok(Arc::<SledTree>::clone(handle))
    }

    fn tree_names(&self) -> Vec<String> {
        self.shared.database().tree_names()
    }

    fn drop_tree(&self, name: &str) -> Result<(), Error> {
        if self.shared.database().tree(name).is_none() {
            return Ok(());
        }
        if let Some(handle) = self.handles.lock().remove(name) {
            handle.is_dropped.store(true, Ordering::Release);
        }
        self.shared
            .abandoned
            .lock()
            .retain(|(tree, _)| tree != name);
        self.shared.shrink(name)?;
        self.shared.change(Change::Drop(name.to_owned()), || Ok(()))
    }

    fn flush(&self) -> Result<(), Error> {
        // The earmark for the rewrite must grow before that of the caller's checkpoint ends.
        rewrite::measure(&self.shared);
        // A rewrite that replaces this database meanwhile has made the same changes durable in its copy.
        self.shared.database().flush()
    }

    fn rewrite(&self) -> Result<(), Error> {
        rewrite::run(&self.shared)
    }

    fn has_abandoned_rows(&self) -> bool {
        !self.shared.abandoned.lock().is_empty()
    }

    fn has_found_no_room(&self) -> bool {
        self.shared.database().has_found_no_room()
    }

    fn usage(&self) -> StoreUsage {
        *self.shared.usage.lock()
    }
}

/// Finds its tree by name, since a rewrite replaces the database.
#[derive(Debug)]
struct SledTree {
    shared: Arc<Shared>,
    name: String,
    /// A later tree of the same name is not this one.
    is_dropped: AtomicBool,
}

impl SledTree {
    fn find(&self, database: &Database) -> Result<sled::Tree, Error> {
        // In this order: a tree that was found before the drop began is the right one.
        let tree = database.tree(&self.name);
        tree.filter(|_| !self.is_dropped.load(Ordering::Acquire))
            .ok_or_else(|| database.failed(sled::Error::CollectionNotFound(self.name[..].into())))
    }
}

impl Tree for SledTree {
    fn get(&self, key: &[u8]) -> Result<Option<Bytes>, Error> {
        let database = self.shared.database.read();
        let tree = self.find(&database)?;
        let value = tree.get(key).and_then(|value| {
            let row_bytes = value.as_ref().map_or(0, |it| key.len() + it.len());
            eviction::after_lookup(&tree, key, row_bytes).map(|()| value)
        });
        let value = value.map_err(|error| database.failed(error))?;
        Ok(value.map(|value| Bytes::copy_from_slice(&value)))
    }

    fn scan_prefix(
        &self,
        prefix: &[u8],
        from: &[u8],
        each: &mut dyn FnMut(&[u8], &[u8]) -> bool,
    ) -> Result<(), Error> {
        let database = self.shared.database.read();
        let scanned = scan(
            &self.find(&database)?,
            prefix.max(from),
            &mut |key, value| key.starts_with(prefix) && each(key, value),
        );
        scanned.map_err(|error| database.failed(error))
    }

    fn apply(&self, batch: Batch) -> Result<(), Error> {
        batch.check()?;
        let exists = || self.find(&self.shared.database()).map(drop);
        let change = Change::Apply(self.name.clone(), batch);
        self.shared.change(change, exists)
    }

    fn abandon(&self, keys: Keys) {
        // Under the lock, so that a concurrent drop cannot leave the range to a later tree.
        let mut abandoned = self.shared.abandoned.lock();
        if !self.is_dropped.load(Ordering::Acquire) {
            abandoned.insert((self.name.clone(), keys));
        }
    }
}
