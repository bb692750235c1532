//! The parts of the log in which history rules and sinks store QoS 0 messages.
//!
//! Each replica copies its log into files at its own pace, and again after a restart. The present
//! value of the option therefore cannot decide on a message, or the replicas' files would differ.

use std::collections::BTreeMap;
use std::ops::Range;

use bytes::Bytes;

use crate::DecodeError;
use crate::wire::{Wire, read};

/// The most periods of one rule or sink. Beyond that, the two oldest are joined.
const PERIODS_MAX: usize = 16;
/// The end of the period that is in force.
const OPEN: u64 = u64::MAX;

/// The ranges of log indexes in which one rule or sink has had the option `qos0`, ascending.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Periods(Vec<Range<u64>>);

/// The periods of the rules or sinks that have ever had the option, by their ids.
#[derive(Debug, Clone, Default)]
pub(crate) struct Qos0Periods(BTreeMap<u64, Periods>);

impl Periods {
    /// Whether the option was set at this log index.
    pub fn contains(&self, index: u64) -> bool {
        self.0.iter().any(|period| period.contains(&index))
    }

    /// Whether the option was never set.
    pub const fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// The log indexes at which the option was set or cleared.
    pub fn changes(&self) -> impl Iterator<Item = u64> {
        let ends = self.0.iter().flat_map(|period| [period.start, period.end]);
        ends.filter(|index| *index != OPEN)
    }

    fn set(&mut self, index: u64, is_on: bool) {
        match self.0.last_mut().filter(|period| period.end == OPEN) {
            Some(open) if !is_on => open.end = index,
            None if is_on => self.0.push(index..OPEN),
            _ => {}
        }
        if self.0.len() > PERIODS_MAX {
            let oldest = self.0.remove(0);
            self.0[0].start = oldest.start;
        }
    }
}

impl Qos0Periods {
    /// Records the options that the log entry `index` puts in force, and forgets all other ids.
    pub(crate) fn follow(&mut self, index: u64, options: impl Iterator<Item = (u64, bool)>) {
        let mut known = std::mem::take(&mut self.0);
        for (id, is_on) in options {
            let mut periods = known.remove(&id).unwrap_or_default();
            periods.set(index, is_on);
            if !periods.is_empty() {
                self.0.insert(id, periods);
            }
        }
    }

    pub(crate) fn of(&self, id: u64) -> Periods {
        self.0.get(&id).cloned().unwrap_or_default()
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Appends the periods to the end of a row. Without any, the row keeps its earlier layout.
    pub(super) fn put_trailing(&self, out: &mut Vec<u8>) {
        for (id, periods) in &self.0 {
            id.put(out);
            periods.0.put(out);
        }
    }

    /// Reads the rest of a row.
    pub(super) fn read_trailing(mut rest: Bytes) -> Result<Self, DecodeError> {
        let what = "periods of stored QoS 0";
        let mut all = BTreeMap::new();
        while !rest.is_empty() {
            all.insert(read(&mut rest, what)?, Periods(read(&mut rest, what)?));
        }
        Ok(Self(all))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn periods_are_bounded_and_keep_every_index_at_which_the_option_was_set() {
        let mut periods = Periods::default();
        for index in 0..100 {
            periods.set(index, index % 2 == 0);
        }
        assert_eq!(periods.0.len(), PERIODS_MAX);
        assert!((0..100).step_by(2).all(|index| periods.contains(index)));
        assert!((71..100).step_by(2).all(|index| !periods.contains(index)));
    }
}
