//! A connection after its CONNACK. This module dispatches the client's packets.
//!
//! Each match arm calls one function in the file of its subject. An error from that function closes the connection.

mod deliver;
mod from;
mod handshake;
mod publish;
mod queue;
mod resume;
mod subscribe;
mod subscription_change;

use std::collections::{HashMap, VecDeque};
use std::num::NonZeroU32;
use std::sync::Arc;
use std::time::Instant;

use magpie_codec::{
    Disconnect, IdScheme, MessageId, Packet, PacketId, ProtocolVersion, ReasonCode, SenderProperty,
    TopicFilter,
};

use self::handshake::Handshakes;
use self::publish::{Accepted, OpenPublish, OpenRelease, Refused};
pub use self::queue::{is_queue_pair, queue_group, refuses_queue};
pub use self::subscribe::is_in_order;
use self::subscribe::{Asked, OpenSubscribe};
use self::subscription_change::Greeting;
use crate::auth::{Exchange, refused_again};
use crate::in_order::InOrder;
use crate::keep_alive::KeepAlive;
use crate::packet_ids::PacketIds;
use crate::ticket::Subject;
use crate::topic_alias::{InboundAliases, OutboundAliases};
use crate::violation::Violation;
use crate::{Answer, CloseCause, Limits, Output, Session, Ticket, close};

/// An idle connection keeps output capacity for one PINGRESP.
pub(crate) const OUTPUTS_KEPT: usize = 1;
/// A busy connection keeps capacity for this many pending SUBSCRIBE packets.
const SUBSCRIBES_KEPT: usize = 8;

/// The parameters that client and server negotiated in CONNECT and CONNACK.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Terms {
    pub(crate) version: ProtocolVersion,
    /// The client is an MQTT 3 bridge. MQTT 3 has no subscription options, so the server sets those that a bridge needs.
    pub(crate) is_bridge: bool,
    /// 0 disables Keep Alive.
    pub(crate) keep_alive_s: u16,
    pub(crate) session_expiry_asked_s: u32,
    /// The requested interval, capped at the server's limit.
    pub(crate) session_expiry_s: u32,
    /// The maximum number of QoS 1 and 2 messages in flight to the client.
    pub(crate) window: u16,
    pub(crate) topic_aliases_out_max: u16,
    /// The client's Maximum Packet Size.
    pub(crate) packet_bytes_max: Option<NonZeroU32>,
    /// Request Problem Information: whether the client accepts Reason Strings.
    pub(crate) problem_information: bool,
    /// Present if the client receives message ids.
    pub(crate) id_scheme: Option<IdScheme>,
    /// The client has asked for a notice at the end of each replay.
    pub(crate) wants_live: bool,
    /// It has asked for one at the end of its retained and of its queued messages.
    pub(crate) wants_caught_up: bool,
    /// It has asked for the number of the attempt with each message of a share group.
    pub(crate) wants_attempt: bool,
    /// Whether deliveries name their sender.
    pub(crate) sender: SenderProperty,
}

#[derive(Debug)]
pub(crate) struct Established {
    limits: Arc<Limits>,
    pub(crate) terms: Terms,
    pub(crate) epoch: u64,
    pub(crate) session: Session,
    /// The session was resumed, so an earlier connection may have left state that `session` does not contain.
    pub(crate) is_resumed: bool,
    pub(crate) keep_alive: KeepAlive,
    pub(crate) aliases_in: InboundAliases,
    pub(crate) aliases_out: OutboundAliases,

