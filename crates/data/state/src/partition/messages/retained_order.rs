//! Keeps a retained QoS 0 message from replacing a newer one. Since data format 9; see ADR 85.
//!
//! Such a message is delivered before it is committed, so an answer can commit first. The partition
//! compares it with the last write of its topic. A retained message is its own record of that
//! write. For a topic that was cleared, [`Clearings`] remembers the write for a while.

use std::collections::BTreeMap;

use bytes::{BufMut, Bytes};
use magpie_codec::TopicName;
use sha2::{Digest as _, Sha256};

use crate::partition::{Changed, PartitionLimits, table};
use crate::wire::{Decoded, Wire, put_some, read, read_if, read_whole};
use crate::{DecodeError, Epoch, Position, Publish, Version};

/// A clearing is remembered for this long, by the partition's clock. All replicas must use the same
/// value, as for the following constants.
const REMEMBERED_MS: u64 = 60_000;
/// The memory of one clearing, in both indexes.
const CLEARING_BYTES: u64 = 160;
/// The clearings take at most an equal share of memory divided by this. They are not part of the
/// state's estimate, because clearing a message must free memory.
const SHARE_DIVISOR: u64 = 64;
const CLEARINGS_MIN: u64 = 64;
const CLEARINGS_MAX: u64 = 16 * 1024;

/// A committed write of a topic's retained message.
#[derive(Debug, Clone, Copy)]
pub(crate) struct LastWrite {
    position: Position,
    stamp: u64,
    /// A checksum of the publisher's client id.
    client: u32,
    /// The publisher's connection. Since data format 10.
    epoch: Option<Epoch>,
}

impl LastWrite {
    /// A write without a stamp, such as a will, outdates only those of its client's earlier
    /// connections. Before data format 10, it outdates none, and the result is `None`.
    pub(crate) fn of(position: Position, publish: &Publish, version: Version) -> Option<Self> {
        let epoch = (version >= Version::PARKED_RETAINED).then_some(publish.epoch);
        Some(Self {
            position,
            stamp: publish
                .extensions
                .retained_stamp
                .or_else(|| epoch.map(|_| 0))?,
            client: crc32fast::hash(publish.client.0.as_bytes()),
            epoch,
        })
    }

    /// Whether `late`, which commits after this write, is the older of the two.
    ///
    /// The clocks of two nodes decide only if the order is not certain without them. It is certain
    /// if the node of `late` had seen this write in the log, and between the writes of one client.
    /// Those can commit in another order only after an outage, during which their nodes kept them.
    pub(super) fn outdates(self, late: Self, publish: &Publish) -> bool {
        // All messages of the HTTP API have the empty client id.
        let is_same_client = late.client == self.client && !publish.client.0.is_empty();
        let is_older = if is_same_client {
            self.epoch.is_some() && (late.epoch, late.stamp) < (self.epoch, self.stamp)
        } else {
            late.stamp < self.stamp
        };
        is_older && may_be_outdated_by(publish, self.position)
    }
}

/// Whether a write was delivered before its commit, by a node that had not seen `position` yet.
pub(super) fn may_be_outdated_by(publish: &Publish, position: Position) -> bool {
    let seen = publish.extensions.seen_index;
    seen.is_some_and(|seen| seen < position.index())
}

/// A topic is stored as a digest, which has a fixed size, and which no erasure has to remove.
type TopicDigest = [u8; 16];

/// The recent writes that have left their topic without a retained message.
#[derive(Debug, Default)]
pub(crate) struct Clearings {
    by_topic: BTreeMap<TopicDigest, Clearing>,
    /// The topics, the oldest clearing first. Derived from `by_topic`.
    by_position: BTreeMap<Position, TopicDigest>,
}

#[derive(Debug, Clone, Copy)]
struct Clearing {
    write: LastWrite,
    /// The time of the write, by the partition's clock.
    at_ms: u64,
}

impl Wire for Clearing {
    fn put(&self, out: &mut impl BufMut) {
        self.write.position.put(out);
        self.write.stamp.put(out);
        self.write.client.put(out);
        self.at_ms.put(out);
        put_some(out, self.write.epoch.as_ref());
    }

    fn read(buf: &mut Bytes, what: &'static str) -> Decoded<Self> {
        let position = read(buf, what)?;
        let stamp = read(buf, what)?;
        let client = read(buf, what)?;
        let at_ms = read(buf, what)?;
        let write = LastWrite {
            position,
            stamp,
            client,
            epoch: read_if(!buf.is_empty(), buf, what)?,
        };
        Ok(Self { write, at_ms })
    }
}

impl Clearings {
    pub(crate) fn is_empty(&self) -> bool {
        self.by_topic.is_empty()
    }

    pub(super) fn last_write(&self, topic: &TopicName) -> Option<LastWrite> {
        if self.is_empty() {
            return None;
        }
        self.by_topic.get(&digest(topic)).map(|it| it.write)
    }

    /// Remembers a clearing. At the limit, it forgets the oldest ones.
    pub(crate) fn note(
        &mut self,
        topic: &TopicName,
        write: LastWrite,
        now_ms: u64,
        limits: &PartitionLimits,
        changed: &mut Changed,
    ) {
        let topic = digest(topic);
        let clearing = Clearing {
            write,
            at_ms: now_ms,
        };
        self.insert(topic, clearing);
        changed.insert(key(&topic));
        let bytes_max = limits.memory.map_or(u64::MAX, |it| it.equal) / SHARE_DIVISOR;
        let count_max = (bytes_max / CLEARING_BYTES).clamp(CLEARINGS_MIN, CLEARINGS_MAX);
        while self.by_topic.len() as u64 > count_max {
            self.forget_oldest(changed);
        }
    }

    /// Forgets the clearings that are too old at `now_ms`.
    pub(crate) fn tick(&mut self, now_ms: u64, changed: &mut Changed) {
        while let Some((_, topic)) = self.by_position.first_key_value()
            && self.by_topic[topic].at_ms + REMEMBERED_MS <= now_ms
        {
            self.forget_oldest(changed);
        }
    }

    fn insert(&mut self, topic: TopicDigest, clearing: Clearing) {
        if let Some(earlier) = self.by_topic.insert(topic, clearing) {
            self.by_position.remove(&earlier.write.position);
        }
        self.by_position.insert(clearing.write.position, topic);
    }

    fn forget_oldest(&mut self, changed: &mut Changed) {
        if let Some((_, topic)) = self.by_position.pop_first() {
            self.by_topic.remove(&topic);
            changed.insert(key(&topic));
        }
    }

    pub(crate) fn keys(&self) -> impl Iterator<Item = Vec<u8>> + '_ {
        self.by_topic.keys().map(key)
    }

    pub(crate) fn value(&self, key: &[u8]) -> Option<Vec<u8>> {
        self.by_topic.get(key).map(Wire::to_row)
    }

    pub(crate) fn load(&mut self, key: Bytes, value: Bytes) -> Result<(), DecodeError> {
        self.insert(
            read_whole(key, "cleared topic")?,
            read_whole(value, "clearing")?,
        );
        Ok(())
    }
}

/// The digest is cryptographic, so that no client can find a topic that stands for another.
fn digest(topic: &TopicName) -> TopicDigest {
    let digest = Sha256::digest(topic.as_str());
    *digest.first_chunk().expect("a digest has 32 bytes")
}

fn key(topic: &TopicDigest) -> Vec<u8> {
    [&[table::CLEARING], &topic[..]].concat()
}
