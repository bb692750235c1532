//! The topics that messages wait under, each with a number.

use std::collections::BTreeMap;
use std::ops::{Bound, Range};

use magpie_codec::{TopicFilter, TopicName};
use magpie_state::Position;

use super::admission::{Amounts, MESSAGE_BYTES, topic_memory};
use super::matcher::Matcher;

/// The hash of a [`Sender`](magpie_state::partition::Sender).
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Hash)]
pub(super) struct Publisher(pub(super) u64);

/// Topics in order of their names, so that a filter's literal beginning leads to the few that it can match.
#[derive(Debug, Default)]
pub(super) struct Topics {
    by_name: BTreeMap<TopicName, u32>,
    /// The length of all names.
    name_bytes: usize,
    charged_bytes: u64,
    topics: Vec<Topic>,
    free: Vec<u32>,
}

/// A topic's messages among the kept ones, and among the young ones.
#[derive(Debug)]
struct Topic {
    /// `None`: the number is free.
    name: Option<TopicName>,
    kept: Chain,
    young: Chain,
    /// The publisher of most messages, by the majority vote of Boyer and Moore.
    publisher: Publisher,
    /// That publisher has sent at least this many.
    votes: u32,
}

/// The first and the last of a topic's messages; what is in between is linked.
#[derive(Debug, Clone, Copy, Default)]
pub(super) struct Chain {
    /// The first that is not gone, if `bytes` is not 0.
    pub(super) first: u32,
    pub(super) last: u32,
    /// Including those that are gone.
    pub(super) count: u32,
    /// The messages since the last one that was marked.
    pub(super) unmarked: u32,
    /// The length of all records that were ever added.
    pub(super) pushed_bytes: u64,
    /// Of the records of those that are not gone.
    pub(super) bytes: u64,
}

/// Which of a topic's two chains.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Age {
    Kept,
    Young,
}

impl Topics {
    /// How many topics there are.
    pub(super) fn len(&self) -> usize {
        self.by_name.len()
    }

    /// Numbers are below this.
    pub(super) fn end(&self) -> usize {
        self.topics.len()
    }

    pub(super) fn name(&self, topic: u32) -> Option<&TopicName> {
        self.topics[topic as usize].name.as_ref()
    }

    pub(super) fn find(&self, name: &TopicName) -> Option<u32> {
        self.by_name.get(name).copied()
    }

    /// The topics after this one, in the order of their names; `None` stands for all.
    pub(super) fn after(
        &self,
        name: Option<&TopicName>,
    ) -> impl Iterator<Item = (&TopicName, u32)> {
        let from = name.map_or(Bound::Unbounded, Bound::Excluded);
        let topics = self.by_name.range::<TopicName, _>((from, Bound::Unbounded));
        topics.map(|(name, number)| (name, *number))
    }

    pub(super) fn number(&mut self, name: &TopicName) -> u32 {
        if let Some(number) = self.by_name.get(name) {
            return *number;
        }
        // Names are slices of log entries.
        let name = name.compact();
        let topic = Topic {
            name: Some(name.clone()),
            kept: Chain::default(),
            young: Chain::default(),
            publisher: Publisher::default(),
            votes: 0,
        };
        let number = match self.free.pop() {
            Some(number) => {
                self.topics[number as usize] = topic;
                number
            }
            None => {
                self.topics.push(topic);
                u32::try_from(self.topics.len() - 1).expect("fewer topics than messages")
            }
        };
        self.name_bytes += name.as_str().len();
        self.charged_bytes += topic_memory(name.as_str().len());
        self.by_name.insert(name, number);
        number
    }

    pub(super) fn chain(&self, topic: u32, age: Age) -> Chain {
        let topic = &self.topics[topic as usize];
        match age {
            Age::Kept => topic.kept,
            Age::Young => topic.young,
        }
    }

    pub(super) fn chain_mut(&mut self, topic: u32, age: Age) -> &mut Chain {
        let topic = &mut self.topics[topic as usize];
        match age {
            Age::Kept => &mut topic.kept,
            Age::Young => &mut topic.young,
        }
    }

    /// Forgets the topic if it has no message any more.
    pub(super) fn release(&mut self, number: u32) {
        let topic = &mut self.topics[number as usize];
        if topic.kept.count > 0 || topic.young.count > 0 {
            return;
        }
        if let Some(name) = topic.name.take() {
            self.name_bytes -= name.as_str().len();
            self.charged_bytes -= topic_memory(name.as_str().len());
            self.by_name.remove(&name);
            self.free.push(number);
        }
    }

    /// Empties every topic's chain of that age; [`release`](Self::release) is the caller's.
    pub(super) fn clear(&mut self, age: Age) {
        for topic in 0..self.topics.len() as u32 {
            *self.chain_mut(topic, age) = Chain::default();
        }
    }

    /// The topics after `after` that `filter` may match, in the order of their names.
    pub(super) fn candidates<'a>(
        &'a self,
        filter: &'a TopicFilter,
        after: Option<&'a TopicName>,
    ) -> impl Iterator<Item = (&'a TopicName, u32)> {
        magpie_router::candidates(&self.by_name, filter, after).map(|(name, it)| (name, *it))
    }

    /// The topics that match, each with the lowest position of its filters, ascending. Returns `None`
    /// if that takes more than one topic for each filter, and `examined_max` further ones.
    pub(super) fn matching(
        &self,
        filters: &Matcher<'_>,
        examined_max: usize,
    ) -> Option<Vec<(u32, Position)>> {
        let mut found = Vec::new();
        let mut left = examined_max + filters.filters().len();
        for &(filter, since) in filters.filters() {
            for (name, number) in self.candidates(filter, None) {
                left = left.checked_sub(1)?;
                if filter.matches(name) {
                    found.push((number, since));
                }
            }
        }
        found.sort_unstable();
        found.dedup_by_key(|(number, _)| *number);
        Some(found)
    }

    pub(super) fn vote(&mut self, topic: u32, publisher: Publisher) {
        let topic = &mut self.topics[topic as usize];
        if topic.votes == 0 {
            topic.publisher = publisher;
        }
        if topic.publisher == publisher {
            topic.votes = topic.votes.saturating_add(1);
        } else {
            topic.votes -= 1;
        }
    }

    /// The memory of the topics that count against the ceiling. Free numbers do not, because they are used again.
    pub(super) const fn charged_bytes(&self) -> u64 {
        self.charged_bytes
    }

    /// Attributes each topic, and as many of its messages as there are votes, to its main publisher.
    /// Returns whether further topics follow these `numbers`.
    pub(super) fn add_amounts(&self, numbers: Range<usize>, amounts: &mut Amounts) -> bool {
        let topics = self.topics.iter().take(numbers.end).skip(numbers.start);
        for topic in topics.filter(|it| it.votes > 0) {
            let Some(name) = &topic.name else {
                continue;
            };
            let messages = topic.votes.min(topic.kept.count + topic.young.count);
            *amounts.entry(topic.publisher).or_default() +=
                u64::from(messages) * MESSAGE_BYTES + topic_memory(name.as_str().len());
        }
        numbers.end < self.topics.len()
    }

    /// Bytes that the topics take, about.
    pub(super) fn memory(&self) -> usize {
        let fixed = size_of::<Topic>() + size_of::<(TopicName, u32)>() * 3 / 2 + 64;
        self.topics.len() * fixed + self.name_bytes
    }
}
