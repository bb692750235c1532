//! Reclaims disk space: copies the live rows into a new database, which then replaces the old one.
//!
//! The original serves all reads and takes all changes until the end. Each change is also queued for the copy, and replayed there after any
//! rows that were read before it. So the copy ends up with the last value of every key. Changes wait while that queue is full, and
//! during the swap; reads wait only during the swap.

mod schedule;

use std::io;
use std::ops::Bound;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::sync::mpsc::{Receiver, SyncSender, sync_channel};
use std::thread;
use std::time::{Duration, Instant};

use bytes::Bytes;
use parking_lot::MutexGuard;

use self::schedule::{LEFT_BYTES, Observed, Schedule, Size};
use super::database::Database;
use super::eviction::Scanned;
use super::{Change, Shared};
use crate::disk::{Disk as _, RealDisk};
use crate::error::Error;
use crate::key_value::Batch;
use crate::space::Space;

/// Rows are copied in batches of at most about this size. sled holds up the readers of all databases for each.
const BATCH_BYTES: usize = 1 << 20;
const BATCH_KEYS: usize = 512;
/// A copy of these live bytes fits into about one segment. It is read in a moment, whereas each
/// opening overwrites the rest of that segment.
const SMALL_BYTES: u64 = 4 << 20;
/// Changes that wait for the copy.
const QUEUED_MAX: usize = 4;
/// The copying gets this many bytes ahead for each byte that is replayed. That slows busy writers down, who would otherwise fill the copy with
/// garbage, or keep it from ever being complete.
const COPIED_PER_REPLAYED: usize = 4;
const CHECK_EVERY: Duration = Duration::from_secs(1);

/// Updates the store's usage and rewrites it when that is due, until the store closes.
pub(super) fn whenever_due(shared: &Shared) {
    magpie_platform::process::lower_thread_priority();
    let mut schedule = Schedule::default();
    while !shared.is_closing.load(Ordering::Acquire) {
        let before = observe(shared);
        if schedule.is_due(before) {
            let Size {
                file_bytes,
                live_bytes,
                ..
            } = before.size;
            match run(shared) {
                Ok(()) => {
                    let copy = measure(shared);
                    schedule.succeeded(copy);
                    let took_ms = before.at.elapsed().as_millis();
                    tracing::info!(
                        file_bytes,
                        copy_bytes = copy.file_bytes,
                        took_ms,
                        "store rewritten"
                    );
                }
                Err(Error::Closed) => return,
                Err(error) => {
                    tracing::warn!(%error, file_bytes, live_bytes, "the store could not be rewritten, and keeps its size until a later attempt");
                    shared.usage.lock().rewrites_failed += 1;
                    schedule.failed(before, before.at.elapsed());
                }
            }
        }
        thread::park_timeout(CHECK_EVERY);
    }
}

fn observe(shared: &Shared) -> Observed {
    let size = measure(shared);
    let earmark = shared.earmark.lock();
    let is_short = earmark
        .as_ref()
        .is_some_and(|it| it.free_space().space() != Space::Ok);
    drop(earmark);
    Observed {
        at: Instant::now(),
        size,
        free_bytes: free_bytes(shared).unwrap_or(0),
        is_short,
    }
}

/// Brings the store's usage and its earmark up to date.
pub(super) fn measure(shared: &Shared) -> Size {
    let database = shared.database();
    // Under the lock, no older measurement can replace this one.
    let mut usage = shared.usage.lock();
    let size = Size {
        file_bytes: database.room.file_bytes().unwrap_or(0),
        live_bytes: database.live_bytes(),
        rows: database.rows(),
    };
    (usage.file_bytes, usage.live_bytes) = (size.file_bytes, size.live_bytes);
    if let Some(earmark) = &mut *shared.earmark.lock() {
        // A running rewrite has already taken a part of its space.
        let taken = shared.copied_bytes.load(Ordering::Relaxed);
        earmark.set(size.copy_bytes().saturating_sub(taken));
    }
    size
}

/// Rewrites the store once.
pub(super) fn run(shared: &Shared) -> Result<(), Error> {
    let _rewriting = shared.rewriting.lock();
    clean_up(shared)?;
    shared.directories.check_movable()?;
    check_space(shared, measure(shared).least_copy_bytes())?;
    let began = Instant::now();
    let abandoned = shared.abandoned.lock().clone();
    let (to_copy, changes) = sync_channel(QUEUED_MAX);
    let rewritten = Rewrite { shared, changes }.run(to_copy);
    let cleaned_up = clean_up(shared);
    shared.copied_bytes.store(0, Ordering::Relaxed);
    shared.usage.lock().rewrite_time += began.elapsed();
    rewritten.and(cleaned_up)?;
    // A range that was abandoned meanwhile may have been copied.
    shared.abandoned.lock().retain(|it| !abandoned.contains(it));
    shared.usage.lock().rewrites += 1;
    Ok(())
}

