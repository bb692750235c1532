//! Handles outbound messages: sends PUBLISH within the inflight window, and processes PUBACK, PUBREC and PUBCOMP.
//!
//! The inbox has already chosen the message. This module assigns its Packet Identifier and Topic Alias, applies Message Expiry and the Maximum Packet
//! Size, and emits an [`Output::Deliver`] for the encoder. It does not know where a message came from: at QoS 1 and 2, it returns the delivery's
//! token in an [`Output::Delivered`].

use std::collections::VecDeque;
use std::num::NonZeroU16;
use std::sync::Arc;
use std::time::Instant;

use magpie_codec::{
    Ack, EncodeError, Message, Packet, PacketId, ProtocolVersion, PublishHeader, QoS, ReasonCode,
    SenderProperty, publish_bytes,
};

use super::Established;
use crate::inflight::{Published, Step};
use crate::violation::Violation;
use crate::{CloseCause, Delivery, Note, Outcome, Output};

impl Established {
    /// Whether a delivery at this QoS can start. At QoS 1 and 2, the window must have space, and redeliveries and waiting copies go first.
    #[inline]
    pub(crate) fn can_accept(&self, qos: QoS) -> bool {
        // [MQTT-3.3.4-9], [MQTT-4.9.0-2]: the window respects the client's Receive Maximum. It delays no packet other than PUBLISH [MQTT-3.3.4-10],
        // [MQTT-4.9.0-3].
        let is_open = || {
            self.session.inflight.waiting_len() == 0
                && self.session.inflight.len() < usize::from(self.terms.window)
        };
        !self.is_greeting() && (qos == QoS::AtMostOnce || is_open())
    }

    /// Starts one delivery. The caller must have checked [`can_accept`](Self::can_accept).
    #[inline]
    pub(crate) fn handle_delivery(
        &mut self,
        delivery: Delivery,
        now: Instant,
        outputs: &mut VecDeque<Output>,
    ) {
        let step = match delivery.qos == QoS::ExactlyOnce && self.session.is_durable() {
            true => Step::Unbound,
            false => Step::Published,
        };
        self.start_delivery(delivery, step, now, outputs);
    }

    /// Starts all copies of one message; `qos` is the highest among them. If one copy needs its Packet Identifier stored (bound), all are bound,
    /// because a resumed session has no other record of them.
    pub(crate) fn handle_copies(
        &mut self,
        copies: Vec<Delivery>,
        qos: QoS,
        now: Instant,
        outputs: &mut VecDeque<Output>,
    ) {
        let step = match qos == QoS::ExactlyOnce && self.session.is_durable() {
            true => Step::Unbound,
            false => Step::Waiting,
        };
        for copy in copies {
            self.start_delivery(copy, step, now, outputs);
        }
        self.send_again(now, outputs);
    }

