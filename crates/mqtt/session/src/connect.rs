//! Handles a connection from CONNECT to CONNACK: authenticates the client, negotiates the limits, and attaches the session.

use std::collections::VecDeque;
use std::num::{NonZeroU16, NonZeroU32};
use std::sync::Arc;
use std::time::Instant;

use bytes::{Bytes, BytesMut};
use magpie_codec::{
    ConnAck, ConnAckProperties, Connect, ConnectProperties, IdScheme, Packet, ProtocolVersion,
    ReasonCode, SenderProperty, Text,
};

use crate::auth::{Exchange, fits};
use crate::established::{Established, Terms};
use crate::ticket::Subject;
use crate::violation::Violation;
use crate::{
    Answer, Attach, CloseCause, Credentials, Limits, Output, Session, SubscriptionChange, Ticket,
    will,
};

/// The maximum size of a successful CONNACK without Response Information or Authentication Data. It holds a few numbers and an assigned Client Identifier.
const CONNACK_BYTES_MAX: u32 = 128;

/// The user property by which a CONNECT requests more information with each message. CONNACK repeats the requests that are granted.
const WANT: &str = "magpie-want";
/// Requests the id and the time of each message.
const WANT_ID: &str = "id";
/// Requests the authenticated user name of each message's publisher.
const WANT_SENDER: &str = "sender";
/// Requests a notice at the end of each replay.
const WANT_LIVE: &str = "live";
/// Requests a notice at the end of the retained and of the queued messages.
const WANT_CAUGHT_UP: &str = "caught-up";
/// Requests the number of the attempt with each message of a share group.
const WANT_ATTEMPT: &str = "attempt";
/// Requests the cluster's name, and that no message is accepted after one that was refused.
const WANT_BRIDGE: &str = "bridge";
/// The user property of CONNACK with that name.
const CLUSTER: &str = "magpie-cluster";
/// The user property of CONNACK that reports lost queued messages.
const LOST: &str = "magpie-lost";

/// The inflight window for an MQTT 3 bridge. Mosquitto drops QoS 1 and 2 messages beyond its `max_inflight_messages`, 20 by default, and MQTT 3 has no
/// Receive Maximum to announce that limit.
const BRIDGE_WINDOW: u16 = 20;

/// The state of a connection between a valid CONNECT and its CONNACK.
///
/// ```text
///                 ┌─ AUTH ◄─► AUTH ─┐  if CONNECT has an Authentication Method
/// CONNECT ──► Authenticate ──answer──► Attach ──answer──► CONNACK, Established
///    └────────────┴── refused ────────────┴── refused ──► CONNACK with an error, Closed
/// ```
#[derive(Debug)]
pub(crate) struct Connecting {
    step: Step,
    connect: Box<Connect>,
    pub(crate) client_id: Text,
    /// The client sent no Client Identifier, so the server assigned one.
    assigned: bool,
    terms: Terms,
    /// The deadline for the node's answer.
    answer_deadline: Option<Instant>,
    /// Present if CONNECT has an Authentication Method.
    exchange: Option<Box<Exchange>>,
    /// The method's final Authentication Data, which CONNACK carries.
    last_data: Option<Bytes>,
    /// The session was restored from a backup, so CONNACK does not report it.
    pub(crate) is_restored: bool,
    /// CONNACK reports that the session has lost queued messages.
    reports_loss: bool,
    /// The cluster's name, for a bridge.
    cluster: Option<Text>,
    /// Subscriptions to create before CONNACK is sent.
    first: Vec<SubscriptionChange>,
}

#[derive(Debug, PartialEq, Eq)]
enum Step {
    Authenticate,
    Attach,
}

