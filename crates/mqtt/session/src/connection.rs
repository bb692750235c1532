//! The protocol state machine of one Network Connection, from CONNECT to close.
//!
//! This module dispatches each input by state. It knows no socket, clock, cluster or other connection.
//! A message passes through twice: inbound from the decoder to `established/publish.rs`, and outbound from the inbox to `established/deliver.rs`.

mod explain;
mod extensions;
pub(crate) mod footprint;
mod last_packet;
mod unread;

use std::collections::VecDeque;
use std::num::NonZeroU32;
use std::sync::Arc;
use std::time::Instant;

use magpie_codec::{
    Connect, DecodeError, Packet, PacketType, PassedOver, ProtocolVersion, QoS, ReasonCode, Text,
    TopicFilter,
};

use self::unread::Remains;
use crate::connect::Connecting;
use crate::established::{Established, OUTPUTS_KEPT};
use crate::ticket::Subject;
use crate::violation::Violation;
use crate::{
    Answer, Barrier, CloseCause, Delivery, Eviction, Limits, Output, Session, SubscriptionChange,
    SubscriptionState, Ticket, will,
};

/// The server side of one MQTT connection.
///
/// This is a pure state machine: it owns no socket, task or clock. Its driver runs this loop:
///
/// 1. Wait for one input: a packet (only while [`wants_packets`](Self::wants_packets)), an answer, a message (only while
///    [`can_accept`](Self::can_accept)), a timeout ([`poll_timeout`](Self::poll_timeout)), an eviction, or the end of the stream.
/// 2. Pass it to the corresponding `handle_*` method.
/// 3. Call [`poll_output`](Self::poll_output) until it returns `None`, and execute the outputs in order.
/// 4. Repeat until [`Output::Close`].
///
/// The driver may feed several inputs before it drains the outputs, such as all packets of one read. It must check `wants_packets` or `can_accept`
/// before each, because an input that violates them closes the connection. Input that cannot be accepted yet stays in the driver's read buffer or
/// mailbox, which is how backpressure works.
///
/// `now` must be monotonic. After [`Output::Close`], all input is ignored, except an [unread DISCONNECT](Self::handle_unread_disconnect).
///
/// ```text
/// AwaitingConnect ──CONNECT──► Connecting ──CONNACK──► Established
///        └───────────────────────────┴──────────────────────┴──────► Closed
/// ```
#[derive(Debug)]
pub struct Connection {
    limits: Arc<Limits>,
    connection_id: u128,
    version: ProtocolVersion,
    client_id: Option<Text>,
    /// The Maximum Packet Size from CONNECT. It is kept here because it also applies to the final CONNACK or DISCONNECT.
    packet_bytes_max: Option<NonZeroU32>,
    outputs: VecDeque<Output>,
    /// The driver has paused reading; see [`Self::set_reading_paused`].
    is_reading_paused: bool,
    state: State,
}

#[derive(Debug)]
enum State {
    AwaitingConnect {
        deadline: Option<Instant>,
    },
    Connecting(Box<Connecting>),
    Established(Box<Established>),
    Closed {
        cause: CloseCause,
        /// Present if the client was attached.
        remains: Option<Box<Remains>>,
    },
}

impl Connection {
    /// Creates a connection that waits for CONNECT.
    ///
    /// `connection_id` is a random number that is unique in the cluster. If the client sends no Client Identifier, one is derived from it.
    pub fn new(limits: Arc<Limits>, connection_id: u128, now: Instant) -> Self {
        let deadline = now.checked_add(limits.connect_timeout);
        Self {
            limits,
            connection_id,
            version: ProtocolVersion::V3_1_1,
            client_id: None,
            packet_bytes_max: None,
            outputs: VecDeque::new(),
            is_reading_paused: false,
            state: State::AwaitingConnect { deadline },
        }
    }

    /// Handles a packet from the client. Call it only while [`wants_packets`](Self::wants_packets) is true.
    #[inline]
    pub fn handle_packet(&mut self, packet: Packet, now: Instant) {
        if !self.wants_packets() {
            return self.close(CloseCause::Evicted(Eviction::QuotaExceeded));
        }
        let result = match &mut self.state {
            State::Established(established) => {
                established.handle_packet(packet, now, &mut self.outputs)
            }
            State::AwaitingConnect { .. } => match packet {
                Packet::Connect(connect) => self.handle_connect(connect, now),
                // [MQTT-3.1.0-1], [MQTT-3.1.0-1 v3.1.1]
                _ => Err(Violation::protocol_error("first packet is not CONNECT").into()),
            },
            State::Connecting(connecting) => {
                connecting.handle_packet(packet, &self.limits, now, &mut self.outputs)
            }
            State::Closed { .. } => Ok(()),
        };
        self.settle(result, now);
    }

