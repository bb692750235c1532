//! The committer: the only thread that writes records to the log.
//!
//! It takes a batch of operations from the queue, encodes them, writes them with one write and one fdatasync, updates the groups' in-memory
//! state, and then calls the callbacks in order. This sync is the one that a PUBACK waits for. The committer also evicts cached payloads.
//! It does not create or delete segment files; the keeper does.

use std::collections::VecDeque;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use bytes::Bytes;
use magpie_failpoint::fail_point;

use super::IDLE_AFTER;
use super::OpenLog;
use super::group::{AnyRegister, Entry, Extent, Group, GroupCell, SegmentBytes};
use super::queue::{Action, Operation, Work};
use super::record::{HEADER_BYTES, Header, Kind, Position, record_bytes};
use super::segment::Segment;
use super::slots::Slot;
use super::write_buffer::WriteBuffer;
use crate::error::Error;
use crate::space::Level;

/// Writes are padded to a page boundary, so that the kernel need not read a partly written page first.
const PAGE_BYTES: usize = 4096;
const BATCH_BYTES_MAX: usize = 8 << 20;
/// While there is no spare segment, the last 1/16 of the active one is closed to entries. It is reserved for the purges that free space.
const RESERVE_FRACTION: u32 = 16;
/// The memory overhead of a cached entry: its slot in a deque that may be half empty, the allocator's header, unused capacity in its
/// buffer, and the reference count.
pub(super) const CACHED_ENTRY_BYTES: usize = 2 * size_of::<Bytes>() + 128;
/// Entries older than this are cached only up to [`CACHED_BYTES_ALWAYS`]. Followers and tails have read them by then, and a moderate load
/// should not take the memory that a heavy one needs.
const CACHED_FOR: Duration = Duration::from_secs(5);
const CACHED_BYTES_ALWAYS: usize = 4 << 20;
const WAIT_FOR_ROOM: Duration = Duration::from_millis(50);

pub(super) struct Committer {
    shared: Arc<OpenLog>,
    /// The active segment.
    segment: Arc<Segment>,
    /// The offset in the active segment at which `buffer` will be written.
    offset: u32,
    buffer: WriteBuffer,
    /// Everything before this position is durable. Each record carries it as its watermark.
    synced: Position,
    /// The highest watermark in any written record.
    written_watermark: Position,
    /// The location of each record of the current batch, in order.
    places: Vec<Extent>,
    cached: VecDeque<Cached>,
    cached_bytes: usize,
}

/// One append whose payloads are cached. Appends are evicted oldest first.
struct Cached {
    group: Arc<GroupCell>,
    upto: u64,
    bytes: usize,
    since: Instant,
}

impl Committer {
    /// Continues after the last recovered record, at `offset` in `segment`. Everything before it must be durable.
    pub(super) fn new(shared: Arc<OpenLog>, segment: Arc<Segment>, offset: u32) -> Self {
        Self {
            shared,
            synced: Position::new(segment.number, offset),
            segment,
            offset,
            buffer: WriteBuffer::default(),
            written_watermark: Position::default(),
            places: Vec::new(),
            cached: VecDeque::new(),
            cached_bytes: 0,
        }
    }

    /// Runs until the log is closed, or a write or sync fails.
    pub(super) fn run(mut self) {
        let _guard = StopOnPanic(self.shared.clone());
        loop {
            let idle_after = (self.written_watermark < self.synced).then_some(IDLE_AFTER);
            let (mut batch, result) = match self.shared.queue.take(self.batch_bytes(), idle_after) {
                Work::Batch(batch) if !self.has_room_for(&batch) => {
                    self.shared.queue.put_back(batch);
                    if let Err(error) = self.wait_for_room() {
                        return self.stop(Vec::new(), &error);
                    }
                    continue;
                }
                Work::Batch(batch) => {
                    let result = self.commit(&batch);
                    (batch, result)
                }
                Work::Idle(batch) => {
                    let result = self.write_idle(&batch);
                    (batch, result)
                }
                Work::Closed => break,
            };
            if let Err(error) = result {
                return self.stop(batch, &error);
            }
            self.complete(&mut batch);
        }
        // On a clean shutdown, sync a final watermark. Recovery can then recognize damage to the last batch, instead of taking it for a
        // torn write.
        if let Err(error) = self.write_idle(&[]).and_then(|()| self.sync()) {
            tracing::warn!(%error, "failed to write the log's final watermark");
        }
    }

