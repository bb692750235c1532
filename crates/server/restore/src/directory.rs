//! The data directory of a stopped node as a source: its replicas, and the states that their checkpoints and logs add up to.

use std::collections::BTreeSet;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use bytes::Bytes;
use magpie_backup::Group;
use magpie_cluster::{ErasureFilter, StoredIdentity, entry_of, expiry_of, history_dir};
use magpie_history::{Cache, Entry, Span, Store, StoreFiles};
use magpie_raft::{StoppedReplica, StoredRow, Stores};
use magpie_state::partition::{
    DigestFilter, KnownErasures, PartitionCommand, PartitionState, Queueable, Skip, archivable,
};
use magpie_state::{
    Archived, NodeId, PartitionId, Position, Row, RowValue, StateMachine, Version, published_ms,
};
use magpie_storage::{ReadOnlyLog, StoppedDataDir};

use crate::memory::Gauge;
use crate::target::{check_space, group_id, tables};
use crate::{Error, MemoryNeed, STORE_CACHE_BYTES};

/// The entries at the end of a log that are searched for its newest message.
const RECENT_ENTRIES: u64 = 10_000;
/// Bytes of a log whose messages are sorted at once.
const CHUNK_BYTES: usize = 32 << 20;
/// A larger state is not loaded to be measured, because it may not fit.
const MEASURED_BYTES_MAX: u64 = 128 << 20;

/// An open source directory. No node can start on it until this is dropped.
pub(crate) struct Directory {
    pub(crate) path: PathBuf,
    pub(crate) identity: StoredIdentity,
    pub(crate) format: u32,
    /// Describes the damage if the end of the log is missing. The rest can still be restored.
    pub(crate) missing_end: Option<String>,
    /// Cluster time shortly before the node stopped.
    pub(crate) saved_ms: Option<u64>,
    log: Arc<ReadOnlyLog>,
    /// The logs of the directories whose replicas are used instead of this one's.
    preferred: Vec<Arc<ReadOnlyLog>>,
    stores: Stores,
    _locked: StoppedDataDir,
}

impl Directory {
    /// Verifies the log, and copies the store into the new directory `copy`.
    pub(crate) fn open(path: &Path, copy: &Path) -> Result<Self, Error> {
        let of_source = |error| match error {
            magpie_storage::Error::InUse { .. } => Error::Running(error),
            error if error.is_damage() => Error::Damaged(error.to_string()),
            error => Error::Storage(error),
        };
        let dir = StoppedDataDir::open(path, Version::NEWEST.0).map_err(of_source)?;
        let identity = StoredIdentity::read(&dir).map_err(|error| match error.kind() {
            io::ErrorKind::InvalidData => Error::Damaged(format!("{}: {error}", path.display())),
            _ => Error::io(path)(error),
        })?;
        let log = Arc::new(dir.log().map_err(of_source)?);
        let format = dir.format()?;
        let missing_end = match dir.check_log_end(&log) {
            Err(error) if !error.is_damage() => return Err(error.into()),
            Err(error) if format >= Version::LOG_END.0 => Some(error.to_string()),
            _ => None,
        };
        let store = dir.copy_of_store(copy, STORE_CACHE_BYTES);
        let store = store.map_err(of_source)?;
        check_space(copy)?;
        Ok(Self {
            path: path.to_owned(),
            identity,
            format,
            missing_end,
            saved_ms: dir.saved_time().map(|(time_ms, _)| time_ms),
            log,
            preferred: Vec::new(),
            stores: Stores {
                rows: Arc::new(store),
                payloads: dir.payloads(),
            },
            _locked: dir,
        })
    }

    /// Makes the nodes that stopped at a fork the only sources of their groups. The other replicas
    /// have later terms, and other messages at the same positions.
    pub(crate) fn prefer_forked(all: &mut [Self]) {
        let forked = all.iter().filter(|it| it.identity.is_forked());
        let logs: Vec<_> = forked.map(|it| Arc::clone(&it.log)).collect();
        for other in all.iter_mut().filter(|it| !it.identity.is_forked()) {
            other.preferred.clone_from(&logs);
        }
    }

