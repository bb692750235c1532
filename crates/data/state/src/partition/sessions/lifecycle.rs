//! The creation, takeover and expiry of sessions, and the publication of their Will Messages.

use std::sync::Arc;

use bytes::BytesMut;
use magpie_codec::{Message, Text};

use super::super::command::answer;
use super::super::{Changed, PartitionLimits};
use super::session::{Attachment, DelayedWill, Expiry, NEVER, Session, Will};
use super::{Sessions, cursors, key, tables};
use crate::partition::events::EventKind;
use crate::partition::limits::memory::Headroom;
use crate::{
    ClientId, CloseKind, Condition, Epoch, Extensions, Inflight, NodeIncarnation, Position,
    Publish, Reach, Record, SessionProgress, StoredWill, Version,
};

/// The most due sessions that one tick handles, to keep `apply` short. All replicas must use the same value.
pub(super) const DUE_PER_TICK_MAX: usize = 4096;
/// The most messages that a session has in flight.
const INFLIGHT_MAX: usize = 65_535;
/// The largest record of a Will Message that the ceiling of memory never refuses. It takes less
/// than its connection does. All replicas must use the same value.
const SMALL_WILL_BYTES: usize = 2048;

/// The reason why an attach was rejected. The state is unchanged.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(in super::super) enum AttachError {
    /// The limit on sessions is reached, or the outbox is full.
    Full,
    /// A new persistent session or a large Will Message exceeds the ceiling of memory.
    MemoryFull,
    /// The session belongs to another user.
    Foreign,
}

/// The result of an accepted attach.
#[derive(Debug)]
pub(in super::super) struct AttachOutcome {
    pub(in super::super) session_present: bool,
    pub(in super::super) superseded: Option<answer::Superseded>,
    pub(in super::super) was_persistent: bool,
    /// The number of sessions that the user now owns here; 0 if the client already had a session.
    pub(in super::super) owned: u32,
}

/// The terms of an attach that has passed all checks.
struct Admission {
    /// The number of the session that continues, if any.
    resumed: Option<u32>,
    will: Option<Will>,
    /// See [`Attachment::credit_bytes`].
    credit_bytes: u64,
}

/// The fields of an attach record.
pub(in super::super) struct NewConnection<'a> {
    pub(in super::super) client: &'a ClientId,
    pub(in super::super) epoch: Epoch,
    pub(in super::super) holder: NodeIncarnation,
    pub(in super::super) clean_start: bool,
    pub(in super::super) session_expiry_s: u32,
    pub(in super::super) will: Option<&'a StoredWill>,
    pub(in super::super) owner: Option<&'a str>,
    pub(in super::super) replaces_foreign: bool,
    /// The owner again, if the data format stores it with a Will Message.
    pub(in super::super) will_owner: Option<&'a Text>,
}

pub(in super::super) struct Ending {
    pub(in super::super) close_kind: CloseKind,
    pub(in super::super) session_expiry_s: Option<u32>,
}

impl Sessions {
    /// Attaches a connection to its client's session, and takes over from any older connection.
    pub(in super::super) fn attach(
        &mut self,
        new: &NewConnection<'_>,
        limits: &PartitionLimits,
        headroom: Headroom,
        changed: &mut Changed,
    ) -> Result<AttachOutcome, AttachError> {
        let known = self.table.find(&new.client.0);
        let Admission {
            resumed,
            will,
            credit_bytes,
        } = self.admit(new, known, limits, headroom)?;
        let superseded = known
            .and_then(|number| self.table.at(number).attached())
            .map(|(epoch, holder)| answer::Superseded { epoch, holder });
        let was_persistent = known.is_some_and(|number| self.table.at(number).is_persistent);
        changed.insert(key(&new.client.0));
        let previous = resumed.map(|number| self.table.at(number));
        let previous = Expiry {
            interval_s: previous.map_or(0, |it| it.expiry_s),
            ends_at: previous.map_or(NEVER, |it| it.ends_at),
        };
        let previous = (self.version >= Version::EXPIRY_RESTORATION).then_some(previous);
        let mut displaced = None;
        let number = match (resumed, known) {
            (Some(number), _) => {
                displaced = self.take_over(number, changed);
                number
            }
            (None, known) => {
                if let Some(number) = known {
                    // [MQTT-3.1.2-4], [MQTT-3.1.2-6 v3.1.1]
                    let will = self.take_attachment(number);
                    self.end(number, will, changed);
                }
                let session = Session::new(new.client, new.epoch, new.session_expiry_s);
                self.stored += usize::from(session.is_persistent);
                self.table.insert(session)
            }
        };
        let session = self.table.at_mut(number);
        // The CONNECT may still be refused, and the client's next attempt may commit before the detach does. So only an accepted connection
        // lowers the expiry.
        session.expiry_s = new
            .session_expiry_s
            .max(previous.map_or(0, |it| it.interval_s));
        // The first client with a user name becomes the owner of an unowned session.
        if session.owner.is_none() {
            let owner = new.owner.filter(|owner| !owner.is_empty());
            session.owner = owner.map(|owner| self.owners.count_in(owner));
            self.owners.link(session, number);
        }
        let owned = match (known, &session.owner) {
            (None, Some(owner)) => self.owners.count(owner),
            _ => 0,
        };
        debug_assert!(
            session.attachment.is_none(),
            "a session has at most one connection"
        );
        session.report_loss(new.epoch);
        session.attachment = Some(Box::new(Attachment {
            epoch: new.epoch,
            holder: new.holder,
            is_joined: false,
            will,
            displaced,
            previous,
            membership_revision: Position::START,
            credit_bytes: u32::try_from(credit_bytes).unwrap_or(u32::MAX),
        }));
        self.cohorts
            .attach(new.holder, (session.incarnation, number));
        self.effects.record_event(session, EventKind::Connected);
        Ok(AttachOutcome {
            session_present: resumed.is_some(),
            superseded,
            was_persistent,
            owned,
        })
    }