    /// The size limit of a batch. It keeps a batch within two segments, unless a single operation is larger.
    fn batch_bytes(&self) -> usize {
        BATCH_BYTES_MAX.min(self.segment.bytes as usize / 4)
    }

    /// Whether the batch fits into the active segment without using its reserve, or the committer would not have to wait for a spare.
    fn has_room_for(&self, batch: &[Operation]) -> bool {
        let needed: usize = batch.iter().map(|o| o.action.records_bytes()).sum();
        let reserve = (self.segment.bytes / RESERVE_FRACTION) as usize;
        self.end() as usize + needed + reserve <= self.segment.bytes as usize
            || self.shared.spares.wait(Duration::ZERO)
    }

    /// Waits for a spare segment. While the disk is full, entries stay queued in order, and operations that may free space overtake them.
    fn wait_for_room(&mut self) -> Result<(), Error> {
        self.shared.spares.call_keeper();
        while !self.shared.spares.wait(WAIT_FOR_ROOM) {
            if !self.shared.spares.is_full() {
                continue;
            }
            if self.shared.queue.is_closed() {
                return Err(Error::Closed);
            }
            self.shared.free_space.raise(Level::Exhausted);
            let end = self.end() as usize + 2 * HEADER_BYTES;
            let room = (self.segment.bytes as usize).saturating_sub(end);
            let mut batch = self.shared.queue.take_overtaking(room);
            if batch.is_empty() {
                continue;
            }
            if let Err(error) = self.commit(&batch) {
                self.shared.queue.put_back(batch);
                return Err(error);
            }
            self.complete(&mut batch);
        }
        Ok(())
    }

    fn commit(&mut self, batch: &[Operation]) -> Result<(), Error> {
        self.encode_all(batch)?;
        if self.buffer.is_empty() {
            return Ok(());
        }
        fail_point!("log.encoded", payloads(batch));
        self.write()?;
        fail_point!("log.written", payloads(batch));
        self.sync()?;
        fail_point!("log.synced", payloads(batch));
        Ok(())
    }

    /// Writes operations that need no sync, and a watermark record for the last sync, since no later record has carried it.
    fn write_idle(&mut self, batch: &[Operation]) -> Result<(), Error> {
        self.encode_all(batch)?;
        if self.written_watermark < self.synced {
            self.encode(record(Kind::Watermark, 0, 0, 0), &Bytes::new())?;
        }
        self.write()
    }

    fn encode_all(&mut self, batch: &[Operation]) -> Result<(), Error> {
        debug_assert!(self.buffer.is_empty(), "the previous batch was written");
        self.places.clear();
        for operation in batch {
            self.encode_operation(&operation.action)?;
        }
        Ok(())
    }

    fn encode_operation(&mut self, action: &Action) -> Result<(), Error> {
        match action {
            Action::Append { group, entries, .. } => {
                for entry in entries {
                    let header = record(Kind::Entry, group.id.0, entry.index, entry.term);
                    self.encode(header, &entry.payload)?;
                }
            }
            Action::Move { group, entries } => {
                for ((entry, _), is_in_place) in entries.iter().zip(still_in_place(group, entries))
                {
                    if is_in_place {
                        let header = record(Kind::Moved, group.id.0, entry.index, entry.term);
                        self.encode(header, &entry.payload)?;
                    } else {
                        self.places.push(Extent::NONE);
                    }
                }
            }
            Action::Vote(group, bytes) => {
                self.encode(record(Kind::Vote, group.id.0, 0, 0), bytes)?;
            }
            Action::Committed(group) => {
                let mut state = group.lock();
                state.committed_is_queued = false;
                let value = state.committed.value.clone();
                drop(state);
                self.encode_if_some(Kind::Committed, group, value)?;
            }
            Action::Truncate(group, from, _) => {
                self.encode(record(Kind::Truncate, group.id.0, *from, 0), &Bytes::new())?;
            }
            Action::Purge { group, purged, .. } => {
                let header = record(Kind::Purge, group.id.0, purged.index, purged.term);
                self.encode(header, &purged.note)?;
            }
            Action::Remove(group, _) => {
                self.encode(record(Kind::Remove, group.id.0, 0, 0), &Bytes::new())?;
            }
            Action::MoveRegisters(group, segment) => self.encode_registers(group, *segment)?,
            Action::Drop(first) => {
                self.encode(record(Kind::Drop, 0, u64::from(*first), 0), &Bytes::new())?;
            }
            Action::Probe => self.encode(record(Kind::Watermark, 0, 0, 0), &Bytes::new())?,
            Action::Seal if self.shared.spares.count() > 0 => self.begin_segment()?,
            Action::Seal => {}
        }
        Ok(())
    }

