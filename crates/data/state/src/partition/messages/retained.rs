//! The retained message of each topic.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::num::NonZeroU64;
use std::ops::Bound;
use std::sync::Arc;

use bytes::{BufMut, Bytes, BytesMut};
use magpie_codec::{TopicFilter, TopicName};
use magpie_router::{LevelHashes, LevelPattern, candidates};

use super::retained_order::{Clearings, LastWrite, may_be_outdated_by};
use crate::partition::limits::holdings::Holdings;
use crate::partition::limits::memory::{Headroom, MessageCost, Weight};
use crate::partition::{PartitionLimits, table};
use crate::record::optional_bytes;
use crate::wire::read_u64;
use crate::{
    Archived, DecodeError, Erasure, Extensions, Position, Publish, PublishHead, Reach, Record, Row,
    Version, encode_publish,
};

/// The most expired messages that one command removes, to keep `apply` short. All replicas must use the same value.
const EXPIRED_AT_ONCE_MAX: usize = 4096;
/// The most topics that [`RetainedMessages::has_none`] compares with a filter.
const TESTED_MAX: usize = 16;
/// A message also takes its [topic](Entry::topic_bytes). All replicas must use the same value.
const COST: MessageCost = MessageCost { overhead: 176 };
/// A retained message may grow by this much beyond a limit, so that "offline" can replace "online".
/// All replicas must use the same value, as for the next one.
pub(crate) const SLIGHT_GROWTH_BYTES: u64 = 256;
/// All such growth together exceeds the limit on bytes by at most the limit divided by this.
const SLIGHT_GROWTH_DIVISOR: u64 = 40;

/// The retained message of a topic.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Retained {
    /// The message's topic, by which lists are ordered.
    pub topic: TopicName,
    /// The message's position in the log, for comparison with a subscription's `since`.
    pub position: Position,
    /// The message. The reader must check whether it has expired.
    pub publish: Publish,
}

/// The retained messages of one partition, by topic.
#[derive(Debug, Default)]
pub struct RetainedMessages {
    // [MQTT-3.1.2-7 v3.1.1]: retained messages are not part of any session.
    by_topic: BTreeMap<TopicName, Entry>,
    /// The topics whose message expires, by that time. Derived from `by_topic`.
    by_expiry: BTreeSet<(u64, TopicName)>,
    holdings: Holdings,
    /// The memory of the topics in both indexes.
    topic_bytes: u64,
    /// The number of messages that were not retained because of a limit. It is local to this replica.
    not_kept: u64,
    /// The rows that have changed since the last checkpoint, by key; `None` is a removed one.
    /// Looking them up for the checkpoint would hold the state's lock for too long.
    changed: HashMap<Vec<u8>, Option<Arc<[u8]>>, foldhash::fast::FixedState>,
}

/// The result of a publish with the RETAIN flag.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum RetainOutcome {
    /// The publish replaced or cleared the retained message of its topic.
    Done,
    /// It would exceed the limit on topics or on bytes.
    Full,
    /// It would exceed the ceiling of memory.
    MemoryFull,
}

#[derive(Debug)]
struct Entry {
    /// In Unix milliseconds, as in [`Publish::expires_ms`].
    expires_ms: Option<NonZeroU64>,
    /// The checksum of its row's key. A digest selects its rows by that, without reading the topics.
    checksum: u32,
    levels: LevelHashes,
    /// The value of its row: the position, and a copy of the record, so that it does not keep the
    /// log entry's buffer alive. Readers and checkpoints share it.
    row: Arc<[u8]>,
}

impl RetainedMessages {
    /// Applies a publish with the RETAIN flag. Replacing a retained message with one that is no larger always succeeds.
    pub(crate) fn publish(
        &mut self,
        position: Position,
        publish: &Publish,
        limits: &PartitionLimits,
        headroom: Headroom,
        version: Version,
    ) -> RetainOutcome {
        let topic = publish.message.topic.as_str();
        // [MQTT-3.3.1-6], [MQTT-3.3.1-7], [MQTT-3.3.1-10 v3.1.1], [MQTT-3.3.1-11 v3.1.1]: an empty payload removes the
        // retained message.
        if publish.message.payload.is_empty() {
            self.clear(topic);
            return RetainOutcome::Done;
        }
        let entry = Entry::new(position, publish);
        let outcome = self.check_limits(&entry, publish, limits, headroom, version);
        if outcome != RetainOutcome::Done {
            self.not_kept += 1;
            return outcome;
        }
        // [MQTT-3.3.1-5], [MQTT-3.3.1-5 v3.1.1], [MQTT-3.3.1-7 v3.1.1]
        self.store(&publish.message.topic, entry);
        RetainOutcome::Done
    }