    /// Starts a delivery, or discards it if it has expired or is too large. At QoS 1 and 2, it enters the window at `step`.
    #[inline]
    fn start_delivery(
        &mut self,
        delivery: Delivery,
        step: Step,
        now: Instant,
        outputs: &mut VecDeque<Output>,
    ) {
        let Delivery {
            message,
            qos,
            retain,
            subscription_ids,
            overlapping: _,
            token,
            expires_at,
            published: _,
        } = delivery;
        let mut header = PublishHeader {
            qos,
            retain,
            // A placeholder for the size check: all Packet Identifiers have the same size.
            packet_id: (qos > QoS::AtMostOnce).then_some(PacketId::MIN),
            subscription_ids,
            // Clocks differ between nodes, so the remaining interval is capped at the original one.
            expiry_interval_s: expires_at.map(|at| seconds_left(at, now).min(interval(&message))),
            id_suffix: self
                .terms
                .id_scheme
                .map(|it| it.for_delivery(message.stamp)),
            sender: self.terms.sender,
            // [MQTT-4.3.1-1], [MQTT-4.3.2-2], [MQTT-4.3.3-2], [MQTT-4.3.1-1 v3.1.1]: DUP is 0 on the first attempt.
            ..PublishHeader::default()
        };
        // [MQTT-3.3.2-5]
        let expired = expires_at.is_some_and(|at| at <= now);
        if expired || !self.make_fit(&mut header, &message) {
            outputs.push_back(match (qos, expired) {
                (QoS::AtMostOnce, true) => Output::Note(Note::QoS0Expired),
                (QoS::AtMostOnce, false) => Output::Note(Note::QoS0TooLarge),
                (_, true) => Output::Delivered {
                    token,
                    outcome: Outcome::Expired,
                },
                (_, false) => Output::Delivered {
                    token,
                    outcome: Outcome::TooLarge,
                },
            });
            return;
        }
        if qos == QoS::AtMostOnce {
            return self.deliver(header, message, outputs);
        }
        let published = Published {
            message: Arc::clone(&message),
            qos,
            retain,
            subscription_ids: header.subscription_ids.clone(),
            expires_at,
        };
        // [MQTT-2.2.1-4], [MQTT-2.3.1-4 v3.1.1], [MQTT-4.3.2-1], [MQTT-4.3.3-1], [MQTT-4.3.2-1 v3.1.1], [MQTT-4.3.3-1 v3.1.1]: assign an unused
        // Packet Identifier. It stays in use until the acknowledgement [MQTT-4.3.2-3], [MQTT-4.3.3-3].
        let packet_id = self.session.inflight.insert(token, step, published);
        let packet_id = packet_id.expect("the window is smaller than the ids, and it is open");
        match step {
            Step::Unbound => self.bind(packet_id, token, now, outputs),
            Step::Waiting => self.resends.push_back((packet_id, false)),
            _ => {
                header.packet_id = Some(packet_id);
                self.deliver(header, message, outputs);
            }
        }
    }

    /// Sends the PUBLISH of an entry that was waiting in the window, or discards the entry if it is too large for this connection.
    pub(super) fn publish(
        &mut self,
        packet_id: PacketId,
        dup: bool,
        now: Instant,
        outputs: &mut VecDeque<Output>,
    ) {
        let entry = self.session.inflight.get(packet_id);
        let Some(published) = entry.and_then(|entry| entry.published()) else {
            return;
        };
        let message = Arc::clone(&published.message);
        let mut header = PublishHeader {
            dup,
            qos: published.qos,
            retain: published.retain,
            packet_id: Some(packet_id),
            topic_alias: None,
            subscription_ids: published.subscription_ids.clone(),
            expiry_interval_s: published
                .expires_at
                .map(|at| seconds_left(at, now).min(interval(&message)).max(1)),
            id_suffix: self
                .terms
                .id_scheme
                .map(|it| it.for_delivery(message.stamp)),
            sender: self.terms.sender,
        };
        if self.make_fit(&mut header, &message) {
            self.session.inflight.set_step(packet_id, Step::Published);
            self.deliver(header, message, outputs);
        } else {
            self.end_delivery(packet_id, Outcome::TooLarge, outputs);
        }
    }

    /// Sends a PUBLISH that is known to fit, with a Topic Alias if one is available and the packet still fits.
    pub(super) fn deliver(
        &mut self,
        mut header: PublishHeader,
        message: Arc<Message>,
        outputs: &mut VecDeque<Output>,
    ) {
        // Check the worst case: the packet that establishes an alias carries both the topic and the alias.
        header.topic_alias = Some((NonZeroU16::MAX, true));
        header.topic_alias = match self.fits(&header, &message) {
            true => self.aliases_out.assign(&message.topic),
            false => None,
        };
        outputs.push_back(Output::Deliver { header, message });
    }