/// Removes the original, or the copy after a failure.
fn clean_up(shared: &Shared) -> Result<(), Error> {
    // This fails after a swap that could not be undone. The original must stay then.
    shared.database().room.sync()?;
    shared.directories.clean_up()
}

/// Fails unless the disk can take `bytes` more.
fn check_space(shared: &Shared, bytes: u64) -> Result<(), Error> {
    let dir = &shared.directories.current;
    let free = free_bytes(shared)?;
    if free >= bytes + LEFT_BYTES {
        return Ok(());
    }
    let (needed, free) = ((bytes + LEFT_BYTES) >> 20, free >> 20);
    let why = format!("it needs {needed} MiB, and the disk has {free} MiB; free some space");
    let full = io::Error::new(io::ErrorKind::StorageFull, why);
    Err(Error::io("rewrite", dir)(full))
}

fn free_bytes(shared: &Shared) -> Result<u64, Error> {
    let dir = &shared.directories.current;
    RealDisk.free_bytes(dir).map_err(Error::io("inspect", dir))
}

struct Rewrite<'a> {
    shared: &'a Shared,
    changes: Receiver<Change>,
}

impl<'a> Rewrite<'a> {
    fn run(self, to_copy: SyncSender<Change>) -> Result<(), Error> {
        let Shared {
            directories,
            cache_bytes,
            ..
        } = self.shared;
        // The copy is written and hardly read.
        let copy_cache_bytes = cache_bytes / 8;
        let mut copy = Database::open(&directories.new, copy_cache_bytes)?;
        *self.hold_changes(&copy)? = Some(to_copy);
        let original = self.shared.database();
        for name in original.tree_names() {
            self.copy_tree(&original, &name, &copy)?;
        }
        // sled reads the whole file when it opens one for the first time. Reads continue during this opening, and not during the next.
        if copy.live_bytes() > SMALL_BYTES {
            copy = Closed::new(copy)?.open(&directories.new, copy_cache_bytes)?;
        }
        let mut changing = self.hold_changes(&copy)?;
        *changing = None;
        // sled keeps the path that it was opened with.
        let copy = Closed::new(copy)?;

        let mut current = self.shared.database.write();
        let swapped = directories.swap();
        match swapped.and_then(|()| copy.open(&directories.current, *cache_bytes)) {
            Ok(copy) => *current = Arc::new(copy),
            Err(error) => {
                if let Err(error) = directories.swap_back() {
                    // The next start may open either directory, so no later change can be durable.
                    original.room.fail(error);
                }
                return Err(error);
            }
        }
        Ok(())
    }

    /// If the tree is dropped meanwhile, the drop is in the queue. So is every row behind the one that is last now.
    fn copy_tree(&self, original: &Database, name: &str, copy: &Database) -> Result<(), Error> {
        let Some(tree) = original.tree(name) else {
            return Ok(());
        };
        let read = |row: sled::Result<Option<(sled::IVec, sled::IVec)>>| match row {
            Err(sled::Error::CollectionNotFound(_)) => Ok(None),
            row => row.map_err(|error| original.failed(error)),
        };
        copy.apply(name, &Batch::default())?;
        let Some((last, _)) = read(tree.last())? else {
            return Ok(());
        };
        let mut after = Bound::Unbounded;
        let mut scanned = Scanned::default();
        // The bytes that the copying is ahead of the replay.
        let mut ahead = 0_isize;
        loop {
            let mut rows = tree.range((after.clone(), Bound::Included(last.clone())));
            let (mut batch, mut bytes) = (Batch::default(), 0);
            while bytes < BATCH_BYTES
                && batch.len() < BATCH_KEYS
                && let Some((key, value)) = read(rows.next().transpose())?
            {
                if let Some(end) = self.end_of_abandoned(name, &key) {
                    rows = tree.range(sled::IVec::from(end)..=last.clone());
                    continue;
                }
                read(scanned.row(&tree, &key, &value).map(|()| None))?;
                bytes += key.len() + value.len();
                after = Bound::Excluded(key.clone());
                batch.put(Bytes::from_owner(key), Bytes::from_owner(value));
            }
            if batch.is_empty() {
                return Ok(());
            }
            self.check(copy)?;
            copy.apply(name, &batch)?;
            ahead = ahead.saturating_add_unsigned(bytes);
            while ahead > 0
                && let Ok(change) = self.changes.try_recv()
            {
                ahead = ahead.saturating_sub_unsigned(COPIED_PER_REPLAYED * change.bytes());
                change.make(copy)?;
            }
        }
    }

