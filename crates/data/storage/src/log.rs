//! The write-ahead log that all Raft groups of a node share. A message becomes durable on a node here.
//!
//! Callers add operations to one ordered queue, and see their effect in memory immediately. The committer thread performs a group commit:
//! it takes a batch from the queue, writes it with one write and one fdatasync, and completes the callers in order. The keeper thread
//! prepares spare segments, and compacts and recycles old ones.
//!
//! ```text
//! callers --> queue --> committer --> segment files
//!                  ^           ^
//!                  moves       spares
//!                  `- keeper --'
//! ```
//!
//! Votes, truncations and purges are records in the same sequence as entries. Payloads, terms and votes are opaque, and Raft's rules are
//! left to the caller. If a sync fails, or a write fails for any reason but a full disk, the log stops permanently: the disk's content is
//! unknown until a new process has recovered it.

mod committer;
mod compaction;
mod deleted;
mod end;
mod group;
mod keeper;
mod metrics;
mod queue;
mod read;
mod read_only;
mod record;
mod recovery;
mod reserve;
mod scan;
mod scrub;
mod segment;
mod slots;
mod spares;
mod threads;
mod write_buffer;

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU32, AtomicU64};
use std::task::{Poll, Waker};
use std::time::Duration;

use bytes::Bytes;
use hashbrown::HashMap;
use magpie_failpoint::Size;
use parking_lot::{Mutex, RwLock};

use crate::GroupId;
pub use end::LogEnd;
pub use group::{Entry, Purged};
pub use metrics::{FsyncHistogram, Metrics};
pub use read_only::ReadOnlyLog;
pub use recovery::TornTail;
pub(crate) use segment::number_of as segment_number_of;

use crate::disk::Disk;
use crate::error::Error;
use crate::space::{FreeSpace, Space};
use committer::Committer;
use group::{Group, GroupCell, SegmentBytes};
use keeper::Keeper;
use queue::{Action, Done, Operation, Queue};
use reserve::Reserve;
use segment::Segments;
use spares::Spares;
use threads::{Threads, spawn};

/// After this much idle time, the committer writes the watermark of its last sync and any queued commit indexes.
const IDLE_AFTER: Duration = Duration::from_millis(10);

/// The sizes and limits of a log.
#[derive(Debug, Clone)]
pub struct Options {
    /// The size of a segment file: a multiple of 4096, and at least 64 KiB. Default 64 MiB. Debug builds use 17 MiB, which still fits the
    /// longest entry, because every node in a test preallocates three segments when it starts.
    pub segment_bytes: u32,
    /// The number of preallocated segments in addition to the active one. They are the reserve when the disk is full. Default 2.
    pub spare_segments: usize,
    /// The limit on memory for cached durable entries of all groups, including the overhead per entry. Default 64 MiB.
    pub cache_bytes: usize,
    /// The limit on bytes queued for the committer, at which appends wait. Default 64 MiB.
    pub queue_bytes: usize,
    /// With less free disk space than this, its own live bytes and the
    /// [earmarks](crate::Earmark), the log reports [`Space::Soft`]. Default 192 MiB; ballast files set aside further space.
    pub soft_free_bytes: u64,
    /// With less free disk space than this, the log reports [`Space::Hard`]. Default 32 MiB.
    pub hard_free_bytes: u64,
}

impl Default for Options {
    fn default() -> Self {
        let segment_mib = if cfg!(debug_assertions) { 17 } else { 64 };
        Self {
            segment_bytes: Size::new(segment_mib << 20, "log segment", 64 << 10).get(),
            spare_segments: 2,
            cache_bytes: Size::new(64 << 20, "cache", 1000).get(),
            queue_bytes: 64 << 20,
            soft_free_bytes: 192 << 20,
            hard_free_bytes: 32 << 20,
        }
    }
}

impl Options {
    /// The longest payload of an entry, vote or purge note. A record must fit into an empty segment.
    pub fn payload_bytes_max(&self) -> usize {
        let room = self.segment_bytes.saturating_sub(segment::DATA_START) as usize;
        room.saturating_sub(2 * record::HEADER_BYTES + record::ALIGN)
            .min(record::PAYLOAD_BYTES_LIMIT)
    }
}