    /// Whether the limits allow `entry`, which stores `publish`.
    fn check_limits(
        &self,
        entry: &Entry,
        publish: &Publish,
        limits: &PartitionLimits,
        headroom: Headroom,
        version: Version,
    ) -> RetainOutcome {
        let topic = publish.message.topic.as_str();
        let known = self.by_topic.get(topic);
        let is_replacement = known.is_some() && version >= Version::RETAINED_AT_LIMITS;
        let size = |it: &Entry| {
            if is_replacement {
                it.bare_bytes()
            } else {
                it.record().len() as u64
            }
        };
        let bytes = size(entry);
        let room_before = known.map_or(0, size);
        let mut bytes_max = limits.retained_bytes_max;
        if is_replacement && bytes <= room_before + SLIGHT_GROWTH_BYTES {
            bytes_max = bytes_max.saturating_add(bytes_max / SLIGHT_GROWTH_DIVISOR);
        }
        // A record of data format 1 has no owner. The bytes that the owner adds must not prevent its replacement.
        let of_owner = publish.user().map_or(0, |user| user.len() as u64 + 3);
        let grows_too_much = bytes > room_before + of_owner
            && !self
                .holdings
                .bytes(entry.user())
                .admits(bytes - room_before, bytes_max, version);
        let is_one_too_many = known.is_none()
            && !self
                .holdings
                .count(entry.user())
                .admits(1, limits.retained_max, version);
        let memory = |it: &Entry| it.memory(size(it), topic);
        if grows_too_much || is_one_too_many {
            RetainOutcome::Full
        } else if headroom.admits(memory(entry).saturating_sub(known.map_or(0, memory))) {
            RetainOutcome::Done
        } else {
            RetainOutcome::MemoryFull
        }
    }

    /// Whether a publish replaces a retained message with one that takes at least `bytes` less
    /// memory. It is always false before data format 9.
    pub(super) fn is_shrunk_by(&self, bytes: u64, publish: &Publish, version: Version) -> bool {
        if version < Version::RETAINED_AT_LIMITS || !publish.head().changes_retained() {
            return false;
        }
        let topic = publish.message.topic.as_str();
        let memory = |it: &Entry| it.memory(it.bare_bytes(), topic);
        self.by_topic.get(topic).is_some_and(|known| {
            memory(&Entry::new(Position::START, publish)) + bytes <= memory(known)
        })
    }

    /// Whether a topic has a retained message, which may have expired.
    pub fn contains(&self, topic: &TopicName) -> bool {
        self.by_topic.contains_key(topic.as_str())
    }

    /// Whether a write at `position` is older than the last one of its topic.
    pub(super) fn is_outdated(
        &self,
        position: Position,
        publish: &Publish,
        clearings: &Clearings,
        version: Version,
    ) -> bool {
        let late = publish.extensions.seen_index;
        let Some(late) = late.and_then(|_| LastWrite::of(position, publish, version)) else {
            return false;
        };
        let topic = &publish.message.topic;
        let last = match self.by_topic.get(topic.as_str()) {
            // Most writes are decided without decoding the retained message.
            Some(known) if !may_be_outdated_by(publish, known.position()) => None,
            Some(known) => known
                .read()
                .and_then(|it| LastWrite::of(it.position, &it.publish, version)),
            None => clearings.last_write(topic),
        };
        last.is_some_and(|last| last.outdates(late, publish))
    }

    /// Gives a retained QoS 0 message the id of its stored copy, which follows it in the log.
    pub(super) fn note_stored(&mut self, at: Position, copy: &Publish) {
        let topic = &copy.message.topic;
        let known = self.by_topic.get(topic.as_str()).and_then(Entry::read);
        let Some(mut known) = known.filter(|it| is_stored_as(&it.publish, copy)) else {
            return;
        };
        known.publish.extensions.stored_at = Some(at);
        self.store(topic, Entry::new(known.position, &known.publish));
    }

    /// Whether a publish removes a message that is retained now.
    pub(super) fn is_cleared_by(&self, publish: &Publish) -> bool {
        let message = &publish.message;
        publish.retain && message.payload.is_empty() && self.contains(&message.topic)
    }

    /// Whether the topic of a publish has a retained message from the same client.
    pub(super) fn is_from_client_of(&self, publish: &Publish) -> bool {
        let known = self.by_topic.get(publish.message.topic.as_str());
        known
            .and_then(Entry::read)
            .is_some_and(|it| it.publish.client == publish.client)
    }

