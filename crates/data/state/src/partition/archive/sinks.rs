//! The filters and the delivery cursor of each sink in a partition. A sink's backlog is a [series](crate::partition::SeriesSpec) in each replica's
//! files.
//!
//! ```text
//!    history      start       done          window.upto                 applied
//!   ◄────────────────│ delivered │◄── window ──►│◄─ backlog ─►│ gap │◄─────►│
//! ```

mod encoding;

use std::ops::{AddAssign, Range};
use std::sync::Arc;

use bytes::Bytes;
use magpie_codec::{Message, QoS, TopicFilter, TopicName};

use super::qos0::Qos0Periods;
use crate::partition::batches::skipped::Skipped;
use crate::partition::{Append, Changed, Periods, Queueable, SeriesSpec, archivable, table};
use crate::{Position, Version};

/// The most gaps of one backlog. A replica archives a gap within moments, so forgetting an old one changes nothing.
const GAPS_MAX: usize = 16;
/// The end of the gap of a sink that is suspended.
const OPEN: u64 = u64::MAX;

/// The part of the control group's [sinks](crate::Sinks) that partitions copy.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct SinkRules {
    /// See [`Sinks::revision`](crate::Sinks::revision).
    pub revision: u64,
    /// One for each sink.
    pub rules: Vec<SinkRule>,
}

/// Decides which messages a sink collects.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct SinkRule {
    /// See [`Sink::id`](crate::Sink::id).
    pub id: u64,
    /// The sink's topic filters, which never change.
    pub filters: Vec<TopicFilter>,
    /// Whether the sink delivers history first.
    pub reads_history: bool,
    /// See [`Sink::is_suspended`](crate::Sink::is_suspended).
    pub is_suspended: bool,
    /// See [`Sink::stores_qos0`](crate::Sink::stores_qos0).
    pub stores_qos0: bool,
}

/// The point up to which a sink has delivered a partition's messages.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct SinkCursor {
    /// The messages of the entries up to this log index are done.
    pub done: u64,
    /// The entries that follow `done`, if only some of their messages are done.
    pub window: Option<SinkWindow>,
}

/// A range of the log that is delivered by topic and then by position, which is the order of the files.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct SinkWindow {
    /// Its last log index.
    pub upto: u64,
    /// The topic of the last message that is done.
    pub topic: TopicName,
    /// The position of that message.
    pub position: Position,
}

/// One sink in one partition.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct SinkProgress {
    /// See [`Sink::id`](crate::Sink::id).
    pub id: u64,
    /// The backlog begins after this log index. Earlier messages come from history.
    pub start: u64,
    /// The delivery cursor, which never moves back.
    pub cursor: SinkCursor,
    /// The number of messages that the receiver has accepted, without the duplicates after a change of leader.
    pub delivered: u64,
    /// The number of messages that the receiver has rejected.
    pub dead_letters: u64,
    /// The number of matching messages that were published while it was suspended.
    pub missed: u64,
    filters: Vec<TopicFilter>,
    /// The log indexes during which it was suspended, ascending.
    gaps: Vec<Range<u64>>,
}

/// A change that a partition's leader proposes.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum SinkCommand {
    /// Replaces the rules, unless the partition has newer ones. They apply after this entry.
    Rules(SinkRules),
    /// Moves a cursor.
    Step(SinkStep),
    /// Moves a cursor, which passes messages that were not sent.
    StepOver(SinkStep, SinkOmissions),
}

/// The numbers of messages in a sink's backlog that it has not sent.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct SinkOmissions {
    /// Those that its condition or template has left out.
    pub filtered: u64,
    /// Those that had expired or were erased before their turn.
    pub expired: u64,
}

impl AddAssign for SinkOmissions {
    fn add_assign(&mut self, more: Self) {
        self.filtered += more.filtered;
        self.expired += more.expired;
    }
}

/// Moves a cursor, and publishes a dead letter. It has no effect unless the cursor is still at `from`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct SinkStep {
    /// The sink's id.
    pub sink: u64,
    /// The cursor from which the leader has continued.
    pub from: SinkCursor,
    /// The new cursor.
    pub to: SinkCursor,
    /// The number of messages in between that the receiver has accepted.
    pub delivered: u64,
    /// The number that it has rejected.
    pub rejected: u64,
    /// A message to publish with QoS 1.
    pub dead_letter: Option<Arc<Message>>,
}

/// The sinks of one partition, with their progress.
#[derive(Debug, Default)]
pub struct Sinks {
    revision: u64,
    sinks: Vec<SinkProgress>,
    qos0: Qos0Periods,
    /// By the id of the sink, for those that have any. Since data format 9.
    omissions: Vec<(u64, SinkOmissions)>,
}

impl Sinks {
    /// The sinks that are in force here.
    pub fn all(&self) -> &[SinkProgress] {
        &self.sinks
    }

    /// Looks up a sink by its id.
    pub fn get(&self, id: u64) -> Option<&SinkProgress> {
        self.sinks.iter().find(|sink| sink.id == id)
    }

    /// The messages that a sink has not sent.
    pub fn omissions(&self, id: u64) -> SinkOmissions {
        let known = self.omissions.iter().find(|it| it.0 == id);
        known.map(|it| it.1).unwrap_or_default()
    }

    /// The [revision](SinkRules::revision) of the sinks that are in force here.
    pub const fn revision(&self) -> u64 {
        self.revision
    }