/// The result of recovery when a log is opened.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Recovered {
    /// The groups that have any record, ascending.
    pub groups: Vec<GroupId>,
    /// The number of records read.
    pub records: u64,
    /// The incomplete last write, if there was one. This is normal after a crash.
    pub torn_tail: Option<TornTail>,
}

/// A handle to the log; clones share it. Dropping the last handle makes the queued operations durable and closes the log.
#[derive(Clone)]
pub struct Log {
    shared: Arc<OpenLog>,
    /// Joins the threads when the last handle is dropped.
    threads: Arc<Threads>,
}

/// The state shared by the handles, the committer and the keeper.
struct OpenLog {
    options: Options,
    disk: Arc<dyn Disk>,
    dir: PathBuf,
    queue: Queue,
    segments: Segments,
    spares: Spares,
    /// The segment in which the last completed batch ended. The live byte counts of earlier segments include all their records, so the
    /// keeper may compact or drop those.
    completed_segment: AtomicU32,
    /// The position at which the last sync ended.
    synced: AtomicU64,
    /// Held while a segment is retired or saved, so that a retired one does not come back.
    names: Mutex<()>,
    groups: RwLock<HashMap<u32, Arc<GroupCell>, foldhash::fast::RandomState>>,
    metrics: metrics::Counters,
    free_space: FreeSpace,
    /// Set by the committer when a write finds the disk full, and cleared by the keeper.
    write_hit_full_disk: AtomicBool,
    /// The callers that wait for the next [scrub](Log::scrub).
    scrubs: Mutex<Vec<Done>>,
}

impl Log {
    /// Opens and recovers the log in `dir`, or creates it.
    ///
    /// Blocks for up to a second per gigabyte of log.
    ///
    /// # Errors
    /// [`Error::Damaged`] if synced data can no longer be read; [`Error::Io`].
    pub fn open(
        dir: impl AsRef<Path>,
        options: Options,
        disk: impl Disk,
    ) -> Result<(Self, Recovered), Error> {
        Self::open_complete(dir, options, disk, None)
    }

    /// Like [`open`](Self::open). With `known`, it refuses a log that ends before that position or
    /// lacks its newest segments. Pass `None` if release 0.5.0 or earlier may have written last,
    /// because those could seal a segment before the next one existed.
    ///
    /// # Errors
    /// As [`open`](Self::open).
    pub fn open_complete(
        dir: impl AsRef<Path>,
        options: Options,
        disk: impl Disk,
        known: Option<LogEnd>,
    ) -> Result<(Self, Recovered), Error> {
        let dir = dir.as_ref().to_owned();
        let disk: Arc<dyn Disk> = Arc::new(disk);
        let found = recovery::recover(&*disk, &dir, &options, known)?;
        let recovered = Recovered {
            groups: recovery::group_ids(&found.groups),
            records: found.records,
            torn_tail: found.torn_tail,
        };
        let groups = found
            .groups
            .into_iter()
            .map(|(id, group)| (id, Arc::new(GroupCell::new(GroupId(id), group))))
            .collect();
        let shared = Arc::new(OpenLog {
            queue: Queue::new(options.queue_bytes),
            free_space: FreeSpace::new(&options),
            options,
            disk,
            dir,
            segments: found.segments,
            spares: Spares::default(),
            completed_segment: AtomicU32::new(found.active.number),
            synced: AtomicU64::new(record::Position::new(found.active.number, found.end).0),
            names: Mutex::default(),
            groups: RwLock::new(groups),
            metrics: metrics::Counters::default(),
            write_hit_full_disk: AtomicBool::new(false),
            scrubs: Mutex::default(),
        });
        for spare in found.spares {
            shared.spares.add(spare);
        }
        let committer = Committer::new(shared.clone(), found.active, found.end);
        let reserve = Reserve::new(&*shared.disk, &shared.dir, shared.options.segment_bytes)?;
        let keeper = Keeper::new(shared.clone(), found.next, found.free, reserve);
        let threads = Threads {
            committer: spawn("log-committer", &shared.dir, move || committer.run())?,
            keeper: spawn("log-keeper", &shared.dir, move || keeper.run())?,
            shared: shared.clone(),
        };
        let log = Self {
            shared,
            threads: Arc::new(threads),
        };
        Ok((log, recovered))
    }