    /// The node's replica of a group, if it has one and no other is preferred.
    pub(crate) fn replica(&self, group: Group) -> Result<Option<Replica<'_>>, Error> {
        let mut preferred = self.preferred.iter();
        if preferred.any(|log| log.range(group_id(group)).end > 0) {
            return Ok(None);
        }
        self.open_replica(group)
    }

    fn open_replica(&self, group: Group) -> Result<Option<Replica<'_>>, Error> {
        let log = Arc::clone(&self.log);
        let stopped = StoppedReplica::open(log, &self.stores, group_id(group), tables(group));
        let stopped = stopped.map_err(|error| self.unreadable(group, error))?;
        Ok(stopped.map(|stopped| Replica {
            directory: self,
            group,
            stopped,
        }))
    }

    /// The node's history files of a partition, without the messages that `state` has erased.
    pub(crate) fn history(
        &self,
        partition: PartitionId,
        state: &PartitionState,
    ) -> Result<Store, Error> {
        let files = StoreFiles::inspect(history_dir(&self.path, partition), &Cache::default())?;
        Ok(filtered(files, state, DigestFilter::default()))
    }

    fn unreadable(&self, group: Group, error: io::Error) -> Error {
        // An error of the caller's own, which has passed through the replica.
        let of_replica = |error| Error::of_replica(&self.path, group, error);
        error.downcast().unwrap_or_else(of_replica)
    }
}

/// The queued messages of a replica that cannot be read.
#[derive(Default)]
pub(crate) struct Damaged {
    pub(crate) positions: BTreeSet<Position>,
    /// The first error, which names a file.
    pub(crate) cause: Option<io::Error>,
}

impl Damaged {
    /// Returns a row of another source if it makes up for a damaged message, which then counts as intact.
    pub(crate) fn take(
        &mut self,
        row: StoredRow,
        is_valid: impl Fn(Position) -> bool,
    ) -> Option<StoredRow> {
        let position = PartitionState::message_of_row(&row.0)?;
        (is_valid(position) && self.positions.remove(&position)).then_some(row)
    }
}

/// One group's data in a source directory.
pub(crate) struct Replica<'a> {
    pub(crate) directory: &'a Directory,
    pub(crate) group: Group,
    stopped: StoppedReplica,
}