    /// Copies the group's vote, commit index and purge records out of `segment`. Always records three extents, with [`Extent::NONE`] for a
    /// value that needs no copy.
    fn encode_registers(&mut self, group: &GroupCell, segment: u32) -> Result<(), Error> {
        let state = group.lock();
        // A value with a newer record in the queue needs no copy.
        let vote = state.vote.value_in(segment).cloned();
        let committed = state.committed.value_in(segment).cloned();
        let purged = state.purged.value_in(segment).cloned();
        drop(state);
        self.encode_if_some(Kind::Vote, group, vote)?;
        self.encode_if_some(Kind::Committed, group, committed)?;
        match purged {
            Some(purged) => {
                let header = record(Kind::Purge, group.id.0, purged.index, purged.term);
                self.encode(header, &purged.note)
            }
            None => self.encode_if_some(Kind::Purge, group, None),
        }
    }

    fn encode_if_some(
        &mut self,
        kind: Kind,
        group: &GroupCell,
        value: Option<Bytes>,
    ) -> Result<(), Error> {
        match value {
            Some(bytes) => self.encode(record(kind, group.id.0, 0, 0), &bytes),
            None => {
                self.places.push(Extent::NONE);
                Ok(())
            }
        }
    }

    /// Adds one record to the buffer. Starts the next segment first if this one cannot hold the record and a seal.
    fn encode(&mut self, header: Header, payload: &Bytes) -> Result<(), Error> {
        let needed = record_bytes(payload.len()) + HEADER_BYTES;
        while self.end() as usize + needed > self.segment.bytes as usize {
            self.begin_segment()?;
        }
        let offset = self.end();
        self.places.push(Extent {
            segment: self.segment.number,
            offset,
            bytes: record_bytes(payload.len()) as u32,
        });
        self.encode_at(offset, header, payload);
        Ok(())
    }

    fn encode_at(&mut self, offset: u32, header: Header, payload: &Bytes) {
        debug_assert!(
            self.written_watermark <= self.synced,
            "a watermark never exceeds what is durable"
        );
        let header = Header {
            watermark: self.synced,
            ..header
        };
        self.buffer.push(self.segment.salt, offset, header, payload);
    }

    fn end(&self) -> u32 {
        self.offset + self.buffer.len() as u32
    }

    /// Seals and syncs the active segment, and continues in a spare one.
    fn begin_segment(&mut self) -> Result<(), Error> {
        // The successor is durable before the seal, so recovery knows that it must exist.
        let segment = self.shared.spares.first()?;
        debug_assert!(
            segment.number > self.segment.number,
            "positions grow from segment to segment"
        );
        let offset = self.end();
        self.encode_at(offset, record(Kind::Seal, 0, 0, 0), &Bytes::new());
        self.write()?;
        self.sync()?;
        self.shared.segments.push(segment.clone());
        self.shared.spares.remove_first();
        self.segment = segment;
        self.offset = super::segment::DATA_START;
        // The new segment has no records yet, so the whole log is durable.
        self.synced = Position::new(self.segment.number, self.offset);
        Ok(())
    }