    /// Removes the message of a topic if `owner` published it. Returns whether it did.
    pub(crate) fn erase(&mut self, topic: &str, owner: &str) -> bool {
        let is_owned = self.by_topic.get(topic).is_some_and(|it| it.is_of(owner));
        if is_owned {
            self.clear(topic);
        }
        is_owned
    }

    /// Removes the messages that an erasure names.
    pub(super) fn erase_all(&mut self, erasure: &Erasure) {
        let topics = match erasure {
            Erasure::Message(topic, position) => {
                let known = self.by_topic.get(topic.as_str());
                let is_that = known.is_some_and(|it| {
                    it.position() == *position
                        || it.stored_at() == Some(*position)
                        || Archived::of_record(it.record()).and_then(|it| it.edits())
                            == Some(*position)
                });
                Vec::from_iter(is_that.then(|| topic.clone()))
            }
            Erasure::Topic(topic) => vec![topic.clone()],
            Erasure::Sender(user) => {
                let own = self.by_topic.iter().filter(|(_, it)| it.is_of(user));
                let own = own.take(self.holdings.count(user.as_bytes()).own as usize);
                own.map(|(topic, _)| topic.clone()).collect()
            }
            Erasure::Expired { until_ms } => return self.expire(*until_ms),
            Erasure::Leftovers { .. } | Erasure::FormerMembers | Erasure::Copies(..) => Vec::new(),
        };
        for topic in topics {
            self.clear(topic.as_str());
        }
    }

    /// Removes the messages that pass a test.
    pub(crate) fn erase_if(&mut self, is_erased: impl Fn(&Archived<'_>, Position) -> bool) {
        let erased = self.by_topic.iter().filter(|(_, it)| {
            let mut positions = [it.position()].into_iter().chain(it.stored_at());
            Archived::of_record(it.record())
                .is_some_and(|parts| positions.any(|at| is_erased(&parts, at)))
        });
        for topic in Vec::from_iter(erased.map(|(topic, _)| topic.clone())) {
            self.clear(topic.as_str());
        }
    }

    /// Removes the messages that have expired by `now_ms`, the oldest first [MQTT-3.3.2-5].
    pub(crate) fn expire(&mut self, now_ms: u64) {
        for _ in 0..EXPIRED_AT_ONCE_MAX {
            let expired = self.by_expiry.first().filter(|(at, _)| *at <= now_ms);
            let Some((_, topic)) = expired.cloned() else {
                return;
            };
            self.clear(topic.as_str());
        }
    }

    /// The earliest expiry time of a retained message, in milliseconds since the Unix epoch. It may be in the past.
    pub fn next_expiry_ms(&self) -> Option<u64> {
        self.by_expiry.first().map(|(at, _)| *at)
    }

    /// The number of rows that have changed since the last checkpoint.
    pub(crate) fn changed_count(&self) -> usize {
        self.changed.len()
    }

    pub(crate) fn take_changed(&mut self) -> impl Iterator<Item = Row> + use<> {
        let changed = std::mem::take(&mut self.changed);
        changed.into_iter().map(|(key, row)| Row {
            key,
            value: row.map(|it| Bytes::from_owner(it).into()),
        })
    }

    fn store(&mut self, topic: &TopicName, entry: Entry) {
        let row = Arc::clone(&entry.row);
        self.changed.insert(key(topic.as_str()), Some(row));
        self.insert(topic, entry);
    }

    fn insert(&mut self, topic: &TopicName, mut entry: Entry) {
        let expires_ms = entry.expires_ms;
        self.topic_bytes += entry.topic_bytes(topic.as_str());
        if let Some(known) = self.by_topic.get_mut(topic.as_str()) {
            self.topic_bytes -= known.topic_bytes(topic.as_str());
            if known.record().len() != entry.record().len() || known.user() != entry.user() {
                self.holdings.add(entry.user(), entry.record().len());
                self.holdings.remove(known.user(), known.record().len());
            }
            entry.checksum = known.checksum;
            entry.levels = known.levels;
            if let Some(at) = std::mem::replace(known, entry).expires_ms {
                self.by_expiry.remove(&(at.get(), topic.clone()));
            }
        } else {
            self.holdings.add(entry.user(), entry.record().len());
            entry.checksum = crc32fast::hash(&key(topic.as_str()));
            entry.levels = LevelHashes::of(topic.as_str());
            self.by_topic.insert(topic.compact(), entry);
        }
        self.by_expiry
            .extend(expires_ms.map(|at| (at.get(), topic.compact())));
    }

    /// Removes the message of a topic, if it has one.
    pub(crate) fn clear(&mut self, topic: &str) {
        let Some((topic, gone)) = self.by_topic.remove_entry(topic) else {
            return;
        };
        self.changed.insert(key(topic.as_str()), None);
        self.holdings.remove(gone.user(), gone.record().len());
        self.topic_bytes -= gone.topic_bytes(topic.as_str());
        if let Some(at) = gone.expires_ms.map(NonZeroU64::get) {
            self.by_expiry.remove(&(at, topic));
        }
    }

    /// The total size of the records of all retained messages, in bytes.
    pub const fn bytes(&self) -> u64 {
        self.holdings.total_bytes()
    }

    pub(crate) fn memory(&self) -> u64 {
        COST.of(self.count() as u64, self.bytes()) + self.topic_bytes
    }

    pub(crate) fn weight(&self, user: &[u8]) -> Weight {
        COST.weight(&self.holdings, user)
    }

    pub(crate) const fn holdings(&self) -> &Holdings {
        &self.holdings
    }

    /// The number of messages that were not retained because a limit was reached, since this replica started.
    pub const fn not_kept(&self) -> u64 {
        self.not_kept
    }

    /// The number of retained messages.
    pub fn count(&self) -> usize {
        self.by_topic.len()
    }

    /// The number of retained messages that have expired by `now_ms`, but are still stored. They are
    /// few, except while a jump of the clocks is held.
    pub fn count_expired(&self, now_ms: u64) -> usize {
        let expiries = self.by_expiry.iter();
        expiries.take_while(|(at, _)| *at <= now_ms).count()
    }

    /// Lists up to `limit` retained messages that match `filter`, after the topic `after`, ordered
    /// by topic. With a wildcard, this may examine every topic: use [`scan`](Self::scan) under a lock.
    pub fn matching(
        &self,
        filter: &TopicFilter,
        after: Option<&TopicName>,
        limit: usize,
    ) -> Vec<Retained> {
        let found = self.scan(filter, after).filter_map(|(_, it)| it);
        found.take(limit).collect()
    }

    /// The topics after `after` that `filter` may match, in order, each with its message if it does.
    pub fn scan<'a>(
        &'a self,
        filter: &'a TopicFilter,
        after: Option<&'a TopicName>,
    ) -> impl Iterator<Item = (&'a TopicName, Option<Retained>)> {
        let pattern = LevelPattern::of(filter);
        candidates(&self.by_topic, filter, after).map(move |(topic, entry)| {
            // [MQTT-4.7.2-1]: `matches` excludes topics that begin with `$` if the filter begins with a wildcard.
            let is_match = pattern.admits(entry.levels) && filter.matches(topic);
            (topic, is_match.then(|| entry.read()).flatten())
        })
    }

