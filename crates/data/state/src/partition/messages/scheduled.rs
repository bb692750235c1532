//! The scheduled messages of a partition's topics. The leader publishes each with a record that also removes it, so exactly once.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Bound::{Excluded, Unbounded};

use bytes::{BufMut, Bytes, BytesMut};

use crate::partition::limits::holdings::Holdings;
use crate::partition::limits::memory::{Headroom, MessageCost, Weight};
use crate::partition::limits::weights::Extras;
use crate::partition::{Changed, Rejection, table};
use crate::wire::{put_some, read, read_if, read_position, read_u64};
use crate::{
    Archived, CertificateChain, DecodeError, Erasure, Permit, Position, Publish, PublishHead,
    ScheduleLimits, ScheduleSize, Version, encode_publish,
};

/// All replicas must use the same value.
const COST: MessageCost = MessageCost { overhead: 176 };
/// No [`Permit`] has this value. In a row, it and the certificates may precede the permit.
const WITH_CERTIFICATES: u8 = 0x80;

/// A message that waits for its time.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Scheduled {
    /// In Unix milliseconds.
    pub due_ms: u64,
    /// Decides how the publisher's permission is checked again.
    pub permit: Permit,
    /// Its publish record, in an allocation of its own.
    pub record: Bytes,
    /// Empty unless its client had a certificate. Since data format 9.
    pub certificates: CertificateChain,
}

/// The scheduled messages of one partition, by position and by due time.
#[derive(Debug, Default)]
pub struct Schedule {
    /// By the position of the record that added them. The other fields are derived from this one.
    by_position: BTreeMap<Position, Scheduled>,
    by_time: BTreeSet<(u64, Position)>,
    /// Has each message under the checksum of its topic, and under that of its sender.
    by_name: BTreeSet<(u32, Position)>,
    holdings: Holdings,
}

impl Scheduled {
    /// Its topic and sender, without decoding it.
    pub fn parts(&self) -> Archived<'_> {
        Archived::of_record(&self.record).expect("only publish records are stored")
    }

    /// The message as it was scheduled.
    pub fn publish(&self) -> Publish {
        Publish::decode(&mut self.record.clone()).expect("only publish records are stored")
    }

    /// The checksums of its topic and of its sender, if it has one.
    fn checksums(&self) -> impl Iterator<Item = u32> {
        let parts = self.parts();
        let names = [parts.topic, parts.sender].into_iter();
        names.filter(|it| !it.is_empty()).map(crc32fast::hash)
    }

    /// The size that counts towards the limits.
    fn bytes(&self) -> usize {
        self.record.len() + size_of_val(&*self.certificates)
    }
}

impl Schedule {
    /// The scheduled messages that follow a due time and a position, in that order.
    pub fn after(&self, after: (u64, Position)) -> impl Iterator<Item = (Position, &Scheduled)> {
        self.by_time
            .range((Excluded(after), Unbounded))
            .map(|(_, at)| (*at, &self.by_position[at]))
    }

    /// The scheduled message that was added at a position, while it waits.
    pub fn get(&self, position: Position) -> Option<&Scheduled> {
        self.by_position.get(&position)
    }

    /// The amount of all scheduled messages.
    pub fn size(&self) -> ScheduleSize {
        ScheduleSize {
            messages: self.by_position.len() as u64,
            bytes: self.holdings.total_bytes(),
        }
    }

    /// The number of a user's scheduled messages.
    pub fn count_of(&self, user: &str) -> u64 {
        self.holdings.count(user.as_bytes()).own
    }

    pub(crate) fn memory(&self) -> u64 {
        let size = self.size();
        COST.of(size.messages, size.bytes)
    }

    pub(crate) fn extras(&self) -> Extras {
        Extras {
            scheduled: self.by_position.len() as u64,
            ..self.holdings.extras()
        }
    }

    pub(crate) fn weight(&self, user: &[u8]) -> Weight {
        COST.weight(&self.holdings, user)
    }

    pub(crate) const fn holdings(&self) -> &Holdings {
        &self.holdings
    }

    pub(crate) fn add(
        &mut self,
        at: Position,
        (due_ms, permit, limits, certificates): (u64, Permit, ScheduleLimits, CertificateChain),
        publish: &Publish,
        headroom: Headroom,
        version: Version,
        changed: &mut Changed,
    ) -> Result<(), Rejection> {
        // The marks of a retry belong to the scheduling, not to the later publication.
        let (head, mut record) = (
            PublishHead {
                dedup: None,
                key: None,
                original: None,
                ..publish.head()
            },
            BytesMut::new(),
        );
        encode_publish(&head, &publish.message, &mut record);
        let new = Scheduled {
            due_ms,
            permit,
            record: Bytes::copy_from_slice(&record),
            certificates,
        };
        let sender = new.parts().sender;
        let count = self.holdings.count(sender);
        let bytes = self.holdings.bytes(sender);
        let more = new.bytes() as u64;
        if !sender.is_empty()
            && (count.own >= limits.user.messages || bytes.own + more > limits.user.bytes)
        {
            return Err(Rejection::UserScheduleFull);
        }
        if !count.admits(1, limits.all.messages, version)
            || !bytes.admits(more, limits.all.bytes, version)
        {
            return Err(Rejection::ScheduleFull);
        }
        if !headroom.admits(COST.of(1, more)) {
            return Err(Rejection::MemoryFull);
        }
        self.insert(at, new);
        changed.insert(key(at));
        Ok(())
    }

