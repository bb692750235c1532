//! Snapshot transfer, for a follower that needs entries which the leader has purged.
//!
//! A snapshot consists of the rows of the sender's checkpoint, followed by the records that the state still needs from the sender's log
//! (see [`LogExcerpt`]). It is streamed in chunks, and ends with a row count and a checksum. The sender keeps its checkpoint locked, and the
//! receiver writes to its staging slot, so neither has more than a few chunks in memory. `driver` installs the result.

use std::io;
use std::time::Duration;

use bytes::{Buf as _, BufMut as _, Bytes, BytesMut};
use magpie_failpoint::Size;
use magpie_rpc::MESSAGE_BYTES_MAX;
use magpie_state::{LogExcerpt, Shard, Version};
use openraft::raft::SnapshotResponse;
use tokio::sync::{OwnedMutexGuard, OwnedRwLockReadGuard, mpsc};
use tokio::time::Instant;
use tokio_stream::wrappers::ReceiverStream;
use tonic::{Request, Status, Streaming};

use super::checkpoint::{self, Checkpoint, Staging};
use super::config::Config;
use super::entry::{self, SnapshotMeta, Types, Vote};
use super::lineage::Lineage;
use super::log_store::LogStore;
use super::proto::snapshot_part::Part;
use super::proto::{SnapshotHead, SnapshotPart, SnapshotRows, SnapshotTail};
use super::row::StoredRow;
use super::wire;
use super::wire::Client;

/// The approximate size of a chunk of rows.
const CHUNK_BYTES: Size<usize> = Size::new(256 << 10, "log read", 300);
/// A longer chunk is split into several messages.
const PART_BYTES_MAX: usize = MESSAGE_BYTES_MAX - 16;
/// The minimum average throughput of a transfer, enforced after a grace period.
const BYTES_PER_S_MIN: u64 = 1 << 20;
/// Chunks read ahead of the network.
const CHUNKS_AHEAD: usize = 4;
/// The timeout of the final reply, as a multiple of the progress timeout. It is longer because the receiver loads the state first.
const INSTALL_FACTOR: u32 = 12;

/// The snapshot data that openraft passes around: a reference to rows on disk.
pub(super) enum SnapshotBody {
    /// A checkpoint, from which a snapshot can be sent.
    Checkpoint(checkpoint::CheckpointLock),
    /// A completely received snapshot, with the lock on the staging slot.
    Staged(Box<(Staging, OwnedMutexGuard<bool>)>),
}

/// Sends the current checkpoint, which may be newer than the one that openraft asked for.
pub(super) async fn send(
    mut client: Client,
    request: impl FnOnce(ReceiverStream<SnapshotPart>) -> Request<ReceiverStream<SnapshotPart>>,
    checkpoint: checkpoint::CheckpointLock,
    log: LogStore,
    excerpt: Box<dyn LogExcerpt>,
    vote: Vote,
    config: &Config,
) -> Result<SnapshotResponse<Types>, Status> {
    let progress_within = config.snapshot_progress_within;
    let checkpoint = checkpoint.read_owned().await;
    check_term(&vote, checkpoint.meta())?;
    let (parts, outgoing) = mpsc::channel(CHUNKS_AHEAD);
    let feed = feed(checkpoint, log, excerpt, vote, parts, config);
    let answer = client.snapshot(request(ReceiverStream::new(outgoing)));
    tokio::pin!(feed, answer);
    // The reply arrives before all rows are sent if the receiver rejects the snapshot.
    let answer = tokio::select! {
        answer = &mut answer => answer?,
        fed = &mut feed => {
            fed?;
            tokio::time::timeout(progress_within * INSTALL_FACTOR, answer)
                .await
                .map_err(|_| Status::deadline_exceeded("the snapshot was not installed in time"))??
        }
    };
    Ok(SnapshotResponse::new(wire::to_vote(
        answer.into_inner().vote,
    )?))
}

/// Rejects a snapshot whose last entry has a later term than the sender's vote. openraft would panic on it (ADR 2).
fn check_term(vote: &Vote, meta: &SnapshotMeta) -> Result<(), Status> {
    match meta
        .last_log_id
        .is_none_or(|last| wire::is_known_to(vote, &last))
    {
        true => Ok(()),
        false => Err(Status::failed_precondition(
            "the snapshot is newer than the sender's term",
        )),
    }
}