    /// Returns true only if `filter` matches no retained message. It gives up after a few topics,
    /// so that a caller can test many filters under one lock.
    pub fn has_none(&self, filter: &TopicFilter) -> bool {
        if filter.is_exact() || self.by_topic.is_empty() {
            return !self.by_topic.contains_key(filter.filter());
        }
        let mut candidates = candidates(&self.by_topic, filter, None).enumerate();
        candidates.all(|(at, (topic, _))| at < TESTED_MAX && !filter.matches(topic))
    }

    /// Scans `limit` retained messages after the topic `after`. Returns the topics of those that `owner` published, and where to continue.
    /// Messages stored in data format 1 have no owner.
    pub fn owned(
        &self,
        owner: &str,
        after: Option<&TopicName>,
        limit: usize,
    ) -> (Vec<TopicName>, Option<TopicName>) {
        if self.holdings.count(owner.as_bytes()).own == 0 {
            return (Vec::new(), None);
        }
        let from = after.map_or(Bound::Unbounded, |after| Bound::Excluded(after.as_str()));
        let next = self.by_topic.range::<str, _>((from, Bound::Unbounded));
        let (mut topics, mut last) = (Vec::new(), None);
        for (number, (topic, entry)) in (1..=limit).zip(next) {
            if entry.is_of(owner) {
                topics.push(topic.clone());
            }
            last = (number == limit).then_some(topic);
        }
        (topics, last.cloned())
    }

