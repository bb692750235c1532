//! Message and client counts of the whole cluster, in memory: per minute over the last day, and per ten seconds over the last five minutes.
//!
//! Nodes exchange their load anyway, so each keeps the counts of all. A starting node fetches the minutes that it missed from the others, so a rolling upgrade
//! loses nothing.

use std::collections::{BTreeMap, VecDeque};

use magpie_cluster::{Load, NodeLoad};
use magpie_state::NodeId;
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};

pub(crate) const MINUTE_MS: u64 = 60_000;
/// The minutes cover one day.
const MINUTES_MAX: usize = 24 * 60;
/// Nodes update their load once a second, so a shorter interval would give uneven counts.
pub(crate) const RECENT_MS: u64 = 10_000;
/// The recent counts cover five minutes.
const RECENT_MAX: usize = 31;
/// Nodes whose counts are remembered; those that were replaced are forgotten beyond that.
const NODES_MAX: usize = 1000;

/// The traffic of the cluster in one interval: a minute, or ten seconds in `recent`.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub(crate) struct Minute {
    /// The start of the interval, as Unix time in milliseconds.
    pub(crate) at_ms: u64,
    /// The number of nodes that reported their load.
    pub(crate) nodes: usize,
    /// PUBLISH packets from clients.
    pub(crate) received: u64,
    /// PUBLISH packets to clients.
    pub(crate) sent: u64,
    /// Dropped deliveries.
    pub(crate) dropped: u64,
    /// Connected clients at the end of the interval.
    pub(crate) clients: u64,
}

/// The cluster's traffic, as this node has recorded it.
pub(crate) struct Traffic(Mutex<Timeline>);

#[derive(Default)]
struct Timeline {
    interval_ms: u64,
    intervals_max: usize,
    /// The oldest first.
    minutes: VecDeque<Minute>,
    /// Each node's counters at the end of the last interval.
    before: BTreeMap<NodeId, Load>,
}

impl Traffic {
    pub(crate) fn of_day() -> Self {
        Self::new(MINUTE_MS, MINUTES_MAX)
    }

    pub(crate) fn recent() -> Self {
        Self::new(RECENT_MS, RECENT_MAX)
    }

    fn new(interval_ms: u64, intervals_max: usize) -> Self {
        Self(Mutex::new(Timeline {
            interval_ms,
            intervals_max,
            ..Timeline::default()
        }))
    }

    /// Begins the first interval, so that it counts the traffic of nodes that have run for longer.
    pub(crate) fn begin(&self, loads: &[NodeLoad]) {
        self.0.lock().before = loads.iter().map(|it| (it.node, it.load)).collect();
    }

    /// Ends the interval that began at `at_ms`.
    pub(crate) fn record(&self, at_ms: u64, loads: &[NodeLoad]) {
        self.0.lock().record(at_ms, loads);
    }

    /// Adds what another node knows better.
    pub(crate) fn learn(&self, minutes: Vec<Minute>) {
        let mut inner = self.0.lock();
        let known: Vec<Minute> = inner.minutes.drain(..).collect();
        inner.minutes = merged([known, minutes]).into();
    }

    /// The oldest first.
    pub(crate) fn minutes(&self) -> Vec<Minute> {
        self.0.lock().minutes.iter().copied().collect()
    }
}

impl Timeline {
    fn record(&mut self, at_ms: u64, loads: &[NodeLoad]) {
        let mut minute = Minute {
            at_ms,
            nodes: loads.len(),
            ..Minute::default()
        };
        for NodeLoad { node, load, .. } in loads {
            let before = self.before.insert(*node, *load);
            let before = before.unwrap_or_else(|| match load.uptime_s * 1000 <= self.interval_ms {
                true => Load::default(),
                // It has counted for longer than it is known here.
                false => *load,
            });
            // A node that was started again counts from nothing.
            let has_restarted = load.uptime_s < before.uptime_s;
            let since = |now: u64, then: u64| {
                if has_restarted {
                    now
                } else {
                    now.saturating_sub(then)
                }
            };
            minute.received += since(load.messages_received, before.messages_received);
            minute.sent += since(load.messages_sent, before.messages_sent);
            minute.dropped += since(load.messages_dropped, before.messages_dropped);
            minute.clients += load.clients;
        }
        while self.before.len() > NODES_MAX {
            self.before.pop_first();
        }
        // A wait that ended a moment too soon began the same minute again.
        if let Some(begun) = self.minutes.back().filter(|last| last.at_ms == at_ms) {
            minute.received += begun.received;
            minute.sent += begun.sent;
            minute.dropped += begun.dropped;
        }
        // The clock may have been set back.
        self.minutes.retain(|known| known.at_ms < at_ms);
        self.minutes.push_back(minute);
        debug_assert!(
            self.minutes.iter().is_sorted_by(|a, b| a.at_ms < b.at_ms),
            "each interval is there once, the oldest first"
        );
        while self.minutes.len() > self.intervals_max {
            self.minutes.pop_front();
        }
    }
}