/// Writes the head, all rows and the tail to `parts`.
async fn feed(
    checkpoint: OwnedRwLockReadGuard<Checkpoint>,
    log: LogStore,
    excerpt: Box<dyn LogExcerpt>,
    vote: Vote,
    parts: mpsc::Sender<SnapshotPart>,
    config: &Config,
) -> Result<(), Status> {
    let progress_within = config.snapshot_progress_within;
    let mut throughput = MinThroughput {
        since: Instant::now(),
        slow_for: config.snapshot_slow_for,
        bytes: 0,
    };
    let send = async |part| {
        tokio::time::timeout(
            progress_within,
            parts.send(SnapshotPart { part: Some(part) }),
        )
        .await
        .map_err(|_| Status::deadline_exceeded("the follower stopped reading the snapshot"))?
        .map_err(|_| Status::aborted("the follower closed the snapshot stream"))
    };
    let (lineage, checkpoint) = blocking(move || Ok((checkpoint.lineage()?, checkpoint))).await?;
    let meta = wire::snapshot_meta(checkpoint.meta());
    send(Part::Head(SnapshotHead {
        vote: Some(wire::vote(&vote)),
        meta: Some(meta),
        data_format: checkpoint.format().0,
        lineage: Some(lineage),
    }))
    .await?;
    let mut rows = AllRows::new(checkpoint, log, excerpt);
    let mut count = 0;
    let mut crc = crc32fast::Hasher::new();
    loop {
        let chunk;
        (rows, chunk) = blocking(move || rows.next().map(|chunk| (rows, chunk))).await?;
        let Some(chunk) = chunk else {
            break;
        };
        if chunk.is_empty() {
            continue;
        }
        count += chunk.len() as u64;
        let rows = encode(&chunk);
        crc.update(&rows);
        throughput.count(rows.len())?;
        for rows in split(rows) {
            send(Part::Rows(rows)).await?;
        }
    }
    magpie_failpoint::fail_point!("snapshot.sent", [count.to_le_bytes()]);
    send(Part::Tail(SnapshotTail {
        rows: count,
        crc: crc.finalize(),
    }))
    .await
}

/// Enforces the minimum throughput of a transfer.
struct MinThroughput {
    since: Instant,
    slow_for: Duration,
    bytes: u64,
}

impl MinThroughput {
    /// Counts `bytes` as sent, and fails if the transfer is too slow on average. The sender cannot write a checkpoint until the transfer
    /// ends.
    fn count(&mut self, bytes: usize) -> Result<(), Status> {
        self.bytes += bytes as u64;
        let within = self.slow_for + Duration::from_secs(self.bytes / BYTES_PER_S_MIN);
        match self.since.elapsed() > within {
            true => Err(Status::deadline_exceeded(
                "the snapshot transfer is too slow",
            )),
            false => Ok(()),
        }
    }
}

/// Reads a snapshot's rows in chunks: first the checkpoint's, then those carried from the log up to the checkpoint's index.
pub(super) struct AllRows {
    checkpoint: OwnedRwLockReadGuard<Checkpoint>,
    log: LogStore,
    excerpt: Box<dyn LogExcerpt>,
    next_rows: NextRows,
}

enum NextRows {
    /// The rest of one shard, and the shards that follow.
    Shards(std::vec::IntoIter<StoredRow>, Vec<Shard>),
    After(Option<Vec<u8>>),
    Log(std::ops::Range<u64>),
}

impl AllRows {
    pub(super) fn new(
        checkpoint: OwnedRwLockReadGuard<Checkpoint>,
        log: LogStore,
        excerpt: Box<dyn LogExcerpt>,
    ) -> Self {
        Self {
            checkpoint,
            log,
            excerpt,
            next_rows: NextRows::Shards(Vec::new().into_iter(), Shard::all().collect()),
        }
    }

