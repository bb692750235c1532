//! The outbox: a replicated queue of records for other partitions. A batch is removed only after its target has committed it.
//!
//! `effects` fills the outbox, `space` divides it among users, and `numbers` checks it in a backup.

mod effects;
pub(super) mod numbers;
mod routing;
pub(super) mod space;

use std::collections::BTreeMap;

use bytes::{BufMut, Bytes, BytesMut};

use super::{Changed, table};
use crate::record::{is_publish, stamp};
use crate::wire::{read_u16, read_u32, read_u64};
use crate::{ClientId, DecodeError, PartitionId, Record};

/// The limits of a batch. Only a batch with a single record may exceed the size.
const BATCH_RECORDS: u32 = 4096;
const BATCH_BYTES: usize = 256 << 10;

/// The target of records while the number of partitions is unknown. No partition has this id.
pub(super) const UNROUTED: PartitionId = PartitionId(u16::MAX);

/// A batch of the outbox. It is appended to `target` as number `seq` of [the outbox's stream](crate::NodeIncarnation::outbox), with
/// `has_control` set.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct OutboxBatch {
    /// The partition that must apply the records.
    pub target: PartitionId,
    /// Sequence number, from 1 for each target, without gaps.
    pub seq: u64,
    /// The number of records.
    pub count: u32,
    /// The encoded records, concatenated.
    pub records: Bytes,
}

impl OutboxBatch {
    /// Returns the records, with the publish time of each message raised to at least `now_ms`.
    pub fn stamped(&self, now_ms: u64) -> Bytes {
        let mut out = BytesMut::from(&self.records[..]);
        let mut rest = self.records.clone();
        for _ in 0..self.count {
            let start = self.records.len() - rest.len();
            let Ok(record) = Record::decode(&mut rest) else {
                break;
            };
            if let Record::Publish(publish) = record {
                debug_assert!(is_publish(&out[start..]), "a publish was decoded here");
                stamp(&mut out[start..], publish.published_ms.max(now_ms));
            }
        }
        out.freeze()
    }
}

/// The batches for each target. A batch never changes after the command that created it is applied.
#[derive(Debug, Default)]
pub struct Outbox {
    /// This partition's id, and the number of partitions.
    configured: Option<(PartitionId, u16)>,
    by_target: BTreeMap<PartitionId, Queue>,
    /// The batches that the current command is filling, by target.
    open: BTreeMap<PartitionId, Open>,
    /// For each client with messages in the outbox, the last batch per target that has one. Derived from the batches.
    publishers: BTreeMap<ClientId, Vec<(PartitionId, u64)>>,
    /// The total size of the records in sealed batches.
    bytes: u64,
}

#[derive(Debug, Default)]
struct Queue {
    /// The sequence number of the newest batch, which is kept after that batch is removed.
    last: u64,
    batches: BTreeMap<u64, Batch>,
}

#[derive(Debug)]
struct Batch {
    count: u32,
    records: Bytes,
    publishers: Box<[ClientId]>,
}

#[derive(Debug, Default)]
struct Open {
    count: u32,
    records: BytesMut,
    publishers: Vec<ClientId>,
}

impl Outbox {
    /// Whether the outbox holds a publish record.
    pub fn has_messages(&self) -> bool {
        !self.publishers.is_empty()
    }

    /// The targets for which the outbox holds messages of `client`, each with the last batch that has one.
    pub fn of_client(&self, client: &ClientId) -> &[(PartitionId, u64)] {
        self.publishers.get(client).map_or(&[], Vec::as_slice)
    }

    /// The targets with pending batches, each with the sequence number of the newest.
    pub fn ends(&self) -> Vec<(PartitionId, u64)> {
        let queues = self.by_target.range(..UNROUTED);
        let waiting = queues.filter(|(_, queue)| !queue.batches.is_empty());
        waiting
            .map(|(target, queue)| (*target, queue.last))
            .collect()
    }

    /// Whether a batch for `target` with a sequence number up to `seq` is still pending.
    pub fn contains(&self, target: PartitionId, seq: u64) -> bool {
        let queue = self.by_target.get(&target);
        let first = queue.and_then(|queue| queue.batches.keys().next());
        first.is_some_and(|first| *first <= seq)
    }