    fn insert(&mut self, at: Position, new: Scheduled) {
        self.holdings.add(new.parts().sender, new.bytes());
        self.by_time.insert((new.due_ms, at));
        self.by_name.extend(new.checksums().map(|it| (it, at)));
        self.by_position.insert(at, new);
    }

    /// Returns whether the message was there.
    pub(crate) fn remove(&mut self, at: Position, changed: &mut Changed) -> bool {
        let Some(gone) = self.by_position.remove(&at) else {
            return false;
        };
        self.holdings.remove(gone.parts().sender, gone.bytes());
        self.by_time.remove(&(gone.due_ms, at));
        for checksum in gone.checksums() {
            self.by_name.remove(&(checksum, at));
        }
        changed.insert(key(at));
        true
    }

    /// Removes the messages that an erasure names.
    pub(crate) fn erase(&mut self, erasure: &Erasure, changed: &mut Changed) {
        let all = (Position::START, Position(u64::MAX));
        let (name, (first, last)) = match erasure {
            Erasure::Message(topic, at) => (topic.as_str(), (*at, *at)),
            Erasure::Topic(topic) => (topic.as_str(), all),
            Erasure::Sender(user) => (user.as_str(), all),
            // The expiry of a scheduled message counts from its publication.
            Erasure::Expired { .. }
            | Erasure::Leftovers { .. }
            | Erasure::FormerMembers
            | Erasure::Copies(..) => return,
        };
        let is_named = |it: Archived<'_>| match erasure {
            Erasure::Sender(_) => it.sender == name.as_bytes(),
            _ => it.topic == name.as_bytes(),
        };
        let checksum = crc32fast::hash(name.as_bytes());
        let named = self.by_name.range((checksum, first)..=(checksum, last));
        let named =
            named.filter(|(_, at)| !name.is_empty() && is_named(self.by_position[at].parts()));
        for at in Vec::from_iter(named.map(|(_, at)| *at)) {
            self.remove(at, changed);
        }
    }

    /// Removes the messages that pass a test.
    pub(crate) fn erase_if(
        &mut self,
        is_erased: impl Fn(&Archived<'_>, Position) -> bool,
        changed: &mut Changed,
    ) {
        let erased = self
            .by_position
            .iter()
            .filter(|(at, it)| is_erased(&it.parts(), **at));
        for at in Vec::from_iter(erased.map(|(at, _)| *at)) {
            self.remove(at, changed);
        }
    }

    /// Gives each message to the child that has its topic.
    pub(crate) fn split(&self, children: &mut crate::partition::restore::split::Children<'_>) {
        for (at, it) in &self.by_position {
            children
                .of(&String::from_utf8_lossy(it.parts().topic))
                .scheduled
                .insert(*at, it.clone());
        }
    }

    pub(crate) fn keys(&self) -> impl Iterator<Item = Vec<u8>> + '_ {
        self.by_position.keys().map(|at| key(*at))
    }

    pub(crate) fn value(&self, key: &[u8]) -> Option<Vec<u8>> {
        let it = self
            .by_position
            .get(&Position(u64::from_le_bytes(key.try_into().ok()?)))?;
        let mut value = it.due_ms.to_le_bytes().to_vec();
        let marked =
            (!it.certificates.is_empty()).then(|| (WITH_CERTIFICATES, it.certificates.clone()));
        put_some(&mut value, marked.as_ref());
        value.put_u8(it.permit as u8);
        value.put_slice(&it.record);
        Some(value)
    }

    pub(crate) fn load(&mut self, mut key: Bytes, mut value: Bytes) -> Result<(), DecodeError> {
        let due_ms = read_u64(&mut value, "due time")?;
        let is_marked = value.first() == Some(&WITH_CERTIFICATES);
        let marked: Option<(u8, CertificateChain)> =
            read_if(is_marked, &mut value, "certificates")?;
        let permit = read(&mut value, "permit")?;
        Publish::decode(&mut value.clone())?;
        self.insert(
            read_position(&mut key)?,
            Scheduled {
                due_ms,
                permit,
                record: value,
                certificates: marked.map(|(_, ids)| ids).unwrap_or_default(),
            },
        );
        Ok(())
    }
}

fn key(at: Position) -> Vec<u8> {
    let mut key = vec![table::SCHEDULED];
    key.put_u64_le(at.0);
    key
}