    /// The client's QoS 1 and 2 PUBLISH packets that await their PUBACK or PUBREC.
    pub(crate) publishes: InOrder<OpenPublish, Result<Accepted, Refused>>,
    /// The Packet Identifiers of the QoS 2 entries in `publishes` that wait for the node.
    publishing: PacketIds,
    /// The number of the client's PUBLISH packets whose acknowledgement is incomplete. It never exceeds the server's Receive Maximum (MQTT 5).
    receive_quota_used: u16,
    /// Pending PUBREL packets, oldest first.
    releases: VecDeque<OpenRelease>,
    next_release: u32,
    pub(crate) subscribes: InOrder<OpenSubscribe, Vec<ReasonCode>>,
    /// The size of the requests in `subscribes`.
    subscribes_bytes: usize,
    /// The state that each filter in `subscribes` will have if all pending requests succeed.
    asked: HashMap<TopicFilter, Asked>,
    /// The number of subscriptions that the pending `subscribes` may add to the session.
    asked_new: usize,
    /// How many subscriptions do not count against the limit.
    pub(crate) exempt_subscriptions: u32,
    /// The client has asked for the notices of its user's chats.
    pub(crate) listens_to_chats: bool,
    /// Deliveries that wait for the window, oldest first, with their DUP flag: redeliveries from an earlier connection, and further copies of a message.
    /// An entry is skipped if the client acknowledges it in the meantime.
    resends: VecDeque<(PacketId, bool)>,
    /// Allocated at the first QoS 2 delivery of a persistent session.
    handshakes: Option<Box<Handshakes>>,
    /// Present if CONNECT had an Authentication Method.
    exchange: Option<Box<Exchange>>,
    /// Present until CONNACK is sent. No other packet is sent or read before that.
    greeting: Option<Box<Greeting>>,
    /// The close cause of a client that has disconnected while its subscription requests are still pending.
    leaving: Option<CloseCause>,
}

impl Established {
    pub(crate) fn new(
        limits: Arc<Limits>,
        terms: Terms,
        epoch: u64,
        mut session: Session,
        is_resumed: bool,
        exchange: Option<Box<Exchange>>,
        now: Instant,
    ) -> Self {
        session.expiry_s = terms.session_expiry_s;
        Self {
            // [MQTT-3.3.2-7]: each connection begins without aliases.
            aliases_in: InboundAliases::new(limits.topic_aliases_in_max),
            aliases_out: OutboundAliases::new(terms.topic_aliases_out_max),
            keep_alive: KeepAlive::new(terms.keep_alive_s, now),
            limits,
            terms,
            epoch,
            session,
            is_resumed,
            publishes: InOrder::default(),
            publishing: PacketIds::default(),
            receive_quota_used: 0,
            releases: VecDeque::new(),
            next_release: 0,
            subscribes: InOrder::default(),
            subscribes_bytes: 0,
            asked: HashMap::new(),
            asked_new: 0,
            exempt_subscriptions: 0,
            listens_to_chats: false,
            resends: VecDeque::new(),
            handshakes: None,
            exchange,
            greeting: None,
            leaving: None,
        }
    }

    pub(crate) fn handle_packet(
        &mut self,
        packet: Packet,
        now: Instant,
        outputs: &mut VecDeque<Output>,
    ) -> Result<(), CloseCause> {
        self.keep_alive.heard(now);
        match packet {
            Packet::Publish(publish) => self.handle_publish(publish, now, outputs),
            Packet::PubRel(ack) => self.handle_pubrel(ack.packet_id, now, outputs),
            Packet::PubAck(ack) => self.handle_puback(&ack, now, outputs),
            Packet::PubRec(ack) => self.handle_pubrec(&ack, now, outputs),
            Packet::PubComp(ack) => self.handle_pubcomp(&ack, now, outputs),
            Packet::Subscribe(subscribe) => self.handle_subscribe(subscribe, now, outputs),
            Packet::Unsubscribe(unsubscribe) => self.handle_unsubscribe(unsubscribe, now, outputs),
            Packet::PingReq => {
                // [MQTT-3.12.4-1], [MQTT-3.12.4-1 v3.1.1]
                outputs.push_back(Output::Send(Packet::PingResp));
                // A client that pings is idle, so this is a good time to free spare memory.
                self.shrink();
                outputs.shrink_to(OUTPUTS_KEPT);
                Ok(())
            }
            Packet::Disconnect(disconnect) => Err(self.handle_disconnect(&disconnect)),
            // [MQTT-3.1.0-2], [MQTT-3.1.0-2 v3.1.1]
            Packet::Connect(_) => Err(Violation::protocol_error("second CONNECT").into()),
            Packet::Auth(auth) => match &mut self.exchange {
                // Other packets are processed as usual during re-authentication (section 4.12.1).
                Some(exchange) => Ok(exchange.handle_auth(auth, now, outputs)?),
                // [MQTT-4.12.0-7]
                None => {
                    Err(Violation::protocol_error("AUTH without an authentication method").into())
                }
            },
            Packet::ConnAck(_) | Packet::SubAck(_) | Packet::UnsubAck(_) | Packet::PingResp => {
                Err(Violation::protocol_error("packet that only a server sends").into())
            }
        }
    }

