//! A small description of the filters for which a partition's sessions queue messages.
//!
//! Other partitions use it to leave topics out of their queries. It matches every topic that one of
//! the filters matches, and may match more. It is not replicated: it depends on the order in which
//! the filters came and went.

use std::collections::BTreeMap;

use magpie_codec::{TopicFilter, TopicName};
use smallvec::SmallVec;

use super::Sessions;

/// A deeper filter is described as its first levels, followed by `#`.
const LEVELS_MAX: usize = 8;
/// A level with more different names matches any name.
const NAMES_MAX: usize = 8;

/// Matches the topics that match any of its shapes. The default matches none.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct FilterSummary(pub Vec<FilterShape>);

/// Describes the filters that have the same number of levels, and end alike.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct FilterShape {
    /// For each level, the CRC-32 of each name that it matches. An empty list matches any name.
    pub levels: Vec<Vec<u32>>,
    /// Whether `#` follows these levels.
    pub is_open: bool,
}

/// A topic, prepared for matching against many summaries.
#[derive(Debug)]
pub struct HashedTopic(SmallVec<[u32; LEVELS_MAX + 1]>);

/// Counts the filters, so that the summary follows their additions and removals.
#[derive(Debug, Default)]
pub(super) struct FilterCounts {
    /// By the number of levels, and whether `#` follows them.
    shapes: BTreeMap<(usize, bool), ShapeCounts>,
}

#[derive(Debug)]
struct ShapeCounts {
    filters: usize,
    /// For each level, some of its names. No count exceeds the number of filters with that name, so
    /// the list is complete if its counts add up to `filters`.
    levels: Vec<Vec<(u32, usize)>>,
}

impl FilterSummary {
    /// Describes the filters for which these sessions queue messages.
    pub fn of(sessions: &Sessions) -> Self {
        sessions.interest.summary()
    }

    /// The summary that matches every topic.
    pub fn everything() -> Self {
        Self(vec![FilterShape {
            levels: Vec::new(),
            is_open: true,
        }])
    }

    /// False only if none of the filters matches the topic.
    #[must_use]
    pub fn may_match(&self, HashedTopic(names): &HashedTopic) -> bool {
        self.0.iter().any(|FilterShape { levels, is_open }| {
            let mut pairs = levels.iter().zip(names);
            (names.len() == levels.len() || *is_open && names.len() > levels.len())
                && pairs.all(|(level, name)| level.is_empty() || level.contains(name))
        })
    }
}

impl HashedTopic {
    /// Hashes the levels that a summary can describe, and one more to tell that there are more.
    pub fn new(topic: &TopicName) -> Self {
        Self(topic.levels().take(LEVELS_MAX + 1).map(hash).collect())
    }
}

impl FilterCounts {
    pub(super) fn add(&mut self, filter: &TopicFilter) {
        let (names, is_open) = names_of(filter);
        let shape = self.shapes.entry((names.len(), is_open));
        let shape = shape.or_insert_with(|| ShapeCounts {
            filters: 0,
            levels: vec![Vec::new(); names.len()],
        });
        shape.filters += 1;
        for (level, name) in shape.levels.iter_mut().zip(names) {
            let Some(name) = name else {
                continue;
            };
            if let Some((_, count)) = level.iter_mut().find(|(known, _)| *known == name) {
                *count += 1;
            } else if level.len() < NAMES_MAX {
                level.push((name, 1));
            }
        }
    }

    /// The filter must have been added.
    pub(super) fn remove(&mut self, filter: &TopicFilter) {
        let (names, is_open) = names_of(filter);
        let key = (names.len(), is_open);
        let shape = self.shapes.get_mut(&key).expect("the filter was added");
        shape.filters -= 1;
        for (level, name) in shape.levels.iter_mut().zip(names) {
            level.retain_mut(|(known, count)| {
                *count -= usize::from(Some(*known) == name);
                *count > 0
            });
        }
        if shape.filters == 0 {
            self.shapes.remove(&key);
        }
    }

