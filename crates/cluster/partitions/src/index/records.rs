//! Records of found messages, from the log or from rows of the checkpoint.

use std::io;
use std::sync::Arc;

use bytes::{Bytes, BytesMut};
use magpie_failpoint::Size;
use magpie_raft::Stored;
use magpie_state::{DecodeError, Erasures, Position, Publish, RecordFate, StateMachine as _};

use super::PartitionIndex;
use super::cache::Cache;
use super::follow::Followed;
use super::topic_index::Found;
use crate::shared_records::{SHARED_BYTES_MIN, SharedRecords};

/// Bytes read from the log at once.
const READ_BYTES: Size<usize> = Size::new(1 << 20, "log read", 300);

/// Some messages' records, one after the other.
#[derive(Debug, Default, Clone, PartialEq, Eq)]
pub struct Records {
    /// One for each record, in ascending order.
    pub positions: Vec<Position>,
    /// The records as the log encodes them. A piece is a run of small records, or one large record
    /// that other readers may share.
    pieces: Vec<Bytes>,
    largest_bytes: usize,
}

impl Records {
    /// Decodes the messages, in order. Stop at the first error.
    pub fn publishes(&self) -> impl Iterator<Item = Result<(Position, Publish), DecodeError>> {
        let (mut pieces, mut rest) = (self.pieces.iter().cloned(), Bytes::new());
        self.positions.iter().map(move |position| {
            if rest.is_empty() {
                rest = pieces.next().unwrap_or_default();
            }
            Publish::decode(&mut rest).map(|publish| (*position, publish))
        })
    }

    /// The length of all records.
    pub fn bytes(&self) -> usize {
        self.pieces.iter().map(Bytes::len).sum()
    }

    /// All records in one buffer.
    pub fn concat(&self) -> Bytes {
        match &self.pieces[..] {
            [only] => only.clone(),
            pieces => pieces.concat().into(),
        }
    }

    /// The length of the longest record that may be shared; 0 if all are small.
    pub const fn largest_bytes(&self) -> usize {
        self.largest_bytes
    }
}

/// Builds [`Records`].
struct Collected {
    records: Records,
    small: BytesMut,
}

impl Collected {
    fn push(&mut self, position: Position, record: Bytes) {
        self.records.positions.push(position);
        if record.len() < SHARED_BYTES_MIN.get() {
            return self.small.extend_from_slice(&record);
        }
        self.end_run();
        self.records.largest_bytes = self.records.largest_bytes.max(record.len());
        self.records.pieces.push(record);
    }

    fn end_run(&mut self) {
        if !self.small.is_empty() {
            self.records.pieces.push(self.small.split().freeze());
        }
    }
}

fn is_large(found: &Found) -> bool {
    found.bytes as usize >= SHARED_BYTES_MIN.get()
}

impl PartitionIndex {
    /// Reads the records of the messages that `find` selects from the current index, in order. Erased messages are left out or
    /// reduced to their remains, and their positions are returned. A message that no session needs may be gone by now, and is left out too. If one that is needed
    /// cannot be read, that is an error, and another replica must serve it.
    pub(super) async fn read<T>(
        &self,
        find: impl FnOnce(&Followed) -> (Vec<Found>, T),
    ) -> io::Result<(Records, Vec<Position>, T)> {
        // The erasures come first. One is forgotten once the index has none of its messages, but an earlier search may have found them.
        let erasures = self.group.with_state(|state| state.erasures().clone());
        self.follow(self.group.applied()).await?;
        let (found, result) = find(&self.followed.lock());
        let Some(first) = found.first() else {
            return Ok((Records::default(), Vec::new(), result));
        };
        let installs = self.group.installs();
        let largest = found
            .iter()
            .filter(|it| is_large(it))
            .max_by_key(|it| it.bytes);
        let _reading = match largest.map(|it| it.position.index() as usize % self.reading.len()) {
            Some(lock) => Some(self.reading[lock].lock().await),
            None => None,
        };
        let mut stored = self.group.stored(self.access);
        let first = first.position.index();
        let is_row = first < stored.range().start;
        let cache = Arc::clone(&self.cache);
        let shared = Arc::clone(&self.shared);
        let is_in_memory = !is_row && !stored.needs_disk(first);
        let mut read = move || collect(&mut stored, &cache, &shared, &found, &erasures);
        let (records, erased, absent) = match is_in_memory {
            true => read()?,
            false => magpie_task::spawn_blocking(read)
                .await
                .map_err(io::Error::other)??,
        };
        self.check_deleted(absent, installs)?;
        Ok((records, erased, result))
    }

