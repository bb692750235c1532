//! Determines when a client has been sent its retained messages, or the queue of its resumed session.
//!
//! Each wait ends at a point that is fixed when it begins, so live messages cannot prolong it.

use magpie_session::{Delivery, Session};
use magpie_state::Position;

use crate::inbox::Inbox;
use crate::origin::{Origin, Positions, position_in};
use crate::queue::{Queue, QueueLock};

/// A wait for messages to be sent.
#[derive(Debug)]
pub struct CatchingUp(Stage);

#[derive(Debug)]
enum Stage {
    /// The end of the queue is unknown until the tails know the session's subscriptions.
    Resuming,
    /// The messages up to these positions are yet to be passed to the session.
    Queued(Positions),
    /// The retained messages are.
    Retained,
    /// The live messages that have replaced retained ones are yet to reach the queue.
    Replaced,
    /// They are in the inbox's batches up to this number.
    Batched(u8),
    /// The session has them all, and is sending those below this mark.
    Sending(u64),
}

impl CatchingUp {
    /// Waits for the retained messages of the SUBSCRIBE packets that were answered.
    pub const fn with_retained() -> Self {
        Self(Stage::Retained)
    }

    /// Waits for the messages of a resumed session, apart from those of share groups.
    pub const fn with_queue() -> Self {
        Self(Stage::Resuming)
    }

    /// Returns whether the wait has ended. `replaced` has what the reads have
    /// [left out](crate::RetainedRead::replaced) so far, once the tails have offered all of it.
    pub fn poll(
        &mut self,
        inbox: &Inbox,
        queue: &impl QueueLock,
        session: &Session,
        replaced: Option<&Positions>,
    ) -> bool {
        let sending = || Stage::Sending(session.identify_deliveries());
        loop {
            let next = match &self.0 {
                Stage::Resuming => queue
                    .with_queue(|it| it.lanes.as_ref().map_or(Some(Vec::new()), |it| it.ends()))
                    .map(Stage::Queued),
                Stage::Queued(ends) => queue
                    .with_queue(|it| has_passed(inbox, it, ends))
                    .then_some(Stage::Retained),
                Stage::Retained => (inbox.retained.as_ref())
                    .is_none_or(|it| !it.has_priority())
                    .then_some(Stage::Replaced),
                Stage::Replaced if replaced.is_some_and(Vec::is_empty) => Some(sending()),
                Stage::Replaced => queue.with_queue(|it| {
                    let further = u8::from(!it.deliveries.is_empty());
                    let last = Stage::Batched(inbox.batch_number.wrapping_add(further));
                    it.has_read(replaced?).then_some(last)
                }),
                Stage::Batched(last) => {
                    let is_over = match inbox.batch_number.wrapping_sub(*last).cast_signed() {
                        1.. => true,
                        0 => inbox.is_drained(),
                        // The deliveries may have been withdrawn.
                        _ => inbox.is_drained() && queue.with_queue(|it| it.deliveries.is_empty()),
                    };
                    is_over.then(sending)
                }
                Stage::Sending(mark) => return session.has_sent(*mark),
            };
            match next {
                Some(next) => self.0 = next,
                None => return false,
            }
        }
    }
}

/// Whether no message up to `ends` is left in a log or in memory.
fn has_passed(inbox: &Inbox, queue: &Queue, ends: &Positions) -> bool {
    let is_queued = |delivery: &Delivery| match delivery.token.into() {
        Origin::Log(partition, position) => position <= position_in(ends, partition),
        _ => false,
    };
    let lanes = queue.lanes.as_ref();
    lanes.is_none_or(|it| it.are_past(ends, |_| Position::START))
        && !inbox.batch.iter().chain(&queue.deliveries).any(is_queued)
}