    fn write(&mut self) -> Result<(), Error> {
        if self.buffer.is_empty() {
            return Ok(());
        }
        let records = self.buffer.len();
        let end = self.offset as usize + records;
        let padded = end
            .next_multiple_of(PAGE_BYTES)
            .min(self.segment.bytes as usize);
        self.buffer.pad_to(padded - self.offset as usize);
        let offset = u64::from(self.offset);
        while let Err(error) = self
            .segment
            .write_vectored_at(&mut self.buffer.slices(), offset)
        {
            // No record in the buffer has been acknowledged, so the write can be retried when the disk has space again.
            if !error.is_shortage() || self.shared.queue.is_closed() {
                return Err(error);
            }
            self.shared
                .write_hit_full_disk
                .store(true, Ordering::Release);
            self.shared.free_space.raise(Level::Exhausted);
            self.shared.spares.call_keeper();
            std::thread::sleep(WAIT_FOR_ROOM);
        }
        self.buffer.clear();
        self.offset = end as u32;
        self.written_watermark = self.synced;
        self.shared.metrics.wrote(records as u64);
        Ok(())
    }

    fn sync(&mut self) -> Result<(), Error> {
        debug_assert!(self.buffer.is_empty(), "a sync covers all encoded records");
        let start = Instant::now();
        self.segment.sync()?;
        self.shared.metrics.synced(start.elapsed());
        self.synced = Position::new(self.segment.number, self.offset);
        self.shared.synced.store(self.synced.0, Ordering::Relaxed);
        Ok(())
    }

    /// Completes a written batch: updates the groups and the segments' live bytes first, and then calls the callbacks.
    fn complete(&mut self, batch: &mut Vec<Operation>) {
        let places = std::mem::take(&mut self.places);
        let mut rest = places.as_slice();
        for operation in batch.iter() {
            self.complete_operation(&operation.action, &mut rest);
        }
        debug_assert!(
            rest.len() <= 1,
            "each record has its operation, a watermark none"
        );
        self.places = places;
        self.evict_oldest();
        self.shared
            .completed_segment
            .store(self.segment.number, Ordering::Release);
        for operation in batch.drain(..) {
            if let Some(done) = operation.done {
                done(Ok(()));
            }
        }
    }

    fn complete_operation(&mut self, action: &Action, places: &mut &[Extent]) {
        match action {
            Action::Append {
                group,
                entries,
                truncations,
            } => {
                let places = take_front(places, entries.len());
                if let (Some(first), Some(last)) = (entries.first(), entries.last()) {
                    let live = group.lock().written(first.index, places, *truncations);
                    self.shared.add_live(&live);
                    let bytes = entries.iter().map(|entry| entry.payload.len());
                    let payload_bytes = bytes.sum::<usize>();
                    let bytes = payload_bytes + entries.len() * CACHED_ENTRY_BYTES;
                    self.cache(group, last.index, bytes);
                }
            }
            Action::Move { group, entries } => {
                let places = take_front(places, entries.len());
                self.complete_move(group, entries, places);
            }
            Action::Vote(group, _) => self.complete_register(group, places, false, |g| &mut g.vote),
            Action::Committed(group) => {
                self.complete_register(group, places, false, |g| &mut g.committed);
            }
            Action::Truncate(group, _, freed) => {
                take_front(places, 1);
                group.lock().truncation_written();
                self.shared.free(freed);
            }
            Action::Purge { group, freed, .. } => {
                self.complete_register(group, places, false, |g| &mut g.purged);
                self.shared.free(freed);
            }
            Action::Remove(_, freed) => {
                take_front(places, 1);
                self.shared.free(freed);
            }
            Action::MoveRegisters(group, _) => {
                self.complete_register(group, places, true, |g| &mut g.vote);
                self.complete_register(group, places, true, |g| &mut g.committed);
                self.complete_register(group, places, true, |g| &mut g.purged);
            }
            Action::Drop(_) | Action::Probe => {
                take_front(places, 1);
            }
            Action::Seal => {}
        }
    }

    fn complete_move(&self, group: &GroupCell, entries: &[(Entry, Slot)], places: &[Extent]) {
        let mut state = group.lock();
        let mut live = SegmentBytes::default();
        let mut freed = SegmentBytes::default();
        for ((entry, from), place) in entries.iter().zip(places) {
            let slot = state.slots.get_mut(entry.index);
            let Some(slot) = slot.filter(|slot| place.is_some() && **slot == *from) else {
                continue;
            };
            slot.segment = place.segment;
            slot.offset = place.offset;
            live.add(*place);
            freed.add(from.place());
        }
        drop(state);
        self.shared.metrics.moved(live.bytes());
        self.shared.add_live(&live);
        self.shared.free(&freed);
    }

