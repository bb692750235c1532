//! openraft's log storage, implemented on one group's share of the node-wide log.
//!
//! Votes, entries, truncations and purges enter the log's single queue in the order in which openraft issues them. Votes, appends and
//! truncations complete only after fdatasync; purges and the commit index are not waited for. Segments, batching and recovery are left to
//! `magpie_storage`.

use std::fmt::{Debug, Display};
use std::io;
use std::ops::{Bound, Range, RangeBounds};
use std::sync::{Arc, OnceLock};

use bytes::{Buf as _, BufMut as _, Bytes, BytesMut};
use futures::stream::{self, Stream};
use magpie_state::Version;
use magpie_storage::{FreeSpace, GroupId, Log, Purged, Space};
use openraft::OptionalSend;
use openraft::storage::{IOFlushed, LogState, RaftLogReader, RaftLogStorage};
use tokio::sync::oneshot;

use super::entry::{self, BadEntry, Entry, LogId, Payload, Types, Vote};
use super::format::ClusterFormat;
use super::log_growth::LogGrowth;
use super::log_hold::NeededFrom;
use super::unread;

/// One group's view of the node-wide log. Cheap to clone.
#[derive(Clone)]
pub(super) struct LogStore {
    log: Log,
    group: GroupId,
    /// The limit on payload bytes in one AppendEntries request.
    append_bytes_max: usize,
    format: ClusterFormat,
    growth: Arc<LogGrowth>,
    needed_from: Arc<NeededFrom>,
    unreadable: Arc<OnceLock<Arc<str>>>,
}

impl LogStore {
    pub(super) fn new(log: Log, group: GroupId, append_bytes_max: usize) -> Self {
        let growth = Arc::default();
        Self {
            needed_from: Arc::new(NeededFrom::new(log.range(group).start)),
            log,
            group,
            append_bytes_max,
            format: ClusterFormat::new(Version::FIRST),
            growth,
            unreadable: Arc::default(),
        }
    }

    /// Allows what newer data formats store, once the cluster has them.
    pub(super) fn with_format(self, format: ClusterFormat) -> Self {
        Self { format, ..self }
    }

    pub(super) fn may_store_lineage(&self) -> bool {
        self.format.get() >= Version::LINEAGE
    }

    /// Records that the group has met intact data of an unknown format, and returns the error that stops it. openraft passes errors on as
    /// text, so this record is what later distinguishes the failure from a broken disk.
    pub(super) fn mark_unreadable(&self, what: impl Display, why: impl Display) -> io::Error {
        let text = format!("{what} of group {}: {why}", self.group);
        let _ = self.unreadable.set(text.as_str().into());
        io::Error::other(text)
    }

    /// Describes the data of an unknown format, if such data has stopped the group.
    pub(super) fn unreadable(&self) -> Option<Arc<str>> {
        self.unreadable.get().cloned()
    }

    pub(super) fn group(&self) -> GroupId {
        self.group
    }

    pub(super) fn growth(&self) -> &LogGrowth {
        &self.growth
    }

    /// The longest payload that the log accepts.
    pub(super) fn payload_bytes_max(&self) -> usize {
        self.log.payload_bytes_max()
    }

    /// The indexes of the entries in the log, durable or not.
    pub(super) fn range(&self) -> Range<u64> {
        self.log.range(self.group)
    }

    /// The last entry, or the last purged one if there are none.
    pub(super) fn last(&self) -> Option<LogId> {
        let (index, tag) = self.log.last(self.group)?;
        Some(entry::log_id(entry::term_of_tag(tag), index))
    }

    pub(super) fn id_at(&self, index: u64) -> Option<LogId> {
        let tag = self.log.term(self.group, index)?;
        Some(entry::log_id(entry::term_of_tag(tag), index))
    }

    pub(super) fn is_command(&self, index: u64) -> bool {
        self.log
            .term(self.group, index)
            .is_some_and(entry::is_command)
    }

    /// The saved vote. Unlike that in openraft's metrics, it changes before `save_vote` returns,
    /// and so before a candidate can count it.
    pub(super) fn vote(&self) -> Option<Vote> {
        decode_vote(self.log.vote(self.group)?).ok()
    }

    /// The term of the saved vote, which never lags behind the log.
    pub(super) fn vote_term(&self) -> u64 {
        self.vote().map_or(0, |it| it.leader_id.term)
    }

    /// Purges a log that ends before the checkpoint, as a crash during a snapshot's installation
    /// leaves it. openraft overlooks one whose uncommitted end has a later term.
    pub(super) async fn skip_to(mut self, checkpoint: Option<LogId>) -> io::Result<()> {
        match self.last().zip(checkpoint) {
            Some((last, id)) if last.index < id.index => self.purge(id).await,
            _ => Ok(()),
        }
    }