    /// Handles a PUBLISH that the driver skipped because it exceeds the size limit, which MQTT 3
    /// cannot announce to the client. The result is an [`Output::OverLimit`]. Call it only while
    /// [`wants_packets`](Self::wants_packets) is true.
    pub fn handle_oversized(&mut self, publish: PassedOver, now: Instant) {
        if let State::Established(established) = &mut self.state {
            let result = established.report_over_limit(
                publish.qos,
                publish.packet_id,
                publish.topic,
                ReasonCode::PacketTooLarge,
                now,
                &mut self.outputs,
            );
            self.settle(result, now);
        }
    }

    fn handle_connect(&mut self, connect: Box<Connect>, now: Instant) -> Result<(), CloseCause> {
        self.version = connect.version;
        self.packet_bytes_max = connect
            .properties
            .as_ref()
            .and_then(|properties| properties.maximum_packet_size);
        let connecting = Connecting::begin(
            connect,
            &self.limits,
            self.connection_id,
            now,
            &mut self.outputs,
        );
        let connecting = Box::new(connecting.map_err(CloseCause::Refused)?);
        self.client_id = Some(connecting.client_id.clone());
        self.state = State::Connecting(connecting);
        Ok(())
    }

    /// Handles bytes that cannot be decoded: refuses or closes the connection with the error's Reason Code [MQTT-4.13.1-1], [MQTT-4.8.0-1 v3.1.1].
    pub fn handle_decode_error(&mut self, error: DecodeError, now: Instant) {
        let violation = match (&self.state, error.packet) {
            // [MQTT-3.1.0-2]: a second CONNECT is a Protocol Error, whatever else is wrong with it.
            (State::Established(_), Some(PacketType::Connect)) => {
                Violation::protocol_error("second CONNECT")
            }
            _ => Violation::new(error.reason, error.what),
        };
        if let (State::AwaitingConnect { .. }, Some(version)) = (&self.state, error.answer_in) {
            // [MQTT-3.1.2-2], [MQTT-3.1.4-1]: CONNACK reports the reason, if the protocol version has a code for it.
            if error.packet == Some(PacketType::Connect) {
                self.version = version;
                self.push_refusal(error.reason);
            }
        }
        self.settle(Err(violation.into()), now);
    }

    /// Makes CONNACK report Session Present 0 although the session is resumed, because it was restored from a backup. Call it before answering
    /// `Attach`.
    pub fn report_restore(&mut self) {
        if let State::Connecting(connecting) = &mut self.state {
            connecting.is_restored = true;
        }
    }

    /// Sets the largest packet that this client may send, which CONNACK announces. Call it before answering `Authenticate`.
    pub fn limit_packet_bytes(&mut self, max: u32) {
        if self.limits.packet_bytes_max != max {
            Arc::make_mut(&mut self.limits).packet_bytes_max = max;
        }
    }

    /// Sets subscriptions to create before CONNACK is sent. A resumed session's existing subscriptions stay unchanged. Call it before answering
    /// `Attach`.
    pub fn begin_with(&mut self, first: Vec<SubscriptionChange>) {
        if let State::Connecting(connecting) = &mut self.state {
            connecting.begin_with(first);
        }
    }

    /// Creates, changes or removes a subscription on the client's behalf, without notifying it. The result is an [`Output::SubscriptionChanged`] with
    /// this `number`. Returns false if the client is not connected or is disconnecting.
    pub fn change_subscription(
        &mut self,
        number: u32,
        change: SubscriptionChange,
        now: Instant,
    ) -> bool {
        let State::Established(established) = &mut self.state else {
            return false;
        };
        if established.is_leaving() {
            return false;
        }
        established.change_subscription(number, change, now, &mut self.outputs);
        self.settle(Ok(()), now);
        true
    }

    /// Records a subscription that the node has already made, or with `None` removed. Limits are not checked, and the client is not notified.
    pub fn set_subscription(&mut self, filter: &TopicFilter, state: Option<SubscriptionState>) {
        if let State::Established(established) = &mut self.state {
            established.set_subscription(filter, state);
        }
    }