    /// The targets with pending batches, each with the count of those.
    pub fn targets(&self) -> Vec<(PartitionId, usize)> {
        let queues = self.by_target.range(..UNROUTED);
        let waiting = queues.filter(|(_, queue)| !queue.batches.is_empty());
        waiting
            .map(|(target, queue)| (*target, queue.batches.len()))
            .collect()
    }

    /// Lists up to `batches_max` batches for `target` after the sequence number `after`. Stops after the batch that reaches `bytes_max`.
    pub fn batches(
        &self,
        target: PartitionId,
        after: u64,
        batches_max: usize,
        bytes_max: usize,
    ) -> Vec<OutboxBatch> {
        let queue = self.by_target.get(&target);
        let batches = queue
            .into_iter()
            .flat_map(|queue| queue.batches.range(after + 1..));
        let mut bytes = 0;
        batches
            .take(batches_max)
            .take_while(|(_, batch)| {
                let has_room = bytes < bytes_max;
                bytes += batch.records.len();
                has_room
            })
            .map(|(seq, batch)| OutboxBatch {
                target,
                seq: *seq,
                count: batch.count,
                records: batch.records.clone(),
            })
            .collect()
    }

    /// Adds a record for `target`. For a publish, `publisher` is its client.
    pub(super) fn put(
        &mut self,
        target: PartitionId,
        record: &[u8],
        publisher: Option<&ClientId>,
        changed: &mut Changed,
    ) {
        let open = self.open.entry(target).or_default();
        let is_full =
            open.count >= BATCH_RECORDS || open.records.len() + record.len() > BATCH_BYTES;
        if is_full && open.count > 0 {
            let full = std::mem::take(open);
            self.close(target, full, changed);
        }
        let open = self.open.entry(target).or_default();
        open.count += 1;
        open.records.extend_from_slice(record);
        open.publishers
            .extend(publisher.map(|client| ClientId(client.0.compact())));
    }

    /// Closes the open batches, at the end of a command.
    pub(super) fn seal(&mut self, changed: &mut Changed) {
        for (target, open) in std::mem::take(&mut self.open) {
            self.close(target, open, changed);
        }
    }

    fn close(&mut self, target: PartitionId, open: Open, changed: &mut Changed) {
        debug_assert!(
            (1..=BATCH_RECORDS).contains(&open.count),
            "a batch has records, within the limit"
        );
        debug_assert!(
            open.count == 1 || open.records.len() <= BATCH_BYTES,
            "only a single record exceeds the size"
        );
        self.bytes += open.records.len() as u64;
        let queue = self.by_target.entry(target).or_default();
        queue.last += 1;
        let seq = queue.last;
        changed.insert(last_key(target));
        changed.insert(key(target, seq));
        let batch = Batch {
            count: open.count,
            records: Bytes::copy_from_slice(&open.records),
            publishers: open.publishers.into(),
        };
        self.insert(target, seq, batch);
    }

    fn insert(&mut self, target: PartitionId, seq: u64, batch: Batch) {
        for client in &batch.publishers {
            let last = self.publishers.entry(client.clone()).or_default();
            match last.iter_mut().find(|(of, _)| *of == target) {
                Some((_, last)) => *last = seq.max(*last),
                None => last.push((target, seq)),
            }
        }
        let queue = self.by_target.entry(target).or_default();
        queue.batches.insert(seq, batch);
    }

    /// Removes and returns the records whose target was unknown.
    fn take_unrouted(&mut self, changed: &mut Changed) -> Vec<Bytes> {
        let Some(queue) = self.by_target.remove(&UNROUTED) else {
            return Vec::new();
        };
        changed.insert(last_key(UNROUTED));
        let mut records = Vec::new();
        for (seq, batch) in queue.batches {
            changed.insert(key(UNROUTED, seq));
            self.bytes -= batch.records.len() as u64;
            let mut rest = batch.records;
            while !rest.is_empty() {
                let whole = rest.clone();
                if Record::decode(&mut rest).is_err() {
                    break;
                }
                records.push(whole.slice(..whole.len() - rest.len()));
            }
        }
        records
    }

    pub(super) fn done(&mut self, target: PartitionId, upto: u64, changed: &mut Changed) {
        if let Some(queue) = self.by_target.get_mut(&target) {
            while let Some(first) = queue.batches.first_entry() {
                if *first.key() > upto {
                    break;
                }
                changed.insert(key(target, *first.key()));
                let batch = first.remove();
                self.bytes -= batch.records.len() as u64;
                for client in batch.publishers {
                    if let Some(last) = self.publishers.get_mut(&client) {
                        last.retain(|(of, last)| *of != target || *last > upto);
                        if last.is_empty() {
                            self.publishers.remove(&client);
                        }
                    }
                }
            }
        }
    }