impl Replica<'_> {
    /// The term and index of the last entry.
    pub(crate) const fn last(&self) -> (u64, u64) {
        self.stopped.last()
    }

    pub(crate) fn voters(&self) -> Result<Vec<BTreeSet<NodeId>>, Error> {
        self.checked(self.stopped.voters())
    }

    /// The state after the last entry. The end of the log counts even if this replica does not know it to be committed, because the leader
    /// may have acknowledged it.
    pub(crate) fn state<M: StateMachine>(&self) -> Result<M, Error> {
        let mut state = self.checked(M::load_with(|state| {
            let mut rows = self.stopped.rows();
            rows.try_for_each(|row| state.load(row?).map_err(io::Error::other))
        }))?;
        let from = self.stopped.checkpointed() + 1;
        self.checked(self.stopped.for_each_command(from, &mut |index, command| {
            M::unreadable(&state.apply(index, &command)).map_or(Ok(()), |error| {
                Err(io::Error::other(format!("entry {index}: {error}")))
            })
        }))?;
        Ok(state)
    }

    /// As [`state`](Self::state), with all messages that the partition may still need as rows, as a snapshot would have them. Each such row
    /// is passed to `message`, some of them twice. Erased messages are among them, because the state has their erasures. Damaged ones are left out, and returned.
    pub(crate) fn partition(
        &self,
        message: &mut dyn FnMut(StoredRow) -> Result<(), Error>,
    ) -> Result<(PartitionState, Damaged), Error> {
        let mut state: PartitionState = self.state()?;
        let (mut read, mut damaged) = (self.stopped.records(), Damaged::default());
        for position in state.kept().held() {
            match read(position) {
                Ok(Some(record)) => message((PartitionState::message_row(position), record))?,
                // It was kept after the checkpoint, so the log has it.
                Ok(None) => {}
                Err(error) if error.kind() == io::ErrorKind::InvalidData => {
                    damaged.positions.insert(position);
                    damaged.cause.get_or_insert(error);
                }
                Err(error) => return self.checked(Err(error)),
            }
        }
        self.checked(self.stopped.for_each_command(0, &mut |index, command| {
            for (position, record) in messages(&state, index, &command) {
                if state.kept().may_need(position) {
                    let key = PartitionState::message_row(position);
                    damaged.positions.remove(&position);
                    message((key.clone(), record)).map_err(io::Error::other)?;
                    let value = Some(RowValue::Logged { position });
                    state.load(Row { key, value }).map_err(io::Error::other)?;
                }
            }
            Ok(())
        }))?;
        Ok((state, damaged))
    }

    /// The memory of a partition. A large one is judged by its checkpoint, to which the log adds little.
    pub(crate) fn memory(&self) -> Result<MemoryNeed, Error> {
        let mut gauge = Gauge::default();
        for row in self.stopped.rows() {
            let Row { key, value } = self.checked(row)?;
            gauge.row(&key, &value.and_then(RowValue::bytes).unwrap_or_default());
        }
        if gauge.state_bytes() <= MEASURED_BYTES_MAX {
            let (state, _) = self.partition(&mut |(_, record)| {
                gauge.record(&record);
                Ok(())
            })?;
            return Ok(gauge.need_of(&state));
        }
        let mut read = self.stopped.records();
        for row in self.stopped.rows() {
            // The restore deals with damaged messages when it copies them.
            if let Some(position) = PartitionState::message_of_row(&self.checked(row)?.key)
                && let Ok(Some(record)) = read(position)
            {
                gauge.record(&record);
            }
        }
        Ok(gauge.need())
    }

    /// Adds the erasures that this replica has pending or recorded. `state` is its own.
    pub(crate) fn add_erasures(
        &self,
        state: &PartitionState,
        known: &mut KnownErasures,
    ) -> Result<(), Error> {
        known.insert_from(state);
        self.checked(self.stopped.rows().try_for_each(|row| {
            if let Row {
                key,
                value: Some(RowValue::Bytes(value)),
            } = row?
                && key.starts_with(PartitionState::ERASURE_PAGES)
            {
                let found = KnownErasures::in_row(&key, &value).map_err(io::Error::other)?;
                found.into_iter().for_each(|it| known.insert(it));
            }
            Ok(())
        }))
    }

    /// If this replica stopped at a fork, adds the erasures that the other side has made since.
    pub(crate) fn add_erasures_after_fork(
        &self,
        all: &[Directory],
        known: &mut KnownErasures,
    ) -> Result<(), Error> {
        for other in all.iter().filter(|it| !it.preferred.is_empty()) {
            if self.directory.identity.is_forked()
                && let Some(other) = other.open_replica(self.group)?
                && let Some(first) =
                    other.checked(other.stopped.first_missing_from(&self.stopped))?
            {
                let mut forked = KnownErasures::default();
                other.add_erasures(&other.state()?, &mut forked)?;
                let common = Position::end_of(first.saturating_sub(1));
                known.insert_forked(forked, common, Position::end_of(self.last().1));
            }
        }
        Ok(())
    }

    /// Passes this replica's copies of the messages that are `damaged` in the `newest` replica to `message`.
    pub(crate) fn make_up_for(
        &self,
        newest: &Self,
        damaged: &mut Damaged,
        message: &mut dyn FnMut(StoredRow) -> Result<(), Error>,
    ) -> Result<(), Error> {
        // The end of an older term's log may have been overruled.
        let is_valid = |at: Position| {
            self.last().0 == newest.last().0 || at.index() <= self.stopped.checkpointed()
        };
        let mut copy = |row| damaged.take(row, is_valid).map_or(Ok(()), &mut *message);
        self.partition(&mut copy).map(drop)
    }

    /// The positions for which the log has the messages. `state` is this replica's. If its last entry is not of the term `newest_term`, a
    /// newer replica may have overruled the entries after the checkpoint, so those do not count.
    pub(crate) fn logged(&self, state: &PartitionState, newest_term: u64) -> Span {
        let logged = self.stopped.logged();
        let end = match self.last().0 == newest_term {
            true => logged.end,
            false => logged.end.min(self.stopped.checkpointed() + 1),
        };
        let before = |index: u64| Position::end_of(index.saturating_sub(1)).0;
        Span {
            above: before(logged.start.max(state.readable_from())),
            upto: before(end),
        }
    }

    /// Passes the messages of a [logged](Self::logged) span to `each` in chunks, as history stores them: by topic and position. Erased
    /// ones are left out. With `has_clients`, they keep the client ids of their publishers.
    pub(crate) fn for_each_chunk(
        &self,
        state: &PartitionState,
        span: Span,
        has_clients: bool,
        mut each: impl FnMut(Span, &[Entry<'_>]) -> Result<(), Error>,
    ) -> Result<(), Error> {
        // Later entries may have been overruled.
        let erasures = state
            .pending_erasures()
            .between(Position::START, Position(span.upto));
        let mut above = span.above;
        let mut end_chunk = |mut records: Vec<(Position, Bytes)>, upto: u64| {
            records.retain_mut(|(at, record)| erasures.fate(record, *at).apply(record));
            let mut bodies = vec![Vec::new(); if has_clients { records.len() } else { 0 }];
            let mut bodies = bodies.iter_mut();
            let archived = records.iter().filter_map(|(at, record)| {
                let archived = match bodies.next() {
                    Some(body) => Archived::with_client(record, body),
                    None => Archived::of_record(record),
                };
                Some(entry_of(archived?, *at))
            });
            let mut entries: Vec<_> = archived.collect();
            entries.sort_by_key(|entry| entry.topic);
            let above = std::mem::replace(&mut above, upto);
            each(Span { above, upto }, &entries)
        };
        let (mut records, mut bytes) = (Vec::new(), 0);
        let (first, last) = (
            Position(span.above).index() + 1,
            Position(span.upto).index(),
        );
        self.checked(self.stopped.for_each_command(first, &mut |index, command| {
            if index > last {
                return Ok(());
            }
            if bytes >= CHUNK_BYTES {
                bytes = 0;
                end_chunk(std::mem::take(&mut records), Position::end_of(index - 1).0)
                    .map_err(io::Error::other)?;
            }
            bytes += command.len();
            records.extend(messages(state, index, &command));
            Ok(())
        }))?;
        end_chunk(records, span.upto)
    }

    /// When the newest message near the end of a partition's log was published, in milliseconds since 1970.
    pub(crate) fn last_message_ms(&self) -> Result<Option<u64>, Error> {
        let (from, mut newest) = (self.last().1.saturating_sub(RECENT_ENTRIES), None);
        if self.group == Group::Control {
            return Ok(None);
        }
        self.checked(self.stopped.for_each_command(from, &mut |_, command| {
            if let Ok(PartitionCommand::Append(append)) = PartitionCommand::decode(&command)
                && let Some(last) = archivable(&command, &append, Skip::Nothing).last()
            {
                newest = newest.max(published_ms(&command[last.offset as usize..]));
            }
            Ok(())
        }))?;
        Ok(newest)
    }

    fn checked<T>(&self, result: io::Result<T>) -> Result<T, Error> {
        result.map_err(|error| self.directory.unreadable(self.group, error))
    }
}

/// A store that neither returns nor writes the messages that `state` or a record has erased.
pub(crate) fn filtered(files: StoreFiles, state: &PartitionState, recorded: DigestFilter) -> Store {
    let filter = ErasureFilter::of_restore(state, recorded);
    let store = files.filtered_by(move || {
        let filter = filter.clone();
        move |entry| filter.judge(entry)
    });
    // A restored cluster has the newest data format.
    store.use_fifth_format(expiry_of);
    store
}

/// The positions and records of the messages in an entry of the log that a series may take.
fn messages(state: &PartitionState, index: u64, command: &Bytes) -> Vec<(Position, Bytes)> {
    let Ok(PartitionCommand::Append(append)) = PartitionCommand::decode(command) else {
        return Vec::new();
    };
    let message = |found: Queueable| {
        let start = found.offset as usize;
        (
            Position::at(index, found.ordinal),
            command.slice(start..start + found.bytes as usize),
        )
    };
    archivable(command, &append, state.skip(index))
        .into_iter()
        .map(message)
        .collect()
}