    /// Returns the next chunk, which may be empty, or `None` at the end. Blocks.
    pub(super) fn next(&mut self) -> io::Result<Option<Vec<StoredRow>>> {
        match &mut self.next_rows {
            NextRows::Shards(rows, shards) => {
                while rows.len() == 0 {
                    let Some(shard) = shards.pop() else {
                        self.next_rows = NextRows::After(None);
                        return self.next();
                    };
                    *rows = self.checkpoint.shards().read(shard)?.into_iter();
                }
                let mut chunk = Vec::new();
                let mut bytes = 0;
                while bytes < CHUNK_BYTES.get()
                    && let Some((key, value)) = rows.next()
                {
                    bytes += key.len() + value.len();
                    chunk.push((key, value));
                }
                Ok(Some(chunk))
            }
            NextRows::After(after) => {
                let mut rows = self
                    .checkpoint
                    .rows_after(after.as_deref(), CHUNK_BYTES.get())?;
                for (key, value) in &rows {
                    self.excerpt.observe(key, value).map_err(io::Error::other)?;
                }
                self.next_rows = match rows.last() {
                    Some((last, _)) => NextRows::After(Some(last.clone())),
                    None => {
                        let last = self.checkpoint.meta().last_log_id;
                        let end = last.map_or(0, |last| last.index + 1);
                        NextRows::Log(self.excerpt.first_index().unwrap_or(end)..end)
                    }
                };
                rows.retain(|(key, _)| !self.checkpoint.shards().is_stale(key));
                Ok(Some(rows))
            }
            NextRows::Log(range) => {
                // The read lock on the checkpoint keeps these entries from being purged. Any that the log lacks arrived in an earlier
                // snapshot, and are already rows of the checkpoint.
                range.start = range.start.max(self.log.range().start);
                let entries = self.log.read_blocking(range.clone(), CHUNK_BYTES.get())?;
                let Some(last) = entries.last() else {
                    return Ok(None);
                };
                range.start = last.index + 1;
                let commands = entries.iter();
                let commands = commands.filter(|entry| entry::is_command(entry.term));
                let rows =
                    commands.flat_map(|entry| self.excerpt.rows(entry.index, &entry.payload));
                Ok(Some(rows.collect()))
            }
        }
    }
}

/// A snapshot that was received completely and passed its checksum.
pub(super) struct Received {
    pub(super) vote: Vote,
    pub(super) meta: SnapshotMeta,
    pub(super) lineage: Lineage,
    pub(super) body: SnapshotBody,
}

/// Receives a snapshot into the staging slot, and verifies it.
pub(super) async fn receive(
    mut incoming: Streaming<SnapshotPart>,
    checkpoint: checkpoint::CheckpointLock,
    receiving: OwnedMutexGuard<bool>,
    progress_within: Duration,
) -> Result<Received, Status> {
    let mut next = async || {
        tokio::time::timeout(progress_within, incoming.message())
            .await
            .map_err(|_| Status::deadline_exceeded("the snapshot transfer stalled"))??
            .and_then(|part| part.part)
            .ok_or_else(|| Status::aborted("the snapshot ended early"))
    };
    let Part::Head(head) = next().await? else {
        return Err(Status::invalid_argument(
            "the snapshot does not begin with a head",
        ));
    };
    let vote = wire::to_leader_vote(head.vote)?;
    let meta = head
        .meta
        .and_then(wire::to_snapshot_meta)
        .ok_or_else(|| Status::invalid_argument("the snapshot's metadata is missing or invalid"))?;
    check_term(&vote, &meta)?;
    let format = Version(head.data_format);
    let mut staging = {
        let checkpoint = checkpoint.read_owned().await;
        blocking(move || checkpoint.stage(format)).await?
    };
    let mut count = 0;
    let mut crc = crc32fast::Hasher::new();
    let mut pending = BytesMut::new();
    let tail = loop {
        match next().await? {
            Part::Rows(SnapshotRows { rows }) => {
                crc.update(&rows);
                pending.put(rows);
                let rows: Vec<_> = std::iter::from_fn(|| take_row(&mut pending)).collect();
                count += rows.len() as u64;
                staging = blocking(move || staging.put(rows).map(|()| staging)).await?;
            }
            Part::Tail(tail) => break tail,
            Part::Head(_) => {
                return Err(Status::invalid_argument("the snapshot has a second head"));
            }
        }
    };
    if !pending.is_empty() || (tail.rows, tail.crc) != (count, crc.finalize()) {
        return Err(Status::data_loss(
            "the snapshot's row count or checksum does not match",
        ));
    }
    let finished = meta.clone();
    let lineage = head.lineage.unwrap_or_default().until(meta.last_log_id);
    let (staging, lineage) = blocking(move || {
        staging.put_lineage(&lineage)?;
        staging.finish(finished).map(|()| (staging, lineage))
    })
    .await?;
    Ok(Received {
        vote,
        meta,
        lineage,
        body: SnapshotBody::Staged(Box::new((staging, receiving))),
    })
}