    /// Whether the PUBLISH fits, after removing the message id and then the sender if necessary. That is better than not delivering.
    fn make_fit(&self, header: &mut PublishHeader, message: &Message) -> bool {
        if self.fits(header, message)
            || header.id_suffix.take().is_some() && self.fits(header, message)
        {
            return true;
        }
        if header.sender != SenderProperty::Verified {
            return false;
        }
        header.sender = SenderProperty::Removed;
        self.fits(header, message)
    }

    /// Whether the PUBLISH fits the client's Maximum Packet Size [MQTT-3.1.2-24], [MQTT-3.1.2-25].
    pub(super) fn fits(&self, header: &PublishHeader, message: &Message) -> bool {
        let Some(max) = self.terms.packet_bytes_max else {
            return true;
        };
        match publish_bytes(self.terms.version, header, message) {
            Ok(bytes) => bytes <= max.get() as usize,
            Err(error) => {
                debug_assert_eq!(error, EncodeError::TooLarge, "an incomplete header");
                false
            }
        }
    }

    pub(crate) fn handle_puback(
        &mut self,
        ack: &Ack,
        now: Instant,
        outputs: &mut VecDeque<Output>,
    ) -> Result<(), CloseCause> {
        match self.sent(ack.packet_id) {
            Some((_, QoS::AtLeastOnce)) => {
                self.note_acceptance(ack, outputs);
                self.finish(ack, now, outputs);
            }
            Some(_) => return Err(Violation::protocol_error("PUBACK for a QoS 2 message").into()),
            None => outputs.push_back(Output::Note(Note::UnknownPacketId)),
        }
        Ok(())
    }

    pub(crate) fn handle_pubrec(
        &mut self,
        ack: &Ack,
        now: Instant,
        outputs: &mut VecDeque<Output>,
    ) -> Result<(), CloseCause> {
        let packet_id = ack.packet_id;
        match self.sent(packet_id) {
            Some((_, QoS::AtLeastOnce)) => {
                return Err(Violation::protocol_error("PUBREC for a QoS 1 message").into());
            }
            // A duplicate PUBREC is ignored, whatever its Reason Code: the pending PUBREL answers both.
            Some((Step::Received, _)) => {}
            // [MQTT-4.3.3-4], [MQTT-4.4.0-2]: an error ends the delivery, without PUBREL or redelivery.
            Some(_) if ack.reason.is_error() => self.finish(ack, now, outputs),
            Some((Step::Released, _)) => outputs.push_back(pubrel(packet_id, ReasonCode::Success)),
            Some(_) if self.session.is_durable() => {
                self.note_acceptance(ack, outputs);
                self.receive(packet_id, now, outputs);
            }
            Some(_) => {
                self.note_acceptance(ack, outputs);
                // The PUBLISH is never resent after PUBREL, so the message can be freed [MQTT-4.3.3-5], [MQTT-4.3.3-6].
                self.session.inflight.release(packet_id);
                outputs.push_back(pubrel(packet_id, ReasonCode::Success));
            }
            None => {
                outputs.push_back(Output::Note(Note::UnknownPacketId));
                if !ack.reason.is_error() {
                    outputs.push_back(pubrel(packet_id, ReasonCode::PacketIdentifierNotFound));
                }
            }
        }
        Ok(())
    }

    pub(crate) fn handle_pubcomp(
        &mut self,
        ack: &Ack,
        now: Instant,
        outputs: &mut VecDeque<Output>,
    ) -> Result<(), CloseCause> {
        match self.sent(ack.packet_id) {
            Some((Step::Released, _)) => self.finish(ack, now, outputs),
            Some(_) => {
                return Err(Violation::protocol_error(
                    "PUBCOMP for a message that was not released",
                )
                .into());
            }
            None => outputs.push_back(Output::Note(Note::UnknownPacketId)),
        }
        Ok(())
    }