    /// Fails if the state still needs one of the messages that were absent from the disk.
    fn check_deleted(&self, mut absent: Vec<Found>, installs: u64) -> io::Result<()> {
        if !absent.is_empty() {
            self.group
                .with_state(|state| absent.retain(|it| state.holds_record(it.position)));
        }
        if absent.is_empty() {
            return Ok(());
        }
        for found in absent.iter().filter(|_| self.group.installs() == installs) {
            self.note_missing(found.position, found.bytes);
        }
        Err(io::Error::other("queued messages are missing"))
    }
}

/// Reads each entry once, and copies the records out of it: what is handed on holds no more memory than it needs. A large record
/// is copied once for all its readers. Also returns the erased messages, and the absent ones.
fn collect(
    stored: &mut Stored,
    cache: &Cache,
    shared: &SharedRecords,
    found: &[Found],
    erasures: &Erasures,
) -> io::Result<(Records, Vec<Position>, Vec<Found>)> {
    let small = found.iter().filter(|it| !is_large(it));
    let mut collected = Collected {
        records: Records::default(),
        small: BytesMut::with_capacity(small.map(|it| it.bytes as usize).sum()),
    };
    collected.records.positions.reserve(found.len());
    let (mut erased, mut absent) = (Vec::new(), Vec::new());
    let mut ahead: Vec<(u64, Bytes)> = Vec::new();
    let mut rest = found;
    while let Some(first) = rest.first() {
        let index = first.position.index();
        let of_entry = rest.partition_point(|found| found.position.index() == index);
        let (entry, others) = rest.split_at(of_entry);
        let mut read = None;
        for found in entry {
            let held = is_large(found).then(|| shared.get(found.position));
            let held = held.flatten();
            if held.is_none() && read.is_none() {
                read = Some(match ahead.iter().find(|(at, _)| *at == index) {
                    Some((_, command)) => Some(command.clone()),
                    None => command(stored, cache, index, others, &mut ahead)?,
                });
            }
            let record = match read.as_ref().and_then(Option::as_ref) {
                _ if held.is_some() => held.clone(),
                Some(command) => {
                    let start = found.offset as usize;
                    let record = command.get(start..start + found.bytes as usize);
                    record.map(|record| command.slice_ref(record))
                }
                // The log was purged: if the message is still needed, the checkpoint has it.
                None => stored.record(found.position).inspect_err(|_| {
                    magpie_failpoint::case!("a queued message is unreadable");
                })?,
            };
            let Some(mut record) = record else {
                absent.push(*found);
                continue;
            };
            if held.is_none() && is_large(found) {
                record = shared.share(found.position, &record);
            }
            magpie_failpoint::case!("readers share a queued message", held.is_some());
            let fate = erasures.fate(&record, found.position);
            if fate != RecordFate::Intact {
                erased.push(found.position);
            }
            if fate.apply(&mut record) {
                collected.push(found.position, record);
            }
        }
        rest = others;
    }
    collected.end_run();
    Ok((collected.records, erased, absent))
}

/// The command at `index`, if the log has it. Those behind it that are needed next, without a gap, are read along with it.
fn command(
    stored: &Stored,
    cache: &Cache,
    index: u64,
    others: &[Found],
    ahead: &mut Vec<(u64, Bytes)>,
) -> io::Result<Option<Bytes>> {
    ahead.clear();
    if index < stored.range().start {
        return Ok(None);
    }
    if !stored.needs_disk(index) {
        let mut commands = stored.commands(index..index + 1, 1)?;
        return Ok(commands.pop().map(|(_, command)| command));
    }
    if let Some(command) = cache.get(index) {
        return Ok(Some(command));
    }
    let mut end = index + 1;
    for other in others {
        match other.position.index() {
            at if at == end => end += 1,
            at if at > end => break,
            _ => {}
        }
    }
    *ahead = stored.commands(index..end, READ_BYTES.get())?;
    for (index, command) in &*ahead {
        cache.put(*index, command);
    }
    let first = ahead.first().filter(|(at, _)| *at == index);
    Ok(first.map(|(_, command)| command.clone()))
}
