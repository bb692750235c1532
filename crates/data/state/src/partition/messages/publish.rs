//! Applies the records that carry or erase a message: decides whether a record counts, and performs
//! its effects on the state.

use magpie_codec::QoS;

use super::expiries::Expiries;
use super::keys::{KeyLookup, Keys};
use super::received::{PacketIdCheck, Received};
use super::retained::{RetainOutcome, RetainedMessages};
use super::retained_order::{Clearings, LastWrite};
use crate::partition::archive::history_quota::{Charge, HistoryQuota};
use crate::partition::erasures::copy_topics::CopyTopics;
use crate::partition::erasures::{PendingErasure, PendingErasures};
use crate::partition::limits::memory::Headroom;
use crate::partition::takeovers::fences::Fences;
use crate::partition::{
    Changed, HistoryState, Outbox, Outcome, PartitionLimits, PartitionState, Rejection, Schedule,
};
use crate::{
    ClientId, Condition, Dedup, Erasure, NodeIncarnation, Position, Publish, PublishKey, Reach,
    ScheduleRecord, Version,
};

/// Why a message that is no retry has no effect.
pub(crate) enum Dropped {
    /// A limit on retained messages is reached.
    Full,
    /// Another record has already done its work.
    Needless,
    Rejected(Rejection),
}

/// Publishes, schedules and erases messages. Its fields are all that these rules may touch.
pub(crate) struct MessageHandler<'a> {
    fences: &'a Fences,
    received: &'a mut Received,
    keys: &'a mut Keys,
    retained: &'a mut RetainedMessages,
    clearings: &'a mut Clearings,
    /// The partition's clock.
    clock_ms: u64,
    scheduled: &'a mut Schedule,
    expiries: &'a mut Expiries,
    pub(crate) erasures: &'a mut PendingErasures,
    copy_topics: &'a CopyTopics,
    outbox: &'a mut Outbox,
    history: &'a HistoryState,
    history_quota: &'a mut HistoryQuota,
    limits: &'a PartitionLimits,
    /// The bytes that the current record may still add.
    headroom: Headroom,
    pub(crate) version: Version,
    changed: &'a mut Changed,
}

impl PartitionState {
    /// The position of an earlier message that a publish would repeat: by its QoS 2 identifier and [digest](crate::partition::retry_digest), or by its
    /// idempotency key as it is stored.
    pub fn first_attempt(
        &self,
        client: &ClientId,
        dedup: Option<(Dedup, u64)>,
        key: Option<PublishKey>,
    ) -> Option<Position> {
        let by_id = dedup.and_then(|(dedup, digest)| self.received.find(client, dedup, digest));
        by_id.or_else(|| match self.keys.find(&key?, &key?) {
            KeyLookup::Repeat(first) => Some(first),
            KeyLookup::New | KeyLookup::Conflict => None,
        })
    }

    pub(crate) const fn message_handler(&mut self) -> MessageHandler<'_> {
        MessageHandler {
            fences: &self.fences,
            received: &mut self.received,
            keys: &mut self.keys,
            retained: &mut self.retained,
            clearings: &mut self.clearings,
            clock_ms: self.sessions.timers.now_ms(),
            scheduled: &mut self.scheduled,
            expiries: &mut self.expiries,
            erasures: &mut self.erasures,
            copy_topics: &self.copy_topics,
            outbox: &mut self.outbox,
            history: &self.history,
            history_quota: &mut self.history_quota,
            limits: &self.limits,
            headroom: Headroom::UNLIMITED,
            version: self.version,
            changed: &mut self.changed,
        }
    }
}