impl Connecting {
    /// Runs the checks that do not need the node, then asks the node to authenticate the client.
    pub(crate) fn begin(
        mut connect: Box<Connect>,
        limits: &Limits,
        connection_id: u128,
        now: Instant,
        outputs: &mut VecDeque<Output>,
    ) -> Result<Self, ReasonCode> {
        let (mut method, mut data) = (None, None);
        if let Some(properties) = &mut connect.properties {
            method = properties.authentication_method.take();
            data = properties.authentication_data.take();
        }
        if method.as_ref().is_some_and(|method| method.is_empty()) {
            // An empty name is never valid. The node decides which other methods are supported [MQTT-4.12.0-1].
            return Err(ReasonCode::BadAuthenticationMethod);
        }
        let assigned = connect.client_id.is_empty();
        let client_id = if assigned {
            assigned_client_id(&connect, connection_id)?
        } else {
            connect.client_id.compact()
        };
        // [MQTT-3.1.3-5], [MQTT-3.1.3-8], [MQTT-3.1.3-5 v3.1.1], [MQTT-3.1.3-9 v3.1.1]
        if client_id.len() > usize::from(limits.client_id_bytes_max) {
            return Err(ReasonCode::ClientIdentifierNotValid);
        }
        if let Some(will) = connect.will.take() {
            connect.will = Some(will::admit(*will, connect.version, limits, outputs)?);
        }
        let terms = Terms::agree(&connect, limits);
        let credentials = Credentials {
            version: connect.version,
            client_id: client_id.clone(),
            username: connect.username.take(),
            password: connect.password.take(),
            method: method.as_ref().map(Text::compact),
            data,
        };
        let exchange = credentials.method.clone().map(|method| {
            let max = terms.packet_bytes_max;
            Box::new(Exchange::begin(method, limits.connect_timeout, max, now))
        });
        let connecting = Self {
            step: Step::Authenticate,
            connect,
            client_id,
            assigned,
            terms,
            answer_deadline: now.checked_add(limits.answer_timeout),
            exchange,
            last_data: None,
            is_restored: false,
            reports_loss: false,
            cluster: None,
            first: Vec::new(),
        };
        if !connecting.can_be_answered(limits) {
            return Err(ReasonCode::ImplementationSpecificError);
        }
        outputs.push_back(Output::Authenticate {
            ticket: Ticket::new(Subject::Authenticate, 0),
            credentials: Box::new(credentials),
        });
        Ok(connecting)
    }

    /// Whether CONNACK fits the client's Maximum Packet Size; otherwise the client would wait for it forever [MQTT-3.1.4-5], [MQTT-3.1.2-24]. The
    /// acknowledgements of individual messages are smaller.
    fn can_be_answered(&self, limits: &Limits) -> bool {
        let max = self.terms.packet_bytes_max;
        if max.is_none_or(|max| max.get() >= CONNACK_BYTES_MAX) {
            return true;
        }
        fits(self.terms.version, &self.connack(false, limits), max)
    }

    /// Enables message ids if the client requested them.
    pub(crate) fn offer_ids(&mut self, id_scheme: IdScheme) {
        self.terms.id_scheme = wants(&self.connect, WANT_ID).then_some(id_scheme);
    }

    /// Enables verified senders if the client requested them.
    pub(crate) fn offer_senders(&mut self) {
        if wants(&self.connect, WANT_SENDER) {
            self.terms.sender = SenderProperty::Verified;
        }
    }

    /// Returns whether the client is a bridge, which then gets the cluster's name.
    pub(crate) fn offer_bridge(&mut self, cluster: impl FnOnce() -> String) -> bool {
        if wants(&self.connect, WANT_BRIDGE) {
            self.cluster = Text::try_from(cluster()).ok();
        }
        self.cluster.is_some()
    }

    /// Adds the report of a loss to CONNACK if that can carry it, and returns whether it did.
    pub(crate) fn report_loss(&mut self, limits: &Limits) -> bool {
        let version = self.terms.version;
        self.reports_loss = version.has_properties();
        if let Some(max) = self.terms.packet_bytes_max {
            // Given the limit, the encoder would silently omit the user properties.
            let (connack, mut encoded) = (self.connack(true, limits), BytesMut::new());
            self.reports_loss &= magpie_codec::encode(version, &connack, None, &mut encoded)
                .is_ok()
                && encoded.len() <= max.get() as usize;
        }
        self.reports_loss
    }

    pub(crate) fn begin_with(&mut self, first: Vec<SubscriptionChange>) {
        self.first = first;
    }

    /// Whether the server waits for the client's AUTH. The only other packet allowed is DISCONNECT.
    pub(crate) fn is_challenged(&self) -> bool {
        self.exchange
            .as_ref()
            .is_some_and(|exchange| exchange.is_challenged())
    }