    pub(crate) fn handle_answer(
        &mut self,
        ticket: Ticket,
        answer: Answer,
        now: Instant,
        outputs: &mut VecDeque<Output>,
    ) -> Result<(), CloseCause> {
        match (ticket.subject, answer) {
            (Subject::Authenticate, answer) => self.handle_authenticated(ticket, answer, outputs),
            (Subject::Publish, Answer::Published(outcome)) => {
                let outcome = outcome.map(Accepted::from).map_err(Refused::from);
                self.handle_published(ticket.number, outcome, outputs)
            }
            (Subject::Publish, Answer::PublishDenied(reason, why)) => {
                self.handle_published(ticket.number, Err(Refused::finally(reason, why)), outputs)
            }
            (Subject::Publish, Answer::PublishFailed(reason, why)) => {
                let refused = Refused {
                    detail: Some(magpie_codec::Text::from_static(why)),
                    ..reason.into()
                };
                self.handle_published(ticket.number, Err(refused), outputs)
            }
            (
                Subject::Publish,
                Answer::PublishedAt {
                    partition,
                    position,
                },
            ) => {
                let id_scheme = self
                    .terms
                    .id_scheme
                    .filter(|_| self.terms.problem_information);
                let accepted = Accepted {
                    reason: ReasonCode::Success,
                    id: id_scheme.map(|id_scheme| MessageId::new(partition, position, id_scheme)),
                };
                self.handle_published(ticket.number, Ok(accepted), outputs)
            }
            (Subject::Publish, Answer::PublishUnavailable(why)) => {
                self.handle_unavailable(ticket.number, why, outputs)
            }
            (Subject::Publish, Answer::PublishUnknown)
                if self.publishes.question(ticket.number).is_some() =>
            {
                Err(CloseCause::Unanswered)
            }
            (Subject::Release, Answer::Released) => {
                self.handle_released(ticket.number, outputs);
                Ok(())
            }
            (Subject::Bind, Answer::Bound) => {
                self.handle_bound(ticket.number, now, outputs);
                Ok(())
            }
            (Subject::Received, Answer::ReceivedStored) => {
                self.handle_received_stored(ticket.number, outputs);
                Ok(())
            }
            (Subject::Subscribe, Answer::Subscribed(reasons)) => {
                self.handle_subscribed(ticket.number, reasons, outputs);
                self.greet(now, outputs)
            }
            (Subject::Subscribe, Answer::Unsubscribed(reasons)) => {
                self.handle_unsubscribed(ticket.number, reasons, outputs);
                Ok(())
            }
            // The ticket is not pending: it was already answered, or never issued.
            _ => Ok(()),
        }
    }

    /// Handles the node's answer during re-authentication.
    fn handle_authenticated(
        &mut self,
        ticket: Ticket,
        answer: Answer,
        outputs: &mut VecDeque<Output>,
    ) -> Result<(), CloseCause> {
        let exchange = self.exchange.as_mut();
        let Some(exchange) = exchange.filter(|exchange| exchange.awaits(ticket)) else {
            return Ok(());
        };
        match answer {
            Answer::Challenge(data) => exchange.challenge(data, outputs),
            Answer::Authenticated(Ok(data)) => exchange.finish_again(data, outputs),
            Answer::Authenticated(Err(reason)) => Err(refused_again(reason)),
            _ => Ok(()),
        }
    }

    /// Decides after an input whether the connection closes, and why. With a persistent session, the subscription requests that the client sent before it
    /// disconnected are completed first [MQTT-3.8.4-1], [MQTT-3.10.4-4], [MQTT-3.8.4-1 v3.1.1], [MQTT-3.10.4-4 v3.1.1]. Any other session ends with the
    /// connection, so they would have no effect.
    pub(crate) fn take_leave(&mut self, result: Result<(), CloseCause>) -> Result<(), CloseCause> {
        let is_done = self.subscribes.len() == 0 || !self.session.is_durable();
        match (self.leaving, result) {
            (None, Err(cause @ (CloseCause::ByClient(_) | CloseCause::Lost))) if !is_done => {
                self.leaving = Some(cause);
                Ok(())
            }
            (None, result) => result,
            // The end of the stream follows DISCONNECT.
            (Some(_), Ok(()) | Err(CloseCause::Lost)) if !is_done => Ok(()),
            // The original cause takes precedence, even over an answer timeout or a takeover.
            (Some(cause), _) => Err(cause),
        }
    }