    /// Returns the position after the packets that were handled so far.
    pub fn barrier(&self) -> Barrier {
        match &self.state {
            State::Established(established) => Barrier {
                publishes: established.publishes.next_number(),
                subscribes: established.subscribes.next_number(),
            },
            _ => Barrier::default(),
        }
    }

    /// Whether the client is connected, and all its packets before `barrier` are acknowledged.
    pub fn has_acknowledged(&self, barrier: Barrier) -> bool {
        matches!(&self.state, State::Established(it)
            if it.publishes.has_reached(barrier.publishes) && it.subscribes.has_reached(barrier.subscribes))
    }

    /// The number of the client's PUBLISH packets that await their PUBACK or PUBREC.
    #[inline]
    pub fn pending_publishes(&self) -> u32 {
        match &self.state {
            // The Receive Maximum bounds it.
            State::Established(established) => established.publishes.len() as u32,
            _ => 0,
        }
    }

    /// Lets the client have `count` more subscriptions than the limits allow, because the node makes that many for it.
    pub fn exempt_subscriptions(&mut self, count: usize) {
        if let State::Established(established) = &mut self.state {
            established.exempt_subscriptions = u32::try_from(count).unwrap_or(u32::MAX);
        }
    }

    /// Handles the node's answer to the output that carried `ticket`. Late and duplicate answers are ignored.
    pub fn handle_answer(&mut self, ticket: Ticket, answer: Answer, now: Instant) {
        if let Answer::Explained(explained) = answer {
            return self.handle_explained(ticket, *explained, now);
        }
        let result = match &mut self.state {
            State::Established(established) => {
                established.handle_answer(ticket, answer, now, &mut self.outputs)
            }
            State::Connecting(connecting) => {
                if !matches!(ticket.subject, Subject::Authenticate | Subject::Attach) {
                    return;
                }
                match connecting.handle_answer(ticket, answer, &self.limits, now, &mut self.outputs)
                {
                    Ok(Some(mut established)) => {
                        let greeted = established.greet(now, &mut self.outputs);
                        self.state = State::Established(established);
                        greeted
                    }
                    Ok(None) => Ok(()),
                    Err(cause) => Err(cause),
                }
            }
            State::AwaitingConnect { .. } | State::Closed { .. } => Ok(()),
        };
        self.settle(result, now);
    }

    /// Starts delivering a message to the client. Call it only while [`can_accept`](Self::can_accept) is true for its QoS.
    #[inline]
    pub fn handle_delivery(&mut self, delivery: Delivery, now: Instant) {
        if !self.can_accept(delivery.qos) {
            return self.close(CloseCause::Evicted(Eviction::QuotaExceeded));
        }
        if let State::Established(established) = &mut self.state {
            established.handle_delivery(delivery, now, &mut self.outputs);
        }
    }

    /// Like [`handle_delivery`](Self::handle_delivery), for all copies of one message at once. Copies that exceed the inflight window are sent as it
    /// opens. Call it only while [`can_accept_copies`](Self::can_accept_copies) is true, and [`can_accept`](Self::can_accept) for the highest QoS
    /// among them.
    pub fn handle_copies(&mut self, copies: Vec<Delivery>, now: Instant) {
        let qos = copies.iter().map(|it| it.qos).max().unwrap_or_default();
        if !self.can_accept(qos) || !self.can_accept_copies(copies.len()) {
            return self.close(CloseCause::Evicted(Eviction::QuotaExceeded));
        }
        if let State::Established(established) = &mut self.state {
            established.handle_copies(copies, qos, now, &mut self.outputs);
        }
    }

    /// Whether `count` Packet Identifiers are free.
    pub fn can_accept_copies(&self, count: usize) -> bool {
        let in_use = self.session().map_or(0, Session::inflight_len);
        in_use + count <= usize::from(u16::MAX)
    }

    /// Whether a delivery at this QoS can start now. At QoS 1 and 2, this requires space in the inflight window.
    #[inline]
    pub fn can_accept(&self, qos: QoS) -> bool {
        matches!(
            &self.state,
            State::Established(established) if !established.is_leaving() && established.can_accept(qos)
        )
    }