    /// The deadline for the client's AUTH during a challenge, and otherwise for the node's answer.
    pub(crate) fn deadline(&self) -> Option<Instant> {
        match &self.exchange {
            Some(exchange) if exchange.is_challenged() => exchange.deadline(),
            _ => self.answer_deadline,
        }
    }

    /// The close cause for a missed deadline.
    pub(crate) fn overdue(&self) -> CloseCause {
        if self.is_challenged() {
            // [MQTT-4.12.0-4]
            CloseCause::Refused(ReasonCode::NotAuthorized)
        } else {
            CloseCause::Unanswered
        }
    }

    /// Handles the client's response to a challenge.
    pub(crate) fn handle_packet(
        &mut self,
        packet: Packet,
        limits: &Limits,
        now: Instant,
        outputs: &mut VecDeque<Output>,
    ) -> Result<(), CloseCause> {
        match (packet, &mut self.exchange) {
            (Packet::Auth(auth), Some(exchange)) => {
                self.answer_deadline = now.checked_add(limits.answer_timeout);
                Ok(exchange.handle_auth(auth, now, outputs)?)
            }
            (Packet::Disconnect(disconnect), _) => Err(CloseCause::ByClient(disconnect.reason)),
            // [MQTT-3.1.2-30]
            _ => {
                Err(Violation::protocol_error("neither AUTH nor DISCONNECT before CONNACK").into())
            }
        }
    }

    fn connack(&self, session_present: bool, limits: &Limits) -> Packet {
        let packet = |properties| {
            Packet::ConnAck(ConnAck {
                session_present,
                reason: ReasonCode::Success,
                properties,
            })
        };
        let Terms {
            version,
            packet_bytes_max,
            ..
        } = self.terms;
        if !version.has_properties() {
            return packet(None);
        }
        let mut properties = Box::new(self.connack_properties(limits));
        if properties.response_information.is_some()
            && !fits(version, &packet(Some(properties.clone())), packet_bytes_max)
        {
            // [MQTT-3.1.2-24]: Response Information is the only property that a client can do without.
            properties.response_information = None;
        }
        packet(Some(properties))
    }

    /// The Response Information, if the client requested it.
    fn response_information(&self, limits: &Limits) -> Option<Text> {
        let is_wanted = properties(&self.connect)
            .is_some_and(|properties| properties.request_response_information);
        limits
            .response_information(&self.client_id)
            .filter(|_| is_wanted)
    }

    /// Advances by one step. Returns the established connection after the last step.
    pub(crate) fn handle_answer(
        &mut self,
        ticket: Ticket,
        answer: Answer,
        limits: &Arc<Limits>,
        now: Instant,
        outputs: &mut VecDeque<Output>,
    ) -> Result<Option<Box<Established>>, CloseCause> {
        let awaited = match &self.exchange {
            Some(exchange) if self.step == Step::Authenticate => exchange.awaits(ticket),
            _ => true,
        };
        if !awaited {
            return Ok(None);
        }
        match (&self.step, answer) {
            (Step::Authenticate, Answer::Challenge(data)) => match &mut self.exchange {
                Some(exchange) => exchange.challenge(data, outputs).map(|()| None),
                // [MQTT-4.12.0-6]: a client that named no method would not answer a challenge.
                None => Err(CloseCause::Refused(ReasonCode::NotAuthorized)),
            },
            (Step::Authenticate, Answer::Authenticated(Ok(data))) => {
                if let Some(exchange) = &mut self.exchange {
                    exchange.finish();
                    self.last_data = data;
                    // The Authentication Data has enlarged CONNACK, so check its size again [MQTT-3.1.2-24].
                    let connack = self.connack(false, limits);
                    if !fits(self.terms.version, &connack, self.terms.packet_bytes_max) {
                        let reason = ReasonCode::ImplementationSpecificError;
                        return Err(CloseCause::Refused(reason));
                    }
                }
                self.step = Step::Attach;
                self.answer_deadline = now.checked_add(limits.answer_timeout);
                outputs.push_back(Output::Attach {
                    ticket: Ticket::new(Subject::Attach, 0),
                    attach: Box::new(Attach {
                        client_id: self.client_id.clone(),
                        assigned: self.assigned,
                        // [MQTT-3.1.4-4], [MQTT-3.1.4-3 v3.1.1]
                        clean_start: self.connect.clean_start,
                        session_expiry_s: self.terms.session_expiry_s,
                        // [MQTT-3.1.2-7], [MQTT-3.1.2-8 v3.1.1], [MQTT-3.1.2-12 v3.1.1]
                        will: self.connect.will.take(),
                    }),
                });
                Ok(None)
            }
            // [MQTT-3.1.4-2]
            (Step::Authenticate, Answer::Authenticated(Err(reason)))
            | (Step::Attach, Answer::AttachRefused(reason)) => Err(CloseCause::Refused(reason)),
            (Step::Attach, Answer::Attached { epoch, session }) => {
                Ok(Some(self.establish(epoch, session, limits, now, outputs)))
            }
            _ => Ok(None),
        }
    }

