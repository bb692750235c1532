//! The replicated part of history: the rules, and which messages each one lacks. The messages are in each replica's own files, and readers
//! filter them by this state, so that all replicas answer alike.

use std::collections::BTreeMap;

use bytes::Bytes;

use super::qos0::Qos0Periods;
use crate::partition::{AwaitedHistory, Changed, Periods, table};
use crate::wire::{Wire, layout, read, read_position};
use crate::{DecodeError, HistoryRule, HistoryRules, Position, Qos0Loss};

/// The most gaps of one rule. Beyond that the two oldest are joined, so readers between them get a needless notice.
const GAPS_MAX: usize = 32;

/// A message was published at most this long before one that precedes it in the log: clocks differ, and appends are retried.
pub const DISORDER_MS_MAX: u64 = 10_000;

/// Where the history of a rule begins.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct HistoryFloor {
    /// It has the messages of the entries above this log index.
    pub index: u64,
    /// The latest time of a message that it lacks, in Unix milliseconds. Until it lacks one, the time at which the rule was created.
    pub time_ms: u64,
}

/// A range above the floor whose messages may be lost, by a restore, because no replica had an
/// intact copy, or because a node has dropped copies of QoS 0 messages.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct HistoryGap {
    /// The last position before the range.
    pub above: Position,
    /// The last position in the range.
    pub upto: Position,
    /// The lost messages were published before this time, in Unix milliseconds.
    pub until_ms: u64,
}

/// The messages that the history of one rule has in a partition.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct HistoryExtent {
    /// Nothing up to here is kept.
    pub floor: HistoryFloor,
    /// No message between this position and the floor matched the rule, so a reader that has come this far misses nothing.
    pub last_missing: Position,
    /// Ascending and disjoint.
    pub gaps: Vec<HistoryGap>,
}

/// A change that a partition's leader proposes.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum HistoryCommand {
    /// Replaces the rules, unless the partition has newer ones. The history of a new rule begins behind this entry.
    Rules(HistoryRules),
    /// Drops the oldest history of a rule, because of its age or size.
    Floor {
        /// The rule's id.
        rule: u64,
        /// The new floor. It never goes back.
        floor: HistoryFloor,
    },
    /// As [`Floor`](Self::Floor), with the position of the last dropped message.
    Drop {
        /// The rule's id.
        rule: u64,
        /// The new floor.
        floor: HistoryFloor,
        /// See [`HistoryExtent::last_missing`].
        last_missing: Position,
    },
    /// Records that messages may be lost. Repeating it does no harm.
    Gap {
        /// The rule's id.
        rule: u64,
        /// The range of the messages.
        gap: HistoryGap,
    },
    /// Ends the wait for [history from a backup](AwaitedHistory). What no replica has by then is lost.
    EndWait,
}

/// A partition's copy of the history rules, and the extent of each rule's history.
#[derive(Debug, Default)]
pub struct HistoryState {
    rules: HistoryRules,
    /// One for each rule, by its id.
    extents: BTreeMap<u64, HistoryExtent>,
    qos0: Qos0Periods,
    pub(crate) awaited: Option<AwaitedHistory>,
}

impl HistoryState {
    /// The history rules with their extents.
    pub fn rules(&self) -> impl Iterator<Item = (&HistoryRule, &HistoryExtent)> {
        let Self { rules, extents, .. } = self;
        rules.rules.iter().map(|rule| (rule, &extents[&rule.id]))
    }

    /// The parts of the log in which a rule has stored QoS 0 messages.
    pub fn qos0_of(&self, rule: &HistoryRule) -> Periods {
        self.qos0.of(rule.id)
    }

    /// The [revision](HistoryRules::revision) of the rules that are in force here.
    pub const fn revision(&self) -> u64 {
        self.rules.revision
    }

    /// The history that is still to be restored.
    pub const fn awaited(&self) -> Option<AwaitedHistory> {
        self.awaited
    }

    pub(crate) fn apply(&mut self, index: u64, command: HistoryCommand, changed: &mut Changed) {
        match command {
            HistoryCommand::Rules(rules) if rules.revision > self.rules.revision => {
                let mut known = std::mem::take(&mut self.extents);
                for rule in &rules.rules {
                    let time_ms = rule.created_ms;
                    let new = || HistoryExtent::above(HistoryFloor { index, time_ms });
                    let extent = known.remove(&rule.id).unwrap_or_else(new);
                    self.extents.insert(rule.id, extent);
                }
                let options = rules.rules.iter().map(|it| (it.id, it.stores_qos0));
                self.qos0.follow(index, options);
                self.rules = rules;
            }
            HistoryCommand::Rules(_) => {}
            HistoryCommand::Floor { rule, floor } => {
                if let Some(extent) = self.extents.get_mut(&rule) {
                    extent.raise(index, floor, Position(u64::MAX));
                }
            }
            HistoryCommand::Drop {
                rule,
                floor,
                last_missing,
            } => {
                if let Some(extent) = self.extents.get_mut(&rule) {
                    extent.raise(index, floor, last_missing);
                }
            }
            HistoryCommand::Gap { rule, gap } => {
                if let Some(extent) = self.extents.get_mut(&rule) {
                    extent.add(gap);
                }
            }
            HistoryCommand::EndWait => {
                self.awaited = None;
                changed.insert(vec![table::AWAITED_HISTORY]);
            }
        }
        changed.insert(vec![table::HISTORY]);
    }