    /// Checks an attach against the owner of the `known` session and against the limits.
    fn admit(
        &self,
        new: &NewConnection<'_>,
        known: Option<u32>,
        limits: &PartitionLimits,
        headroom: Headroom,
    ) -> Result<Admission, AttachError> {
        let owner = known.and_then(|number| self.table.at(number).owner.as_deref());
        let is_foreign = owner != new.owner;
        if is_foreign && owner.is_some() && !new.replaces_foreign {
            // Even with Clean Start, a user must not end another user's session.
            return Err(AttachError::Foreign);
        }
        // The rightful owner inherits nothing: neither subscriptions nor queued messages.
        let starts_clean = new.clean_start || (is_foreign && new.replaces_foreign);
        // [MQTT-3.1.2-5], [MQTT-3.1.2-4 v3.1.1]: resume a stored session. One with an expiry of 0 ends with the superseded connection.
        let resumed = known.filter(|number| !starts_clean && self.table.at(*number).expiry_s > 0);
        let needs_slot = resumed.is_none() && new.session_expiry_s > 0;
        let frees_slot = known.is_some_and(|number| self.table.at(number).is_persistent);
        let usage = || {
            self.owners
                .usage(new.owner.unwrap_or_default(), self.stored)
        };
        if needs_slot && !frees_slot && !usage().admits(1, limits.sessions_max, self.version) {
            // Nothing has changed, so an older connection of the client stays attached.
            return Err(AttachError::Full);
        }
        if let Some(session) = known.map(|number| self.table.at(number))
            && self.effects.is_full_for(session)
            && session.needs_outbox(resumed.is_some(), self.timers.now_ms())
        {
            return Err(AttachError::Full);
        }
        let will = new.will.map(|will| encode_will(new, will, self.version));
        let will_bytes = will.as_ref().map_or(0, |it| it.record.len());
        let mut more = 0;
        if needs_slot && !frees_slot {
            more += Session::memory_of_new(&new.client.0, new.owner.unwrap_or_default());
        }
        if will_bytes > SMALL_WILL_BYTES {
            let held = known.map_or(0, |number| self.table.at(number).will_bytes());
            more += will_bytes.saturating_sub(held) as u64;
        }
        if !headroom.admits(more) {
            return Err(AttachError::MemoryFull);
        }
        let replaced = known.filter(|_| needs_slot && frees_slot && limits.memory.is_some());
        let credit_bytes = replaced.map_or(0, |number| {
            self.table.at(number).credit_for_successor(&limits.weights)
        });
        Ok(Admission {
            resumed,
            will,
            credit_bytes,
        })
    }

    /// Lowers the Session Expiry Interval to that of an accepted CONNECT. Also clears the mark of a restore, which the CONNACK has
    /// reported.
    pub(in super::super) fn set_expiry(
        &mut self,
        client: &ClientId,
        epoch: Epoch,
        expiry_s: u32,
        changed: &mut Changed,
    ) {
        if let Ok(number) = self.table.find_attached(client, epoch) {
            let session = self.table.at_mut(number);
            session.expiry_s = session.expiry_s.min(expiry_s);
            session.is_restored = false;
            changed.insert(key(&client.0));
        }
    }