    /// Appends entries, which must directly follow the group's last one. They are readable immediately.
    ///
    /// `done` is called on the committer thread once they are durable, so it must be short and must not wait for the log. Operations
    /// complete in queue order, except on a full disk, where other groups' operations and purges of durable entries may overtake.
    ///
    /// Payloads stay cached for a while, so copy a small one out of a large buffer first. This call blocks while [`Options::queue_bytes`]
    /// is reached; async callers use [`poll_room`](Self::poll_room) and [`append_at_once`](Self::append_at_once).
    ///
    /// # Errors
    /// [`Error::OutOfOrder`] and [`Error::TooLarge`] change nothing. [`Error::Stopped`] and [`Error::Closed`] are permanent. `done` is not
    /// called if an error is returned.
    pub fn append(
        &self,
        group: GroupId,
        entries: Vec<Entry>,
        done: impl FnOnce(Result<(), Error>) + Send + 'static,
    ) -> Result<(), Error> {
        self.shared.queue.wait_for_room();
        self.append_at_once(group, entries, done)
    }

    /// Like [`append`](Self::append), but ignores the queue's limit and never blocks. With no entries it acts as a barrier: `done` is
    /// called once the group's earlier appends are durable.
    ///
    /// # Errors
    /// As [`append`](Self::append).
    pub fn append_at_once(
        &self,
        group: GroupId,
        entries: Vec<Entry>,
        done: impl FnOnce(Result<(), Error>) + Send + 'static,
    ) -> Result<(), Error> {
        let bytes_max = self.shared.options.payload_bytes_max();
        for entry in &entries {
            check_size(&entry.payload, bytes_max)?;
        }
        self.change(group, |cell, state| {
            let first = entries.first().map_or(0, |entry| entry.index);
            let expected = state.expected().unwrap_or(first);
            for (entry, expected) in entries.iter().zip(expected..) {
                if entry.index != expected {
                    return Err(Error::OutOfOrder {
                        group,
                        expected,
                        found: entry.index,
                    });
                }
            }
            let action = Action::Append {
                group: cell.clone(),
                entries: entries.clone(),
                truncations: state.truncations(),
            };
            self.push(action, Box::new(done))?;
            entries.iter().for_each(|entry| state.append(entry));
            Ok(())
        })
    }

    /// Replaces the group's vote, and calls `done` once that is durable.
    ///
    /// # Errors
    /// As [`append`](Self::append).
    pub fn save_vote(
        &self,
        group: GroupId,
        vote: Bytes,
        done: impl FnOnce(Result<(), Error>) + Send + 'static,
    ) -> Result<(), Error> {
        check_size(&vote, self.shared.options.payload_bytes_max())?;
        self.change(group, |cell, state| {
            self.push(Action::Vote(cell.clone(), vote.clone()), Box::new(done))?;
            state.vote.set(vote);
            Ok(())
        })
    }

    /// Calls `done` after as long as a small append would take now. It changes no group.
    pub fn probe(&self, done: impl FnOnce() + Send + 'static) {
        // A log that has stopped drops `done`, and reports its error to the groups.
        let _ = self.push(Action::Probe, Box::new(|_| done()));
    }

    /// Saves the group's commit index without causing a sync. It becomes durable with the next sync, so recovery may find an older value.
    ///
    /// # Errors
    /// As [`append`](Self::append).
    pub fn save_committed(&self, group: GroupId, committed: Bytes) -> Result<(), Error> {
        check_size(&committed, self.shared.options.payload_bytes_max())?;
        self.change(group, |cell, state| {
            if state.committed_is_queued {
                state.committed.value = Some(committed);
                return Ok(());
            }
            self.shared.queue.push(Operation {
                action: Action::Committed(cell.clone()),
                done: None,
            })?;
            state.committed_is_queued = true;
            state.committed.set(committed);
            Ok(())
        })
    }

    /// Removes the entries at `from` and above. It does not undo a purge.
    ///
    /// # Errors
    /// As [`append`](Self::append).
    pub fn truncate(
        &self,
        group: GroupId,
        from: u64,
        done: impl FnOnce(Result<(), Error>) + Send + 'static,
    ) -> Result<(), Error> {
        self.change(group, |cell, state| {
            let purged = state.purged.value.as_ref().map(|purged| purged.index + 1);
            let from = from.max(purged.unwrap_or(0));
            let freed = state.truncate(from);
            self.push(Action::Truncate(cell.clone(), from, freed), Box::new(done))
        })
    }