impl MessageHandler<'_> {
    /// Subjects the record to the ceiling of memory.
    pub(crate) const fn within(self, headroom: Headroom) -> Self {
        Self { headroom, ..self }
    }

    /// A message that must not be delivered is listed in `outcome`.
    pub(crate) fn apply_publish(
        &mut self,
        at: Position,
        stream: NodeIncarnation,
        publish: &Publish,
        record_bytes: usize,
        outcome: &mut Outcome,
    ) {
        // No connection waits for the will of a fenced connection, nor for a scheduled message, and both must still be published.
        let is_awaited =
            !stream.is_outbox() && !matches!(publish.condition, Some(Condition::Scheduled(_)));
        self.once(at, is_awaited, publish, outcome, |this| {
            let charge = Charge::of(publish, record_bytes, stream.is_outbox());
            this.take_effect(at, is_awaited, publish, charge)
        });
    }

    pub(crate) fn apply_schedule(
        &mut self,
        at: Position,
        mut record: ScheduleRecord,
        record_bytes: usize,
        outcome: &mut Outcome,
    ) {
        let certificates = match &mut record {
            ScheduleRecord::AddCertified { certificates, .. } => std::mem::take(certificates),
            _ => Box::default(),
        };
        match record {
            ScheduleRecord::Add {
                due_ms,
                permit,
                limits,
                publish,
            }
            | ScheduleRecord::AddCertified {
                due_ms,
                permit,
                limits,
                publish,
                ..
            } => self.once(at, true, &publish, outcome, |this| {
                this.within_quota(Charge::of(&publish, record_bytes, false), |this| {
                    this.scheduled
                        .add(
                            at,
                            (due_ms, permit, limits, certificates),
                            &publish,
                            this.headroom,
                            this.version,
                            this.changed,
                        )
                        .map_err(Dropped::Rejected)
                })
            }),
            ScheduleRecord::Cancel(position) => self.cancel(at, position, outcome),
            ScheduleRecord::Erase {
                topic,
                position,
                user,
                at_ms,
            } => {
                let erasure = Erasure::Message(topic.compact(), position);
                let erasure = PendingErasure::new(erasure, at_ms, user.as_ref());
                if !self.erasures.has_capacity_for(&erasure, self.version) {
                    return outcome
                        .rejected
                        .push((at.ordinal(), Rejection::ErasuresFull));
                }
                self.cancel(at, position, outcome);
                self.add_erasure(at, erasure);
            }
            ScheduleRecord::CancelUser(user) => {
                self.scheduled.erase(&Erasure::Sender(user), self.changed)
            }
        }
    }

    /// Removes the scheduled message at `position`, for the record at `at`.
    fn cancel(&mut self, at: Position, position: Position, outcome: &mut Outcome) {
        if !self.scheduled.remove(position, self.changed) {
            outcome.refused.push(at.ordinal());
        } else if self.version >= Version::SCHEDULED_DELETES {
            self.keys.spoil(position, self.changed);
        }
    }

    /// Checks a message against fences, QoS 2 Packet Identifiers and idempotency keys, and runs `effect` if it is new.
    fn once(
        &mut self,
        at: Position,
        is_awaited: bool,
        publish: &Publish,
        outcome: &mut Outcome,
        effect: impl FnOnce(&mut Self) -> Result<(), Dropped>,
    ) {
        // A retry has a later time than its original, so the erasure of that one does not cover it.
        self.note_expiry(publish, Version::RETRY_EXPIRY);
        let ordinal = at.ordinal();
        if is_awaited && self.fences.refuses(&publish.client, publish.epoch) {
            return outcome.refused.push(ordinal);
        }
        if let Some(dedup) = publish.dedup {
            match self
                .received
                .take(publish, dedup, at, self.version, self.changed)
            {
                PacketIdCheck::New => {}
                PacketIdCheck::Repeat(first) => {
                    outcome
                        .originals
                        .extend(first.map(|first| (ordinal, first)));
                    return outcome.duplicates.push(ordinal);
                }
                PacketIdCheck::Ended => return outcome.refused.push(ordinal),
            }
        }
        let stored_key =
            if self.version >= Version::KEYS_IGNORE_EXPIRY && publish.original.is_none() {
                (publish.key).map(|key| key.without_expiry(publish.retain, &publish.message))
            } else {
                publish.key
            };
        let user = publish.user().map_or("", |it| it.as_str()).as_bytes();
        if let (Some(sent), Some(stored)) = (&publish.key, &stored_key) {
            match self.keys.find(sent, stored) {
                KeyLookup::New if !self.admits_key(user, publish) => {
                    self.forget_packet_id(publish);
                    return outcome.full.push(ordinal);
                }
                KeyLookup::New => {}
                KeyLookup::Repeat(first) => {
                    if let Some(Dedup { packet_id, .. }) = publish.dedup {
                        self.received.place(&publish.client, packet_id, first);
                    }
                    outcome.originals.push((ordinal, first));
                    return outcome.duplicates.push(ordinal);
                }
                KeyLookup::Conflict => {
                    self.forget_packet_id(publish);
                    return outcome.conflicting.push(ordinal);
                }
            }
        }
        if is_awaited && !self.reserve_marks(publish) {
            self.forget_packet_id(publish);
            return outcome.rejected.push((ordinal, Rejection::MemoryFull));
        }
        if let Err(dropped) = effect(self) {
            self.forget_packet_id(publish);
            return match dropped {
                Dropped::Full => outcome.full.push(ordinal),
                Dropped::Needless => outcome.duplicates.push(ordinal),
                Dropped::Rejected(why) => outcome.rejected.push((ordinal, why)),
            };
        }
        if let Some(key) = stored_key {
            let user = (self.version >= Version::FAIR_SHARES).then_some(user);
            self.keys.insert(key, at, user, self.changed);
        }
    }

    /// Whether the limit on idempotency keys allows that of a new message. A message that frees
    /// memory may exceed the limit by half.
    fn admits_key(&self, user: &[u8], publish: &Publish) -> bool {
        let limit = self.limits.keys_max;
        let extended = limit.saturating_add(limit.div_ceil(2));
        self.keys.admits(user, limit, self.version)
            || (self.version >= Version::RETAINED_AT_LIMITS
                && self.keys.admits(user, extended, self.version)
                && self.frees(Keys::KEY_BYTES, publish))
    }

    /// Whether a message removes another, or replaces a retained one and saves at least `bytes`.
    fn frees(&self, bytes: u64, publish: &Publish) -> bool {
        publish.is_delete()
            || self.retained.is_cleared_by(publish)
            || self.retained.is_shrunk_by(bytes, publish, self.version)
    }

    /// Takes the memory for a new message's idempotency key and Packet Identifier from the
    /// headroom. Returns false if they do not fit.
    fn reserve_marks(&mut self, publish: &Publish) -> bool {
        let key = publish.key.map_or(0, |_| Keys::KEY_BYTES);
        let packet_id = publish
            .dedup
            .map_or(0, |_| self.received.growth(&publish.client));
        let fits = self.headroom.admits(key + packet_id);
        self.headroom = self.headroom.after(key + packet_id);
        fits || self.frees(key + packet_id, publish)
    }

    /// Runs `effect` if the history quota allows the message, and counts it if that succeeds.
    fn within_quota(
        &mut self,
        charge: Option<Charge<'_>>,
        effect: impl FnOnce(&mut Self) -> Result<(), Dropped>,
    ) -> Result<(), Dropped> {
        let Some(charge) = charge.filter(|_| self.version >= Version::FAIR_SHARES) else {
            return effect(self);
        };
        self.history_quota
            .check(self.history, charge)
            .map_err(Dropped::Rejected)?;
        effect(self)?;
        self.history_quota.add(self.history, charge, self.changed);
        Ok(())
    }

    /// Records when a message expires, from the data format `since` on. Its text is in the log even if it is dropped.
    fn note_expiry(&mut self, publish: &Publish, since: Version) {
        if let Some(expires_ms) = publish.expires_ms().filter(|_| self.version >= since) {
            self.expiries.note(expires_ms, self.changed);
        }
    }

    fn take_effect(
        &mut self,
        at: Position,
        is_awaited: bool,
        publish: &Publish,
        charge: Option<Charge<'_>>,
    ) -> Result<(), Dropped> {
        self.note_expiry(publish, Version::EXPIRY_ERASURE);
        if publish.extensions.clears_own.is_some() && !self.retained.is_from_client_of(publish) {
            return Err(Dropped::Needless);
        }
        let erasure = match publish.condition {
            Some(Condition::IndexFull) => return Err(Dropped::Rejected(Rejection::IndexFull)),
            None | Some(Condition::Permitted(..)) => None,
            Some(Condition::Verified(upto)) => self.check_amendment(at, upto, publish)?,
            Some(Condition::Scheduled(row)) if self.scheduled.remove(row, self.changed) => None,
            Some(Condition::Scheduled(row)) => {
                magpie_failpoint::case!("a due message is no longer scheduled");
                if self.erasures.newest() > row {
                    self.scrub_again(at, publish);
                }
                return Err(Dropped::Needless);
            }
        };
        let effect = self.within_quota(charge, |this| this.retain(at, is_awaited, publish));
        if effect.is_err() && !is_awaited && self.version >= Version::RETAINED_AT_LIMITS {
            // A history quota drops this will, which must still end the value that it was to replace.
            let unpublished = Publish {
                reach: Reach::RetainedOnly,
                ..publish.clone()
            };
            self.retain(at, is_awaited, &unpublished)?;
        }
        effect?;
        if publish.retain
            && publish.reach == Reach::ArchiveOnly
            && self.version >= Version::COPY_ERASURES
        {
            self.retained.note_stored(at, publish);
        }
        if let Some(erasure) = erasure {
            self.add_erasure(at, erasure);
        }
        Ok(())
    }

    fn retain(&mut self, at: Position, is_awaited: bool, publish: &Publish) -> Result<(), Dropped> {
        // [MQTT-3.3.1-8], [MQTT-3.3.1-12 v3.1.1]
        if !publish.head().changes_retained() {
            return Ok(());
        }
        if self
            .retained
            .is_outdated(at, publish, self.clearings, self.version)
        {
            magpie_failpoint::case!("a retained message commits after a newer one");
            return Ok(());
        }
        let topic = &publish.message.topic;
        let outcome = self
            .retained
            .publish(at, publish, self.limits, self.headroom, self.version);
        // Only a publisher that waits for an acknowledgement can learn of a refusal.
        let is_refusable = publish.qos > QoS::AtMostOnce && is_awaited;
        match outcome {
            RetainOutcome::Done if !publish.message.payload.is_empty() => return Ok(()),
            RetainOutcome::Full if is_refusable => return Err(Dropped::Full),
            RetainOutcome::MemoryFull if is_refusable => {
                return Err(Dropped::Rejected(Rejection::MemoryFull));
            }
            // The message is delivered, so new subscribers must not get the one that it replaces.
            RetainOutcome::Full | RetainOutcome::MemoryFull
                if self.version >= Version::RETAINED_AT_LIMITS =>
            {
                self.retained.clear(topic.as_str());
            }
            RetainOutcome::Done | RetainOutcome::Full | RetainOutcome::MemoryFull => {}
        }
        if let Some(write) = LastWrite::of(at, publish, self.version) {
            self.clearings
                .note(topic, write, self.clock_ms, self.limits, self.changed);
        }
        Ok(())
    }

    /// Applies an erasure for which there is [capacity](PendingErasures::has_capacity_for).
    pub(crate) fn add_erasure(&mut self, at: Position, new: PendingErasure) {
        self.retained.erase_all(&new.erasure);
        self.scheduled.erase(&new.erasure, self.changed);
        self.copy_topics
            .forward(&new.erasure, new.at_ms, self.outbox, self.changed);
        if let Erasure::Expired { until_ms } = new.erasure {
            self.expiries.pass(until_ms, self.changed);
        }
        self.erasures.add(at, new, self.version, self.changed);
    }

    /// Has the disks cleared up to a dropped record, whose text may be a version of a message that was erased before it.
    pub(crate) fn scrub_again(&mut self, at: Position, dropped: &Publish) {
        if self.erasures.accepts_deletes(self.version) {
            // It counts as a delete of the sender, who could otherwise fill the limit unnoticed.
            let user = dropped
                .user()
                .filter(|_| self.version >= Version::FAIR_SHARES);
            let leftovers = Erasure::Leftovers { is_urgent: false };
            self.add_erasure(
                at,
                PendingErasure::new(leftovers, dropped.published_ms, user),
            );
        }
    }

    /// Frees the Packet Identifier of a rejected message, so that its next use is not mistaken for a duplicate.
    fn forget_packet_id(&mut self, publish: &Publish) {
        if let Some(Dedup { session, packet_id }) = publish.dedup {
            self.received
                .release(&publish.client, session, Some(packet_id), self.changed);
        }
    }
}