    /// Returns the dead letter to publish.
    pub(crate) fn apply(
        &mut self,
        index: u64,
        command: SinkCommand,
        changed: &mut Changed,
    ) -> Option<Arc<Message>> {
        changed.insert(vec![table::SINKS]);
        match command {
            SinkCommand::Rules(rules) => {
                changed.extend(self.omissions_key());
                self.adopt(index, rules);
                None
            }
            SinkCommand::Step(step) => self.step(step)?,
            SinkCommand::StepOver(step, more) => {
                let id = step.sink;
                let dead_letter = self.step(step)?;
                match self.omissions.iter_mut().find(|it| it.0 == id) {
                    Some((_, known)) => *known += more,
                    None => self.omissions.push((id, more)),
                }
                changed.extend(self.omissions_key());
                dead_letter
            }
        }
    }

    /// Counts the messages of an applied batch that suspended sinks miss.
    pub(crate) fn count_missed(
        &mut self,
        index: u64,
        command: &Bytes,
        append: &Append,
        skipped: &Skipped,
        changed: &mut Changed,
    ) {
        if !self.sinks.iter().any(SinkProgress::is_suspended) {
            return;
        }
        let messages = archivable(command, append, skipped.at(index));
        for sink in self.sinks.iter_mut().filter(|it| it.is_suspended()) {
            let stores_qos0 = self.qos0.of(sink.id).contains(index);
            let is_match = |it: &&Queueable| {
                (stores_qos0 || it.qos > QoS::AtMostOnce)
                    && sink.filters.iter().any(|filter| filter.matches(&it.topic))
            };
            let missed = messages.iter().filter(is_match).count();
            sink.missed += missed as u64;
        }
        changed.insert(vec![table::SINKS]);
    }

    /// The series of the backlogs.
    pub(crate) fn series(&self, format: Version) -> impl Iterator<Item = SeriesSpec> {
        let sinks = self.sinks.iter();
        sinks.map(move |sink| sink.series(self.qos0.of(sink.id), format))
    }

    fn adopt(&mut self, index: u64, SinkRules { revision, rules }: SinkRules) {
        if revision <= self.revision {
            return;
        }
        let options = rules.iter().map(|rule| (rule.id, rule.stores_qos0));
        self.qos0.follow(index, options);
        let progress_of = |rule: SinkRule| {
            let known = self.sinks.iter().find(|sink| sink.id == rule.id);
            let mut sink = known.cloned().unwrap_or_else(|| SinkProgress {
                id: rule.id,
                start: index,
                cursor: SinkCursor::after(if rule.reads_history { 0 } else { index }),
                filters: rule.filters,
                ..SinkProgress::default()
            });
            sink.set_suspended(index, rule.is_suspended);
            sink
        };
        self.sinks = rules.into_iter().map(progress_of).collect();
        self.revision = revision;
        let sinks = &self.sinks;
        self.omissions
            .retain(|(id, _)| sinks.iter().any(|it| it.id == *id));
    }

    /// Returns `None` if the step has no effect, and otherwise its dead letter.
    fn step(&mut self, step: SinkStep) -> Option<Option<Arc<Message>>> {
        let is_current = |it: &&mut SinkProgress| it.id == step.sink && it.cursor == step.from;
        let sink = self.sinks.iter_mut().find(is_current)?;
        sink.gaps.retain(|gap| gap.end > step.to.done);
        sink.cursor = step.to;
        sink.delivered += step.delivered;
        sink.dead_letters += step.rejected;
        Some(step.dead_letter)
    }

    /// Makes the partition take the restored control group's sinks, even if those are older.
    pub(crate) const fn restore(&mut self) {
        self.revision = 0;
    }

    /// The sinks for a child of this partition. Only one child keeps the counters, so that their sums do not change.
    pub(crate) fn inherit(&self, keeps_counters: bool) -> Self {
        let mut sinks = self.sinks.clone();
        for sink in sinks.iter_mut().filter(|_| !keeps_counters) {
            (sink.delivered, sink.dead_letters, sink.missed) = (0, 0, 0);
        }
        Self {
            revision: self.revision,
            sinks,
            qos0: self.qos0.clone(),
            omissions: Vec::from_iter(self.omissions.iter().copied().filter(|_| keeps_counters)),
        }
    }
}

impl SinkProgress {
    /// The id of the series with its backlog, which no history rule has.
    pub const fn series_id(&self) -> u64 {
        1 << 63 | self.id
    }

    /// The id of the sink that a series belongs to; `None` for the series of a history rule.
    pub const fn sink_of_series(series: u64) -> Option<u64> {
        series.checked_sub(1 << 63)
    }

    /// Whether it has yet to deliver history.
    pub const fn is_reading_history(&self) -> bool {
        self.cursor.done < self.start
    }

    fn series(&self, qos0: Periods, format: Version) -> SeriesSpec {
        SeriesSpec {
            id: self.series_id(),
            floor: self.cursor.done.max(self.start),
            filters: self.filters.clone(),
            gaps: self.gaps.clone(),
            qos0,
            has_clients: format >= Version::SINK_CLIENT_IDS,
        }
    }

    fn is_suspended(&self) -> bool {
        self.gaps.last().is_some_and(|gap| gap.end == OPEN)
    }

    fn set_suspended(&mut self, index: u64, is_suspended: bool) {
        match (
            self.gaps.last_mut().filter(|gap| gap.end == OPEN),
            is_suspended,
        ) {
            (Some(open), false) => open.end = index,
            (None, true) => self.gaps.push(index..OPEN),
            _ => {}
        }
        if self.gaps.len() > GAPS_MAX {
            self.gaps.remove(0);
        }
    }
}

impl SinkCursor {
    /// The cursor after all messages up to a log index.
    pub const fn after(done: u64) -> Self {
        Self { done, window: None }
    }
}
