//! The replicated part of history: the rules, and where each one's history begins. The messages are in each replica's own files, and
//! readers filter them by this state, so that all replicas answer alike. Since version 4.

use std::collections::BTreeMap;

use bytes::{BufMut, Bytes, BytesMut};

use super::{Changed, PartitionState, table};
use crate::wire::{finish, read_u8, read_u64};
use crate::{DecodeError, HistoryRule, HistoryRules};

/// Where the history of a rule begins.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct HistoryFloor {
    /// It has the messages of the entries above this log index.
    pub index: u64,
    /// Messages up to this time may be missing, in Unix milliseconds.
    pub time_ms: u64,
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
}

#[derive(Debug, Default)]
pub(super) struct History {
    rules: HistoryRules,
    /// One for each rule, by its id.
    floors: BTreeMap<u64, HistoryFloor>,
}

impl PartitionState {
    /// The history rules with their floors.
    pub fn history_rules(&self) -> impl Iterator<Item = (&HistoryRule, HistoryFloor)> {
        let History { rules, floors } = &self.history;
        rules.rules.iter().map(|rule| (rule, floors[&rule.id]))
    }

    /// The [revision](HistoryRules::revision) of the rules that are in force here.
    #[must_use]
    pub const fn history_revision(&self) -> u64 {
        self.history.rules.revision
    }
}

impl History {
    pub(super) fn apply(&mut self, index: u64, command: HistoryCommand, changed: &mut Changed) {
        match command {
            HistoryCommand::Rules(rules) if rules.revision > self.rules.revision => {
                let floor_of = |rule: &HistoryRule| {
                    let time_ms = rule.created_ms;
                    let known = self.floors.get(&rule.id).copied();
                    (rule.id, known.unwrap_or(HistoryFloor { index, time_ms }))
                };
                self.floors = rules.rules.iter().map(floor_of).collect();
                self.rules = rules;
            }
            HistoryCommand::Rules(_) => {}
            HistoryCommand::Floor { rule, floor } => {
                if let Some(known) = self.floors.get_mut(&rule) {
                    known.index = known.index.max(floor.index.min(index));
                    known.time_ms = known.time_ms.max(floor.time_ms);
                }
            }
        }
        changed.insert(vec![table::HISTORY]);
    }

    /// Makes the partition take the restored control group's rules, even if those are older.
    pub(super) const fn restore(&mut self) {
        self.rules.revision = 0;
    }

    pub(super) fn has_rules(&self) -> bool {
        !self.floors.is_empty()
    }

    pub(super) fn key(&self) -> Option<Vec<u8>> {
        (self.rules.revision > 0 || self.has_rules()).then(|| vec![table::HISTORY])
    }

    pub(super) fn value(&self) -> Option<Vec<u8>> {
        self.key()?;
        let mut out = Vec::new();
        self.rules.encode(&mut out);
        for rule in &self.rules.rules {
            self.floors[&rule.id].encode(&mut out);
        }
        Some(out)
    }

    pub(super) fn load(&mut self, mut value: Bytes) -> Result<(), DecodeError> {
        self.rules = HistoryRules::decode(&mut value)?;
        for rule in &self.rules.rules {
            self.floors
                .insert(rule.id, HistoryFloor::decode(&mut value)?);
        }
        finish(&value, "history rules")
    }
}

impl HistoryFloor {
    fn encode(self, out: &mut impl BufMut) {
        out.put_u64_le(self.index);
        out.put_u64_le(self.time_ms);
    }

    fn decode(buf: &mut Bytes) -> Result<Self, DecodeError> {
        Ok(Self {
            index: read_u64(buf, "history floor")?,
            time_ms: read_u64(buf, "history floor")?,
        })
    }
}

const RULES: u8 = 1;
const FLOOR: u8 = 2;

impl HistoryCommand {
    pub(super) fn encode(&self, out: &mut BytesMut) {
        match self {
            Self::Rules(rules) => {
                out.put_u8(RULES);
                rules.encode(out);
            }
            Self::Floor { rule, floor } => {
                out.put_u8(FLOOR);
                out.put_u64_le(*rule);
                floor.encode(out);
            }
        }
    }

    pub(super) fn decode(buf: &mut Bytes) -> Result<Self, DecodeError> {
        match read_u8(buf, "history command")? {
            RULES => HistoryRules::decode(buf).map(Self::Rules),
            FLOOR => Ok(Self::Floor {
                rule: read_u64(buf, "history rule")?,
                floor: HistoryFloor::decode(buf)?,
            }),
            _ => Err(DecodeError::new("history command", "unknown")),
        }
    }
}
