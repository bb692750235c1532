//! An erasure, and a set of them by which readers filter messages.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use bytes::{BufMut, Bytes};
use magpie_codec::{Message, Text, TopicName};

use crate::wire::{Wire, layout, read, read_compact};
use crate::{Archived, DecodeError, ErasedBy, Position, RecordFate, Source, SourceKey};

/// The messages to erase. An erasure covers only those that precede it in the partition's log.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Erasure {
    /// The message at a position and its edits, if they have this topic.
    Message(TopicName, Position),
    /// All messages of a topic.
    Topic(TopicName),
    /// All messages that a user sent.
    Sender(Text),
    /// All messages that have expired. Readers hide those anyway, so it only removes them from the disks.
    Expired {
        /// The earlier reading of cluster time, in Unix milliseconds.
        until_ms: u64,
    },
    /// No message: it only clears the disks of the data that the partition has already deleted. That covers the copies which a message
    /// leaves outside its own partition, as a will or in an outbox.
    Leftovers {
        /// Whether the disk work for this and all earlier erasures begins at once.
        is_urgent: bool,
    },
    /// As leftovers that are not urgent, including the memberships that have ended. It follows the
    /// erasure of a topic, whose members are in all partitions.
    FormerMembers,
    /// The messages of a topic that repeat the text of a [source](Source) with this key. The
    /// partition of that source sends it. Since data format 9.
    Copies(TopicName, SourceKey),
}

/// Erasures of one partition, indexed by what they hide. Cheap to clone.
#[derive(Debug, Clone, Default)]
pub struct Erasures {
    /// An insert must copy an index that a reader holds. So new erasures collect in the second, and move to the first in batches.
    indexes: [Arc<Index>; 2],
    /// No message at or above this position is hidden.
    end: Position,
    /// The latest position and the latest time of an [`Erasure::Expired`].
    expired: Option<(Position, u64)>,
}

/// The size at which the second index is moved.
const RECENT_MAX: usize = 256;

/// The parts of a message that decide whether it is erased.
struct Candidate<'a> {
    topic: &'a [u8],
    /// Empty if it has none.
    sender: &'a [u8],
    edits: Option<Position>,
    expires_ms: Option<u64>,
}

#[derive(Debug, Clone, Default)]
struct Index {
    /// Each with its topic.
    messages: BTreeSet<(Position, Bytes)>,
    /// Each with the position of its latest erasure.
    topics: BTreeMap<Bytes, Position>,
    senders: BTreeMap<Bytes, Position>,
    /// The two parts of the erasures of copies, in the same form.
    copy_topics: BTreeMap<Bytes, Position>,
    sources: BTreeMap<SourceKey, Position>,
}

layout! {
    enum Erasure {
        1 => Message(topic: read_compact, position) since ERASURE,
        2 => Topic(topic: read_compact) since ERASURE,
        3 => Sender(user: read_compact) since ERASURE,
        4 => Leftovers { is_urgent } since ERASURE,
        5 => Expired { until_ms } since EXPIRY_ERASURE,
        6 => FormerMembers since MEMBERSHIP_FILES,
        7 => Copies(topic: read_compact, key) since COPY_ERASURES,
    }
}

impl Erasure {
    /// Appends its bytes to `out`.
    pub fn encode(&self, out: &mut impl BufMut) {
        self.put(out);
    }

    /// Takes one off the front of `buf`. Names are copied, so that a pending erasure does not keep a log entry in memory.
    ///
    /// # Errors
    /// Bytes that no version up to this one writes.
    pub fn decode(buf: &mut Bytes) -> Result<Self, DecodeError> {
        read(buf, "erasure")
    }

    /// Whether it hides messages that a request or a delete has named.
    pub const fn names_messages(&self) -> bool {
        !matches!(
            self,
            Self::Expired { .. } | Self::Leftovers { .. } | Self::FormerMembers | Self::Copies(..)
        )
    }

    /// Whether it stays pending until old history is rewritten too, from data format 6 on. A flush does, so that it waits for that.
    pub const fn is_deferrable(&self) -> bool {
        matches!(
            self,
            Self::Topic(_) | Self::Sender(_) | Self::Leftovers { is_urgent: true }
        )
    }

    /// Whether it also removes the memberships that have ended from the disks.
    pub const fn clears_memberships(&self) -> bool {
        self.is_deferrable() || matches!(self, Self::FormerMembers)
    }