    /// Prepares a session for a new connection. Returns the delayed Will Message that this cancels, if any.
    fn take_over(&mut self, number: u32, changed: &mut Changed) -> Option<DelayedWill> {
        let left = self.take_attachment(number);
        let session = self.table.at_mut(number);
        self.timers.unset(session);
        let delayed = session.take_delayed_will();
        // [MQTT-4.1.0-1], [MQTT-4.1.0-2 v3.1.1]
        session.ends_at = NEVER;
        match left {
            Some(will) if will.delay_s == 0 => {
                self.effects.publish_will(session, will.record, changed);
                None
            }
            // [MQTT-3.1.3-9]: a Will Message whose delay has not passed is not sent when the session is resumed.
            Some(will) => Some(self.timers.delay(will)),
            None => match delayed {
                // It was already due, and only deferred because the outbox was full.
                Some(will) if will.due <= self.timers.now_ms() => {
                    self.effects.publish_will(session, will.record, changed);
                    None
                }
                delayed => delayed,
            },
        }
    }

    /// Detaches a connection. It has no effect if the client has a newer one.
    pub(in super::super) fn detach(
        &mut self,
        client: &ClientId,
        epoch: Epoch,
        ending: &Ending,
        last: Option<&SessionProgress>,
        changed: &mut Changed,
    ) {
        let Ok(number) = self.table.find_attached(client, epoch) else {
            return;
        };
        changed.insert(key(&client.0));
        let session = self.table.at_mut(number);
        // The detach may overtake the record that reports the accepted CONNECT.
        session.is_restored &= ending.close_kind == CloseKind::Unused;
        if let Some(expiry_s) = ending.session_expiry_s
            && session.expiry_s > 0
        {
            session.expiry_s = expiry_s;
        }
        if let Some(last) = last
            && session.is_persistent
        {
            let mut cursors = session.cursors.to_vec();
            cursors::merge(&mut cursors, &last.cursors);
            let mut inflight = last.inflight.clone();
            self.entries_cut += cursors::truncate(&mut cursors) + truncate_inflight(&mut inflight);
            session.cursors = cursors.into();
            session.set_inflight(inflight);
        }
        let kind = EventKind::of(ending.close_kind);
        self.disconnect(number, ending.close_kind, kind, changed);
    }

    /// The most connections that one command detaches. All replicas must use the same value.
    fn ended_at_once_max(&self) -> usize {
        if self.version >= Version::SMALL_DETACH_BATCHES {
            512
        } else {
            4096
        }
    }

    /// Whether one command can detach all clients of this node incarnation.
    pub fn ends_at_once(&self, stream: NodeIncarnation) -> bool {
        self.cohorts
            .held_by(stream)
            .nth(self.ended_at_once_max())
            .is_none()
    }

    /// Detaches some connections of an ended incarnation and older ones. They remain holders until all are detached.
    pub(in super::super) fn end_stream(&mut self, stream: NodeIncarnation, changed: &mut Changed) {
        let is_over = |of: NodeIncarnation| {
            of.node == stream.node && of.incarnation.counter <= stream.incarnation.counter
        };
        let over: Vec<NodeIncarnation> = self.cohorts.streams().filter(|of| is_over(*of)).collect();
        if over.is_empty() {
            return;
        }
        let max = self.ended_at_once_max();
        let oldest = |of: &NodeIncarnation| self.cohorts.held_by(*of).take(max + 1);
        let mut held: Vec<(Epoch, u32)> = over.iter().flat_map(oldest).collect();
        // All replicas must produce the effects in the same order.
        held.sort_unstable();
        let is_last = held.len() <= max;
        held.truncate(max);
        for (_, number) in held {
            let session = self.table.at_mut(number);
            changed.insert(key(&session.client));
            // The cohort is about to be removed, so the session keeps the time of its last report.
            session.last_seen_ms = self.cohorts.last_seen_ms(session).unwrap_or(0);
            self.disconnect(number, CloseKind::Unclean, EventKind::NodeLost, changed);
        }
        if is_last {
            for stream in over {
                self.cohorts.end(stream, changed);
            }
        }
    }