    /// Applies the [`Qos0Lost`](crate::Record::Qos0Lost) record at `position`.
    pub(crate) fn lose_qos0(
        &mut self,
        position: Position,
        preceding: u32,
        loss: Qos0Loss,
        changed: &mut Changed,
    ) {
        let gap = HistoryGap {
            above: Position(position.0.saturating_sub(u64::from(preceding) + 1)),
            upto: position,
            until_ms: loss.until_ms,
        };
        for (rule, extent) in &mut self.extents {
            if loss.rules.contains(*rule) {
                extent.add(gap);
                changed.insert(vec![table::HISTORY]);
            }
        }
    }

    /// Makes the partition take the restored control group's rules, even if those are older.
    pub(crate) const fn restore(&mut self) {
        self.rules.revision = 0;
    }

    /// The rules that have a quota per user.
    pub(crate) fn quotas(&self) -> impl Iterator<Item = &HistoryRule> {
        self.rules
            .rules
            .iter()
            .filter(|it| it.user_bytes_per_day > 0)
    }

    pub(super) fn has_rules(&self) -> bool {
        !self.extents.is_empty()
    }

    pub(crate) fn keys(&self) -> impl Iterator<Item = Vec<u8>> {
        self.key()
            .into_iter()
            .chain(self.awaited.map(|_| vec![table::AWAITED_HISTORY]))
    }

    fn key(&self) -> Option<Vec<u8>> {
        (self.rules.revision > 0 || self.has_rules()).then(|| vec![table::HISTORY])
    }

    pub(crate) fn value(&self) -> Option<Vec<u8>> {
        self.key()?;
        let mut out = Vec::new();
        self.rules.put(&mut out);
        for rule in &self.rules.rules {
            self.extents[&rule.id].floor.put(&mut out);
        }
        // Only the commands of data format 5 make an extent differ from its floor.
        let has_more = (self.extents.values()).any(|it| *it != HistoryExtent::above(it.floor));
        if has_more || !self.qos0.is_empty() {
            for extent in self.extents.values() {
                extent.last_missing.put(&mut out);
                extent.gaps.put(&mut out);
            }
        }
        self.qos0.put_trailing(&mut out);
        Some(out)
    }

    pub(crate) fn load(&mut self, mut value: Bytes) -> Result<(), DecodeError> {
        self.rules = read(&mut value, "history rules")?;
        for rule in &self.rules.rules {
            let floor = read(&mut value, "history floor")?;
            self.extents.insert(rule.id, HistoryExtent::above(floor));
        }
        if !value.is_empty() {
            for extent in self.extents.values_mut() {
                extent.last_missing = read_position(&mut value)?;
                extent.gaps = read(&mut value, "history gaps")?;
            }
        }
        self.qos0 = Qos0Periods::read_trailing(value)?;
        Ok(())
    }
}

impl HistoryExtent {
    /// All messages above a floor.
    pub const fn above(floor: HistoryFloor) -> Self {
        Self {
            floor,
            last_missing: Position::end_of(floor.index),
            gaps: Vec::new(),
        }
    }

    /// The first millisecond in which the floor has taken no message of `rule`.
    pub const fn kept_from_ms(&self, rule: &HistoryRule) -> u64 {
        if self.floor.time_ms > rule.created_ms {
            self.floor.time_ms.saturating_add(1)
        } else {
            rule.created_ms
        }
    }

    /// Applies the floor in the log entry `index`.
    fn raise(&mut self, index: u64, floor: HistoryFloor, last_missing: Position) {
        let index = floor.index.min(index);
        if index > self.floor.index {
            self.floor.index = index;
            self.last_missing = (last_missing.min(Position::end_of(index))).max(self.last_missing);
        }
        self.floor.time_ms = self.floor.time_ms.max(floor.time_ms);
        self.absorb_gaps();
    }

    fn add(&mut self, gap: HistoryGap) {
        let touches = |it: &mut HistoryGap| it.above <= gap.upto && gap.above <= it.upto;
        let gap = (self.gaps.extract_if(.., touches)).fold(gap, HistoryGap::join);
        let at = self.gaps.partition_point(|it| it.above < gap.above);
        self.gaps.insert(at, gap);
        self.absorb_gaps();
        if self.gaps.len() > GAPS_MAX {
            let oldest = self.gaps.remove(0);
            self.gaps[0] = self.gaps[0].join(oldest);
        }
    }

    /// Makes the gaps that the floor has passed a part of it.
    fn absorb_gaps(&mut self) {
        let end = Position::end_of(self.floor.index);
        for gap in self.gaps.extract_if(.., |it| it.upto <= end) {
            self.last_missing = self.last_missing.max(gap.upto);
            self.floor.time_ms = self.floor.time_ms.max(gap.until_ms.saturating_sub(1));
        }
    }
}

impl HistoryGap {
    /// The gap of a range. `next_ms` is the time of a message behind it, if one is known.
    pub fn new(above: Position, upto: Position, next_ms: Option<u64>, now_ms: u64) -> Self {
        let until_ms = next_ms.map_or(now_ms, |it| now_ms.min(it.saturating_add(DISORDER_MS_MAX)));
        Self {
            above,
            upto,
            until_ms,
        }
    }

    fn join(self, other: Self) -> Self {
        Self {
            above: self.above.min(other.above),
            upto: self.upto.max(other.upto),
            until_ms: self.until_ms.max(other.until_ms),
        }
    }
}

layout! { struct HistoryFloor { index, time_ms } }
layout! { struct HistoryGap { above, upto, until_ms } }
layout! {
    enum HistoryCommand {
        1 => Rules(rules) since HISTORY with (rules.rules),
        2 => Floor { rule, floor } since HISTORY,
        3 => Drop { rule, floor, last_missing } since HISTORY_GAPS,
        4 => Gap { rule, gap } since HISTORY_GAPS,
        5 => EndWait since AWAITED_HISTORY,
    }
}
