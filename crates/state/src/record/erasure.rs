//! An erasure, and a set of them by which readers filter messages. Since data format 4.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use bytes::{BufMut, Bytes};
use magpie_codec::{Message, Text, TopicName};

use super::read_position;
use crate::wire::{put_text, read_bool, read_text, read_topic, read_u8};
use crate::{Archived, DecodeError, Position};

/// The messages to erase. An erasure covers only those that precede it in the partition's log.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Erasure {
    /// The message at a position, if it has this topic.
    Message(TopicName, Position),
    /// All messages of a topic.
    Topic(TopicName),
    /// All messages that a user sent.
    Sender(Text),
    /// No message: it only clears the disks of the data that the partition has already deleted. That covers the copies which a message
    /// leaves outside its own partition, as a will or in an outbox.
    Leftovers {
        /// Whether the disk work for this and all earlier erasures begins at once.
        is_urgent: bool,
    },
}

/// Erasures of one partition, indexed by what they hide. Cheap to clone.
#[derive(Debug, Clone, Default)]
pub struct Erasures(Arc<Index>);

#[derive(Debug, Clone, Default)]
struct Index {
    /// Each with its topic.
    messages: BTreeSet<(Position, Bytes)>,
    /// Each with the position of its latest erasure.
    topics: BTreeMap<Bytes, Position>,
    senders: BTreeMap<Bytes, Position>,
    /// No message at or above this position is hidden.
    end: Position,
}

const MESSAGE: u8 = 1;
const TOPIC: u8 = 2;
const SENDER: u8 = 3;
const LEFTOVERS: u8 = 4;

impl Erasure {
    /// Appends its bytes to `out`.
    pub fn encode(&self, out: &mut impl BufMut) {
        match self {
            Self::Message(topic, position) => {
                out.put_u8(MESSAGE);
                put_text(out, topic.as_str());
                out.put_u64_le(position.0);
            }
            Self::Topic(topic) => {
                out.put_u8(TOPIC);
                put_text(out, topic.as_str());
            }
            Self::Sender(user) => {
                out.put_u8(SENDER);
                put_text(out, user);
            }
            Self::Leftovers { is_urgent } => out.put_slice(&[LEFTOVERS, u8::from(*is_urgent)]),
        }
    }

    /// Takes one off the front of `buf`. Names are copied, so that a pending erasure does not keep a log entry in memory.
    ///
    /// # Errors
    /// Bytes that no version up to this one writes.
    pub fn decode(buf: &mut Bytes) -> Result<Self, DecodeError> {
        let topic = |buf: &mut Bytes| read_topic(buf, "erased topic").map(|it| it.compact());
        Ok(match read_u8(buf, "erasure")? {
            MESSAGE => Self::Message(topic(buf)?, read_position(buf)?),
            TOPIC => Self::Topic(topic(buf)?),
            SENDER => Self::Sender(read_text(buf, "erased sender")?.compact()),
            LEFTOVERS => Self::Leftovers {
                is_urgent: read_bool(buf, "erasure")?,
            },
            _ => return Err(DecodeError::new("erasure", "unknown")),
        })
    }

    /// Whether it can hide a message.
    #[must_use]
    pub const fn names_messages(&self) -> bool {
        !matches!(self, Self::Leftovers { .. })
    }

    /// The approximate memory that it takes while it is pending, in bytes.
    #[must_use]
    pub fn bytes(&self) -> usize {
        let name = match self {
            Self::Message(topic, _) | Self::Topic(topic) => topic.as_str().len(),
            Self::Sender(user) => user.len(),
            Self::Leftovers { .. } => 0,
        };
        256 + 2 * name
    }
}

impl Erasures {
    /// Adds the erasure that was committed at `at`.
    pub fn insert(&mut self, at: Position, erasure: &Erasure) {
        let raise = |names: &mut BTreeMap<Bytes, Position>, name: &str| {
            let latest = names.entry(Bytes::copy_from_slice(name.as_bytes()));
            latest.and_modify(|it| *it = at.max(*it)).or_insert(at);
        };
        let index = Arc::make_mut(&mut self.0);
        match erasure {
            Erasure::Message(topic, position) if *position < at => {
                let topic = Bytes::copy_from_slice(topic.as_str().as_bytes());
                index.messages.insert((*position, topic));
            }
            Erasure::Topic(topic) => raise(&mut index.topics, topic.as_str()),
            // An empty name stands for messages without a sender.
            Erasure::Sender(user) if !user.is_empty() => raise(&mut index.senders, user),
            _ => return,
        }
        index.end = index.end.max(at);
    }

    /// Whether they hide no message.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.0.end == Position::START
    }

    /// Whether a message is erased. `sender` is empty if it has none.
    #[must_use]
    pub fn hides(&self, topic: &[u8], sender: &[u8], position: Position) -> bool {
        let index = &*self.0;
        if position >= index.end {
            return false;
        }
        let is_later = |at: &Position| *at > position;
        let single = index.messages.range((position, Bytes::new())..);
        index.topics.get(topic).is_some_and(is_later)
            || index.senders.get(sender).is_some_and(is_later)
            || (single.take_while(|(at, _)| *at == position)).any(|(_, of)| of == topic)
    }

    /// As [`hides`](Self::hides), for the bytes of one record.
    #[must_use]
    pub fn hides_record(&self, record: &[u8], position: Position) -> bool {
        position < self.0.end
            && Archived::of_record(record)
                .is_some_and(|it| self.hides(it.topic, it.sender, position))
    }

    /// As [`hides`](Self::hides), for a decoded message.
    #[must_use]
    pub fn hides_message(&self, message: &Message, position: Position) -> bool {
        let sender = message.sender.as_deref().unwrap_or_default();
        self.hides(
            message.topic.as_str().as_bytes(),
            sender.as_bytes(),
            position,
        )
    }

    /// The topics that are erased wholly or in part, each once.
    #[must_use]
    pub fn topics(&self) -> Vec<&[u8]> {
        let of_messages = self.0.messages.iter().map(|(_, topic)| topic);
        let all: BTreeSet<_> = of_messages.chain(self.0.topics.keys()).collect();
        all.into_iter().map(|topic| &topic[..]).collect()
    }

    /// The users whose messages are erased.
    #[must_use]
    pub fn senders(&self) -> Vec<&[u8]> {
        self.0.senders.keys().map(|user| &user[..]).collect()
    }
}

impl<'a> FromIterator<(Position, &'a Erasure)> for Erasures {
    fn from_iter<I: IntoIterator<Item = (Position, &'a Erasure)>>(all: I) -> Self {
        let mut erasures = Self::default();
        for (at, erasure) in all {
            erasures.insert(at, erasure);
        }
        erasures
    }
}
