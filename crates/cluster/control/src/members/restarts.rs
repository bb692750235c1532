//! Finds a member that keeps crashing, from the incarnations that it announces (ADR 52).
//!
//! Each of its incarnations is healthy while it lasts, so no probe shows the fault. Every node keeps
//! this record in memory. This module reads no clock.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::time::Duration;

use magpie_state::{NodeId, NodeIncarnation};
use tokio::time::Instant;

/// A crash loop is a series of so many restarts after crashes, each so soon after the last.
const CRASHES_MIN: usize = 3;
const RESTARTS_WITHIN: Duration = Duration::from_secs(60);
/// The loop is over when an incarnation has lasted twice as long as the recent ones, within these
/// limits.
const STABLE_AFTER_MIN: Duration = Duration::from_secs(10);
const STABLE_AFTER_MAX: Duration = Duration::from_secs(120);

/// The recent restarts of the other members.
#[derive(Default)]
pub(crate) struct Restarts(BTreeMap<NodeId, Record>);

struct Record {
    current: NodeIncarnation,
    /// When this node first saw `current`.
    began: Instant,
    /// Whether `current` has left service in order, so that its end is no crash.
    is_leaving: bool,
    /// How long the latest incarnations of the series lasted. The first of a series counts as zero.
    lives: VecDeque<Duration>,
}

impl Restarts {
    /// Records a member's announced incarnation. `heard` gives the last sign of life of an earlier one.
    pub(crate) fn observe(
        &mut self,
        id: NodeIncarnation,
        heard: impl FnOnce(NodeIncarnation) -> Option<Instant>,
        now: Instant,
    ) {
        if self.0.get(&id.node).is_some_and(|it| it.current == id) {
            return;
        }
        let mut lives = VecDeque::new();
        if let Some(crashed) = self.0.remove(&id.node).filter(|it| !it.is_leaving) {
            // Crashes of several nodes have a common cause, and no node is a better place for work.
            self.0.values_mut().for_each(|other| other.lives.clear());
            let mut life = Duration::ZERO;
            if !crashed.lives.is_empty() && now - crashed.began <= RESTARTS_WITHIN {
                life = heard(crashed.current).unwrap_or(now) - crashed.began;
                lives = crashed.lives;
            }
            lives.push_front(life);
            lives.truncate(CRASHES_MIN);
        }
        let record = Record {
            current: id,
            began: now,
            is_leaving: false,
            lives,
        };
        self.0.insert(id.node, record);
    }

    /// Records whether an incarnation is draining or withdrawn of its own accord.
    pub(crate) fn set_leaving(&mut self, id: NodeIncarnation, is_leaving: bool) {
        if let Some(record) = self.0.get_mut(&id.node).filter(|it| it.current == id) {
            record.is_leaving = is_leaving;
        }
    }

    /// The member that keeps crashing. There is at most one, because a crash ends all other series.
    pub(crate) fn looping(&self, now: Instant) -> Option<NodeIncarnation> {
        let mut records = self.0.values();
        let found = records.find(|it| it.lives.len() == CRASHES_MIN && !it.is_stable(now));
        found.map(|it| it.current)
    }

    /// Whether an incarnation has lasted long enough to be trusted with work.
    pub(crate) fn is_stable(&self, id: NodeIncarnation, now: Instant) -> bool {
        let record = self.0.get(&id.node);
        record.is_some_and(|it| it.current == id && it.is_stable(now))
    }

    /// Forgets nodes that are not members.
    pub(crate) fn retain(&mut self, members: &BTreeSet<NodeId>) {
        self.0.retain(|node, _| members.contains(node));
    }
}

impl Record {
    fn is_stable(&self, now: Instant) -> bool {
        let longest = self.lives.iter().copied().max().unwrap_or_default();
        now - self.began >= (2 * longest).clamp(STABLE_AFTER_MIN, STABLE_AFTER_MAX)
    }
}

#[cfg(test)]
mod tests {
    use magpie_state::Incarnation;

    use super::*;

    /// A node's incarnation ends so many seconds after the previous event, and the next begins.
    #[derive(Clone, Copy)]
    enum End {
        Crash(u64, u64),
        Stop(u64, u64),
    }
    use End::{Crash, Stop};

    /// For how many seconds after the last event node 1 is in a crash loop.
    fn looping_s(ends: &[End]) -> u64 {
        let id = |node, counter| NodeIncarnation {
            node: NodeId(node),
            incarnation: Incarnation { counter, nonce: 0 },
        };
        let mut restarts = Restarts::default();
        let mut now = Instant::now();
        let mut counters = [0; 3];
        (0..3).for_each(|node| restarts.observe(id(node, 0), |_| None, now));
        for end in ends {
            let (Crash(node, after_s) | Stop(node, after_s)) = *end;
            let counter = &mut counters[node as usize];
            restarts.set_leaving(id(node, *counter), matches!(end, Stop(..)));
            now += Duration::from_secs(after_s);
            *counter += 1;
            // The state is observed at each of its changes.
            for _ in 0..2 {
                restarts.observe(id(node, *counter), |_| Some(now), now);
            }
        }
        let is_looping =
            |s: &u64| restarts.looping(now + Duration::from_secs(*s)) == Some(id(1, counters[1]));
        (0..1000).take_while(is_looping).count() as u64
    }

    #[test]
    fn the_third_crash_begins_a_loop_for_twice_the_longest_life() {
        assert_eq!(looping_s(&[Crash(1, 8); 2]), 0);
        for (life_s, expected_s) in [(1, 10), (8, 16), (60, 120), (61, 0)] {
            assert_eq!(looping_s(&[Crash(1, life_s); 3]), expected_s);
        }
        assert_eq!(looping_s(&[Crash(1, 50), Crash(1, 9), Crash(1, 7)]), 18);
    }

    #[test]
    fn only_recent_lives_count() {
        let mut ends = vec![Crash(1, 8), Crash(1, 50), Crash(1, 8), Crash(1, 8)];
        assert_eq!(looping_s(&ends), 100);
        ends.push(Crash(1, 8));
        assert_eq!(looping_s(&ends), 16);
    }

    #[test]
    fn stops_and_crashes_of_several_nodes_are_no_loop() {
        assert_eq!(looping_s(&[Stop(1, 8); 9]), 0);
        assert_eq!(looping_s(&[Crash(1, 8), Stop(1, 8), Crash(1, 8)]), 0);
        assert_eq!(looping_s(&[Crash(2, 8), Crash(1, 0)].repeat(9)), 0);
        assert_eq!(looping_s(&[Stop(2, 8), Crash(1, 0)].repeat(3)), 16);
    }
}