    /// Ends the sessions of some users without their wills, for a restore.
    pub(in super::super) fn erase_users(
        &mut self,
        is_erased: impl Fn(&str) -> bool,
        changed: &mut Changed,
    ) {
        let erased = self
            .table
            .iter()
            .filter(|(_, it)| it.owner.as_deref().is_some_and(&is_erased));
        for number in Vec::from_iter(erased.map(|(number, _)| number)) {
            self.take_attachment(number);
            self.timers.unset(self.table.at(number));
            self.table.at_mut(number).take_delayed_will();
            self.end(number, None, changed);
        }
    }

    /// Advances the clock, and handles the cooldowns, wills and session expiries that are due.
    pub(in super::super) fn tick(&mut self, elapsed_ms: u32, changed: &mut Changed) {
        self.timers.advance(elapsed_ms);
        changed.insert(vec![tables::CLOCK]);
        self.end_cooldowns(changed);
        let now = self.timers.now_ms();
        let mut deferred = Vec::new();
        for _ in 0..DUE_PER_TICK_MAX {
            let Some(number) = self.timers.pop() else {
                break;
            };
            debug_assert!(
                self.table.at(number).attachment.is_none(),
                "an attached session has no timer"
            );
            if self.effects.is_full_for(self.table.at(number)) {
                // A later session may belong to a light user.
                deferred.push(number);
                continue;
            }
            let session = self.table.at_mut(number);
            changed.insert(key(&session.client));
            let will = session.take_delayed_will();
            if session.ends_at <= now {
                // [MQTT-3.1.2-8]: a delayed will is published at the latest when its session ends.
                let will = will.map(|will| Will {
                    delay_s: 0,
                    record: will.record,
                });
                self.end(number, will, changed);
                continue;
            }
            if let Some(will) = will {
                self.effects.publish_will(session, will.record, changed);
            }
            self.timers.set(self.table.at(number), number);
        }
        for number in deferred {
            self.timers.set(self.table.at(number), number);
        }
    }

    /// Handles the end of a connection that no other one replaces: publishes or delays its will, and starts the session's expiry.
    fn disconnect(
        &mut self,
        number: u32,
        close_kind: CloseKind,
        kind: EventKind,
        changed: &mut Changed,
    ) {
        let session = self.table.at_mut(number);
        debug_assert!(session.attachment.is_some(), "a connection ends once");
        self.effects.record_event(session, kind);
        let attachment = session.attachment.as_mut();
        let (displaced, previous) =
            attachment.map_or((None, None), |it| (it.displaced.take(), it.previous));
        let restored = previous.filter(|_| close_kind == CloseKind::Unused);
        if let Some(restored) = restored {
            session.expiry_s = restored.interval_s;
            if restored.interval_s == 0 {
                // The attach has ended any earlier session, and no connection has used the new one.
                self.effects.record_event(session, EventKind::Ended);
            }
        }
        // [MQTT-3.1.2-10]: DISCONNECT with reason code 0x00 removes the Will Message.
        let will = self
            .take_attachment(number)
            .filter(|_| close_kind == CloseKind::Unclean);
        let session = self.table.at(number);
        let delayed = match (close_kind, will) {
            (CloseKind::Unused, _) => displaced,
            (_, Some(will)) if will.delay_s == 0 && !self.effects.is_full_for(session) => {
                self.effects.publish_will(session, will.record, changed);
                None
            }
            // The session holds the will until the outbox has space.
            (_, Some(will)) if will.delay_s == 0 => Some(DelayedWill {
                due: self.timers.now_ms(),
                record: will.record,
            }),
            (_, will) => will.map(|will| self.timers.delay(will)),
        };
        self.reannounce(
            number,
            kind == EventKind::NodeLost || restored.is_some(),
            changed,
        );
        let session = self.table.at_mut(number);
        if let Some(delayed) = delayed {
            session.rare.get_or_insert_default().will = Some(delayed);
        }
        if session.expiry_s == 0 {
            let needs_outbox = session.is_persistent || session.rare.is_some();
            if !(needs_outbox && self.effects.is_full_for(session)) {
                return self.end(number, None, changed);
            }
            // The outbox is full, so a later tick ends the session.
            let now = self.timers.now_ms();
            let session = self.table.at_mut(number);
            session.ends_at = now;
            return self.timers.set(session, number);
        }
        // [MQTT-3.1.2-23], [MQTT-4.1.0-2], [MQTT-4.1.0-1 v3.1.1], [MQTT-3.1.2-5 v3.1.1]
        let ends_at = self.timers.after_s(session.expiry_s);
        session.ends_at = restored.map_or(ends_at, |it| it.ends_at.min(ends_at));
        self.timers.set(session, number);
    }