    /// Asks the node for a receipt, if the message wants one and the client has not refused it.
    #[inline]
    fn note_acceptance(&self, ack: &Ack, outputs: &mut VecDeque<Output>) {
        if let Some(entry) = self.session.inflight.get(ack.packet_id)
            && let Some(published) = entry.published()
            && published.message.wants_receipts()
            && !ack.reason.is_error()
        {
            outputs.push_back(Output::Receipt {
                token: entry.token,
                message: Arc::clone(&published.message),
            });
        }
    }

    /// Lets the node make a dead letter of a share group's message.
    #[cold]
    fn note_refusal(&self, ack: &Ack, outputs: &mut VecDeque<Output>) {
        if let Some(entry) = self.session.inflight.get(ack.packet_id)
            && let Some(published) = entry.published()
            && entry.token.join_id != 0
        {
            outputs.push_back(Output::Refusal {
                token: entry.token,
                reason: ack.reason,
                message: Arc::clone(&published.message),
                expires_at: published.expires_at,
            });
        }
    }

    /// The step and QoS of the delivery that the client may acknowledge with this id. An unbound delivery was never sent, so it does not count.
    fn sent(&self, packet_id: PacketId) -> Option<(Step, QoS)> {
        let entry = self.session.inflight.get(packet_id)?;
        (entry.step() != Step::Unbound).then(|| (entry.step(), entry.qos()))
    }

    /// Completes a delivery, which frees its Packet Identifier and its slot in the window.
    fn finish(&mut self, ack: &Ack, now: Instant, outputs: &mut VecDeque<Output>) {
        // A PUBCOMP with "not found" is no refusal: the client had already completed the exchange.
        let refused = ack.reason.is_error() && ack.reason != ReasonCode::PacketIdentifierNotFound;
        let outcome = if refused {
            self.note_refusal(ack, outputs);
            Outcome::Refused(ack.reason)
        } else {
            Outcome::Acknowledged
        };
        self.end_delivery(ack.packet_id, outcome, outputs);
        self.send_again(now, outputs);
    }

    /// Removes a delivery from the window, and reports the outcome to the node.
    pub(super) fn end_delivery(
        &mut self,
        packet_id: PacketId,
        outcome: Outcome,
        outputs: &mut VecDeque<Output>,
    ) {
        if let Some(entry) = self.session.inflight.remove(packet_id) {
            outputs.push_back(Output::Delivered {
                token: entry.token,
                outcome,
            });
        }
    }
}

impl Delivery {
    /// Whether its smallest PUBLISH, without topic alias and message id, exceeds a client's Maximum Packet Size.
    pub fn exceeds(&self, packet_bytes_max: u32) -> bool {
        let header = PublishHeader {
            qos: self.qos,
            packet_id: (self.qos > QoS::AtMostOnce).then_some(PacketId::MIN),
            subscription_ids: self.subscription_ids.clone(),
            expiry_interval_s: self.expires_at.map(|_| 0),
            ..PublishHeader::default()
        };
        // Only MQTT 5 has such a limit.
        let bytes = publish_bytes(ProtocolVersion::V5, &header, &self.message);
        !bytes.is_ok_and(|bytes| bytes <= packet_bytes_max as usize)
    }
}

pub(super) fn pubrel(packet_id: PacketId, reason: ReasonCode) -> Output {
    Output::Send(Packet::PubRel(Ack::new(packet_id, reason)))
}

/// The original Message Expiry Interval, or `u32::MAX` if the message has none.
fn interval(message: &Message) -> u32 {
    let properties = message.properties.as_deref();
    properties
        .and_then(|it| it.expiry_interval_s)
        .unwrap_or(u32::MAX)
}

/// The seconds until `at`, rounded up, so the result is 0 only once `at` is reached [MQTT-3.3.2-6].
fn seconds_left(at: Instant, now: Instant) -> u32 {
    let left = at.saturating_duration_since(now);
    let seconds = left.as_secs() + u64::from(left.subsec_nanos() > 0);
    u32::try_from(seconds).unwrap_or(u32::MAX)
}