    /// The keys of the rows for whose checksum `is_wanted` is true.
    pub(crate) fn keys(&self, is_wanted: impl Fn(u32) -> bool) -> impl Iterator<Item = Vec<u8>> {
        let wanted = self
            .by_topic
            .iter()
            .filter(move |(_, it)| is_wanted(it.checksum));
        wanted.map(|(topic, _)| key(topic.as_str()))
    }

    pub(crate) fn value(&self, key: &[u8]) -> Option<Bytes> {
        let entry = self.by_topic.get(std::str::from_utf8(key).ok()?)?;
        Some(entry.shared_row())
    }

    /// Uses the memory of `other` for the message of a topic, if both have the same one.
    pub(crate) fn share(&mut self, topic: &[u8], other: &Self) {
        if let Ok(topic) = std::str::from_utf8(topic)
            && let Some(theirs) = other.by_topic.get(topic)
            && let Some(own) = self.by_topic.get_mut(topic)
            && own.row == theirs.row
        {
            own.row = Arc::clone(&theirs.row);
        }
    }

    pub(crate) fn load(&mut self, value: Bytes) -> Result<(), DecodeError> {
        read_u64(&mut value.clone(), "position")?;
        let mut entry = Entry {
            expires_ms: None,
            checksum: 0,
            levels: LevelHashes::default(),
            row: value[..].into(),
        };
        let retained = entry
            .read()
            .ok_or(DecodeError::new("retained message", "not a publish"))?;
        entry.expires_ms = expiry_of(&retained.publish);
        self.insert(&retained.topic, entry);
        Ok(())
    }
}

fn expiry_of(publish: &Publish) -> Option<NonZeroU64> {
    NonZeroU64::new(publish.expires_ms()?.max(1))
}

impl Entry {
    fn new(position: Position, publish: &Publish) -> Self {
        let mut row = BytesMut::new();
        row.put_u64_le(position.0);
        let head = PublishHead {
            // The table of idempotency keys stores it.
            key: None,
            condition: None,
            is_exempt: false,
            extensions: Extensions {
                seen_index: None,
                ..publish.extensions
            },
            ..publish.head()
        };
        encode_publish(&head, &publish.message, &mut row);
        Self {
            expires_ms: expiry_of(publish),
            checksum: 0,
            levels: LevelHashes::default(),
            row: row[..].into(),
        }
    }

    /// The memory that it takes with a record of this size.
    const fn memory(&self, record_bytes: u64, topic: &str) -> u64 {
        COST.of(1, record_bytes) + self.topic_bytes(topic)
    }

    /// The size of its record without the fields that only some writes have. They must neither keep
    /// a message from replacing one of the same size, nor make room for a larger one.
    fn bare_bytes(&self) -> u64 {
        let record = self.record();
        (record.len() - optional_bytes(record).unwrap_or(0)) as u64
    }

    fn position(&self) -> Position {
        let position = self
            .row
            .first_chunk()
            .expect("a row begins with a position");
        Position(u64::from_le_bytes(*position))
    }

    fn stored_at(&self) -> Option<Position> {
        self.read()?.publish.extensions.stored_at
    }

    fn record(&self) -> &[u8] {
        &self.row[size_of::<u64>()..]
    }

    fn shared_row(&self) -> Bytes {
        Bytes::from_owner(Arc::clone(&self.row))
    }

    /// The memory of the copies of its topic. A message that expires is in a second index.
    const fn topic_bytes(&self, topic: &str) -> u64 {
        let bytes = topic.len() as u64;
        if self.expires_ms.is_some() {
            2 * bytes + 80
        } else {
            bytes
        }
    }

    fn is_of(&self, owner: &str) -> bool {
        !owner.is_empty() && self.user() == owner.as_bytes()
    }

    /// The publisher's user name; empty if it had none.
    fn user(&self) -> &[u8] {
        Archived::of_record(self.record()).map_or(&[], |it| it.sender)
    }

    fn read(&self) -> Option<Retained> {
        match Record::decode(&mut self.shared_row().slice_ref(self.record())) {
            Ok(Record::Publish(publish)) => Some(Retained {
                topic: publish.message.topic.clone(),
                position: self.position(),
                publish,
            }),
            _ => None,
        }
    }
}

/// Whether `copy` is the stored copy of a retained message.
fn is_stored_as(retained: &Publish, copy: &Publish) -> bool {
    retained.published_ms == copy.published_ms
        && retained.qos == copy.qos
        && retained.reach == Reach::RetainedOnly
        && retained.client == copy.client
        && retained.epoch == copy.epoch
        && retained.message == copy.message
}

fn key(topic: &str) -> Vec<u8> {
    [&[table::RETAINED], topic.as_bytes()].concat()
}
