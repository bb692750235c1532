//! Direct reads of a replica's log and checkpoint rows. All of them may block on the disk.
//!
//! `partitions` reads queued messages through [`Stored`], and `driver` copies records from the log into a checkpoint through [`ReadBack`].
//! Unlike `read_log`, this module does not check that an entry is applied.

use std::io;
use std::marker::PhantomData;
use std::ops::Range;

use bytes::Bytes;
use magpie_state::{Position, RecordSummary, StateMachine};

use super::checkpoint::Records;
use super::entry;
use super::log_store::LogStore;

/// The permission to read a replica's log and rows as they are stored, with their erased messages. Only the caller of
/// [`start`](crate::RaftGroup::start) and the group's [`Observer`](crate::Observer) receive it. Keep it in a private field, and filter what
/// leaves that module.
///
/// ```no_run
/// # use magpie_raft::{RaftGroup, RawAccess};
/// fn read(group: RaftGroup<impl magpie_state::StateMachine>, access: RawAccess) {
///     let _ = group.stored(access).range();
/// }
/// ```
///
/// A handle to the group is not enough:
///
/// ```compile_fail,E0639
/// # use magpie_raft::{RaftGroup, RawAccess};
/// fn read(group: RaftGroup<impl magpie_state::StateMachine>) {
///     let _ = group.stored(RawAccess {}).range();
/// }
/// ```
#[derive(Debug, Clone, Copy)]
#[non_exhaustive]
pub struct RawAccess {}

/// Reads a replica's log and the records of its last checkpoint. It is cheap to create. Create one per use, because installing a snapshot
/// replaces the records.
pub struct Stored {
    pub(super) store: LogStore,
    pub(super) records: Records,
}

impl Stored {
    /// The indexes of the entries in the log, applied or not.
    pub fn range(&self) -> Range<u64> {
        self.store.range()
    }

    /// Whether reading the entry at `index` needs the disk. If it does not, no later entry does.
    pub fn needs_disk(&self, index: u64) -> bool {
        self.store.needs_disk(index..index + 1)
    }

    /// Reads about `bytes_max` bytes of the commands in `range` that the log has. Entries that are not applied yet may still be truncated.
    ///
    /// # Errors
    /// The log cannot read an entry.
    pub fn commands(&self, range: Range<u64>, bytes_max: usize) -> io::Result<Vec<(u64, Bytes)>> {
        let entries = self.store.read_blocking(range, bytes_max)?.into_iter();
        let commands = entries.filter(|entry| entry::is_command(entry.term));
        Ok(commands.map(|entry| (entry.index, entry.payload)).collect())
    }

    /// Reads a record from the last checkpoint; `None` if it has none at this position.
    ///
    /// # Errors
    /// The record cannot be read. If the kind is `InvalidData`, it is [damaged](crate::RaftGroup::damaged).
    pub fn record(&mut self, position: Position) -> io::Result<Option<Bytes>> {
        self.records.get(position)
    }

    /// Passes the position, length and summary of each record in the last checkpoint to `each`, ascending. Deleted ones may be among
    /// them. It reads about `bytes_max` bytes of the store at a time, and no payload file.
    ///
    /// # Errors
    /// The store cannot read a row.
    pub fn for_each_summary(
        &self,
        bytes_max: usize,
        each: &mut dyn FnMut(Position, u32, RecordSummary),
    ) -> io::Result<()> {
        self.records.for_each_summary(bytes_max, each)
    }
}

/// Reads records from the log for the rows that copy them. It caches the last entry, so reading in log order is fastest.
pub(super) struct ReadBack<M> {
    store: LogStore,
    last: Option<(u64, Bytes)>,
    machine: PhantomData<M>,
}

impl<M: StateMachine> ReadBack<M> {
    pub(super) const fn new(store: LogStore) -> Self {
        Self {
            store,
            last: None,
            machine: PhantomData,
        }
    }

    /// Returns the record at `position`.
    ///
    /// `None` indicates a bug: the record never existed, or the log was purged before it was copied. That is logged and not treated as an
    /// error, which would stop every replica without recovering the record.
    pub(super) fn record(&mut self, position: Position) -> io::Result<Option<Bytes>> {
        let index = position.index();
        if self.last.as_ref().is_none_or(|(at, _)| *at != index) {
            let entries = self.store.read_blocking(index..index + 1, 1)?.into_iter();
            let mut commands = entries.filter(|entry| entry::is_command(entry.term));
            self.last = commands.next().map(|entry| (index, entry.payload));
        }
        let command = self.last.as_ref().filter(|(at, _)| *at == index);
        let record = command.and_then(|(_, command)| M::extract(command, position.ordinal()));
        if record.is_none() {
            let group = self.store.group();
            tracing::error!(%group, %position, "a queued message is missing from the log, and cannot be copied into the checkpoint");
        }
        Ok(record)
    }
}