    /// The approximate memory that it takes while it is pending, in bytes.
    pub fn bytes(&self) -> usize {
        let name = match self {
            Self::Message(topic, _) | Self::Topic(topic) | Self::Copies(topic, _) => {
                topic.as_str().len()
            }
            Self::Sender(user) => user.len(),
            Self::Expired { .. } | Self::Leftovers { .. } | Self::FormerMembers => 0,
        };
        256 + 2 * name
    }
}

impl Erasures {
    /// Adds the erasure that was committed at `at`.
    pub fn insert(&mut self, at: Position, erasure: &Erasure) {
        let [settled, recent] = &mut self.indexes;
        let recent = Arc::make_mut(recent);
        let copy = |name: &str| Bytes::copy_from_slice(name.as_bytes());
        match erasure {
            Erasure::Message(topic, position) if *position < at => {
                recent.messages.insert((*position, copy(topic.as_str())));
            }
            Erasure::Topic(topic) => raise(&mut recent.topics, [(copy(topic.as_str()), at)]),
            // An empty name stands for messages without a sender.
            Erasure::Sender(user) if !user.is_empty() => {
                raise(&mut recent.senders, [(copy(user), at)])
            }
            Erasure::Copies(topic, key) => {
                raise(&mut recent.copy_topics, [(copy(topic.as_str()), at)]);
                raise(&mut recent.sources, [(*key, at)]);
            }
            Erasure::Expired { until_ms } => {
                let (position, known_ms) = self.expired.unwrap_or_default();
                self.expired = Some((position.max(at), known_ms.max(*until_ms)));
            }
            _ => return,
        }
        let names = recent.topics.len() + recent.senders.len() + recent.sources.len();
        if recent.messages.len() + names >= RECENT_MAX {
            let settled = Arc::make_mut(settled);
            let recent = std::mem::take(recent);
            settled.messages.extend(recent.messages);
            raise(&mut settled.topics, recent.topics);
            raise(&mut settled.senders, recent.senders);
            raise(&mut settled.copy_topics, recent.copy_topics);
            raise(&mut settled.sources, recent.sources);
        }
        self.end = self.end.max(at);
    }

    /// Whether they hide no message.
    pub fn is_empty(&self) -> bool {
        self.end == Position::START
    }

    /// Why a message is erased; `None` if it is not.
    #[inline]
    #[must_use]
    pub fn reason(&self, message: &Archived<'_>, position: Position) -> Option<ErasedBy> {
        if position >= self.end {
            return None;
        }
        let candidate = Candidate {
            topic: message.topic,
            sender: message.sender,
            edits: message.edits(),
            expires_ms: message.expires_ms(),
        };
        self.look_up(&candidate, position).or_else(|| {
            let may_be_copy = self.has_copies_in(message.topic, position);
            let properties = may_be_copy.then(|| message.properties())??;
            let sources = Source::all_in(&properties, str::from_utf8(message.sender).ok()?);
            self.hides_copy(message.topic, position, sources)
                .then_some(ErasedBy::Source)
        })
    }

    /// Their effect on the bytes of one record.
    pub fn fate(&self, record: &Bytes, position: Position) -> RecordFate {
        if position >= self.end {
            return RecordFate::Intact;
        }
        RecordFate::of(record, |it| self.reason(it, position))
    }

    /// As [`reason`](Self::reason), for a decoded message. It does not consider the expiry.
    #[must_use]
    pub fn reason_of_message(&self, message: &Message, position: Position) -> Option<ErasedBy> {
        let candidate = Candidate {
            topic: message.topic.as_str().as_bytes(),
            sender: message.sender.as_deref().unwrap_or_default().as_bytes(),
            edits: message.edits().map(Position),
            expires_ms: None,
        };
        self.look_up(&candidate, position).or_else(|| {
            self.hides_copy(candidate.topic, position, Source::all_of(message))
                .then_some(ErasedBy::Source)
        })
    }

    /// Whether a message is erased by its position, its topic or its sender, which is empty if it has none.
    #[must_use]
    pub fn hides_original(&self, topic: &[u8], sender: &[u8], position: Position) -> bool {
        let candidate = Candidate {
            topic,
            sender,
            edits: None,
            expires_ms: None,
        };
        self.look_up(&candidate, position).is_some()
    }

