//! Handles inbound messages: validates PUBLISH, acknowledges in order, and completes QoS 2 with PUBREL.
//!
//! A valid PUBLISH leaves as an [`Output::Publish`], with a ticket at QoS 1 and 2. The node's answer to that ticket decides the acknowledgement. This
//! module knows nothing of ACLs, routing or replication.
//!
//! ```text
//! QoS 1   PUBLISH ──► Output::Publish ──answer──► PUBACK
//! QoS 2   PUBLISH ──► Output::Publish ──answer──► PUBREC  (id received)  PUBREL ──► PUBCOMP  (id free)
//! ```

use std::collections::VecDeque;
use std::sync::Arc;
use std::time::Instant;

use magpie_codec::{
    Ack, AckProperties, ID_PROPERTY, Message, MessageId, Packet, PacketId, PacketType, Publish,
    QoS, ReasonCode, Text, TopicName,
};

use super::Established;
use crate::reason::carried_by;
use crate::ticket::Subject;
use crate::violation::Violation;
use crate::{CloseCause, Note, Output, Ticket, stamp};

/// The user property of a negative acknowledgement which says that a retry would be refused too.
const FINAL_PROPERTY: &str = "magpie-final";

/// A QoS 1 or 2 PUBLISH that has not been acknowledged yet.
#[derive(Debug)]
pub(crate) struct OpenPublish {
    packet_id: PacketId,
    /// Never QoS 0.
    qos: QoS,
    /// Whether it counts against the server's Receive Maximum. A duplicate, or a PUBLISH that `refuse` rejects, does not.
    counted: bool,
    /// Whether it is of QoS 2 and has the DUP flag.
    is_retry: bool,
    pub(crate) asked_at: Instant,
}

/// The content of the PUBACK or PUBREC for an accepted message.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Accepted {
    pub(super) reason: ReasonCode,
    /// Present if the client requested message ids.
    pub(super) id: Option<MessageId>,
}

impl From<ReasonCode> for Accepted {
    fn from(reason: ReasonCode) -> Self {
        Self { reason, id: None }
    }
}

/// The content of the PUBACK or PUBREC for a refused message.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Refused {
    pub(super) reason: ReasonCode,
    /// The Reason String.
    pub(super) detail: Option<Text>,
    /// A retry would be refused too.
    pub(super) is_final: bool,
}

impl Refused {
    pub(super) const fn finally(reason: ReasonCode, why: Text) -> Self {
        Self {
            reason,
            detail: Some(why),
            is_final: true,
        }
    }

    fn into_properties(self) -> Option<AckProperties> {
        let property = (Text::from_static(FINAL_PROPERTY), Text::from_static("true"));
        Some(AckProperties {
            reason_string: Some(self.detail?),
            user_properties: Vec::from_iter(self.is_final.then_some(property)),
        })
    }
}

impl From<ReasonCode> for Refused {
    fn from(reason: ReasonCode) -> Self {
        Self {
            reason,
            detail: None,
            is_final: false,
        }
    }
}

/// A PUBREL whose PUBCOMP waits for the node to release the Packet Identifier.
#[derive(Debug)]
pub(crate) struct OpenRelease {
    number: u32,
    packet_id: PacketId,
    pub(crate) asked_at: Instant,
}

impl Established {
    pub(crate) fn handle_publish(
        &mut self,
        publish: Publish,
        now: Instant,
        outputs: &mut VecDeque<Output>,
    ) -> Result<(), CloseCause> {
        let retain = self.admit(&publish, outputs)?;
        let topic = self
            .aliases_in
            .resolve(publish.topic, publish.topic_alias)?;
        if !self.limits.admits_levels(topic.as_str()) {
            let reason = ReasonCode::TopicNameInvalid;
            if !self.terms.version.has_properties() {
                return self.report_over_limit(
                    publish.qos,
                    publish.packet_id,
                    topic,
                    reason,
                    now,
                    outputs,
                );
            }
            return Err(Violation::new(reason, "topic has too many levels").into());
        }
        if let Err(reason) = self
            .limits
            .check_payload(&publish.payload, publish.properties.as_deref())
        {
            let refused = Violation::new(reason, "payload is declared as UTF-8 but is not");
            return self.refuse(publish.packet_id, publish.qos, refused, now, outputs);
        }
        if stamp::is_forged(publish.properties.as_deref()) {
            return self.refuse(publish.packet_id, publish.qos, stamp::FORGED, now, outputs);
        }
        let ticket = match publish.packet_id {
            None => None,
            Some(packet_id) => {
                match self.open(packet_id, publish.qos, publish.dup, now, outputs)? {
                    Some(ticket) => Some(ticket),
                    None => return Ok(()),
                }
            }
        };
        // [MQTT-3.3.1-3], [MQTT-3.3.1-3 v3.1.1]: the DUP flag is not propagated to subscribers.
        let message = Message {
            topic,
            payload: publish.payload,
            properties: publish.properties,
            stamp: None,
            sender: None,
        };
        outputs.push_back(Output::Publish {
            ticket,
            qos: publish.qos,
            retain,
            packet_id: publish
                .packet_id
                .filter(|_| publish.qos == QoS::ExactlyOnce),
            answered_as: publish.packet_id,
            message: Arc::new(message),
        });
        Ok(())
    }