    /// Whether the client has disconnected while its subscription requests are still pending.
    pub(crate) const fn is_leaving(&self) -> bool {
        self.leaving.is_some()
    }

    /// As [`is_leaving`](Self::is_leaving), but only after a DISCONNECT.
    pub(crate) const fn has_disconnected(&self) -> bool {
        matches!(self.leaving, Some(CloseCause::ByClient(_)))
    }

    /// Handles the client's DISCONNECT, and returns the close cause.
    fn handle_disconnect(&mut self, disconnect: &Disconnect) -> CloseCause {
        let may_persist = self.terms.session_expiry_asked_s > 0;
        close::by_disconnect(disconnect, may_persist, &self.limits, &mut self.session)
    }

    pub(crate) fn handle_timeout(&mut self, now: Instant) -> Result<(), CloseCause> {
        if self.answer_deadline().is_some_and(|at| now >= at) {
            return Err(CloseCause::Unanswered);
        }
        if self.exchange_deadline().is_some_and(|at| now >= at) {
            return Err(CloseCause::Refused(ReasonCode::NotAuthorized));
        }
        if self.keep_alive.is_due(now) {
            return Err(CloseCause::KeepAliveTimeout);
        }
        Ok(())
    }

    pub(crate) fn poll_timeout(&self) -> Option<Instant> {
        self.answer_deadline()
            .into_iter()
            .chain(self.keep_alive.deadline())
            .chain(self.exchange_deadline())
            .min()
    }

    fn exchange_deadline(&self) -> Option<Instant> {
        self.exchange.as_ref()?.deadline()
    }

    /// Applies backpressure: at any of these limits, further packets stay in the socket.
    #[inline]
    pub(crate) fn wants_packets(&self) -> bool {
        let receive_maximum = usize::from(self.receive_maximum());
        // An MQTT 5 client that stops at our Receive Maximum may still send PINGREQ and acknowledgements, so reading
        // pauses only after one more PUBLISH.
        let publishes_max = if self.terms.version.has_properties() {
            receive_maximum + 1
        } else {
            receive_maximum
        };
        self.leaving.is_none()
            && self.greeting.is_none()
            && self.publishes.len() < publishes_max
            && self.releases.len() < receive_maximum
            && (self.subscribes_bytes == 0 || self.can_pipeline_subscribe())
    }

    fn receive_maximum(&self) -> u16 {
        self.limits.receive_maximum.max(1)
    }

    /// The deadline of the oldest pending request. The front entry of each queue is its oldest, and is always pending.
    fn answer_deadline(&self) -> Option<Instant> {
        let publish = self.publishes.front().map(|publish| publish.asked_at);
        let release = self.releases.front().map(|release| release.asked_at);
        let subscribe = self.subscribes.front().map(|subscribe| subscribe.asked_at);
        let handshake = self.handshakes.as_ref().and_then(|it| it.oldest_asked_at());
        let questions = [publish, release, subscribe, handshake];
        // [MQTT-4.8.0-2 v3.1.1]: the connection is closed if the node does not answer.
        let oldest = questions.into_iter().flatten().min()?;
        oldest.checked_add(self.limits.answer_timeout)
    }

    /// Frees the tables of a burst of SUBSCRIBE packets once all are answered. Returns whether it did.
    #[inline]
    pub(crate) fn shrink_subscribes(&mut self) -> bool {
        let is_spent = self.subscribes.capacity() > SUBSCRIBES_KEPT && self.subscribes.len() == 0;
        if is_spent {
            self.subscribes.shrink();
            self.asked.shrink_to(0);
        }
        is_spent
    }

    pub(crate) fn shrink(&mut self) {
        self.session.shrink();
        self.publishing.shrink();
        self.publishes.shrink();
        self.subscribes.shrink();
        self.releases.shrink_to(0);
        self.asked.shrink_to(0);
        self.resends.shrink_to(0);
        if let Some(handshakes) = &mut self.handshakes {
            handshakes.shrink();
        }
    }
}