    /// Whether the source of a copy is erased. These must be the erasures of its partition.
    #[must_use]
    pub fn hides_source(&self, source: Source<'_>) -> bool {
        let topic = source.topic.as_bytes();
        let sender = source.sender.as_bytes();
        self.hides_original(topic, sender, source.position)
    }

    /// Whether the erasure of one of its sources has followed a copy into this partition.
    pub(crate) fn hides_copy<'a>(
        &self,
        topic: &[u8],
        position: Position,
        sources: impl Iterator<Item = Source<'a>>,
    ) -> bool {
        self.has_copies_in(topic, position)
            && sources.flat_map(Source::keys).any(|key| {
                let mut erasures = self.indexes.iter().filter_map(|it| it.sources.get(&key));
                erasures.any(|at| *at > position)
            })
    }

    fn has_copies_in(&self, topic: &[u8], position: Position) -> bool {
        let indexes = self.indexes.iter();
        let mut erasures = indexes.filter_map(|it| it.copy_topics.get(topic));
        erasures.any(|at| *at > position)
    }

    /// Whether a whole topic was erased after a position.
    #[must_use]
    pub fn hides_topic(&self, topic: &[u8], position: Position) -> bool {
        let mut erasures = self.indexes.iter().filter_map(|it| it.topics.get(topic));
        erasures.any(|at| *at > position)
    }

    fn look_up(&self, message: &Candidate<'_>, position: Position) -> Option<ErasedBy> {
        if position >= self.end {
            return None;
        }
        let is_single = |position| {
            self.indexes.iter().any(|index| {
                let named = index.messages.range((position, Bytes::new())..);
                named
                    .take_while(|(at, _)| *at == position)
                    .any(|(_, of)| of == message.topic)
            })
        };
        let has_expired =
            |(at, until_ms)| at > position && message.expires_ms.is_some_and(|it| it <= until_ms);
        if self.expired.is_some_and(has_expired)
            || self.hides_topic(message.topic, position)
            || message.edits.is_some_and(is_single)
        {
            return Some(ErasedBy::Context);
        }
        if is_single(position) {
            return Some(ErasedBy::Id);
        }
        let indexes = self.indexes.iter();
        let at = indexes
            .filter_map(|it| it.senders.get(message.sender))
            .max()?;
        (*at > position).then_some(ErasedBy::Sender(*at))
    }

    /// The topics that are erased wholly or in part, ascending and each once.
    pub fn topics(&self) -> Vec<&[u8]> {
        let all = self.indexes.iter().flat_map(|it| {
            it.messages
                .iter()
                .map(|(_, topic)| topic)
                .chain(it.topics.keys())
                .chain(it.copy_topics.keys())
        });
        BTreeSet::from_iter(all.map(|topic| &topic[..]))
            .into_iter()
            .collect()
    }

    /// The topics that are erased wholly.
    pub fn whole_topics(&self) -> Vec<&[u8]> {
        let all = self.indexes.iter().flat_map(|it| it.topics.keys());
        all.map(|topic| &topic[..]).collect()
    }

    /// The topics in which single messages are erased, each with the position of the first.
    pub fn first_messages(&self) -> Vec<(&[u8], u64)> {
        let mut first = BTreeMap::new();
        for (Position(position), topic) in self.indexes.iter().flat_map(|it| &it.messages) {
            let known = first.entry(&topic[..]).or_insert(*position);
            *known = (*position).min(*known);
        }
        // The erasure of copies does not know their positions.
        let copies = self.indexes.iter().flat_map(|it| it.copy_topics.keys());
        first.extend(copies.map(|topic| (&topic[..], 0)));
        first.into_iter().collect()
    }

    /// The users whose messages are erased.
    pub fn senders(&self) -> Vec<&[u8]> {
        self.indexes
            .iter()
            .flat_map(|it| it.senders.keys())
            .map(|user| &user[..])
            .collect()
    }

    /// The messages that have expired by this time are erased.
    pub fn expired_ms(&self) -> Option<u64> {
        self.expired.map(|it| it.1)
    }
}

fn raise<K: Ord>(
    names: &mut BTreeMap<K, Position>,
    erased: impl IntoIterator<Item = (K, Position)>,
) {
    for (name, at) in erased {
        names
            .entry(name)
            .and_modify(|it| *it = at.max(*it))
            .or_insert(at);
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
