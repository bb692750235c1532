//! What limits by time and bytes are about: the oldest kept messages of some topics.

use std::cmp::Reverse;

use magpie_codec::{TopicFilter, TopicName};
use magpie_state::Position;

use super::{Age, LOST_MAX, TopicIndex, Waiting};

impl TopicIndex {
    /// A message at this place, or close to it, was published then; in order.
    pub(in crate::index) fn note_time(&mut self, position: Position, published_ms: u64) {
        self.times.note(position, published_ms);
    }

    /// Messages up to here were published by then, milliseconds since 1970.
    pub(in crate::index) fn published_by(&self, ms: u64) -> Position {
        self.times.published_by(ms)
    }

    /// Bytes of the kept messages that a filter matches; without one, of all.
    pub(in crate::index) fn kept_bytes_of(&self, filter: Option<&TopicFilter>) -> u64 {
        let Some(filter) = filter else {
            return self.kept_bytes;
        };
        let topics = self
            .topics
            .matching(std::slice::from_ref(filter), usize::MAX);
        let topics = topics.unwrap_or_default().into_iter();
        topics
            .map(|topic| self.topics.chain(topic, Age::Kept).bytes)
            .sum()
    }

    /// The `count_max` matching topics with the most kept bytes, in no order.
    pub(in crate::index) fn heaviest_topics(
        &self,
        filter: Option<&TopicFilter>,
        count_max: usize,
    ) -> Vec<TopicName> {
        let bytes = |topic: &u32| self.topics.chain(*topic, Age::Kept).bytes;
        let mut topics = self.topics_of(filter);
        topics.retain(|it| bytes(it) > 0);
        if topics.len() > count_max {
            topics.select_nth_unstable_by_key(count_max, |it| Reverse(bytes(it)));
            topics.truncate(count_max);
        }
        let names = topics.into_iter().filter_map(|it| self.topics.name(it));
        names.cloned().collect()
    }

    fn topics_of(&self, filter: Option<&TopicFilter>) -> Vec<u32> {
        match filter.map(std::slice::from_ref) {
            Some(filter) => self.topics.matching(filter, usize::MAX).unwrap_or_default(),
            None => (0..self.topics.end() as u32).collect(),
        }
    }

    /// The oldest kept messages up to `upto` that a filter matches.
    pub(in crate::index) fn oldest_kept_of(
        &self,
        filter: Option<&TopicFilter>,
        upto: Position,
        count_max: usize,
        topics_max: usize,
    ) -> Waiting {
        if self.kept.len() == 0 || self.kept.position(self.kept.first()) > upto {
            return Waiting::default();
        }
        let topics = self.topics_of(filter);
        let oldest = |topic| {
            let chain = self.topics.chain(topic, Age::Kept);
            let position = (chain.bytes > 0).then(|| self.kept.position(chain.first))?;
            (position <= upto).then_some((position, topic))
        };
        let mut topics: Vec<_> = topics.into_iter().filter_map(oldest).collect();
        topics.sort_unstable();
        let chains = topics
            .into_iter()
            .take(topics_max)
            .map(|(_, it)| (it, upto));
        let messages = self.merged(Age::Kept, chains, Position::START);
        self.waiting(messages.take(count_max))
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
                self.lost.insert(at, (*position, name));
            }
            while self.lost.len() > LOST_MAX {
                self.lost.pop_front();
            }
        }
        self.forget(positions);
    }
}