    /// Removes a session's attachment, if any, and copies its cohort's floors into its own cursors. Returns the Will Message.
    fn take_attachment(&mut self, number: u32) -> Option<Will> {
        self.table.at(number).attachment.as_ref()?;
        let session = self.table.at_mut(number);
        session.cursors = self.cohorts.cursors_of(session).into();
        session.prune();
        let Attachment { holder, will, .. } = *session.attachment.take()?;
        self.cohorts.detach(holder, (session.incarnation, number));
        self.forget_earlier(number);
        self.note_inflight(number);
        will
    }

    /// Ends a detached session, and publishes its Will Message if one is left [MQTT-3.1.2-8], [MQTT-3.1.2-8 v3.1.1].
    fn end(&mut self, number: u32, will: Option<Will>, changed: &mut Changed) {
        if self.table.at(number).is_persistent {
            self.effects
                .record_event(self.table.at(number), EventKind::Ended);
        }
        self.timers.unset(self.table.at(number));
        self.inflight.remove(&number);
        let mut session = self.table.remove(number);
        debug_assert!(
            session.attachment.is_none(),
            "a session is detached before it ends"
        );
        changed.insert(key(&session.client));
        if let Some(owner) = &session.owner {
            self.owners.count_out(owner, number);
        }
        for subscription in session.subscriptions.iter() {
            if subscription.holds_messages() {
                self.interest.remove(&subscription.topic_filter(), number);
            }
        }
        let delayed = session.take_delayed_will().map(|will| will.record);
        let will = will.map(|will| will.record).or(delayed);
        if let Some(will) = will {
            self.effects.publish_will(&session, will, changed);
        }
        if session.is_persistent {
            self.stored -= 1;
            debug_assert!(
                self.stored <= self.table.len(),
                "only existing sessions count as persistent"
            );
            self.effects.release(&session, self.partitions, changed);
        }
    }
}

impl Session {
    /// Whether an attach to this session would put a will or the session's end into the outbox at
    /// once.
    fn needs_outbox(&self, is_resumed: bool, now_ms: u64) -> bool {
        let will = self.attachment.as_ref().and_then(|it| it.will.as_ref());
        let delayed = self.rare.as_ref().and_then(|rare| rare.will.as_ref());
        let is_due = will.is_some_and(|will| will.delay_s == 0)
            || delayed.is_some_and(|will| will.due <= now_ms);
        let has_will = will.is_some() || delayed.is_some();
        is_due || (!is_resumed && (self.is_persistent || has_will))
    }
}

/// Truncates the list to the number of Packet Identifiers, which no correct node exceeds. Returns the number of dropped entries.
fn truncate_inflight(inflight: &mut Vec<Inflight>) -> u64 {
    let more = inflight.len().saturating_sub(INFLIGHT_MAX);
    inflight.truncate(INFLIGHT_MAX);
    more as u64
}

/// Encodes a Will Message as the record that enters the outbox when it is due.
fn encode_will(new: &NewConnection<'_>, stored: &StoredWill, version: Version) -> Will {
    let will = &stored.will;
    let sender = new.will_owner.filter(|_| version >= Version::SENDERS);
    let publish = Publish {
        client: new.client.clone(),
        epoch: new.epoch,
        qos: will.qos,
        // [MQTT-3.1.2-14], [MQTT-3.1.2-15], [MQTT-3.1.2-16 v3.1.1], [MQTT-3.1.2-17 v3.1.1]
        retain: will.retain,
        reach: Reach::Subscribers,
        published_ms: stored.publish_ms,
        dedup: None,
        key: None,
        owner: new
            .will_owner
            .filter(|_| will.retain && sender.is_none())
            .cloned(),
        message: Arc::new(Message {
            topic: will.topic.clone(),
            payload: will.payload.clone(),
            properties: will.properties.clone(),
            stamp: None,
            sender: sender.cloned(),
        }),
        original: None,
        condition: stored
            .permit
            .map(|permit| Condition::Permitted(permit, stored.client_key)),
        is_exempt: stored.is_exempt,
        extensions: Extensions::NONE,
    };
    let mut record = BytesMut::new();
    match stored.certificates.clone() {
        Some(certificates) => Record::DelayedWill(Box::new(crate::DelayedWill {
            certificates,
            publish,
        }))
        .encode(&mut record),
        None => publish.encode(&mut record),
    }
    Will {
        delay_s: will.delay_interval_s,
        record: record[..].into(),
    }
}
