//! Records which topics the changes of routes and of the node's subscription table concern, so that
//! the cached lookups of all other topics stay valid. Reading takes no lock.
//!
//! A change stamps each filter's slot with its generation. An exact filter's slot is a hash of its
//! text, and a wildcard filter's is a hash of the levels before the first wildcard. A topic checks
//! its own slot and those of its prefixes. A collision only causes a needless lookup.

use std::sync::atomic::{AtomicU64, Ordering};

use bytes::Bytes;
use magpie_codec::{TopicFilter, TopicName};
use magpie_raft::Observer;
use magpie_state::control::{ControlAnswer, ControlCommand, ControlState};
use magpie_state::partition_of;
use parking_lot::Mutex;

const SLOTS: u16 = 1 << 15;
/// Wildcard filters that differ only after this many levels share a slot.
const LEVELS_MAX: usize = 8;

/// A change of the control state is recorded after it is applied, and before its index counts as applied.
#[derive(Debug, Default)]
pub struct FilterChanges {
    generation: AtomicU64,
    writing: Mutex<()>,
    /// The generation of the last change that concerns all topics.
    all: AtomicU64,
    exact: Stamps,
    /// Kept apart, because a collision with a short prefix outdates very many topics.
    wildcards: Stamps,
}

/// The generation of each slot's last change.
#[derive(Debug)]
struct Stamps(Box<[AtomicU64]>);

impl FilterChanges {
    /// The number of changes so far.
    #[inline]
    pub fn generation(&self) -> u64 {
        self.generation.load(Ordering::SeqCst)
    }

    /// Records one change. A lookup that follows a read of the new generation must find that change.
    pub fn record<'a>(&self, filters: impl IntoIterator<Item = &'a TopicFilter>) {
        self.stamp(filters.into_iter().map(|it| self.stamp_of(it)));
    }

    fn stamp<'a>(&self, stamps: impl IntoIterator<Item = &'a AtomicU64>) {
        let _writing = self.writing.lock();
        let generation = self.generation() + 1;
        for stamp in stamps {
            stamp.store(generation, Ordering::Relaxed);
        }
        // This comes last, so that a reader of the generation also sees its stamps.
        self.generation.store(generation, Ordering::SeqCst);
    }

    /// Whether a filter that may match `topic` has changed after the generation `since`.
    pub fn concern_topic(&self, topic: &TopicName, since: u64) -> bool {
        let is_newer = |stamp: &AtomicU64| stamp.load(Ordering::Relaxed) > since;
        is_newer(&self.all)
            || is_newer(self.exact.of(topic.as_str()))
            || prefixes(topic.as_str()).any(|prefix| is_newer(self.wildcards.of(prefix)))
    }

    /// Whether `filter` itself may have changed after the generation `since`.
    pub fn concern_filter(&self, filter: &TopicFilter, since: u64) -> bool {
        let stamps = [&self.all, self.stamp_of(filter)];
        stamps.iter().any(|it| it.load(Ordering::Relaxed) > since)
    }

    fn stamp_of(&self, filter: &TopicFilter) -> &AtomicU64 {
        if filter.is_exact() {
            return self.exact.of(filter.filter());
        }
        let literal = prefixes(filter.filter()).take_while(|it| !it.ends_with(['+', '#']));
        self.wildcards.of(literal.last().unwrap_or_default())
    }
}

impl Observer<ControlState> for FilterChanges {
    fn applied(&self, _: u64, command: &Bytes, _: &ControlAnswer) {
        match ControlCommand::decode(command) {
            Ok(ControlCommand::Routes { changes, .. }) => {
                self.record(changes.iter().map(|it| &it.filter));
            }
            Ok(
                ControlCommand::Access(_)
                | ControlCommand::ReportMemory { .. }
                | ControlCommand::RecordBackup { .. }
                | ControlCommand::SetBudget { .. }
                | ControlCommand::SetReplicas { .. },
            ) => {}
            // The other commands are rare. They may change members, history rules, sinks or the data format.
            _ => self.stamp([&self.all]),
        }
    }

    fn jumped(&self, _: u64) {
        self.stamp([&self.all]);
    }
}

impl Stamps {
    fn of(&self, text: &str) -> &AtomicU64 {
        &self.0[usize::from(partition_of(text, SLOTS).0)]
    }
}

impl Default for Stamps {
    fn default() -> Self {
        Self((0..SLOTS).map(|_| AtomicU64::new(0)).collect())
    }
}

/// The first 0, 1, 2 and so on levels. The whole text is among them, because `a/#` matches `a`.
fn prefixes(text: &str) -> impl Iterator<Item = &str> {
    let inner = text.match_indices('/').map(|(at, _)| &text[..at]);
    std::iter::once("").chain(inner.chain([text]).take(LEVELS_MAX))
}

#[cfg(test)]
mod tests {
    use magpie_state::control::RouteChange;
    use magpie_state::{Incarnation, NodeId};

    use super::*;

    /// All texts of up to three of these levels, alone and below a prefix that reaches the limit.
    fn texts(levels: &[&str]) -> Vec<String> {
        let mut parents = vec![String::new(), "p/".repeat(LEVELS_MAX - 1)];
        let mut all = Vec::new();
        for _ in 0..3 {
            for parent in std::mem::take(&mut parents) {
                all.extend(levels.iter().map(|level| format!("{parent}{level}")));
                parents.extend(levels.iter().map(|level| format!("{parent}{level}/")));
            }
        }
        all
    }

    #[test]
    fn a_change_concerns_every_topic_that_its_filter_matches() {
        let changes = FilterChanges::default();
        let topics = texts(&["a", "b", ""]).into_iter();
        let topics: Vec<_> = topics.flat_map(TopicName::try_from).collect();
        let filters = texts(&["a", "b", "", "+", "#"]).into_iter();
        for filter in filters.flat_map(TopicFilter::try_from) {
            let before = changes.generation();
            changes.record([&filter]);
            assert!(changes.concern_filter(&filter, before));
            for topic in topics.iter().filter(|topic| filter.matches(topic)) {
                assert!(changes.concern_topic(topic, before), "{filter} {topic}");
                assert!(!changes.concern_topic(topic, before + 1));
            }
        }
    }

    #[test]
    fn a_command_outdates_only_the_lookups_that_it_may_change() {
        let changes = FilterChanges::default();
        let outdated = |command: ControlCommand| {
            let before = changes.generation();
            changes.applied(1, &command.encode(), &ControlAnswer::Done);
            ["a/1", "b/1"].map(|it| changes.concern_topic(&TopicName::from_static(it), before))
        };
        let node = NodeId(1);
        let incarnation = Incarnation {
            counter: 1,
            nonce: 1,
        };
        let route = |filter| ControlCommand::Routes {
            node,
            incarnation,
            changes: vec![RouteChange {
                filter: TopicFilter::from_static(filter),
                members: 1,
            }],
        };
        assert_eq!(outdated(route("a/+")), [true, false]);
        assert_eq!(outdated(route("$share/g/b/1")), [false, true]);
        let report = ControlCommand::ReportMemory { uses: Vec::new() };
        assert_eq!(outdated(report), [false, false]);
        let down = ControlCommand::MarkDown { node, incarnation };
        assert_eq!(outdated(down), [true, true]);
    }
}
