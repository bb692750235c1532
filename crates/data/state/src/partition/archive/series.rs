//! The series of messages that each replica copies from its log into files: one for each history rule, and one for each sink's backlog.

use std::ops::Range;

use magpie_codec::{TopicFilter, TopicName};

use crate::partition::{PartitionState, Periods};

/// Describes the messages of one series.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct SeriesSpec {
    /// The id of a history rule, or the [series id](crate::partition::SinkProgress::series_id) of a sink.
    pub id: u64,
    /// The messages of the entries above this log index are needed.
    pub floor: u64,
    /// A message belongs to the series if one of these matches.
    pub filters: Vec<TopicFilter>,
    /// The ranges of log indexes that the series leaves out.
    pub gaps: Vec<Range<u64>>,
    /// The ranges of log indexes in which the series takes QoS 0 messages too.
    pub qos0: Periods,
    /// Whether its messages keep the client ids of their publishers.
    pub has_clients: bool,
}

impl SeriesSpec {
    /// Whether the series includes a message to `topic` in the log entry `index`.
    pub fn takes(&self, index: u64, topic: &TopicName, is_qos0: bool) -> bool {
        (!is_qos0 || self.qos0.contains(index))
            && self.filters.iter().any(|filter| filter.matches(topic))
            && !self.gaps.iter().any(|gap| gap.contains(&index))
    }
}

impl PartitionState {
    /// The series of all history rules and sinks.
    pub fn series(&self) -> Vec<SeriesSpec> {
        let of_rules = self.history.rules().map(|(rule, extent)| SeriesSpec {
            id: rule.id,
            floor: extent.floor.index,
            filters: vec![rule.filter.clone()],
            gaps: Vec::new(),
            qos0: self.history.qos0_of(rule),
            has_clients: false,
        });
        of_rules.chain(self.sinks.series(self.version())).collect()
    }

    /// Whether there is a history rule or a sink.
    pub fn has_series(&self) -> bool {
        self.history.has_rules() || !self.sinks.all().is_empty()
    }
}
