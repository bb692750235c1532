//! Queued messages that are kept after the log is trimmed. Each is a row with the record's bytes; the state holds only its position.

use std::collections::BTreeSet;

use bytes::{Buf, Bytes};

use crate::partition::{Changed, PartitionState, table};
use crate::{DecodeError, Position, RowValue};

/// The positions of the messages that this replica stores as rows.
///
/// All replicas have the same rows at or below `trimmed`. A row above it arrived in a snapshot: this replica's log lacks the message, while
/// other replicas have it in theirs. No answer depends on such rows, and the next trim keeps or deletes them.
#[derive(Debug, Default)]
pub struct Kept {
    rows: BTreeSet<Position>,
    /// The index up to which the log is no longer needed.
    trimmed: u64,
    /// Whether the next checkpoint must copy messages out of the log.
    wants_copies: bool,
}

impl Kept {
    /// Whether the state may still need the message at `position`: it is not trimmed yet, or it is [kept](Self::iter).
    #[must_use]
    pub fn may_need(&self, position: Position) -> bool {
        position.index() > self.trimmed() || self.contains(position)
    }

    pub(crate) const fn trimmed(&self) -> u64 {
        self.trimmed
    }

    pub(crate) const fn wants_copies(&self) -> bool {
        self.wants_copies
    }

    /// Records that a checkpoint has taken the list of messages to copy.
    pub(crate) const fn copied(&mut self) {
        self.wants_copies = false;
    }

    /// Positions of the messages at or below [`trimmed`](PartitionState::trimmed) that are still needed, ascending.
    pub fn iter(&self) -> impl DoubleEndedIterator<Item = Position> + '_ {
        self.rows.range(..=Position::end_of(self.trimmed)).copied()
    }

    pub(crate) fn contains(&self, position: Position) -> bool {
        self.rows.contains(&position)
    }

    /// Positions of all messages that this replica stores as rows, ascending: the [kept](Self::iter) ones, and newer ones that arrived in a
    /// snapshot and so are not in its log. The latter differ between replicas.
    pub fn held(&self) -> impl DoubleEndedIterator<Item = Position> + '_ {
        self.rows.iter().copied()
    }

    pub(crate) fn trim(&mut self, upto: u64, keep: &[Position], changed: &mut Changed) {
        // The leader waits for a checkpoint after every trim that lists messages, even if they are rows already or another trim was first.
        self.wants_copies |= !keep.is_empty();
        if upto <= self.trimmed {
            return;
        }
        let young = |position: Position| position > Position::end_of(self.trimmed);
        // The log may be purged up to the previous trim, so a message that was not kept then cannot be kept now.
        let keep: BTreeSet<Position> = keep
            .iter()
            .copied()
            .filter(|position| young(*position) && *position <= Position::end_of(upto))
            .collect();
        let surplus: Vec<Position> = self
            .rows
            .range(Position::at(self.trimmed + 1, 0)..=Position::end_of(upto))
            .copied()
            .filter(|position| !keep.contains(position))
            .collect();
        for position in surplus {
            self.rows.remove(&position);
            changed.insert(key(position));
        }
        for position in keep {
            if self.rows.insert(position) {
                changed.insert(key(position));
            }
        }
        self.trimmed = upto;
        changed.insert(trimmed_key());
    }

    /// Evicts all messages up to `upto`. A position beyond `trimmed` must be the end of an entry, and also trims the log.
    pub(crate) fn lose(&mut self, upto: Position, changed: &mut Changed) {
        if upto == Position::end_of(upto.index()) {
            self.trim(upto.index(), &[], changed);
        }
        let settled = upto.min(Position::end_of(self.trimmed));
        let above = self.rows.split_off(&Position(settled.0 + 1));
        let gone = std::mem::replace(&mut self.rows, above);
        changed.extend(gone.into_iter().map(key));
    }

    pub(crate) fn forget(&mut self, positions: &[Position], changed: &mut Changed) {
        for position in positions {
            // Rows above `trimmed` differ between replicas, so this command must not touch them.
            if *position <= Position::end_of(self.trimmed) && self.rows.remove(position) {
                changed.insert(key(*position));
            }
        }
    }

    /// Removes messages that a restore has not stored.
    pub(crate) fn leave_out(&mut self, positions: &[Position]) {
        for position in positions {
            self.rows.remove(position);
        }
    }

    pub(crate) fn keys(&self) -> impl Iterator<Item = Vec<u8>> + '_ {
        let trimmed = (self.trimmed > 0).then(trimmed_key);
        self.rows
            .iter()
            .map(|position| key(*position))
            .chain(trimmed)
    }

    pub(crate) fn value(&self, key: &[u8]) -> Option<RowValue> {
        let position = Position(u64::from_be_bytes(key.try_into().ok()?));
        self.rows
            .contains(&position)
            .then_some(RowValue::Logged { position })
    }

    pub(crate) fn trimmed_value(&self) -> Option<Vec<u8>> {
        Some(self.trimmed.to_le_bytes().to_vec())
    }

    /// Loads the position of a row. Its value stays in the store.
    pub(crate) fn load(&mut self, mut key: Bytes) -> Result<(), DecodeError> {
        let position = key
            .try_get_u64()
            .map_err(|_| DecodeError::new("position", "too few bytes"))?;
        self.rows.insert(Position(position));
        Ok(())
    }

    pub(crate) fn load_trimmed(&mut self, value: &[u8]) -> Result<(), DecodeError> {
        let index = value
            .try_into()
            .map_err(|_| DecodeError::new("trimmed index", "not 8 bytes"))?;
        self.trimmed = u64::from_le_bytes(index);
        Ok(())
    }
}

fn key(position: Position) -> Vec<u8> {
    PartitionState::message_row(position)
}

fn trimmed_key() -> Vec<u8> {
    vec![table::TRIMMED]
}
