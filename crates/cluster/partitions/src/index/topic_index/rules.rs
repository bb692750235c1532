//! What limits by time and bytes are about: the oldest kept messages of some topics.

use magpie_codec::{TopicFilter, TopicName};
use magpie_state::Position;

use super::{Age, LOST_BYTES_MAX, LOST_MAX, TOPICS_EXAMINED_MAX, TopicIndex};

/// A topic that has kept messages.
pub(in crate::index) struct KeptTopic<'a> {
    pub(in crate::index) name: &'a TopicName,
    /// The length of their records.
    pub(in crate::index) bytes: u64,
    pub(in crate::index) oldest: Position,
}

impl TopicIndex {
    /// A message at this place, or close to it, was published then; in order.
    pub(in crate::index) fn note_time(&mut self, position: Position, published_ms: u64) {
        self.times.note(position, published_ms);
    }

    /// Messages up to here were published by then, milliseconds since 1970.
    pub(in crate::index) fn published_by(&self, ms: u64) -> Position {
        self.times.published_by(ms)
    }

    /// Returns false only if no kept message is at or below `upto`.
    pub(in crate::index) fn has_kept_up_to(&self, upto: Position) -> bool {
        self.kept.len() > 0 && self.kept.position(self.kept.first()) <= upto
    }

    /// Visits some of the matching topics after `after`, in the order of their names. Returns the
    /// topic after which to continue, or `None` at the end.
    pub(in crate::index) fn visit_kept(
        &self,
        filter: Option<&TopicFilter>,
        after: Option<&TopicName>,
        mut visit: impl FnMut(KeptTopic<'_>),
    ) -> Option<TopicName> {
        let candidates: &mut dyn Iterator<Item = _> = match filter {
            Some(filter) => &mut self.topics.candidates(filter, after),
            None => &mut self.topics.after(after),
        };
        for (examined, (name, topic)) in (1..).zip(candidates) {
            let chain = self.topics.chain(topic, Age::Kept);
            if chain.bytes > 0 && filter.is_none_or(|it| it.matches(name)) {
                visit(KeptTopic {
                    name,
                    bytes: chain.bytes,
                    oldest: self.kept.position(chain.first),
                });
            }
            if examined == TOPICS_EXAMINED_MAX.get() {
                return Some(name.clone());
            }
        }
        None
    }

    /// A limit: these kept messages go (ascending).
    pub(in crate::index) fn lose_at(&mut self, positions: &[Position]) {
        for position in positions {
            let Some((_, message)) = self.kept.at(*position) else {
                continue;
            };
            let name = self.topics.name(message.topic).cloned();
            let at = self.lost.partition_point(|(lost, _)| *lost < *position);
            if let Some(name) = name {
                self.lost_bytes += name.as_str().len();
                self.lost.insert(at, (*position, name));
            }
            while self.lost.len() > LOST_MAX || self.lost_bytes > LOST_BYTES_MAX {
                let forgotten = self.lost.pop_front();
                self.lost_bytes -= forgotten.map_or(0, |(_, name)| name.as_str().len());
            }
        }
        self.forget(positions);
    }
}