    /// Whether the next packet can be handled. While this is false, the driver must not read the socket, and keeps the bytes it has already read.
    #[inline]
    pub fn wants_packets(&self) -> bool {
        match &self.state {
            State::AwaitingConnect { .. } => true,
            // [MQTT-3.1.4-6], [MQTT-3.1.4-5 v3.1.1]: until the client is accepted, no packet after CONNECT is processed, except its response to an
            // AUTH challenge.
            State::Connecting(connecting) => connecting.is_challenged(),
            State::Established(established) => established.wants_packets(),
            State::Closed { .. } => false,
        }
    }

    /// Reports that the driver has paused or resumed reading for its own reasons. Keep Alive is suspended during a pause, because the client is not
    /// to blame for the silence, and restarts with a full period afterwards. The same applies automatically while
    /// [`wants_packets`](Self::wants_packets) is false.
    pub fn set_reading_paused(&mut self, is_paused: bool, now: Instant) {
        if self.is_reading_paused != is_paused {
            self.is_reading_paused = is_paused;
            self.settle(Ok(()), now);
        }
    }

    /// Handles expired deadlines. Call it at or after [`poll_timeout`](Self::poll_timeout); an earlier call has no effect.
    pub fn handle_timeout(&mut self, now: Instant) {
        let result = match &mut self.state {
            State::AwaitingConnect { deadline: Some(at) } if now >= *at => {
                Err(CloseCause::ConnectTimeout)
            }
            State::Connecting(connecting) if connecting.deadline().is_some_and(|at| now >= at) => {
                Err(connecting.overdue())
            }
            State::Established(established) => established.handle_timeout(now),
            State::AwaitingConnect { .. } | State::Connecting(_) | State::Closed { .. } => Ok(()),
        };
        self.settle(result, now);
    }

    /// When to call [`handle_timeout`](Self::handle_timeout) next. Check it after every input, but re-arm the timer only if the deadline moved
    /// earlier: most inputs move it later, and a timer that fires early is harmless.
    pub fn poll_timeout(&self) -> Option<Instant> {
        match &self.state {
            State::AwaitingConnect { deadline } => *deadline,
            State::Connecting(connecting) => connecting.deadline(),
            State::Established(established) => established.poll_timeout(),
            State::Closed { .. } => None,
        }
    }

    /// Closes the connection on the node's initiative. An MQTT 5 client receives the reason in DISCONNECT, or in CONNACK if it was not accepted yet.
    pub fn handle_close(&mut self, why: Eviction, now: Instant) {
        self.settle(Err(CloseCause::Evicted(why)), now);
    }

    /// Closes the connection because of a QoS 0 message that the node refuses. `what` becomes the Reason String.
    pub fn handle_violation(&mut self, reason: ReasonCode, what: &'static str, now: Instant) {
        self.settle(Err(CloseCause::Violation { reason, what }), now);
    }

    /// Handles a closed or broken socket. Call it after feeding all packets that preceded the end of the stream. With a persistent session, the
    /// connection closes only once its pending SUBSCRIBE and UNSUBSCRIBE requests are answered, as it does after a DISCONNECT.
    pub fn handle_disconnected(&mut self, now: Instant) {
        self.settle(Err(CloseCause::Lost), now);
    }

    /// Whether the client has sent DISCONNECT, and the connection stays open only for its pending
    /// subscription requests.
    pub fn has_disconnected(&self) -> bool {
        matches!(&self.state, State::Established(it) if it.has_disconnected())
    }

    /// Returns the next output for the driver to execute.
    #[inline]
    pub fn poll_output(&mut self) -> Option<Output> {
        self.outputs.pop_front()
    }

    /// Finishes an input: closes the connection if `result` requires it, and otherwise suspends or resumes Keep Alive.
    #[inline]
    fn settle(&mut self, result: Result<(), CloseCause>, now: Instant) {
        let result = match &mut self.state {
            State::Established(established) => established.take_leave(result),
            _ => result,
        };
        if let Err(cause) = result {
            return self.close(cause);
        }
        if let State::Established(established) = &mut self.state {
            let paused = self.is_reading_paused || !established.wants_packets();
            established.keep_alive.set_paused(paused, now);
        }
    }