async fn blocking<T: Send + 'static>(
    work: impl FnOnce() -> io::Result<T> + Send + 'static,
) -> Result<T, Status> {
    magpie_task::spawn_bulk(work)
        .await
        .map_err(|error| Status::internal(error.to_string()))?
        .map_err(|error| Status::internal(error.to_string()))
}

fn encode(rows: &[StoredRow]) -> Bytes {
    let bytes = rows.iter().map(|(key, value)| key.len() + value.len() + 8);
    let mut buffer = BytesMut::with_capacity(bytes.sum());
    for (key, value) in rows {
        for part in [&key[..], &value[..]] {
            buffer.put_u32_le(u32::try_from(part.len()).expect("rows are far below 4 GiB"));
            buffer.put(part);
        }
    }
    buffer.freeze()
}

/// Splits an encoded chunk into gRPC messages.
fn split(mut chunk: Bytes) -> impl Iterator<Item = SnapshotRows> {
    std::iter::from_fn(move || {
        let rows = chunk.split_to(chunk.len().min(PART_BYTES_MAX));
        (!rows.is_empty()).then_some(SnapshotRows { rows })
    })
}

/// Removes one row from the front of `bytes`; returns `None` if it is incomplete.
fn take_row(bytes: &mut BytesMut) -> Option<StoredRow> {
    let mut rest = &bytes[..];
    let key_bytes = rest.try_get_u32_le().ok()? as usize;
    let (key, mut rest) = rest.split_at_checked(key_bytes)?;
    let value_bytes = rest.try_get_u32_le().ok()? as usize;
    rest.get(..value_bytes)?;
    let key = key.to_vec();
    bytes.advance(key_bytes + 8);
    Some((key, bytes.split_to(value_bytes).freeze()))
}

#[cfg(test)]
mod tests {
    #![expect(clippy::unwrap_used, reason = "tests")]

    use prost::Message as _;

    use super::*;

    #[test]
    fn a_row_may_be_longer_than_a_message() {
        let row = |key: u8, bytes: usize| (vec![key], Bytes::from(vec![key; bytes]));
        let rows = [row(1, 10), row(2, MESSAGE_BYTES_MAX + 1), row(3, 0)];
        let (mut pending, mut received) = (BytesMut::new(), Vec::new());
        for part in split(encode(&rows)) {
            pending.put(part.rows.clone());
            received.extend(std::iter::from_fn(|| take_row(&mut pending)));
            let part = Some(Part::Rows(part));
            assert!(SnapshotPart { part }.encoded_len() <= MESSAGE_BYTES_MAX);
        }
        assert!(pending.is_empty() && received == rows);
    }

    #[tokio::test(start_paused = true)]
    async fn a_large_snapshot_may_take_long_and_a_slow_one_may_not() {
        let throughput = || MinThroughput {
            since: Instant::now(),
            slow_for: Duration::from_secs(600),
            bytes: 0,
        };
        let (mut large, mut slow) = (throughput(), throughput());
        for _ in 0..3600 {
            tokio::time::advance(Duration::from_secs(1)).await;
            large.count(6 << 20).unwrap();
        }
        let mut seconds = 0;
        while slow.count(1 << 19).is_ok() {
            tokio::time::advance(Duration::from_secs(1)).await;
            seconds += 1;
        }
        assert!(seconds < 1300, "{seconds} s");
    }
}