    /// Checks a PUBLISH against the capabilities that CONNACK announced, and returns its effective RETAIN flag.
    fn admit(&self, publish: &Publish, outputs: &mut VecDeque<Output>) -> Result<bool, Violation> {
        // [MQTT-3.2.2-11]
        if publish.qos > self.limits.qos_max {
            return Err(Violation::new(
                ReasonCode::QoSNotSupported,
                "QoS above the maximum",
            ));
        }
        // [MQTT-3.3.4-6]
        if !publish.subscription_ids.is_empty() {
            return Err(Violation::protocol_error(
                "subscription identifier from a client",
            ));
        }
        if !publish.retain || self.limits.retain_available {
            return Ok(publish.retain);
        }
        // [MQTT-3.2.2-14]: CONNACK announced that RETAIN is not available. MQTT 3 cannot announce that, so its flag is ignored instead.
        if self.terms.version.has_properties() {
            return Err(Violation::new(
                ReasonCode::RetainNotSupported,
                "RETAIN is not available",
            ));
        }
        outputs.push_back(Output::Note(Note::RetainIgnored));
        Ok(false)
    }

    /// Rejects an invalid PUBLISH with a negative acknowledgement. QoS 0 has no acknowledgement, so the connection is closed.
    fn refuse(
        &mut self,
        packet_id: Option<PacketId>,
        qos: QoS,
        refused: Violation,
        now: Instant,
        outputs: &mut VecDeque<Output>,
    ) -> Result<(), CloseCause> {
        let Some(packet_id) = packet_id else {
            return Err(refused.into());
        };
        let refused = Refused::finally(refused.reason, Text::from_static(refused.what));
        let publish = OpenPublish {
            packet_id,
            qos,
            counted: false,
            is_retry: false,
            asked_at: now,
        };
        self.publishes.push_answered(publish, Err(refused));
        self.acknowledge(outputs)
    }

    /// Lets the node decide about an MQTT 3 message that exceeds a limit.
    #[cold]
    pub(crate) fn report_over_limit(
        &mut self,
        qos: QoS,
        packet_id: Option<PacketId>,
        topic: TopicName,
        reason: ReasonCode,
        now: Instant,
        outputs: &mut VecDeque<Output>,
    ) -> Result<(), CloseCause> {
        self.keep_alive.heard(now);
        let ticket = match packet_id {
            None => None,
            Some(packet_id) => match self.open(packet_id, qos, false, now, outputs)? {
                Some(ticket) => Some(ticket),
                None => return Ok(()),
            },
        };
        outputs.push_back(Output::OverLimit {
            ticket,
            qos,
            topic,
            reason,
        });
        Ok(())
    }

