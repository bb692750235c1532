//! Reads the messages of a few topics through their chains, at a cost that does not depend on the other topics or on earlier messages.

use std::cmp::Reverse;
use std::collections::BinaryHeap;

use magpie_codec::TopicName;
use magpie_state::Position;

use super::{Age, Placed, TopicIndex, Waiting, WaitingMessage};
use crate::index::Span;

/// Following a chain costs this many times as much per message as a scan of the columns.
const CHAIN_COST: u64 = 8;
/// A listing passes at most this many times as many topics as it may return.
const PASSED_FACTOR: usize = 8;

/// Some of the topics that have kept messages, in the order of their names.
#[derive(Debug, Default)]
pub struct KeptTopics {
    /// May be empty although the listing continues.
    pub topics: Vec<TopicName>,
    /// None of their kept messages is above this position.
    pub newest: Position,
    /// The name after which the listing continues; `None` at the end.
    pub next: Option<TopicName>,
}

impl TopicIndex {
    /// Lists at most `count_max` topics with kept messages, after the topic `after`.
    pub(in crate::index) fn kept_topics(
        &self,
        after: Option<&TopicName>,
        count_max: usize,
    ) -> KeptTopics {
        let mut listed = KeptTopics::default();
        for (passed, (name, topic)) in (1..).zip(self.topics.after(after)) {
            let chain = self.topics.chain(topic, Age::Kept);
            if chain.bytes > 0 {
                listed.topics.push(name.clone());
                listed.newest = listed.newest.max(self.kept.position(chain.last));
            }
            if listed.topics.len() >= count_max || passed >= count_max * PASSED_FACTOR {
                listed.next = Some(name.clone());
                break;
            }
        }
        listed
    }

    /// The oldest `count_max` kept messages above `after` of these topics, each up to the topic's own position.
    pub(in crate::index) fn kept_up_to(
        &self,
        topics: &[(&TopicName, Position)],
        after: Position,
        count_max: usize,
    ) -> Vec<Position> {
        let chains = topics
            .iter()
            .filter_map(|(name, upto)| Some((self.topics.find(name)?, *upto)));
        let messages = self.merged(Age::Kept, chains, after).take(count_max);
        messages.map(|message| message.position).collect()
    }

    /// The messages above `after` of these spans, in log order.
    pub(in crate::index) fn kept_in(
        &self,
        spans: &[Span],
        after: Position,
    ) -> impl Iterator<Item = Placed> {
        let heads = spans.iter().filter_map(move |span| {
            let topic = self.topics.find(&span.topic)?;
            Some((
                self.head(topic, Age::Kept, span.after.max(after))?,
                span.upto,
            ))
        });
        self.merged_from(Age::Kept, heads)
    }

    /// No message of this age is above the returned position.
    pub(in crate::index) fn newest(&self, age: Age) -> Position {
        let columns = self.columns(age);
        if columns.len() == 0 {
            return Position::START;
        }
        columns.position(columns.next().wrapping_sub(1))
    }

    /// The bytes of a span, if it has all kept messages of its topic.
    pub(in crate::index) fn bytes_if_whole(&self, span: &Span) -> Option<u64> {
        let chain = self.topics.chain(self.topics.find(&span.topic)?, Age::Kept);
        let is_whole = chain.bytes > 0
            && span.after < self.kept.position(chain.first)
            && self.kept.position(chain.last) <= span.upto;
        is_whole.then_some(chain.bytes)
    }

    /// Whether these topics' chains are quicker to follow than `places` messages are to scan.
    pub(super) fn are_chains_shorter(
        &self,
        topics: &[(u32, Position)],
        age: Age,
        places: u32,
    ) -> bool {
        let counts = topics
            .iter()
            .map(|it| u64::from(self.topics.chain(it.0, age).count));
        counts.sum::<u64>() * CHAIN_COST < u64::from(places)
    }

    /// The messages above `after` of some topics, each up to the topic's own position, in log order.
    pub(super) fn merged(
        &self,
        age: Age,
        chains: impl Iterator<Item = (u32, Position)>,
        after: Position,
    ) -> impl Iterator<Item = Placed> {
        let heads =
            chains.filter_map(move |(topic, upto)| Some((self.head(topic, age, after)?, upto)));
        self.merged_from(age, heads)
    }

    /// Merges chains, each from the number of a place up to a position.
    fn merged_from(
        &self,
        age: Age,
        heads: impl Iterator<Item = (u32, Position)>,
    ) -> impl Iterator<Item = Placed> {
        let columns = self.columns(age);
        let within = move |number: u32, upto: Position| {
            let position = columns.position(number);
            (position <= upto).then_some(Reverse((position, number, upto)))
        };
        let heads = heads.filter_map(|(number, upto)| within(number, upto));
        let mut heads: BinaryHeap<_> = heads.collect();
        let places = std::iter::from_fn(move || {
            let Reverse((_, number, upto)) = heads.pop()?;
            heads.extend(columns.after(number).and_then(|next| within(next, upto)));
            Some(number)
        });
        places.filter_map(|number| columns.message(number))
    }

    /// An upper bound on the bytes of a topic's messages above `after`. It is off by the messages between two waypoints, and by those that
    /// are gone.
    pub(super) fn bytes_above(&self, topic: u32, age: Age, after: Position) -> u64 {
        let (chain, columns) = (self.topics.chain(topic, age), self.columns(age));
        if chain.bytes == 0 || columns.position(chain.last) <= after {
            return 0;
        }
        let before = columns
            .waypoint(topic, after)
            .map_or(0, |waypoint| waypoint.pushed_bytes);
        chain.bytes.min(chain.pushed_bytes - before)
    }

    /// Describes these messages, with a table of their topics.
    pub(super) fn waiting(&self, messages: impl Iterator<Item = Placed>) -> Waiting {
        let mut waiting = Waiting::default();
        let mut numbers = hashbrown::HashMap::with_hasher(foldhash::fast::FixedState::default());
        for message in messages {
            let topic = *numbers.entry(message.topic).or_insert_with(|| {
                waiting
                    .topics
                    .extend(self.topics.name(message.topic).cloned());
                waiting.topics.len() as u32 - 1
            });
            waiting.messages.push(WaitingMessage {
                position: message.position,
                topic,
                bytes: message.bytes,
            });
        }
        waiting
    }

    /// The number of the first place above `after` in a topic's chain.
    fn head(&self, topic: u32, age: Age, after: Position) -> Option<u32> {
        let (chain, columns) = (self.topics.chain(topic, age), self.columns(age));
        if chain.bytes == 0 || columns.position(chain.last) <= after {
            return None;
        }
        if columns.position(chain.first) > after {
            return Some(chain.first);
        }
        let start = columns
            .waypoint(topic, after)
            .map_or(chain.first, |waypoint| waypoint.number);
        let mut places = std::iter::successors(Some(start), |number| columns.after(*number));
        places.find(|number| columns.position(*number) > after)
    }
}
