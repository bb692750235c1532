//! Stored QoS 0 readings: each at most once, in order, only where it is selected, and never after
//! its erasure. None is lost unless a fault can have taken it, or a gap reports its overflow.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use super::{Found, excuses};
use crate::record::sensors::{List, Reading, Source};
use crate::record::{At, Record, Span};
use crate::story::count;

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
        for (index, reading) in record.owed_readings(list.source, list.span) {
            let is_listed = match list.source {
                Source::History(topic) => topic == reading.topic,
                Source::Live | Source::Replay => true,
            };
            if is_listed && reading.topic.has_history {
                count("fleet: a reading is owed");
                if seen.contains(&index) {
                    continue;
                }
                if !reading.may_overflow {
                    violate("without a fault, history has every reading", index);
                } else if list.has_gap == Some(false) {
                    violate("a gap reports a reading that has overflowed", index);
                } else {
                    count("fleet: a gap reports a reading");
                }
            }
        }
        if list.has_gap == Some(true) && !record.may_have_lost_readings(list.span.answered) {
            let began = list.span.sent.time;
            found.add(
                "the gap of a fleet has a cause",
                format_args!("from {began:?}"),
            );
        }
    }
    sink_is_accurate(record, found);
}

/// A sink may send a reading again, but with the same id.
fn sink_is_accurate(record: &Record, found: &mut Found) {
    let mut ids = BTreeMap::new();
    let mut firsts = Vec::new();
    for (index, id) in &record.sensors.sunk {
        if !record.sink_takes(*index) {
            found.add(
                "only a sink with `qos0` gets a reading, and only by its condition",
                index,
            );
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
    for (index, reading) in record.owed_readings(Source::Live, Span::UNSENT) {
        let mut sunk = record.sensors.sunk.iter();
        if record.sink_takes(index) && !reading.may_overflow && !sunk.any(|it| it.0 == index) {
            found.add("without a fault, the sink gets every reading", index);
        }
    }
}

impl Record {
    /// The readings that no fault or erasure can have taken from a read. A page has those that were
    /// delivered before it began, and a subscriber those that were delivered well before its end.
    fn owed_readings(&self, source: Source, read: Span) -> impl Iterator<Item = (usize, &Reading)> {
        let readings = self.sensors.readings.iter().enumerate();
        readings.filter(move |(_, reading)| {
            let stored = Span {
                answered: reading.span.answered.plus_s(self.slack_s()),
                ..reading.span
            };
            let is_in_time = match source {
                Source::History(_) => reading.span.precedes(read),
                Source::Live | Source::Replay => stored.answered < read.answered,
            };
            let may_be_erased = self.sensors.erasures.iter().any(|(subject, erasure)| {
                reading.is_named_by(*subject)
                    && !erasure.precedes(reading.span)
                    && !read.precedes(*erasure)
            });
            reading.span.is_answered()
                && is_in_time
                && !self.is_disturbed(reading.span.sent, reading.span.answered)
                && !self.may_be_undone(stored)
                && !may_be_erased
        })
    }

    fn may_have_lost_readings(&self, until: At) -> bool {
        let mut readings = self.sensors.readings.iter();
        readings.any(|it| it.may_overflow && it.span.sent < until)
            || self.is_disturbed(At::START, until)
            || !self.restores.is_empty()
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
        excuses(
            "a reading that a fault has delayed is also replayed",
            list.source == Source::Replay
                && reading.span.sent < list.span.sent.plus_s(self.slack_s())
                && self.is_disturbed(reading.span.sent, list.span.sent),
        )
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

    /// Whether the will of a reading's own connection may be due through a takeover that began
    /// before the reading had reached its node, or that has given up waiting over slow links.
    fn may_follow_will(&self, reading: &Reading, will: &Reading) -> bool {
        let within = match self.plan.round_trip_ms() {
            0 if self.plan.latency_max_ms <= 5 => Duration::from_millis(15),
            _ => Duration::from_secs(1),
        };
        let is_takeover = |next: &Reading| {
            (next.sensor, next.connection) == (reading.sensor, reading.connection + 1)
                && next.span.sent.time < reading.span.sent.time + within
        };
        excuses(
            "a takeover's will precedes a reading",
            will.connection == reading.connection && self.sensors.readings.iter().any(is_takeover),
        )
    }
}
