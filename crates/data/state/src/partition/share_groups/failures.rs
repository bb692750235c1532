//! Counts the connections that end on a message, and sets the message aside as a dead letter
//! (ADR 106).
//!
//! The counts are apart from the open messages, because an ordered group forgets those when it
//! rewinds a topic.

use std::collections::BTreeMap;

use super::group::{Fate, ShareGroup};
use super::letters::{Amount, DeadLetter};
use super::{ShareGroups, ShareMemberId, TooLarge, row};
use crate::partition::{Changed, MemoryShare};
use crate::{FailedMessage, NodeIncarnation, Position, ShareFailure, ShareFault};

/// A group stops counting after so many dead letters without a completed message, because its
/// members probably fail on every message. All replicas must use the same value.
pub const LETTERS_IN_A_ROW_MAX: u8 = 100;

/// The failures of one group.
#[derive(Debug, Default)]
pub(super) struct Failures {
    /// The count of each unfinished message that has failed.
    pub(super) counts: BTreeMap<Position, u8>,
    /// The messages that have used up their attempts since the last completion.
    pub(super) letters_in_a_row: u8,
}

impl ShareGroup {
    /// The number of connections that have ended while they had the message.
    pub fn failures_of(&self, position: Position) -> u8 {
        self.failures.counts.get(&position).copied().unwrap_or(0)
    }

    /// The unfinished messages that have failed, each with its count.
    pub fn failures(&self) -> impl Iterator<Item = (Position, u8)> {
        let counts = self.failures.counts.iter();
        counts.map(|(position, count)| (*position, *count))
    }

    /// Whether it counts no failures until a message is completed.
    pub const fn has_stopped_counting(&self) -> bool {
        self.failures.letters_in_a_row >= LETTERS_IN_A_ROW_MAX
    }

    pub(super) fn forget_failures(&mut self, position: Position, changed: &mut Changed) {
        if self.failures.counts.remove(&position).is_some() {
            changed.insert(row::failures_key(self.id, position));
        }
    }

    pub(super) fn set_letters_in_a_row(&mut self, count: u8, changed: &mut Changed) {
        if std::mem::replace(&mut self.failures.letters_in_a_row, count) != count {
            changed.insert(row::letters_in_a_row_key(self.id));
        }
    }
}

impl ShareGroups {
    /// Applies a report of the entry at `index`. Returns true if it has discarded a message.
    pub(in crate::partition) fn fail(
        &mut self,
        index: u64,
        stream: NodeIncarnation,
        failure: &ShareFailure,
        memory: Option<MemoryShare>,
        changed: &mut Changed,
    ) -> bool {
        let member = failure.member;
        let at = ShareMemberId { stream, member };
        let budget = Amount::budget(failure.limits, memory);
        let mut has_discarded = false;
        for message in &failure.messages {
            let is_given_up = match failure.fault {
                ShareFault::Closed => {
                    self.count_failure(at, message, failure, budget, changed);
                    false
                }
                ShareFault::Refused(_) => true,
                ShareFault::TooLarge(packet_bytes_max) => {
                    let report = TooLarge {
                        at,
                        join_id: message.join_id,
                        position: message.position,
                        packet_bytes_max,
                    };
                    self.reassign(index, &report, changed)
                }
            };
            has_discarded |= is_given_up && self.give_up(message, failure, budget, changed);
        }
        has_discarded
    }

    /// A message without space for its dead letter stays in its group.
    fn count_failure(
        &mut self,
        at: ShareMemberId,
        message: &FailedMessage,
        failure: &ShareFailure,
        budget: Amount,
        changed: &mut Changed,
    ) {
        let FailedMessage {
            join_id, position, ..
        } = *message;
        let group = self.derived.by_join.get(&join_id);
        let Some(group) = group.and_then(|id| self.groups.get_mut(id)) else {
            return;
        };
        let is_owner = group.members[&join_id].at == Some(at)
            && group.open.get(position).and_then(|it| it.owner) == Some(join_id);
        if !is_owner || group.has_stopped_counting() {
            return;
        }
        let count = group.failures_of(position).max(message.failures);
        group.failures.counts.insert(position, count);
        changed.insert(row::failures_key(group.id, position));
        self.derived.recount(group);
        if count < failure.limits.attempts_max {
            return;
        }

        // In an ordered group, no earlier message of the topic may wait behind the dead letter.
        let same_topic = group.open_of_same_topic(join_id, position);
        let letter = DeadLetter::new(message, failure);
        if same_topic.iter().any(|it| *it < position)
            || !self.letters.add(group, position, letter, budget, changed)
        {
            return;
        }
        group.set_letters_in_a_row(group.failures.letters_in_a_row + 1, changed);
        group.forget_failures(position, changed);
        let topic = group.topic_of(position).cloned();
        let derived = &mut self.derived;
        group.remove_finished(join_id, &[position], derived, changed);
        if let Some(topic) = topic {
            let later = Vec::from_iter(same_topic.into_iter().filter(|it| *it > position));
            group.take_listed(join_id, &later, derived, changed, |_, _| Fate::Returns);
            group.block(position, topic, changed);
            derived.recount(group);
        }
    }

    /// Makes a dead letter of a message that cannot be sent again. Returns true if it is discarded
    /// instead.
    fn give_up(
        &mut self,
        message: &FailedMessage,
        failure: &ShareFailure,
        budget: Amount,
        changed: &mut Changed,
    ) -> bool {
        let group = self.derived.by_join.get(&message.join_id);
        let Some(group) = group.and_then(|id| self.groups.get_mut(id)) else {
            return false;
        };
        let position = message.position;
        let letter = DeadLetter::new(message, failure);
        group.remove_finished(message.join_id, &[position], &mut self.derived, changed)
            && !self.letters.add(group, position, letter, budget, changed)
    }
}
