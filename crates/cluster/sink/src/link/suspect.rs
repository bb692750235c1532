//! Decides whether a receiver that closes its connections without a reason has rejected a message. See ADR 33.
//!
//! An outage looks the same, so the message must have a known defect, and the receiver must show that it works. It does so by accepting a
//! *witness*, a later message of another topic, on the connection that it then closes on the suspect. A rate limit looks the same too, so
//! the trials take longer than its window.

use std::collections::{HashMap, HashSet};
use std::time::Duration;

use magpie_codec::MessageId;
use magpie_failpoint::Size;
use parking_lot::Mutex;
use tokio::time::Instant;

use crate::Event;

/// The attempts that must all end in a closed connection: `true` behind a witness, and `false` alone on a new connection. The latter cost no
/// witness, and clear a message that has only met an unreliable receiver.
const TRIALS: [bool; 6] = [true, false, false, true, false, false];

/// The trial that is repeated until a rate limit has forgotten the first witness, and what preceded it.
const PATIENT_TRIAL: usize = 2;
/// Rate limits count by the second or by the minute.
const PATIENCE: Size<Duration> =
    Size::new(Duration::from_secs(65), "suspect message", Duration::ZERO);

/// A property of a message for which some receivers close the connection.
#[derive(Clone, Copy)]
pub(crate) struct Defect {
    /// It continues a sentence about the message.
    pub(crate) text: &'static str,
    /// The message's size if that is the defect, and otherwise 0.
    pub(crate) bytes: usize,
}

/// A node's experience with one receiver, by the text of each defect.
#[derive(Default)]
pub(crate) struct Precedents(Mutex<HashMap<&'static str, Precedent>>);

#[derive(Default)]
struct Precedent {
    accepted_max: Option<usize>,
    /// Above `accepted_max`.
    rejected_min: Option<usize>,
}

impl Precedents {
    pub(super) fn accept(&self, defect: Defect) {
        let mut all = self.0.lock();
        let known = all.entry(defect.text).or_default();
        known.accepted_max = known.accepted_max.max(Some(defect.bytes));
        known.rejected_min.take_if(|it| *it <= defect.bytes);
    }

    pub(super) fn reject(&self, defect: Defect) {
        let mut all = self.0.lock();
        let rejected = &mut all.entry(defect.text).or_default().rejected_min;
        *rejected = Some(rejected.unwrap_or(usize::MAX).min(defect.bytes));
    }

    pub(super) fn has_accepted(&self, defect: Defect) -> bool {
        (self.0.lock().get(defect.text)).is_some_and(|it| it.accepted_max >= Some(defect.bytes))
    }

    pub(super) fn has_rejected(&self, defect: Defect) -> bool {
        let rejected = self
            .0
            .lock()
            .get(defect.text)
            .and_then(|it| it.rejected_min);
        rejected.is_some_and(|it| it <= defect.bytes)
    }
}

/// The evidence against the next message.
pub(super) struct Case {
    pub(super) id: MessageId,
    /// The connections in a row that were closed on it, alone or in a batch.
    pub(super) closes: u32,
    /// When it first failed.
    pub(super) began_at: Instant,
    /// When it failed the first of the trials.
    tried_at: Instant,
    /// The number of [`TRIALS`] that it has failed.
    failed: usize,
    /// The number of witnesses that the receiver did not accept.
    witnesses_lost: usize,
}

impl Case {
    pub(super) fn new(id: MessageId) -> Self {
        Self {
            id,
            closes: 0,
            began_at: Instant::now(),
            tried_at: Instant::now(),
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

    /// Whether a rate limit may still explain the failures so far.
    pub(super) fn is_early(&self) -> bool {
        self.failed == PATIENT_TRIAL && self.tried_at.elapsed() < PATIENCE.get()
    }

    pub(super) fn fail_trial(&mut self) {
        if self.failed == 0 {
            self.tried_at = Instant::now();
        }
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
pub(super) fn candidates(
    backlog: &[Event],
    is_accepted: impl Fn(&Event) -> bool,
) -> impl Iterator<Item = &Event> {
    let mut topics = HashSet::new();
    let due = backlog.iter().filter(move |it| !is_accepted(it));
    due.filter(move |it| topics.insert(it.message.topic.as_str()))
        .skip(1)
}