    /// Registers a QoS 1 or 2 PUBLISH. Returns no ticket for a QoS 2 duplicate, which must not reach the node again.
    fn open(
        &mut self,
        packet_id: PacketId,
        qos: QoS,
        dup: bool,
        now: Instant,
        outputs: &mut VecDeque<Output>,
    ) -> Result<Option<Ticket>, CloseCause> {
        let mut publish = OpenPublish {
            packet_id,
            qos,
            counted: false,
            is_retry: dup && qos == QoS::ExactlyOnce,
            asked_at: now,
        };
        if qos == QoS::ExactlyOnce {
            // [MQTT-4.3.3-2 v3.1.1]
            if self.publishing.contains(packet_id) {
                // The original is still pending, and its PUBREC will acknowledge both.
                return Ok(None);
            }
            if self.session.received.contains(packet_id) {
                // [MQTT-4.3.3-10]: until PUBREL, this id denotes the same message. It is acknowledged again, but not forwarded.
                self.publishes
                    .push_answered(publish, Ok(ReasonCode::Success.into()));
                return self.acknowledge(outputs).map(|()| None);
            }
        }
        // [MQTT-4.3.2-5], [MQTT-4.3.2-2 v3.1.1]: at QoS 1 every PUBLISH is a new message.
        self.count()?;
        publish.counted = true;
        if qos == QoS::ExactlyOnce {
            self.publishing.insert(packet_id);
        }
        let number = self.publishes.ask(publish);
        Ok(Some(Ticket::new(Subject::Publish, number)))
    }

    /// Counts a PUBLISH against the server's Receive Maximum, if that is enforced.
    fn count(&mut self) -> Result<(), Violation> {
        // [MQTT-3.3.4-7]. Popular clients ignore this rule, and MQTT 3 does not have it; `wants_packets` applies backpressure to them.
        if self.limits.receive_maximum_enforced && self.terms.version.has_properties() {
            if self.receive_quota_used >= self.receive_maximum() {
                return Err(Violation::new(
                    ReasonCode::ReceiveMaximumExceeded,
                    "receive maximum exceeded",
                ));
            }
            self.receive_quota_used += 1;
        }
        Ok(())
    }

    pub(crate) fn handle_published(
        &mut self,
        number: u32,
        outcome: Result<Accepted, Refused>,
        outputs: &mut VecDeque<Output>,
    ) -> Result<(), CloseCause> {
        // Normalize the outcome: a refusal without an error code would look like success to the client.
        let outcome = match outcome {
            // PUBREC allows the same Reason Codes as PUBACK.
            Ok(Accepted { reason, .. }) if reason.is_error() => {
                Err(carried_by(PacketType::PubAck, reason).into())
            }
            Err(refused) if refused.reason.is_error() => Err(Refused {
                reason: carried_by(PacketType::PubAck, refused.reason),
                ..refused
            }),
            Ok(accepted) => Ok(Accepted {
                reason: carried_by(PacketType::PubAck, accepted.reason),
                ..accepted
            }),
            Err(_) => Err(ReasonCode::UnspecifiedError.into()),
        };
        let is_accepted = outcome.is_ok();
        let Some(publish) = self.publishes.answer(number, outcome) else {
            return Ok(());
        };
        if publish.qos == QoS::ExactlyOnce {
            let packet_id = publish.packet_id;
            self.publishing.remove(packet_id);
            // [MQTT-4.3.3-9]: after an error, the Packet Identifier is free for a new message.
            if is_accepted {
                // The id now denotes this message, even if the connection closes before PUBREC is sent.
                self.session.received.insert(packet_id);
            }
        }
        self.acknowledge(outputs)
    }

    /// Handles [`Answer::PublishUnavailable`](crate::Answer::PublishUnavailable).
    pub(crate) fn handle_unavailable(
        &mut self,
        number: u32,
        why: Text,
        outputs: &mut VecDeque<Output>,
    ) -> Result<(), CloseCause> {
        if self
            .publishes
            .question(number)
            .is_some_and(|it| it.is_retry)
        {
            return Err(CloseCause::Unanswered);
        }
        let refused = Refused {
            detail: Some(why),
            ..ReasonCode::ImplementationSpecificError.into()
        };
        self.handle_published(number, Err(refused), outputs)
    }

