//! The QoS 0 readings of a fleet's sensors, and where they were seen.

use super::{At, Record, Span};

/// No wildcard of a device matches a topic that begins with `$`.
pub(crate) const TOPICS: [Topic; 3] = [
    Topic {
        name: "$fleet/kept/0",
        has_history: true,
        has_sink: true,
    },
    Topic {
        name: "$fleet/kept/1",
        has_history: true,
        has_sink: false,
    },
    Topic {
        name: "$fleet/sent",
        has_history: false,
        has_sink: true,
    },
];

/// A topic, and whether a rule or a sink with `qos0` selects it.
#[derive(Clone, Copy, PartialEq)]
pub(crate) struct Topic {
    pub(crate) name: &'static str,
    pub(crate) has_history: bool,
    pub(crate) has_sink: bool,
}

#[derive(Default)]
pub(crate) struct Fleet {
    /// The payload of a reading is its index.
    pub(crate) readings: Vec<Reading>,
    pub(crate) erasures: Vec<(Subject, Span)>,
    pub(crate) lists: Vec<List>,
    /// The readings that the sink's receiver has accepted, in order, with their message ids.
    pub(crate) sunk: Vec<(usize, String)>,
}

pub(crate) struct Reading {
    pub(crate) topic: Topic,
    pub(crate) sensor: usize,
    /// Counts the connections of its sensor.
    pub(crate) connection: usize,
    pub(crate) is_will: bool,
    /// It is part of a burst that is larger than the buffer.
    pub(crate) may_overflow: bool,
    /// From its PUBLISH or CONNECT to its first live delivery, which proves that a node has it.
    pub(crate) span: Span,
}

/// The readings that an erasure names.
#[derive(Clone, Copy)]
pub(crate) enum Subject {
    Topic(Topic),
    Sensor(usize),
}

/// The readings that one connection has received, or that one read has returned, oldest first.
pub(crate) struct List {
    pub(crate) source: Source,
    pub(crate) span: Span,
    pub(crate) readings: Vec<usize>,
    /// Whether it has reached the end of history.
    pub(crate) is_whole: bool,
    /// Whether it came with a report of a gap. `None` for pages forwards, which begin before the rule.
    pub(crate) has_gap: Option<bool>,
}

#[derive(Clone, Copy, PartialEq)]
pub(crate) enum Source {
    Live,
    /// All of history, and the live readings from the SUBSCRIBE on.
    Replay,
    /// All pages of a topic.
    History(Topic),
}

impl Reading {
    pub(crate) fn is_named_by(&self, subject: Subject) -> bool {
        match subject {
            Subject::Topic(topic) => topic == self.topic,
            Subject::Sensor(sensor) => sensor == self.sensor,
        }
    }
}

impl Record {
    /// Whether the sink has a template, and a condition that leaves out every fifth reading.
    pub(crate) const fn sink_is_selective(&self) -> bool {
        self.plan.seed % 16 < 4
    }

    /// Whether the sink is meant to send this reading.
    pub(crate) fn sink_takes(&self, index: usize) -> bool {
        let is_left_out = self.sink_is_selective() && index.is_multiple_of(5);
        self.sensors.readings[index].topic.has_sink && !is_left_out
    }

    /// The reading with this payload. One that no sensor has sent to the topic is a violation.
    pub(crate) fn identify_reading(&mut self, topic: &str, payload: &str) -> Option<usize> {
        let is_sent = |index: &usize| {
            let reading = self.sensors.readings.get(*index);
            reading.is_some_and(|it| it.topic.name == topic)
        };
        let index = payload.parse().ok().filter(is_sent);
        if index.is_none() {
            let detail = format_args!("{payload} on {topic} at {:?}", At::now().time);
            self.violate("only published readings arrive", detail);
        }
        index
    }
}