    fn establish(
        &mut self,
        epoch: u64,
        session: Option<Box<Session>>,
        limits: &Arc<Limits>,
        now: Instant,
        outputs: &mut VecDeque<Output>,
    ) -> Box<Established> {
        // [MQTT-3.2.2-2], [MQTT-3.2.2-3], [MQTT-3.2.2-1 v3.1.1], [MQTT-3.2.2-2 v3.1.1], [MQTT-3.2.2-3 v3.1.1]: Session Present is set exactly if a session
        // exists. The one deviation is the first CONNACK after a restore, which makes the client subscribe again.
        let is_resumed = session.is_some();
        let connack = self.connack(is_resumed && !self.is_restored, limits);
        // [MQTT-3.1.2-5], [MQTT-3.1.2-6], [MQTT-3.1.2-4 v3.1.1]
        let session = session.map_or_else(Session::default, |session| *session);
        let mut established = Box::new(Established::new(
            Arc::clone(limits),
            self.terms,
            epoch,
            session,
            is_resumed,
            self.exchange.take(),
            now,
        ));
        let first = std::mem::take(&mut self.first);
        established.begin(connack, first, now, outputs);
        established
    }

    fn connack_properties(&self, limits: &Limits) -> ConnAckProperties {
        let terms = &self.terms;
        ConnAckProperties {
            session_expiry_interval_s: (terms.session_expiry_s != terms.session_expiry_asked_s)
                .then_some(terms.session_expiry_s),
            receive_maximum: NonZeroU16::new(limits.receive_maximum)
                .filter(|max| *max < NonZeroU16::MAX),
            // [MQTT-3.2.2-9]
            maximum_qos: limits.qos_max,
            retain_available: limits.retain_available,
            maximum_packet_size: NonZeroU32::new(limits.packet_bytes_max),
            // [MQTT-3.2.2-16], [MQTT-3.1.3-7]
            assigned_client_identifier: self.assigned.then(|| self.client_id.clone()),
            topic_alias_maximum: limits.topic_aliases_in_max,
            wildcard_subscription_available: limits.wildcards_available,
            subscription_identifiers_available: limits.subscription_ids_available,
            shared_subscription_available: limits.shared_available,
            // [MQTT-3.1.2-21]: the client must use the Server Keep Alive.
            server_keep_alive_s: (terms.keep_alive_s != self.connect.keep_alive_s)
                .then_some(terms.keep_alive_s),
            // [MQTT-3.1.2-28]
            response_information: self.response_information(limits),
            // [MQTT-4.12.0-5], [MQTT-4.12.0-6]
            authentication_method: self.exchange.as_ref().map(|it| it.method().clone()),
            authentication_data: self.last_data.clone(),
            user_properties: [
                (WANT_ID, terms.id_scheme.is_some()),
                (WANT_SENDER, terms.sender == SenderProperty::Verified),
                (WANT_LIVE, terms.wants_live),
                (WANT_CAUGHT_UP, terms.wants_caught_up),
                (WANT_ATTEMPT, terms.wants_attempt),
                (WANT_BRIDGE, self.cluster.is_some()),
            ]
            .into_iter()
            .filter(|(_, is_granted)| *is_granted)
            .map(|(what, _)| (Text::from_static(WANT), Text::from_static(what)))
            .chain(
                self.cluster
                    .clone()
                    .map(|it| (Text::from_static(CLUSTER), it)),
            )
            .chain(
                self.reports_loss
                    .then(|| (Text::from_static(LOST), Text::from_static("true"))),
            )
            .collect(),
            ..ConnAckProperties::default()
        }
    }
}