    /// The sequence number of the newest batch for `target`; 0 before the first.
    pub(super) fn last(&self, target: PartitionId) -> u64 {
        self.by_target.get(&target).map_or(0, |queue| queue.last)
    }

    /// Drops the batches that each target has already `taken`, and numbers the others from 1. It does not record the changed rows.
    pub(super) fn renumber(&mut self, taken: impl Fn(PartitionId) -> u64) {
        let before = std::mem::take(self);
        self.configured = before.configured;
        self.open = before.open;
        for (target, mut queue) in before.by_target {
            let pending = queue.batches.split_off(&(taken(target) + 1));
            for (seq, batch) in (1..).zip(pending.into_values()) {
                self.bytes += batch.records.len() as u64;
                self.by_target.entry(target).or_default().last = seq;
                self.insert(target, seq, batch);
            }
        }
    }

    /// The total size of the records in the outbox.
    pub const fn bytes(&self) -> u64 {
        self.bytes
    }

    /// Like [`bytes`](Self::bytes), including the records of the command that is being applied.
    pub(super) fn bytes_with_open(&self) -> u64 {
        let open = self.open.values().map(|open| open.records.len() as u64);
        self.bytes + open.sum::<u64>()
    }

    /// The batches queued for other partitions, ordered by target and then by sequence number.
    pub fn iter(&self) -> impl Iterator<Item = OutboxBatch> + '_ {
        let routed = self.by_target.range(..UNROUTED);
        routed.flat_map(|(target, queue)| {
            queue.batches.iter().map(|(seq, batch)| OutboxBatch {
                target: *target,
                seq: *seq,
                count: batch.count,
                records: batch.records.clone(),
            })
        })
    }

    pub(super) fn keys(&self) -> impl Iterator<Item = Vec<u8>> + '_ {
        self.by_target.iter().flat_map(|(target, queue)| {
            let batches = queue.batches.keys().map(|seq| key(*target, *seq));
            batches.chain([last_key(*target)])
        })
    }

    pub(super) fn value(&self, key: &[u8]) -> Option<Vec<u8>> {
        let (target, seq) = key.split_at_checked(2)?;
        let target = PartitionId(u16::from_le_bytes(target.try_into().ok()?));
        let queue = self.by_target.get(&target)?;
        if seq.is_empty() {
            return Some(queue.last.to_le_bytes().to_vec());
        }
        let batch = queue
            .batches
            .get(&u64::from_le_bytes(seq.try_into().ok()?))?;
        let mut out = Vec::with_capacity(batch.records.len() + 4);
        out.put_u32_le(batch.count);
        out.put_slice(&batch.records);
        Some(out)
    }

    pub(super) fn load(&mut self, mut key: Bytes, mut value: Bytes) -> Result<(), DecodeError> {
        let target = PartitionId(read_u16(&mut key, "target")?);
        let queue = self.by_target.entry(target).or_default();
        if key.is_empty() {
            queue.last = read_u64(&mut value, "sequence number")?;
            return Ok(());
        }
        let seq = read_u64(&mut key, "sequence number")?;
        let batch = Batch {
            count: read_u32(&mut value, "record count")?,
            publishers: match target {
                UNROUTED => Box::default(),
                _ => publishers(value.clone()),
            },
            records: Bytes::copy_from_slice(&value),
        };
        self.bytes += batch.records.len() as u64;
        self.insert(target, seq, batch);
        Ok(())
    }
}

/// The clients whose messages are among `records`.
fn publishers(mut records: Bytes) -> Box<[ClientId]> {
    let mut clients = Vec::new();
    while let Ok(record) = Record::decode(&mut records) {
        if let Some(publish) = record.publish() {
            clients.push(ClientId(publish.client.0.compact()));
        }
    }
    clients.into()
}

fn last_key(target: PartitionId) -> Vec<u8> {
    let mut key = vec![table::OUTBOX];
    key.put_u16_le(target.0);
    key
}

fn key(target: PartitionId, seq: u64) -> Vec<u8> {
    let mut key = last_key(target);
    key.put_u64_le(seq);
    key
}
