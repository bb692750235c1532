//! Decides whether a receiver that closes its connections without a reason has rejected a message. See ADR 42.
//!
//! An outage looks the same, so the message must have a known defect, and the receiver must show that it works. It does so by accepting a
//! *witness*, a later message of another topic, on the connection that it then closes on the suspect.

use std::collections::HashSet;

use magpie_codec::MessageId;

use crate::Event;

/// The attempts that must all end in a closed connection: `true` behind a witness, and `false` alone on a new connection. The latter cost no
/// witness, and clear a message that has only met an unreliable receiver.
const TRIALS: [bool; 6] = [true, false, false, true, false, false];

/// The evidence against the next message.
pub(super) struct Case {
    pub(super) id: MessageId,
    /// The connections in a row that were closed on it, alone or in a batch.
    pub(super) closes: u32,
    /// The number of [`TRIALS`] that it has failed.
    failed: usize,
    /// The number of witnesses that the receiver did not accept.
    witnesses_lost: usize,
}

impl Case {
    pub(super) const fn new(id: MessageId) -> Self {
        Self {
            id,
            closes: 0,
            failed: 0,
            witnesses_lost: 0,
        }
    }

    pub(super) fn needs_witness(&self) -> bool {
        TRIALS.get(self.failed) == Some(&true)
    }

    pub(super) const fn is_proven(&self) -> bool {
        self.failed >= TRIALS.len()
    }

    pub(super) const fn fail_trial(&mut self) {
        self.failed += 1;
    }

    /// The receiver fails on other messages too, so the trials so far prove nothing.
    pub(super) const fn lose_witness(&mut self) {
        self.failed = 0;
        self.witnesses_lost += 1;
    }

    /// A witness may have a defect of its own, so each that is lost gives way to the next.
    pub(super) fn choose<'a>(&self, candidates: &[&'a Event]) -> Option<&'a Event> {
        let at = self.witnesses_lost.checked_rem(candidates.len())?;
        Some(candidates[at])
    }
}

/// The events that can be sent now without overtaking another of their topic, apart from the first. `backlog` must have no gaps.
pub(super) fn candidates<'a>(
    backlog: &'a [Event],
    is_accepted: impl Fn(&Event) -> bool,
) -> impl Iterator<Item = &'a Event> {
    let mut topics = HashSet::new();
    let due = backlog.iter().filter(move |it| !is_accepted(it));
    due.filter(move |it| topics.insert(it.message.topic.as_str()))
        .skip(1)
}