    /// Makes a register's new record the live one, and frees its previous record.
    fn complete_register(
        &self,
        group: &GroupCell,
        places: &mut &[Extent],
        is_copy: bool,
        register: impl Fn(&mut Group) -> &mut dyn AnyRegister,
    ) {
        let [place] = take_front(places, 1) else {
            return;
        };
        let mut state = group.lock();
        if !place.is_some() || state.is_removed {
            return;
        }
        let older = register(&mut state).written(*place, is_copy);
        drop(state);
        self.shared.add_live(&SegmentBytes::one(*place));
        self.shared.free(&SegmentBytes::one(older));
    }

    /// Registers a durable append for later eviction from the cache.
    fn cache(&mut self, group: &Arc<GroupCell>, upto: u64, bytes: usize) {
        let bytes = bytes + 2 * size_of::<Cached>();
        self.cached_bytes += bytes;
        self.cached.push_back(Cached {
            group: group.clone(),
            upto,
            bytes,
            since: Instant::now(),
        });
    }

    fn evict_oldest(&mut self) {
        let now = Instant::now();
        while let Some(oldest) = self.cached.pop_front_if(|oldest| {
            self.cached_bytes > self.shared.options.cache_bytes
                || (self.cached_bytes > CACHED_BYTES_ALWAYS && now - oldest.since > CACHED_FOR)
        }) {
            self.cached_bytes -= oldest.bytes;
            debug_assert!(
                self.cached.is_empty() == (self.cached_bytes == 0),
                "only cached appends count"
            );
            oldest.group.lock().evict_recent(oldest.upto);
        }
    }

    /// Stops the log and fails all pending operations. After a failed write or sync, the disk's content is unknown until recovery.
    fn stop(self, batch: Vec<Operation>, error: &Error) {
        if !matches!(error, Error::Closed) {
            tracing::error!(%error, "the write-ahead log stopped after an error");
        }
        let reason = Error::Stopped {
            reason: error.to_string().into(),
            is_shortage: error.is_shortage(),
        };
        let left = self.shared.queue.stop(reason.clone());
        self.shared.spares.close();
        for operation in batch.into_iter().chain(left) {
            if let Some(done) = operation.done {
                done(Err(reason.clone()));
            }
        }
    }
}

/// Stops the log if a callback panics. Otherwise the log would keep accepting operations and never complete them.
struct StopOnPanic(Arc<OpenLog>);

impl Drop for StopOnPanic {
    fn drop(&mut self) {
        if std::thread::panicking() {
            self.0.queue.stop(Error::Stopped {
                reason: "the committer panicked".into(),
                is_shortage: false,
            });
            self.0.spares.close();
        }
    }
}

/// For each entry to move, whether it is still at its old location. One that was purged or truncated since must not be written again.
fn still_in_place(group: &GroupCell, entries: &[(Entry, Slot)]) -> Vec<bool> {
    let state = group.lock();
    entries
        .iter()
        .map(|(entry, slot)| state.slots.get(entry.index) == Some(slot))
        .collect()
}

fn record(kind: Kind, group: u32, index: u64, term: u64) -> Header {
    Header {
        kind,
        group,
        index,
        term,
        watermark: Position::default(),
    }
}

/// The payloads of a batch's entries, on which fail points match.
fn payloads(batch: &[Operation]) -> impl Iterator<Item = &Bytes> {
    let entries = batch
        .iter()
        .filter_map(|operation| match &operation.action {
            Action::Append { entries, .. } => Some(entries),
            _ => None,
        });
    entries.flatten().map(|entry| &entry.payload)
}

fn take_front<'a>(places: &mut &'a [Extent], count: usize) -> &'a [Extent] {
    debug_assert!(count <= places.len(), "each operation has its records");
    let (front, rest) = places.split_at(count.min(places.len()));
    *places = rest;
    front
}