    /// Sends acknowledgements in the order of their PUBLISH packets, up to the first that is still pending [MQTT-4.6.0-2], [MQTT-4.6.0-3],
    /// [MQTT-4.6.0-2 v3.1.1], [MQTT-4.6.0-3 v3.1.1].
    fn acknowledge(&mut self, outputs: &mut VecDeque<Output>) -> Result<(), CloseCause> {
        while let Some((publish, outcome)) = self.publishes.pop() {
            let (reason, properties) = match outcome {
                Ok(Accepted { reason, id }) => (reason, id.map(id_properties)),
                // [MQTT-3.3.5-2 v3.1.1]: MQTT 3 can only acknowledge or close, and an acknowledgement would report a refused message as accepted.
                Err(Refused { reason, .. }) if !self.terms.version.has_properties() => {
                    return Err(CloseCause::PublishRefused(reason));
                }
                // [MQTT-3.1.2-29]
                Err(refused) if !self.terms.problem_information => (refused.reason, None),
                Err(refused) => (refused.reason, refused.into_properties()),
            };
            // [MQTT-2.2.1-5], [MQTT-3.3.4-1], [MQTT-4.3.2-4], [MQTT-4.3.3-8], [MQTT-2.3.1-6 v3.1.1], [MQTT-3.3.4-1 v3.1.1], [MQTT-4.3.2-2 v3.1.1],
            // [MQTT-4.3.3-2 v3.1.1]: success is acknowledged only after the node has taken ownership of the message.
            let mut ack = Ack::new(publish.packet_id, reason);
            ack.properties = properties.map(Box::new);
            let is_last = publish.qos == QoS::AtLeastOnce || reason.is_error();
            if is_last && publish.counted {
                self.uncount();
            }
            outputs.push_back(Output::Send(match publish.qos {
                QoS::ExactlyOnce => Packet::PubRec(ack),
                QoS::AtLeastOnce | QoS::AtMostOnce => Packet::PubAck(ack),
            }));
        }
        Ok(())
    }

    pub(crate) fn handle_pubrel(
        &mut self,
        packet_id: PacketId,
        now: Instant,
        outputs: &mut VecDeque<Output>,
    ) -> Result<(), CloseCause> {
        let known = self.session.received.contains(packet_id);
        if !known && (!self.is_resumed || self.publishing.contains(packet_id)) {
            // The id is not awaiting PUBREL: it was already released and the client repeats PUBREL, or its PUBREC was never sent.
            outputs.push_back(Output::Note(Note::UnknownPacketId));
            let ack = Ack::new(packet_id, ReasonCode::PacketIdentifierNotFound);
            outputs.push_back(Output::Send(Packet::PubComp(ack)));
            return Ok(());
        }
        // The node may have stored the ids of a resumed session, even if that session now ends with this connection.
        if !self.session.is_durable() && !self.is_resumed {
            self.complete(packet_id, outputs);
        } else if self
            .releases
            .iter()
            .all(|release| release.packet_id != packet_id)
        {
            let number = self.next_release;
            self.next_release = number.wrapping_add(1);
            self.releases.push_back(OpenRelease {
                number,
                packet_id,
                asked_at: now,
            });
            let ticket = Ticket::new(Subject::Release, number);
            outputs.push_back(Output::Release {
                ticket,
                packet_id,
                known,
            });
        }
        Ok(())
    }

    pub(crate) fn handle_released(&mut self, number: u32, outputs: &mut VecDeque<Output>) {
        let at = self
            .releases
            .iter()
            .position(|release| release.number == number);
        if let Some(OpenRelease { packet_id, .. }) = at.and_then(|at| self.releases.remove(at)) {
            self.complete(packet_id, outputs);
        }
    }

    /// Sends PUBCOMP, which frees the Packet Identifier for reuse [MQTT-4.3.3-11], [MQTT-4.3.3-12], even if the message has expired [MQTT-4.3.3-13].
    ///
    /// The Reason Code is Success even for an id that only an earlier connection can have seen (section 3.7.2.1). The node has released the id
    /// wherever it was stored, and "not found" would be wrong in most cases.
    fn complete(&mut self, packet_id: PacketId, outputs: &mut VecDeque<Output>) {
        self.session.received.remove(packet_id);
        self.uncount();
        outputs.push_back(Output::Send(Packet::PubComp(Ack::new(
            packet_id,
            ReasonCode::Success,
        ))));
    }

    /// Returns one unit of the Receive Maximum quota. It saturates, because a message from an earlier connection was never counted.
    fn uncount(&mut self) {
        self.receive_quota_used = self.receive_quota_used.saturating_sub(1);
    }
}

fn id_properties(id: MessageId) -> AckProperties {
    let text = Text::try_from(id.to_string()).expect("letters and digits are a text");
    AckProperties {
        reason_string: None,
        user_properties: vec![(Text::from_static(ID_PROPERTY), text)],
    }
}
