//! Stored QoS 0 readings: each at most once, in order, only where it is selected, and never after
//! its erasure. None is lost unless a fault can have taken it.

use std::collections::{BTreeMap, BTreeSet};

use super::{Found, excuses};
use crate::record::sensors::{List, Reading, Source};
use crate::record::{At, Record, Span};
use crate::story::count;

/// Links that are this fast deliver a reading well before its copy is committed.
const FAST_LINK_MS: u64 = 5;

pub(super) fn lists_are_accurate(record: &Record, found: &mut Found) {
    for list in &record.sensors.lists {
        let mut violate = |guarantee: &str, index: usize| {
            let began = list.span.sent.time;
            found.add(guarantee, format_args!("reading {index}, from {began:?}"));
        };
        let mut seen = BTreeSet::new();
        for &index in &list.readings {
            let reading = &record.sensors.readings[index];
            if !seen.insert(index) && !record.may_repeat(reading, list) {
                violate("no reading is stored or delivered twice", index);
            }
            if list.source != Source::Live && !reading.topic.has_history {
                violate("only a rule with `qos0` stores a reading", index);
            }
            if list.source != Source::Live && record.is_erased(reading, list.span.sent) {
                violate("an erased reading does not return", index);
            }
        }
        let is_stored = list.source != Source::Live;
        if list.source != Source::Replay
            && let Some(index) = record.first_overtaken(&list.readings, is_stored)
        {
            violate("readings keep their order", index);
        }
        if !list.is_whole || (is_stored && record.may_run_ahead(list.span)) {
            continue;
        }
        for (index, reading) in record.owed_readings(list.span) {
            let is_listed = match list.source {
                Source::History(topic) => topic == reading.topic,
                Source::Live | Source::Replay => true,
            };
            if is_listed && reading.topic.has_history {
                count("fleet: a reading is owed");
                if !seen.contains(&index) {
                    violate("without a fault, history has every reading", index);
                }
            }
        }
    }
    sink_is_accurate(record, found);
}

/// A sink may send a reading again, but with the same id.
fn sink_is_accurate(record: &Record, found: &mut Found) {
    let mut ids = BTreeMap::new();
    let mut firsts = Vec::new();
    for (index, id) in &record.sensors.sunk {
        if !record.sensors.readings[*index].topic.has_sink {
            found.add("only a sink with `qos0` gets a reading", index);
        }
        match ids.insert(index, id) {
            None => firsts.push(*index),
            // A restore to more partitions changes ids.
            Some(known) if known == id || !record.restores.is_empty() => {}
            Some(_) => found.add("no reading is stored or delivered twice", index),
        }
    }
    if let Some(index) = record.first_overtaken(&firsts, true) {
        found.add(
            "readings keep their order",
            format_args!("{index} in the sink"),
        );
    }
}

pub(super) fn sink_gets_all(record: &Record, found: &mut Found) {
    for (index, reading) in record.owed_readings(Span::UNSENT) {
        let mut sunk = record.sensors.sunk.iter();
        if reading.topic.has_sink && !sunk.any(|it| it.0 == index) {
            found.add("without a fault, the sink gets every reading", index);
        }
    }
}

impl Record {
    /// The readings that were stored well before a read, and that nothing can have taken.
    fn owed_readings(&self, read: Span) -> impl Iterator<Item = (usize, &Reading)> {
        let readings = self.sensors.readings.iter().enumerate();
        readings.filter(move |(_, reading)| {
            let stored = Span {
                answered: reading.span.answered.plus_s(self.slack_s()),
                ..reading.span
            };
            let may_be_erased = self.sensors.erasures.iter().any(|(subject, erasure)| {
                reading.is_named_by(*subject)
                    && !erasure.precedes(reading.span)
                    && !read.precedes(*erasure)
            });
            reading.span.is_answered()
                && stored.precedes(read)
                && !self.is_disturbed(reading.span.sent, reading.span.answered)
                && !self.may_be_undone(stored)
                && !may_be_erased
        })
    }

    /// Whether a node had the reading before an erasure began that was answered by `at`.
    fn is_erased(&self, reading: &Reading, at: At) -> bool {
        self.sensors.erasures.iter().any(|(subject, erasure)| {
            reading.is_named_by(*subject)
                && reading.span.precedes(*erasure)
                && erasure.answered < at
                && !self.may_be_undone(*erasure)
                && !self.is_disturbed(reading.span.answered, reading.span.answered)
        })
    }

    fn may_repeat(&self, reading: &Reading, list: &List) -> bool {
        if reading.is_will {
            return excuses("a restore repeats a will", !self.restores.is_empty());
        }
        let is_late =
            !self.has_fast_links() || self.is_disturbed(reading.span.sent, list.span.sent);
        excuses(
            "a reading that was slow between nodes is also replayed",
            list.source == Source::Replay
                && reading.span.sent < list.span.sent.plus_s(self.slack_s())
                && is_late,
        )
    }

    fn has_fast_links(&self) -> bool {
        self.plan.latency_max_ms <= FAST_LINK_MS && self.plan.round_trip_ms() == 0
    }

    /// The first reading that follows a later one of its sensor and topic. Live readings are in
    /// order for each connection. Stored ones are also in order with the will and the next
    /// connection, unless a fault has delayed them.
    fn first_overtaken(&self, list: &[usize], is_stored: bool) -> Option<usize> {
        let readings = &self.sensors.readings;
        let rank = |index: usize| (readings[index].connection, readings[index].is_will, index);
        let mut latest = BTreeMap::new();
        list.iter().copied().find(|&index| {
            let reading = &readings[index];
            let key = (reading.sensor, reading.topic.name);
            let Some(before) = latest
                .insert(key, index)
                .filter(|it| rank(*it) > rank(index))
            else {
                return false;
            };
            let other = &readings[before];
            let is_plain = !reading.is_will && !other.is_will;
            let (from, until) = (reading.span.sent, reading.span.sent.max(other.span.sent));
            (is_plain && reading.connection == other.connection)
                || (is_stored
                    && self.restores.is_empty()
                    && !self.is_disturbed(from, until)
                    && !self.may_follow_will(reading, other))
        })
    }

    /// Whether the will of a reading's own connection may be due through a takeover, which does not
    /// wait for the buffers of the old node.
    fn may_follow_will(&self, reading: &Reading, will: &Reading) -> bool {
        let is_takeover = |next: &Reading| {
            (next.sensor, next.connection) == (reading.sensor, reading.connection + 1)
                && next.span.sent < reading.span.sent.plus_s(1)
        };
        excuses(
            "a takeover's will precedes a reading",
            will.connection == reading.connection && self.sensors.readings.iter().any(is_takeover),
        )
    }
}