    /// Sends the final packet that the protocol version and the state allow, and emits [`Output::Close`].
    fn close(&mut self, cause: CloseCause) {
        if matches!(self.state, State::Closed { .. }) {
            return;
        }
        let closed = State::Closed {
            cause,
            remains: None,
        };
        let mut session_expiry_s = 0;
        let mut will_discarded = will::is_discarded_by(cause);
        // [MQTT-3.14.4-1], [MQTT-3.14.4-2], [MQTT-4.13.2-1], [MQTT-3.2.2-7], [MQTT-3.2.2-5 v3.1.1]: no packet follows this DISCONNECT or CONNACK, and
        // `Close` is the last output.
        let remains = match std::mem::replace(&mut self.state, closed) {
            State::Established(established) => {
                if established.is_greeting() {
                    // [MQTT-3.1.2-8]: the CONNECT was not accepted, so there is no Will Message.
                    will_discarded = true;
                    self.push_refusal_of(cause);
                } else {
                    self.push_disconnect(cause, established.terms.problem_information);
                }
                let mut session = established.session;
                // Unbound deliveries were never sent, so the next connection starts them afresh.
                session.inflight.remove_unbound();
                session_expiry_s = session.expiry_s;
                Some(Box::new(Remains {
                    session,
                    aliases_in: established.aliases_in,
                    may_persist: established.terms.session_expiry_asked_s > 0,
                }))
            }
            State::Connecting(_) => {
                self.push_refusal_of(cause);
                None
            }
            State::AwaitingConnect { .. } => {
                // [MQTT-3.14.0-1]: no DISCONNECT before CONNACK.
                // Only a CONNECT that was refused immediately is answered. In the other cases, the protocol version is unknown.
                if let CloseCause::Refused(_) = cause {
                    self.push_refusal_of(cause);
                }
                None
            }
            State::Closed { .. } => None,
        };
        self.state = State::Closed { cause, remains };
        self.outputs.push_back(Output::Close {
            cause,
            will_discarded,
            session_expiry_s,
        });
    }

    /// The protocol version in which to encode packets; MQTT 3.1.1 until CONNECT arrives.
    pub fn version(&self) -> ProtocolVersion {
        self.version
    }

    /// The Client Identifier, once CONNECT has passed validation. It is the assigned one if the client sent none.
    pub fn client_id(&self) -> Option<&Text> {
        self.client_id.as_ref()
    }

    /// The client's Maximum Packet Size in bytes, if it stated one.
    pub fn packet_bytes_max(&self) -> Option<u32> {
        self.packet_bytes_max.map(NonZeroU32::get)
    }

    /// The epoch of this connection's attach, from the attach until the close.
    pub fn epoch(&self) -> Option<u64> {
        match &self.state {
            State::Established(established) => Some(established.epoch),
            State::AwaitingConnect { .. } | State::Connecting(_) | State::Closed { .. } => None,
        }
    }

    /// Whether a successful CONNACK was sent and the connection is still open.
    pub fn is_connected(&self) -> bool {
        matches!(&self.state, State::Established(established) if !established.is_greeting())
    }

    /// Why the connection closed; `None` while it is open.
    pub fn close_cause(&self) -> Option<CloseCause> {
        match &self.state {
            State::Closed { cause, .. } => Some(*cause),
            State::AwaitingConnect { .. } | State::Connecting(_) | State::Established(_) => None,
        }
    }

    /// The limits that apply to this connection.
    pub fn limits(&self) -> &Limits {
        &self.limits
    }

    /// Frees an idle client's spare memory. Its unacknowledged messages are copied out of the shared buffers that they keep alive, if
    /// [the copies](crate::copies_bytes) take less than `bytes`.
    pub fn compact(&mut self, bytes: usize) {
        if let State::Established(established) = &mut self.state {
            established.session.inflight.compact(bytes);
            established.shrink();
        }
        self.outputs.shrink_to(OUTPUTS_KEPT);
    }

    /// The Session State, once the client is attached.
    pub fn session(&self) -> Option<&Session> {
        match &self.state {
            State::Established(established) => Some(&established.session),
            State::Closed { remains, .. } => remains.as_ref().map(|it| &it.session),
            State::AwaitingConnect { .. } | State::Connecting(_) => None,
        }
    }

    /// The state that an open connection keeps on the heap, for a driver that prefetches it.
    #[inline]
    pub fn established(&self) -> Option<&impl Sized> {
        match &self.state {
            State::Established(established) => Some(&**established),
            _ => None,
        }
    }

    /// Returns the Session State of a closed connection, for a later connection to resume. `None` if the connection is still open or was never
    /// attached.
    pub fn into_session(self) -> Option<Box<Session>> {
        match self.state {
            State::Closed { remains, .. } => remains.map(|it| Box::new(it.session)),
            State::AwaitingConnect { .. } | State::Connecting(_) | State::Established(_) => None,
        }
    }
}