    /// Removes the entries through `purged.index`. That index may be beyond the last entry, in which case the next append must start at
    /// `purged.index + 1`. A purge below an earlier one changes nothing.
    ///
    /// # Errors
    /// As [`append`](Self::append).
    pub fn purge(
        &self,
        group: GroupId,
        purged: Purged,
        done: impl FnOnce(Result<(), Error>) + Send + 'static,
    ) -> Result<(), Error> {
        check_size(&purged.note, self.shared.options.payload_bytes_max())?;
        self.change(group, |cell, state| {
            let newest = match &state.purged.value {
                Some(newest) if newest.index > purged.index => newest.clone(),
                _ => purged,
            };
            let is_durable = newest.index < state.durable_next();
            let freed = state.purge(newest.clone());
            let action = Action::Purge {
                group: cell.clone(),
                purged: newest,
                freed,
                is_durable,
            };
            self.push(action, Box::new(done))
        })
    }

    /// Removes all data of a group. Its id may be reused immediately, and then starts empty.
    ///
    /// # Errors
    /// As [`append`](Self::append).
    pub fn remove_group(
        &self,
        group: GroupId,
        done: impl FnOnce(Result<(), Error>) + Send + 'static,
    ) -> Result<(), Error> {
        let mut groups = self.shared.groups.write();
        let cell = groups
            .remove(&group.0)
            .unwrap_or_else(|| Arc::new(GroupCell::new(group, Group::default())));
        let freed = cell.lock().remove();
        // Queue this while the table is locked, so that no operation of a new group with the same id can precede it.
        self.push(Action::Remove(cell, freed), Box::new(done))
    }

    /// The ids of all groups in the log, ascending.
    pub fn groups(&self) -> Vec<GroupId> {
        let groups = self.shared.groups.read();
        let mut ids: Vec<_> = groups.keys().copied().map(GroupId).collect();
        ids.sort_unstable();
        ids
    }

    /// The newest vote, durable or not.
    pub fn vote(&self, group: GroupId) -> Option<Bytes> {
        self.shared.group(group)?.lock().vote.value.clone()
    }

    /// The value last passed to [`save_committed`](Self::save_committed), durable or not.
    pub fn committed(&self, group: GroupId) -> Option<Bytes> {
        self.shared.group(group)?.lock().committed.value.clone()
    }

    /// The group's latest purge, durable or not.
    pub fn purged(&self, group: GroupId) -> Option<Purged> {
        self.shared.group(group)?.lock().purged.value.clone()
    }

    /// Index and term of the last entry, durable or not, or of the last purged one if there are no
    /// entries.
    pub fn last(&self, group: GroupId) -> Option<(u64, u64)> {
        self.shared.group(group)?.lock().last()
    }

    /// The index below which all entries of the group are durable.
    pub fn durable_next(&self, group: GroupId) -> u64 {
        let cell = self.shared.group(group);
        cell.map_or(0, |cell| cell.lock().durable_next())
    }

    /// The indexes of the group's entries, durable or not.
    pub fn range(&self, group: GroupId) -> std::ops::Range<u64> {
        self.shared.group(group).map_or(0..0, |cell| {
            let state = cell.lock();
            state.slots.first()..state.slots.next()
        })
    }

    /// The term of an entry, from memory.
    pub fn term(&self, group: GroupId, index: u64) -> Option<u64> {
        let cell = self.shared.group(group)?;
        let state = cell.lock();
        state.slots.get(index).map(slots::Slot::term)
    }

    /// Reads the existing entries of `range` in order, durable or not: as many as fit into `bytes_max` bytes of payload, but at least one.
    /// Entries that are no longer cached are read from disk on the caller's thread, without blocking the committer.
    ///
    /// # Errors
    /// [`Error::Damaged`] if an entry on disk is corrupt; [`Error::Io`].
    pub fn read(
        &self,
        group: GroupId,
        range: std::ops::Range<u64>,
        bytes_max: usize,
    ) -> Result<Vec<Entry>, Error> {
        match self.shared.group(group) {
            Some(cell) => read::read(&self.shared.segments, &cell, range, bytes_max),
            None => Ok(Vec::new()),
        }
    }