/// Merges the histories of several nodes. For each minute, the sample that covers the most nodes wins.
pub(crate) fn merged(seen: impl IntoIterator<Item = Vec<Minute>>) -> Vec<Minute> {
    let mut minutes: BTreeMap<u64, Minute> = BTreeMap::new();
    for minute in seen.into_iter().flatten() {
        let known = minutes.entry(minute.at_ms).or_insert(minute);
        if (minute.nodes, minute.received + minute.sent)
            > (known.nodes, known.received + known.sent)
        {
            *known = minute;
        }
    }
    let too_many = minutes.len().saturating_sub(MINUTES_MAX);
    minutes.into_values().skip(too_many).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn load(node: u64, uptime_s: u64, received: u64) -> NodeLoad {
        NodeLoad {
            node: NodeId(node),
            name: format!("node{node}"),
            is_this: node == 1,
            load: Load {
                uptime_s,
                clients: 10,
                messages_received: received,
                messages_sent: 2 * received,
                ..Load::default()
            },
        }
    }

    /// Records one minute after the other, and compares what was received in each.
    fn check(minutes: &[&[NodeLoad]], received: &[u64]) -> Vec<Minute> {
        let traffic = Traffic::of_day();
        for (at_ms, loads) in (0..).step_by(60_000).zip(minutes) {
            traffic.record(at_ms, loads);
        }
        let found = traffic.minutes();
        let in_each: Vec<u64> = found.iter().map(|minute| minute.received).collect();
        assert_eq!(in_each, received);
        found
    }

    #[test]
    fn a_minute_has_what_all_nodes_counted_since_the_last() {
        let found = check(
            &[
                &[load(1, 60, 5), load(2, 30, 7)],
                &[load(1, 120, 6), load(2, 90, 107)],
            ],
            &[12, 101],
        );
        assert_eq!(
            (found[1].sent, found[1].clients, found[1].nodes),
            (202, 20, 2)
        );
    }

    #[test]
    fn nothing_is_counted_twice_when_nodes_come_and_go() {
        // What a node counted before it was known here is not of this minute.
        check(&[&[load(1, 5000, 900)], &[load(1, 5060, 903)]], &[0, 3]);
        // Started again.
        check(&[&[load(1, 60, 900)], &[load(1, 20, 4)]], &[900, 4]);
        // Not heard of for a minute.
        let second = load(2, 60, 10);
        check(
            &[
                &[load(1, 60, 0), second],
                &[load(1, 120, 0)],
                &[load(1, 180, 0), load(2, 180, 15)],
            ],
            &[10, 0, 5],
        );
    }

    #[test]
    fn a_day_is_kept_and_a_clock_that_was_set_back_begins_anew() {
        let traffic = Traffic::of_day();
        for at in 0..2000 {
            traffic.record(at * MINUTE_MS, &[load(1, 60 * at, at)]);
        }
        let minutes = traffic.minutes();
        assert_eq!(minutes.len(), 1440);
        assert_eq!(minutes[1439].at_ms, 1999 * MINUTE_MS);
        traffic.record(1000 * MINUTE_MS, &[load(1, 120_060, 2000)]);
        let minutes = traffic.minutes();
        assert_eq!(
            minutes.last().map(|minute| minute.at_ms),
            Some(1000 * MINUTE_MS)
        );
        assert!(minutes.is_sorted_by_key(|minute| minute.at_ms));
    }

    #[test]
    fn recent_traffic_has_five_minutes_and_a_complete_first_interval() {
        let recent = Traffic::recent();
        recent.begin(&[load(1, 5000, 900)]);
        recent.record(0, &[load(1, 5010, 907)]);
        assert_eq!(recent.minutes()[0].received, 7);
        for at in 1..100 {
            recent.record(at * RECENT_MS, &[load(1, 5010 + 10 * at, 907 + at)]);
        }
        let samples = recent.minutes();
        assert_eq!(samples[0].at_ms, 99 * RECENT_MS - 5 * MINUTE_MS);
        assert!(samples.iter().all(|sample| sample.received == 1));
    }

    #[test]
    fn who_heard_of_most_nodes_knows_best() {
        let minute = |at_ms, nodes, received| Minute {
            at_ms,
            nodes,
            received,
            ..Minute::default()
        };
        let one = vec![minute(0, 3, 30), minute(1, 1, 99)];
        let other = vec![minute(1, 2, 20), minute(2, 2, 21)];
        let both = vec![minute(0, 3, 30), minute(1, 2, 20), minute(2, 2, 21)];
        assert_eq!(merged([one.clone(), other.clone()]), both);
        let traffic = Traffic::of_day();
        traffic.learn(one);
        traffic.learn(other);
        assert_eq!(traffic.minutes(), both);
    }
}