    /// Reads undecoded entries from the start of `range`: as many as fit into `bytes_max`, and at least one if there is any. A read that
    /// needs the disk runs on a blocking thread.
    pub(super) async fn read(
        &self,
        range: Range<u64>,
        bytes_max: usize,
    ) -> io::Result<Vec<magpie_storage::Entry>> {
        if !self.needs_disk(range.clone()) {
            return self.read_blocking(range, bytes_max);
        }
        let (log, group) = (self.log.clone(), self.group);
        magpie_task::spawn_blocking(move || log.read(group, range, bytes_max))
            .await
            .map_err(io::Error::other)?
            .map_err(io::Error::other)
    }

    /// Like [`read`](Self::read), on the caller's thread, which may block.
    pub(super) fn read_blocking(
        &self,
        range: Range<u64>,
        bytes_max: usize,
    ) -> io::Result<Vec<magpie_storage::Entry>> {
        self.log
            .read(self.group, range, bytes_max)
            .map_err(io::Error::other)
    }

    /// Whether reading these entries blocks on the disk.
    pub(super) fn needs_disk(&self, range: Range<u64>) -> bool {
        self.log.needs_disk(self.group, range)
    }

    pub(super) async fn read_entries(
        &self,
        range: Range<u64>,
        bytes_max: usize,
    ) -> io::Result<Vec<Entry>> {
        self.read(range, bytes_max)
            .await?
            .into_iter()
            .map(|entry| entry::decode(entry.index, entry.term, entry.payload))
            .collect::<Result<_, _>>()
            .map_err(|bad: BadEntry| self.mark_unreadable("the log", bad))
    }

    /// Waits until all entries appended so far are durable.
    pub(super) async fn flushed(&self) -> io::Result<()> {
        self.run_durably(|done| self.log.append_at_once(self.group, Vec::new(), done))
            .await
    }

    /// The index below which all entries are durable.
    pub(super) fn durable_next(&self) -> u64 {
        self.log.durable_next(self.group)
    }

    pub(super) fn needed_from(&self) -> &NeededFrom {
        &self.needed_from
    }

    /// The number of groups that share the node's log.
    pub(super) fn groups_on_disk(&self) -> usize {
        self.log.groups().len()
    }

    pub(super) fn free_space(&self) -> &FreeSpace {
        self.log.free_space()
    }

    /// Whether the disk is so full that appends may have to wait for space.
    pub(super) fn is_disk_full(&self) -> bool {
        self.log.space() == Space::Hard
    }

    /// Whether the disk has enough free space for the node to accept messages.
    pub(super) fn has_disk_space(&self) -> bool {
        self.log.space() == Space::Ok
    }

    /// Queues a log operation, and waits until it is durable.
    async fn run_durably(
        &self,
        operation: impl FnOnce(
            Box<dyn FnOnce(Result<(), magpie_storage::Error>) + Send>,
        ) -> Result<(), magpie_storage::Error>,
    ) -> io::Result<()> {
        let (done, is_done) = oneshot::channel();
        operation(Box::new(move |result| {
            // The send fails if the group has stopped in the meantime.
            let _ = done.send(result);
        }))
        .map_err(io::Error::other)?;
        is_done
            .await
            .map_err(io::Error::other)?
            .map_err(io::Error::other)
    }
}

impl RaftLogReader<Types> for LogStore {
    async fn entries_stream<RB>(
        &mut self,
        range: RB,
    ) -> impl Stream<Item = io::Result<Entry>> + OptionalSend
    where
        RB: RangeBounds<u64> + Clone + Debug + OptionalSend,
    {
        let (entries, error) = match unread::entries(self, to_range(&range)).await {
            Ok(entries) => (entries, None),
            Err(error) => (Vec::new(), Some(Err(error))),
        };
        stream::iter(entries.into_iter().map(Ok).chain(error))
    }

    async fn try_get_log_entries<RB: RangeBounds<u64> + Clone + Debug + OptionalSend>(
        &mut self,
        range: RB,
    ) -> io::Result<Vec<Entry>> {
        // One read, so that no truncation or purge falls between its parts. openraft asks for at
        // most 64 entries.
        self.read_entries(to_range(&range), usize::MAX).await
    }

    async fn read_vote(&mut self) -> io::Result<Option<Vote>> {
        self.log.vote(self.group).map(decode_vote).transpose()
    }

    async fn limited_get_log_entries(&mut self, start: u64, end: u64) -> io::Result<Vec<Entry>> {
        self.read_entries(start..end, self.append_bytes_max).await
    }
}

impl RaftLogStorage<Types> for LogStore {
    type LogReader = Self;

    async fn get_log_state(&mut self) -> io::Result<LogState<Types>> {
        let purged = self.log.purged(self.group);
        Ok(LogState {
            last_purged_log_id: purged
                .map(|purged| entry::log_id(entry::term_of_tag(purged.term), purged.index)),
            last_log_id: self.last(),
        })
    }

