//! An index from topic filters to the sessions that queue messages for them.

use std::collections::BTreeMap;

use magpie_codec::{TopicFilter, TopicName};
use magpie_router::{FilterMap, Subscribers};

use super::filter_summary::{FilterCounts, FilterSummary};
use crate::partition::limits::weights::Extras;

/// The memory of a filter, besides its text. All replicas must use the same value.
const FILTER_BYTES: u64 = 152;

#[derive(Debug, Default)]
pub(in super::super) struct Interest {
    counts: FilterCounts,
    by_filter: FilterMap<Subscribers<u32, ()>>,
    /// The filters that the index rejects, because they are too deep or it has too many wildcard patterns. They are matched one by one.
    /// A filter stays in its map for as long as it has subscribers.
    unindexed: BTreeMap<TopicFilter, Subscribers<u32, ()>>,
    /// The memory of the distinct filters. Replicas may differ in which of the two maps has one.
    memory: u64,
    /// The levels of those filters.
    pub(in super::super) extras: Extras,
}

impl Interest {
    pub(super) const fn memory(&self) -> u64 {
        self.memory
    }

    pub(super) const fn memory_of(filter: &str) -> u64 {
        FILTER_BYTES + filter.len() as u64
    }

    pub(super) fn summary(&self) -> FilterSummary {
        self.counts.summary()
    }

    fn contains(&self, filter: &TopicFilter) -> bool {
        self.by_filter.get(filter).is_some() || self.unindexed.contains_key(filter)
    }

    pub(in super::super) fn add(&mut self, filter: &TopicFilter, number: u32) {
        if !self.contains(filter) {
            self.counts.add(filter);
            self.memory += Self::memory_of(filter.as_str());
            self.extras += Extras::of_filter(filter.as_str());
        }
        if !self.unindexed.contains_key(filter)
            && let Ok((_, subscribers)) =
                self.by_filter.get_or_insert_with(filter, Subscribers::new)
        {
            subscribers.insert(number, ());
        } else {
            let subscribers = self.unindexed.entry(filter.compact()).or_default();
            subscribers.insert(number, ());
        }
    }

    pub(in super::super) fn remove(&mut self, filter: &TopicFilter, number: u32) {
        // A shared filter was never added, and the index would confuse it with the unshared one.
        if filter.is_shared() || !self.contains(filter) {
            return;
        }
        if let Some(subscribers) = self.by_filter.get_mut(filter) {
            subscribers.remove(number);
            if subscribers.is_empty() {
                self.by_filter.remove(filter);
            }
        } else if let Some(subscribers) = self.unindexed.get_mut(filter) {
            subscribers.remove(number);
            if subscribers.is_empty() {
                self.unindexed.remove(filter);
            }
        }
        if !self.contains(filter) {
            self.counts.remove(filter);
            self.memory -= Self::memory_of(filter.as_str());
            self.extras -= Extras::of_filter(filter.as_str());
        }
    }

    /// Calls `f` for each filter that matches `topic`, with each session that has the filter.
    pub(in super::super) fn for_each_match(&self, topic: &TopicName, mut f: impl FnMut(&str, u32)) {
        self.for_each_filter(topic, |filter, numbers| {
            numbers.iter().for_each(|(number, ())| f(filter, *number));
        });
    }

    /// Calls `f` once for each filter that matches `topic`, with its sessions. A change of the
    /// index never moves a session to a later place in that list.
    pub(super) fn for_each_filter(&self, topic: &TopicName, mut f: impl FnMut(&str, &[(u32, ())])) {
        self.by_filter.for_each_match(topic, |id, subscribers| {
            let filter = self.by_filter.filter(id).expect("it just matched");
            f(filter, subscribers.as_slice());
        });
        for (filter, subscribers) in &self.unindexed {
            if filter.matches(topic) {
                f(filter.as_str(), subscribers.as_slice());
            }
        }
    }
}