    /// The end of the abandoned range that has this key, if there is one.
    fn end_of_abandoned(&self, name: &str, key: &[u8]) -> Option<Vec<u8>> {
        let abandoned = self.shared.abandoned.lock();
        let mut ranges = abandoned.iter().filter(|it| it.0 == name).map(|it| &it.1);
        let range = ranges.find(|it| (&it.start[..]..&it.end[..]).contains(&key))?;
        Some(range.end.clone())
    }

    /// Takes the lock that changes need, and leaves none in the queue. Its holder may be waiting for the queue or for disk space.
    fn hold_changes(
        &self,
        copy: &Database,
    ) -> Result<MutexGuard<'a, Option<SyncSender<Change>>>, Error> {
        let _closed = self.shared.turnstile.lock();
        loop {
            self.check(copy)?;
            let Some(held) = self.shared.changing.try_lock_for(Duration::from_millis(50)) else {
                // One free slot lets the holder finish.
                self.changes.try_recv().map_or(Ok(()), |it| it.make(copy))?;
                continue;
            };
            self.changes.try_iter().try_for_each(|it| it.make(copy))?;
            return Ok(held);
        }
    }

    /// Keeps the usage current, and fails if the rewrite has to end early.
    fn check(&self, copy: &Database) -> Result<(), Error> {
        let copied_bytes = copy.room.file_bytes()?;
        self.shared
            .copied_bytes
            .store(copied_bytes, Ordering::Relaxed);
        measure(self.shared);
        if self.shared.is_closing.load(Ordering::Acquire) {
            return Err(Error::Closed);
        }
        check_space(self.shared, 0)
    }
}

/// A copy that is durable and closed: its trees and live bytes.
#[derive(PartialEq)]
struct Closed(Vec<String>, u64);

impl Closed {
    fn new(copy: Database) -> Result<Self, Error> {
        copy.flush()?;
        Ok(Self(copy.tree_names(), copy.live_bytes()))
    }

    /// sled takes a part of its file that it cannot read for the end. The counts are written last, so they show that.
    fn open(self, dir: &Path, cache_bytes: u64) -> Result<Database, Error> {
        let copy = Database::open(dir, cache_bytes)?;
        if Self(copy.tree_names(), copy.live_bytes()) != self {
            let reason = "the copy opens with other content than was written".into();
            return Err(Error::KeyValue { reason });
        }
        Ok(copy)
    }
}

#[cfg(test)]
mod tests {
    #![expect(clippy::unwrap_used, reason = "tests")]

    use super::*;
    use crate::{KeyValue as _, Log, Options, SledStore};

    #[test]
    fn the_space_for_a_rewrite_is_earmarked_as_long_as_the_rows_exist() {
        let home = tempfile::tempdir().unwrap();
        let options = Options {
            segment_bytes: 64 << 10,
            soft_free_bytes: 0,
            ..Options::default()
        };
        let (log, _) = Log::open(home.path().join("log"), options, RealDisk).unwrap();
        let threshold = || log.free_space().threshold_bytes();
        let open = || {
            let store = SledStore::open(home.path().join("db"), 1 << 20).unwrap();
            store.share_disk_with(&log).unwrap();
            store
        };
        let await_threshold = |bytes| {
            let deadline = Instant::now() + Duration::from_secs(60);
            while threshold() != bytes {
                assert!(Instant::now() < deadline, "{}", threshold());
                thread::sleep(Duration::from_millis(10));
            }
        };
        let store = open();
        let mut batch = Batch::default();
        batch.put("name", vec![7; 9980]);
        store.tree("one").unwrap().apply(batch).unwrap();
        store.flush().unwrap();
        await_threshold(20_064);
        store.rewrite().unwrap();
        await_threshold(20_064);
        drop(store);
        assert_eq!(threshold(), 0);
        let store = open();
        assert_eq!(threshold(), 20_064);
        store.drop_tree("one").unwrap();
        await_threshold(0);
    }

    #[test]
    fn the_number_of_rows_survives_a_restart() {
        let home = tempfile::tempdir().unwrap();
        let open = || SledStore::open(home.path().join("db"), 1 << 20).unwrap();
        let store = open();
        for (put, deleted) in [("a", "none"), ("b", "none"), ("b", "none"), ("c", "a")] {
            let mut batch = Batch::default();
            batch.put(put, "value");
            batch.delete(deleted);
            store.tree("one").unwrap().apply(batch).unwrap();
        }
        store.flush().unwrap();
        drop(store);
        assert_eq!(open().shared.database().rows(), 2);
    }
}
