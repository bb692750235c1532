//! The topics to which a partition has sent copies of its messages: push events with previews, and
//! dead letters. Since data format 9; see ADR 26.
//!
//! An erasure follows the copies through the outbox, which keeps their order. So a copy either
//! precedes the erasure in its own partition, or is checked here before it is sent.

use std::sync::Arc;

use bytes::Bytes;
use magpie_codec::{Message, TopicName};

use crate::partition::{Changed, Outbox, PartitionState, table};
use crate::record::is_push_topic;
use crate::wire::{Wire, layout, read_compact, read_whole};
use crate::{
    DecodeError, ErasedBy, Erasure, Position, Publish, Record, RecordedErasure, Source, SourceKey,
    Version, partition_of,
};

/// Beyond this, the topic with the oldest last copy is forgotten. A cluster has at most 16
/// sinks. All replicas must use the same value.
const TOPICS_MAX: usize = 64;

/// Ordered by their last copies.
#[derive(Debug, Clone, Default)]
pub(crate) struct CopyTopics(Vec<CopyTopic>);

#[derive(Debug, Clone)]
struct CopyTopic {
    topic: TopicName,
    /// No later message has a copy there.
    last: Position,
    /// Whether it has got a dead letter of a push event.
    has_push_events: bool,
}

layout! { struct CopyTopic { topic: read_compact, last, has_push_events } }

impl PartitionState {
    /// Puts a push event or a dead letter into the outbox, for the entry `index`. A source may have
    /// been erased since the leader composed it.
    pub(crate) fn send_copy(&mut self, index: u64, mut copy: Arc<Message>) {
        if self.version >= Version::COPY_ERASURES {
            let is_erased = self.has_erased_source(&copy);
            magpie_failpoint::case!("a copy commits after the erasure of its source", is_erased);
            if is_erased {
                let Some(remains) = ErasedBy::Source.remains(&copy) else {
                    return;
                };
                copy = Arc::new(remains);
            }
            self.copy_topics.add(index, &copy, &mut self.changed);
        }
        let record = Record::Publish(Publish::from_broker(copy));
        self.outbox.send(&record, &mut self.changed);
    }

    fn has_erased_source(&self, copy: &Message) -> bool {
        let is_own = |source: &Source<'_>| {
            let configured = self.configured();
            configured.is_some_and(|(id, count)| partition_of(source.topic, count) == id)
        };
        let erasures = self.erasures();
        Source::all_of(copy).filter(is_own).any(|it| {
            // The second test is for the dead letter of a push event.
            erasures.hides_source(it)
                || erasures.hides_copy(it.topic.as_bytes(), it.position, Source::all_of(copy))
        })
    }
}

impl CopyTopics {
    fn add(&mut self, index: u64, copy: &Message, changed: &mut Changed) {
        let Some(source) = Source::all_of(copy).next() else {
            return;
        };
        let known = self.0.iter().position(|it| it.topic == copy.topic);
        let known = known.map(|at| self.0.remove(at));
        if self.0.len() == TOPICS_MAX {
            self.0.remove(0);
        }
        self.0.push(CopyTopic {
            topic: copy.topic.compact(),
            last: Position::end_of(index),
            has_push_events: is_push_topic(source.topic)
                || known.is_some_and(|it| it.has_push_events),
        });
        changed.insert(vec![table::COPY_TOPICS]);
    }

    /// Sends an erasure to the topics that may have copies of its messages.
    pub(crate) fn forward(
        &self,
        erasure: &Erasure,
        at_ms: u64,
        outbox: &mut Outbox,
        changed: &mut Changed,
    ) {
        if self.0.is_empty() {
            return;
        }
        match erasure {
            // Dead letters have no copies, so an erasure is forwarded at most twice.
            Erasure::Copies(topic, key) if is_push_topic(topic.as_str()) => {
                self.send(|it| it.has_push_events, *key, at_ms, outbox, changed);
            }
            _ => {
                if let Some(it) = RecordedErasure::new(Position::START, erasure, at_ms, None) {
                    self.forward_recorded(&it.erasure, at_ms, outbox, changed);
                }
            }
        }
    }

    /// As [`forward`](Self::forward), for an erasure whose name is a digest.
    pub(super) fn forward_recorded(
        &self,
        erasure: &Erasure,
        at_ms: u64,
        outbox: &mut Outbox,
        changed: &mut Changed,
    ) {
        let first = match erasure {
            Erasure::Message(_, position) => *position,
            _ => Position::START,
        };
        if let Some(key) = SourceKey::of_recorded(erasure) {
            self.send(|it| first <= it.last, key, at_ms, outbox, changed);
        }
    }

    fn send(
        &self,
        is_target: impl Fn(&CopyTopic) -> bool,
        key: SourceKey,
        at_ms: u64,
        outbox: &mut Outbox,
        changed: &mut Changed,
    ) {
        let Some((_, partitions)) = outbox.configured() else {
            return;
        };
        for CopyTopic { topic, .. } in self.0.iter().filter(|it| is_target(it)) {
            let is_push = is_push_topic(topic.as_str());
            magpie_failpoint::case!("an erasure follows push events", is_push);
            magpie_failpoint::case!("an erasure follows dead letters", !is_push);
            let erasure = Erasure::Copies(topic.clone(), key);
            let target = partition_of(topic.as_str(), partitions);
            outbox.put_record(target, &Record::Erase { erasure, at_ms }, changed);
        }
    }

    pub(crate) fn key(&self) -> Option<Vec<u8>> {
        (!self.0.is_empty()).then(|| vec![table::COPY_TOPICS])
    }

    pub(crate) fn value(&self) -> Option<Vec<u8>> {
        (!self.0.is_empty()).then(|| self.0.to_row())
    }

    pub(crate) fn load(&mut self, value: Bytes) -> Result<(), DecodeError> {
        self.0 = read_whole(value, "topics with copies")?;
        Ok(())
    }
}