    async fn get_log_reader(&mut self) -> Self::LogReader {
        self.clone()
    }

    async fn save_vote(&mut self, vote: &Vote) -> io::Result<()> {
        let vote = encode_vote(vote);
        self.run_durably(|done| self.log.save_vote(self.group, vote, done))
            .await
    }

    async fn save_committed(&mut self, committed: Option<LogId>) -> io::Result<()> {
        let Some(committed) = committed else {
            return Ok(());
        };
        let mut bytes = BytesMut::with_capacity(16);
        bytes.put_u64_le(entry::term_of(&committed));
        bytes.put_u64_le(committed.index);
        self.log
            .save_committed(self.group, bytes.freeze())
            .map_err(io::Error::other)
    }

    async fn read_committed(&mut self) -> io::Result<Option<LogId>> {
        let Some(bytes) = self.log.committed(self.group) else {
            return Ok(None);
        };
        let committed = decode_committed(bytes)?;
        // Other nodes can form the quorum, so the stored commit index may be ahead of this log. The entries that the log does have are
        // still the committed ones, because a truncation reaches the disk before anything that follows it.
        Ok(self.last().map(|last| match last.index < committed.index {
            true => last,
            false => committed,
        }))
    }

    async fn append<I>(&mut self, entries: I, callback: IOFlushed<Types>) -> io::Result<()>
    where
        I: IntoIterator<Item = Entry> + OptionalSend,
        I::IntoIter: OptionalSend,
    {
        let mut bytes = 0;
        let entries: Vec<magpie_storage::Entry> = entries
            .into_iter()
            .map(|mut entry| {
                let index = entry.log_id.index;
                if let Payload::Blank(nonce) = &mut entry.payload {
                    *nonce = nonce.filter(|_| self.may_store_lineage());
                }
                let (term, payload) = entry::encode(entry);
                bytes += payload.len() as u64 + ENTRY_OVERHEAD_BYTES;
                magpie_storage::Entry {
                    index,
                    term,
                    payload,
                }
            })
            .collect();
        if let Some(last) = entries.last() {
            self.growth.add(last.index, bytes);
        }
        std::future::poll_fn(|context| self.log.poll_room(context.waker())).await;
        // Another group may have filled the queue again. Exceed its limit rather than block a runtime thread.
        self.log
            .append_at_once(self.group, entries, move |result| {
                callback.io_completed(result.map_err(io::Error::other));
            })
            .map_err(io::Error::other)
    }

    async fn truncate_after(&mut self, last_log_id: Option<LogId>) -> io::Result<()> {
        let from = last_log_id.map_or(0, |last| last.index + 1);
        self.run_durably(|done| self.log.truncate(self.group, from, done))
            .await
    }

    async fn purge(&mut self, log_id: LogId) -> io::Result<()> {
        let purged = Purged {
            index: log_id.index,
            term: entry::term_of(&log_id),
            note: Bytes::new(),
        };
        self.growth.purged(log_id.index);
        // No need to wait: the log's queue keeps the order. If this fails, the log stops, and the next append reports it.
        self.log
            .purge(self.group, purged, |_| {})
            .map_err(io::Error::other)
    }
}

fn to_range(range: &impl RangeBounds<u64>) -> Range<u64> {
    let start = match range.start_bound() {
        Bound::Included(start) => *start,
        Bound::Excluded(start) => start.saturating_add(1),
        Bound::Unbounded => 0,
    };
    let end = match range.end_bound() {
        Bound::Included(end) => end.saturating_add(1),
        Bound::Excluded(end) => *end,
        Bound::Unbounded => u64::MAX,
    };
    start..end.max(start)
}

pub(super) fn decode_committed(mut bytes: Bytes) -> io::Result<LogId> {
    if bytes.len() != 16 {
        return Err(io::Error::other("the committed index cannot be read"));
    }
    let term = bytes.get_u64_le();
    Ok(entry::log_id(term, bytes.get_u64_le()))
}

pub(super) fn encode_vote(vote: &Vote) -> Bytes {
    let mut bytes = BytesMut::with_capacity(17);
    bytes.put_u64_le(vote.leader_id.term);
    bytes.put_u64_le(vote.leader_id.voted_for);
    bytes.put_u8(u8::from(vote.committed));
    bytes.freeze()
}

fn decode_vote(mut bytes: Bytes) -> io::Result<Vote> {
    if bytes.len() != 17 {
        return Err(io::Error::other("the vote cannot be read"));
    }
    let (term, node) = (bytes.get_u64_le(), bytes.get_u64_le());
    Ok(match bytes.get_u8() {
        0 => Vote::new(term, node),
        _ => Vote::new_committed(term, node),
    })
}

/// The approximate overhead of an entry in addition to its payload.
const ENTRY_OVERHEAD_BYTES: u64 = 32;