    pub(super) fn summary(&self) -> FilterSummary {
        let shapes = self.shapes.iter().map(|((_, is_open), shape)| {
            let levels = shape.levels.iter().map(|level| {
                let listed: usize = level.iter().map(|(_, count)| count).sum();
                let names = level.iter().filter(|_| listed == shape.filters);
                names.map(|(name, _)| *name).collect()
            });
            FilterShape {
                levels: levels.collect(),
                is_open: *is_open,
            }
        });
        FilterSummary(shapes.collect())
    }
}

/// The described levels, with `None` for `+`, and whether the filter continues after them.
fn names_of(filter: &TopicFilter) -> (SmallVec<[Option<u32>; LEVELS_MAX]>, bool) {
    let mut names = SmallVec::new();
    for level in filter.levels() {
        if level == "#" || names.len() == LEVELS_MAX {
            return (names, true);
        }
        names.push((level != "+").then(|| hash(level)));
    }
    (names, false)
}

/// Nodes of different releases compare these hashes.
fn hash(name: &str) -> u32 {
    crc32fast::hash(name.as_bytes())
}

#[cfg(test)]
mod tests {
    #![expect(clippy::unwrap_used, reason = "tests")]

    use proptest::prelude::*;
    use proptest::sample::{Index, select};

    use super::*;

    /// There are more names than a level can list.
    const NAMES: &[&str] = &[
        "", "$a", "b", "c", "d", "e", "f", "g", "h", "i", "j", "k", "l", "+",
    ];

    fn may_match(counts: &FilterCounts, topic: &str) -> bool {
        let topic = TopicName::try_from(topic).unwrap();
        counts.summary().may_match(&HashedTopic::new(&topic))
    }

    /// Most filters have the same depth, so that their levels overflow.
    fn filters() -> impl Strategy<Value = TopicFilter> {
        let depth = prop_oneof![4 => Just(2), 1 => 0..LEVELS_MAX + 3];
        let levels = depth.prop_flat_map(|it| prop::collection::vec(select(NAMES), it));
        (levels, prop::bool::weighted(0.2)).prop_filter_map("empty", |(mut levels, is_open)| {
            levels.extend(is_open.then_some("#"));
            TopicFilter::try_from(levels.join("/")).ok()
        })
    }

    /// Topics that the filter matches, with each length that `#` allows.
    fn topics_of(filter: &TopicFilter) -> Vec<TopicName> {
        let text = filter.as_str().replace('+', "other");
        let ends = ["", "/x", "/1/2/3/4/5/6/7/8/9"];
        let topics = ends.map(|end| text.replace("/#", end).replace('#', end));
        let topics = topics.into_iter().flat_map(TopicName::try_from);
        topics.filter(|it| filter.matches(it)).collect()
    }

    proptest! {
        #[test]
        fn it_never_withholds_a_topic_that_a_filter_matches(
            steps in prop::collection::vec((filters(), prop::option::of(any::<Index>())), 1..60),
        ) {
            let mut counts = FilterCounts::default();
            let mut present = Vec::new();
            for (added, removed) in steps {
                counts.add(&added);
                present.push(added);
                if let Some(removed) = removed {
                    counts.remove(&present.swap_remove(removed.index(present.len())));
                }
                let summary = counts.summary();
                for topic in present.iter().flat_map(topics_of) {
                    prop_assert!(summary.may_match(&HashedTopic::new(&topic)), "{topic:?}");
                }
            }
            present.iter().for_each(|it| counts.remove(it));
            prop_assert_eq!(counts.summary(), FilterSummary::default());
        }
    }

    #[test]
    fn the_commands_of_a_fleet_do_not_match_its_readings() {
        let mut counts = FilterCounts::default();
        for device in 0..100 {
            for filter in [format!("dev/{device}/set"), format!("job/{device}/#")] {
                counts.add(&filter.try_into().unwrap());
            }
        }
        assert!(may_match(&counts, "dev/99/set") && may_match(&counts, "job/99"));
        for other in ["dev/1/reading", "meters/1/set", "dev/1", "dev/1/set/x"] {
            assert!(!may_match(&counts, other), "{other}");
        }

        let watcher = TopicFilter::from_static("dev/+/+");
        counts.add(&watcher);
        assert!(may_match(&counts, "dev/1/reading"));
        counts.remove(&watcher);
        assert!(!may_match(&counts, "dev/1/reading"));
    }
}