    /// Whether [`read`](Self::read) of these entries needs the disk, so that a caller on an async
    /// runtime can move it to a thread that may block.
    pub fn needs_disk(&self, group: GroupId, range: std::ops::Range<u64>) -> bool {
        self.shared.group(group).is_some_and(|cell| {
            let state = cell.lock();
            // The cache is a contiguous suffix of the log, so checking the first entry is enough.
            let first = range.start.max(state.slots.first());
            first < range.end.min(state.slots.next()) && state.recent(first).is_none()
        })
    }

    /// Whether the disk is running out of space.
    pub fn space(&self) -> Space {
        self.shared.free_space.space()
    }

    /// The free space of the log's disk.
    pub fn free_space(&self) -> &FreeSpace {
        &self.shared.free_space
    }

    pub(crate) fn dir(&self) -> &Path {
        &self.shared.dir
    }

    /// Returns `Ready` if [`append`](Self::append) would not block. Otherwise wakes `waker` once, when the queue has capacity again.
    pub fn poll_room(&self, waker: &Waker) -> Poll<()> {
        self.shared.queue.poll_room(waker)
    }

    /// The longest payload that is accepted, in bytes.
    pub fn payload_bytes_max(&self) -> usize {
        self.shared.options.payload_bytes_max()
    }

    /// The error that stopped the log, if it stopped.
    pub fn stopped(&self) -> Option<Error> {
        self.shared.queue.stopped()
    }

    /// The current counters and sizes.
    pub fn metrics(&self) -> Metrics {
        let shared = &self.shared;
        let segments = shared.segments.all();
        Metrics {
            fsyncs: shared.metrics.fsyncs(),
            written_bytes: shared.metrics.written_bytes(),
            segments: segments.len() as u64,
            spare_segments: shared.spares.count() as u64,
            live_bytes: segments.iter().map(|segment| segment.live_bytes()).sum(),
            queued_bytes: shared.queue.bytes() as u64,
            moved_bytes: shared.metrics.moved_bytes(),
            space: self.space(),
        }
    }

    /// Rejects further operations, makes the queued ones durable, and joins the threads. Blocks.
    pub fn close(&self) {
        self.threads.end();
    }

    /// Runs `change` with the group locked, creating the group if necessary. The lock ensures that operations enter the queue in the order
    /// in which they change the memory.
    fn change<T>(
        &self,
        group: GroupId,
        change: impl FnOnce(&Arc<GroupCell>, &mut Group) -> T,
    ) -> T {
        loop {
            let cell = self.shared.group_or_new(group);
            let mut state = cell.lock();
            // If the group was removed between the two lines above, retry with a new one: nothing may be queued for it after its removal.
            if !state.is_removed {
                return change(&cell, &mut state);
            }
        }
    }

    fn push(&self, action: Action, done: Done) -> Result<(), Error> {
        self.shared.queue.push(Operation {
            action,
            done: Some(done),
        })
    }
}

impl OpenLog {
    fn group(&self, group: GroupId) -> Option<Arc<GroupCell>> {
        let groups = self.groups.read();
        groups.get(&group.0).cloned()
    }

    fn group_or_new(&self, group: GroupId) -> Arc<GroupCell> {
        if let Some(cell) = self.group(group) {
            return cell;
        }
        let mut groups = self.groups.write();
        groups
            .entry(group.0)
            .or_insert_with(|| Arc::new(GroupCell::new(group, Group::default())))
            .clone()
    }

    /// Adds newly durable records to the live bytes of their segments.
    fn add_live(&self, live: &SegmentBytes) {
        for &(segment, bytes) in &live.0 {
            self.segments.add_live(segment, bytes);
        }
    }

    /// Subtracts obsolete records from the live bytes of their segments, and wakes the keeper if a segment becomes empty.
    fn free(&self, freed: &SegmentBytes) {
        let mut is_empty = false;
        for &(segment, bytes) in &freed.0 {
            is_empty |= self.segments.remove_live(segment, bytes);
        }
        if is_empty {
            self.spares.call_keeper();
        }
    }
}

fn check_size(payload: &[u8], bytes_max: usize) -> Result<(), Error> {
    if payload.len() > bytes_max {
        return Err(Error::TooLarge {
            bytes: payload.len() as u64,
            bytes_max: bytes_max as u64,
        });
    }
    Ok(())
}

#[cfg(test)]
mod tests;
