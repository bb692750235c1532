//! The messages that a share group has assigned and that are not done, and which of their rows a
//! checkpoint must write or delete.
//!
//! Most messages are done within milliseconds, long before the next checkpoint. Their rows are
//! never stored, so they are neither marked as changed nor deleted. Positions grow, so one position
//! separates these messages from those that may have a stored row.

use std::collections::BTreeMap;
use std::collections::btree_map::Entry;
use std::ops::Bound;

use magpie_codec::QoS;

use super::row;
use crate::partition::Changed;
use crate::{JoinId, Position, ShareGroupId};

/// A message that was assigned and is not done.
#[derive(Debug, Clone, Copy)]
pub(super) struct Open {
    /// The member that has it; `None` if it was returned.
    pub(super) owner: Option<JoinId>,
    /// The QoS of the PUBLISH.
    pub(super) published: QoS,
    /// The QoS of the delivery to its owner.
    pub(super) qos: QoS,
    /// The index of the log entry that assigned it to its owner's connection.
    pub(super) assigned: u64,
}

/// The open messages of one group. It lends none for writing, so that it sees every change.
#[derive(Debug)]
pub(super) struct OpenMessages {
    group: ShareGroupId,
    messages: BTreeMap<Position, Open>,
    /// No row above this position was loaded or given to a checkpoint. It is local to this replica.
    stored_upto: Position,
    /// The number of messages above `stored_upto`.
    unstored: usize,
}

impl OpenMessages {
    pub(super) const fn new(group: ShareGroupId) -> Self {
        Self {
            group,
            messages: BTreeMap::new(),
            stored_upto: Position::START,
            unstored: 0,
        }
    }

    pub(super) fn get(&self, position: Position) -> Option<Open> {
        self.messages.get(&position).copied()
    }

    /// Whether any message from `first` to `last` is open.
    pub(super) fn has_any(&self, first: Position, last: Position) -> bool {
        let next = self.messages.range(first..).next();
        next.is_some_and(|(position, _)| *position <= last)
    }

    pub(super) fn len(&self) -> usize {
        self.messages.len()
    }

    pub(super) fn iter(&self) -> impl Iterator<Item = (Position, &Open)> {
        self.messages.iter().map(|(at, open)| (*at, open))
    }

    pub(super) fn positions(&self) -> impl Iterator<Item = Position> {
        self.messages.keys().copied()
    }

    /// Adds or replaces a message.
    pub(super) fn insert(&mut self, position: Position, open: Open, changed: &mut Changed) {
        let is_new = self.messages.insert(position, open).is_none();
        if position <= self.stored_upto {
            changed.insert(row::open_key(self.group, position));
        } else if is_new {
            self.unstored += 1;
        }
    }

    pub(super) fn remove(&mut self, position: Position, changed: &mut Changed) {
        self.remove_if(position, changed, |_| true);
    }

    /// Removes and returns a message, if it is open and meets the condition.
    pub(super) fn remove_if(
        &mut self,
        position: Position,
        changed: &mut Changed,
        condition: impl FnOnce(&Open) -> bool,
    ) -> Option<Open> {
        let open = match self.messages.entry(position) {
            Entry::Occupied(entry) if condition(entry.get()) => entry.remove(),
            _ => return None,
        };
        if position <= self.stored_upto {
            changed.insert(row::open_key(self.group, position));
        } else {
            self.unstored -= 1;
            debug_assert!(
                self.unstored <= self.messages.len(),
                "only open messages count as unstored"
            );
        }
        Some(open)
    }

    /// Removes all messages, because the group ends.
    pub(super) fn clear(&mut self, changed: &mut Changed) {
        while let Some((&position, _)) = self.messages.first_key_value() {
            self.remove(position, changed);
        }
    }

    /// Adds a message from a stored row. All rows are loaded before the first change.
    pub(super) fn load(&mut self, position: Position, open: Open) {
        self.messages.insert(position, open);
        self.stored_upto = self.stored_upto.max(position);
    }

    /// The number of rows that [`mark_unstored`](Self::mark_unstored) would mark.
    pub(super) const fn unstored(&self) -> usize {
        self.unstored
    }

    /// Marks the rows that no checkpoint has yet. From now on they count as stored.
    pub(super) fn mark_unstored(&mut self, changed: &mut Changed) {
        let above = (Bound::Excluded(self.stored_upto), Bound::Unbounded);
        for (&position, _) in self.messages.range(above) {
            changed.insert(row::open_key(self.group, position));
            self.stored_upto = position;
        }
        debug_assert!(
            self.messages
                .last_key_value()
                .is_none_or(|(last, _)| *last <= self.stored_upto),
            "every row now counts as stored"
        );
        self.unstored = 0;
    }
}
