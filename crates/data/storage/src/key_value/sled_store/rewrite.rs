//! Reclaims disk space: copies the live rows into a new database, which then replaces the old one.
//!
//! The original serves all reads and takes all changes until the end. Each change is also queued for the copy, and replayed there after any
//! rows that were read before it. So the copy ends up with the last value of every key. Changes wait while that queue is full, and
//! during the swap; reads wait only during the swap.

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

use super::database::Database;
use super::eviction::Scanned;
use super::{Change, Shared};
use crate::disk::{Disk as _, RealDisk};
use crate::error::Error;
use crate::key_value::Batch;

/// A rewrite is due when the file is longer than this plus [`LIVE_FACTOR`] times the live bytes, plus [`ROW_BYTES`] for each row. That is
/// half as much again as a fresh copy takes.
const SLACK_BYTES: u64 = 48 << 20;
const LIVE_FACTOR: u64 = 3;
const ROW_BYTES: u64 = 96;
/// A copy is expected to take this many times the live bytes.
const COPY_FACTOR: u64 = 2;
/// A rewrite leaves this much of the disk to the log.
const LEFT_BYTES: u64 = 96 << 20;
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
/// After a failure, the next attempt waits this long, and ten times as long as the failed one took.
const RETRY_AFTER: Duration = Duration::from_secs(30);

/// Updates the store's usage and rewrites it when that is due, until the store closes.
pub(super) fn whenever_due(shared: &Shared) {
    let mut last_copy = (0, 0);
    // After a failure, which may have left a directory behind.
    let mut retry_at = None;
    while !shared.is_closing.load(Ordering::Acquire) {
        let (file_bytes, live_bytes) = measure(shared);
        let began = Instant::now();
        let limit = limit(live_bytes, shared.database().rows(), last_copy);
        if retry_at.map_or(file_bytes > limit, |at| began >= at) {
            match run(shared) {
                Ok(()) => {
                    retry_at = None;
                    last_copy = measure(shared);
                    let (copy_bytes, _) = last_copy;
                    let took_ms = began.elapsed().as_millis();
                    tracing::info!(file_bytes, copy_bytes, took_ms, "store rewritten");
                }
                Err(Error::Closed) => return,
                Err(error) => {
                    tracing::warn!(%error, file_bytes, live_bytes, "the store could not be rewritten, and keeps its size until a later attempt");
                    shared.usage.lock().rewrites_failed += 1;
                    retry_at = Some(Instant::now() + RETRY_AFTER + began.elapsed() * 10);
                }
            }
        }
        thread::park_timeout(CHECK_EVERY);
    }
}

/// The longest file that is not rewritten. If the last copy was longer than expected, so is the next, unless the live bytes have fallen.
fn limit(live_bytes: u64, rows: u64, (copy_bytes, copied_live_bytes): (u64, u64)) -> u64 {
    let left = (live_bytes as f64 / copied_live_bytes.max(1) as f64).min(1.0);
    let observed = (copy_bytes as f64 * left * 1.25) as u64;
    SLACK_BYTES + observed.max(LIVE_FACTOR * live_bytes + ROW_BYTES * rows)
}

/// The length of the file, and the live bytes.
fn measure(shared: &Shared) -> (u64, u64) {
    let database = shared.database();
    let file_bytes = database.room.file_bytes().unwrap_or(0);
    let live_bytes = database.live_bytes();
    let mut usage = shared.usage.lock();
    (usage.file_bytes, usage.live_bytes) = (file_bytes, live_bytes);
    (file_bytes, live_bytes)
}

/// Rewrites the store once.
pub(super) fn run(shared: &Shared) -> Result<(), Error> {
    let _rewriting = shared.rewriting.lock();
    clean_up(shared)?;
    shared.directories.check_movable()?;
    check_space(shared, COPY_FACTOR * shared.database().live_bytes())?;
    let began = Instant::now();
    let abandoned = shared.abandoned.lock().clone();
    let (to_copy, changes) = sync_channel(QUEUED_MAX);
    let rewritten = Rewrite { shared, changes }.run(to_copy);
    let cleaned_up = clean_up(shared);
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
    let free = RealDisk
        .free_bytes(dir)
        .map_err(Error::io("inspect", dir))?;
    if free >= bytes + LEFT_BYTES {
        return Ok(());
    }
    let (needed, free) = ((bytes + LEFT_BYTES) >> 20, free >> 20);
    let why = format!("it needs {needed} MiB, and the disk has {free} MiB; free some space");
    let full = io::Error::new(io::ErrorKind::StorageFull, why);
    Err(Error::io("rewrite", dir)(full))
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
            self.check()?;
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
            self.check()?;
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
    fn check(&self) -> Result<(), Error> {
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
    use crate::{KeyValue as _, SledStore};

    /// Rows, live bytes and the length of their copy, as measured with keys and values of 8 and 0, 40 and 20, and 20 and 2,000 bytes.
    const COPIES: [(u64, u64, u64); 3] = [
        (600_000, 14_400_000, 58_720_256),
        (400_000, 30_400_000, 83_886_080),
        (40_000, 81_440_000, 159_383_551),
    ];

    #[test]
    fn a_fresh_copy_is_not_due_again_even_after_a_restart() {
        for (rows, live_bytes, copy_bytes) in COPIES.map(|(a, b, c)| (a * 100, b * 100, c * 100)) {
            let limit = limit(live_bytes, rows, (0, 0));
            assert!(
                (copy_bytes * 5 / 4..copy_bytes * 2).contains(&limit),
                "{rows} rows: {limit}"
            );
        }
    }

    #[test]
    fn a_copy_that_frees_nothing_is_not_repeated_until_rows_are_deleted() {
        let copy = (1000 << 20, 50 << 20);
        assert!(limit(50 << 20, 1, copy) > copy.0 && limit(5 << 20, 1, copy) < copy.0 / 4);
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