impl Terms {
    /// Caps the values that the client requested at the server's limits.
    fn agree(connect: &Connect, limits: &Limits) -> Self {
        let version = connect.version;
        let defaults = ConnectProperties::default();
        let properties = properties(connect).unwrap_or(&defaults);
        let session_expiry_asked_s = match version {
            ProtocolVersion::V5 => properties.session_expiry_interval_s,
            // Clean Session 0 requests a persistent session, and MQTT 3 has no expiry interval [MQTT-3.1.2-4 v3.1.1].
            ProtocolVersion::V3_1 | ProtocolVersion::V3_1_1 if connect.clean_start => 0,
            ProtocolVersion::V3_1 | ProtocolVersion::V3_1_1 => u32::MAX,
        };
        let too_long = connect.keep_alive_s == 0 || connect.keep_alive_s > limits.keep_alive_s_max;
        let keep_alive_s = if version.has_properties() && limits.keep_alive_s_max > 0 && too_long {
            limits.keep_alive_s_max
        } else {
            // [MQTT-3.2.2-22]
            connect.keep_alive_s
        };
        let is_bridge = connect.is_bridge && !version.has_properties();
        let window_max = if is_bridge { BRIDGE_WINDOW } else { u16::MAX };
        Self {
            version,
            is_bridge,
            keep_alive_s,
            session_expiry_asked_s,
            session_expiry_s: session_expiry_asked_s.min(limits.session_expiry_s_max),
            // [MQTT-4.9.0-1]
            window: limits
                .inflight_max
                .min(
                    properties
                        .receive_maximum
                        .map_or(window_max, NonZeroU16::get),
                )
                .max(1),
            topic_aliases_out_max: limits
                .topic_aliases_out_max
                .min(properties.topic_alias_maximum),
            packet_bytes_max: properties.maximum_packet_size,
            problem_information: properties.request_problem_information,
            id_scheme: None,
            wants_live: wants(connect, WANT_LIVE),
            wants_caught_up: wants(connect, WANT_CAUGHT_UP),
            wants_attempt: wants(connect, WANT_ATTEMPT),
            // A client that relies on the property must not see a publisher's value, even while the cluster stores no senders.
            sender: match wants(connect, WANT_SENDER) {
                true => SenderProperty::Removed,
                false => SenderProperty::AsPublished,
            },
        }
    }
}

/// Assigns a Client Identifier to a client that sent none, if its protocol version allows that.
fn assigned_client_id(connect: &Connect, connection_id: u128) -> Result<Text, ReasonCode> {
    match connect.version {
        // [MQTT-3.1.3-6], [MQTT-3.1.3-7], [MQTT-3.1.3-6 v3.1.1]
        ProtocolVersion::V5 => {}
        // [MQTT-3.1.3-7 v3.1.1], [MQTT-3.1.3-8 v3.1.1]: only with Clean Session 1.
        ProtocolVersion::V3_1_1 if connect.clean_start => {}
        ProtocolVersion::V3_1_1 | ProtocolVersion::V3_1 => {
            return Err(ReasonCode::ClientIdentifierNotValid);
        }
    }
    Ok(client_id_of(connection_id))
}

/// The Client Identifier that a connection with this id assigns.
pub fn client_id_of(connection_id: u128) -> Text {
    Text::try_from(format!("magpie-{connection_id:032x}")).expect("hexadecimal digits are a text")
}

fn wants(connect: &Connect, what: &str) -> bool {
    let is_request = |(name, value): &(Text, Text)| (&**name, &**value) == (WANT, what);
    properties(connect).is_some_and(|it| it.user_properties.iter().any(is_request))
}

fn properties(connect: &Connect) -> Option<&ConnectProperties> {
    connect.properties.as_deref()
}
