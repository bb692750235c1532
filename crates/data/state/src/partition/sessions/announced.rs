//! Decides which clients a `waiting` event names. A client is named once, and again after it has caught up or disconnected, or for a later
//! message after its [cooldown](super::cooldowns).

use magpie_codec::TopicName;

use super::super::Changed;
use super::cooldowns::COOLDOWN_S;
use super::lifecycle::DUE_PER_TICK_MAX;
use super::session::{Attachment, Session};
use super::{Sessions, cursors, key};
use crate::{PartitionId, Position, Stage, Version};

/// A committed message that may be queued for sessions.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct QueuedMessage {
    /// The topic, which is matched against the sessions' subscriptions.
    pub topic: TopicName,
    /// The message's position in the topic's partition.
    pub position: Position,
}

impl Sessions {
    /// The sessions for which the message is queued, and that no event has named. An attached session may be about to acknowledge it, so it
    /// counts only if the message is `late` and the session is outside its cohort. In the cohort, it may only lack a progress report.
    pub(in super::super) fn unannounced(
        &self,
        partition: PartitionId,
        queued: &QueuedMessage,
        late: bool,
    ) -> Vec<u32> {
        let position = queued.position;
        let mut found = Vec::new();
        self.interest
            .for_each_match(&queued.topic, |filter, number| {
                let session = self.table.at(number);
                let is_about_to = |it: &Attachment| !late || it.is_joined;
                if self.is_known(session, late)
                    || session.attachment.as_deref().is_some_and(is_about_to)
                {
                    return;
                }
                let subscription = session.subscription(filter);
                let since = subscription.and_then(|it| it.since(partition));
                let waits = since.is_some_and(|since| position > since)
                    && position > self.cohorts.floor_of(session, partition)
                    && !cursors::is_done(&session.cursors, partition, position);
                if waits {
                    found.push(number);
                }
            });
        found
    }

    /// Whether an event has named the session, and another message changes nothing. A `late` report repeats an earlier one, so it brings no
    /// new message.
    fn is_known(&self, session: &Session, late: bool) -> bool {
        let is_covered = || {
            let cooldown = self.cooldowns.get(&session.client);
            cooldown.is_some_and(|it| late || it.has_more)
        };
        session.is_announced && (self.version < Version::WAITING_COOLDOWN || is_covered())
    }

    /// Resets the announcement after a disconnect, so that the next queued message names the client again. Names it at once if it has
    /// unacknowledged messages, or if it was named before and `may_have_nothing`: its node failed, or its CONNECT was not accepted.
    pub(in super::super) fn reannounce(
        &mut self,
        number: u32,
        may_have_nothing: bool,
        changed: &mut Changed,
    ) {
        let session = self.table.at_mut(number);
        let mut inflight = session.inflight().iter();
        let waits = inflight.any(|it| it.stage == Stage::Published && it.share.is_none());
        let waits = waits || may_have_nothing && session.is_announced;
        session.is_announced = self.effects.emits_events && waits && session.expiry_s > 0;
        if session.is_announced {
            self.name(number, changed);
        }
    }

    /// Marks the sessions for which `messages` are queued, for the next `waiting` event.
    pub(in super::super) fn announce(
        &mut self,
        partition: PartitionId,
        messages: &[QueuedMessage],
        late: bool,
        changed: &mut Changed,
    ) {
        for queued in messages {
            let mut numbers = self.unannounced(partition, queued, late);
            // Several filters of a session may match.
            numbers.sort_unstable();
            numbers.dedup();
            for number in numbers {
                let session = self.table.at(number);
                if session.is_announced && self.cooldowns.get(&session.client).is_some() {
                    self.cooldowns.note_message(&session.client, changed);
                } else {
                    self.name(number, changed);
                }
            }
        }
    }

    /// Ends the cooldowns that are due, and names the clients that have stayed offline while more messages arrived.
    pub(super) fn end_cooldowns(&mut self, changed: &mut Changed) {
        for _ in 0..DUE_PER_TICK_MAX {
            let Some((client, cooldown)) = self.cooldowns.pop(self.timers.now_ms(), changed) else {
                break;
            };
            if let Some(number) = self.table.find(&client).filter(|_| cooldown.has_more) {
                let session = self.table.at(number);
                if session.is_announced && session.attachment.is_none() {
                    self.name(number, changed);
                }
            }
        }
    }

    /// Names a session's client in the next `waiting` event.
    fn name(&mut self, number: u32, changed: &mut Changed) {
        let session = self.table.at_mut(number);
        session.is_announced = true;
        changed.insert(key(&session.client));
        if self.version >= Version::WAITING_COOLDOWN {
            let ends_at = self.timers.after_s(COOLDOWN_S);
            self.cooldowns.start(&session.client, ends_at, changed);
        }
        self.effects.record_waiting(session);
    }
}
