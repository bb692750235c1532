//! The client's side of an MQTT session, without I/O. It follows the standard, and writes what it does and sees into the record.
//!
//! This file connects; [`requests`] sends, and [`inbound`] receives.

mod chats;
mod inbound;
mod requests;

use std::cell::RefMut;
use std::collections::{BTreeSet, VecDeque};
use std::num::NonZeroU16;
use std::rc::Rc;
use std::time::Duration;

use anyhow::bail;
use magpie_codec::{
    Ack, ConnAck, Connect, ConnectProperties, Packet, PacketId, ProtocolVersion, QoS, ReasonCode,
    Text, Will,
};

use super::token;
use super::wire::reports_loss;
use crate::plan::{Action, Leave, Profile, Right, WILLS};
use crate::record::{At, Connection, Message, MessageId, Record, Session, Source, Span, withheld};
use crate::story::{count, tell};
use crate::world::World;

pub(super) const KEEP_ALIVE: Duration = Duration::from_secs(16);
/// Below the broker's Receive Maximum, with room for one more step.
const UNACKNOWLEDGED_MAX: usize = 200;
const AUTHENTICATION_METHOD: &str = "JWT";

pub(super) struct ClientSession {
    pub(super) name: String,
    world: Rc<World>,
    device: usize,
    profile: Profile,
    /// Indexes into the record.
    session: Option<usize>,
    connection: usize,
    /// Set until a CONNECT with Clean Start is answered.
    wants_clean_start: bool,
    /// The right that its newest token denies, and whether that token has yet to be sent.
    denies: Option<(String, Right)>,
    is_token_new: bool,
    last_id: PacketId,
    /// Published at QoS 1 or 2, in order. After PUBREC, only the packet id remains.
    unacknowledged: VecDeque<(PacketId, Option<MessageId>)>,
    /// The packet ids of QoS 2 deliveries that wait for PUBREL.
    received: BTreeSet<u16>,
    /// For a bridge: the topics of the messages that were refused on this connection.
    refused_topics: BTreeSet<String>,
    request: Option<Request>,
    /// The index of its last change of a marker in the record.
    mark: usize,
}

/// A request that waits for its answer. It is repeated after a reconnect.
struct Request {
    action: Action,
    span: Span,
}

fn text(text: &str) -> Text {
    text.try_into().expect("valid text")
}

impl ClientSession {
    pub(super) fn new(world: Rc<World>, device: usize) -> Self {
        Self {
            name: format!("device{device}"),
            profile: world.plan.profile(device).clone(),
            world,
            device,
            session: None,
            connection: 0,
            wants_clean_start: false,
            denies: None,
            is_token_new: false,
            last_id: PacketId::new(1).expect("not zero"),
            unacknowledged: VecDeque::new(),
            received: BTreeSet::new(),
            refused_topics: BTreeSet::new(),
            request: None,
            mark: 0,
        }
    }

    pub(super) const fn version(&self) -> ProtocolVersion {
        match self.profile.is_v5 {
            true => ProtocolVersion::V5,
            false => ProtocolVersion::V3_1_1,
        }
    }

    pub(super) fn may_act(&self) -> bool {
        self.request.is_none() && self.unacknowledged.len() < UNACKNOWLEDGED_MAX
    }

    pub(super) fn is_idle(&self) -> bool {
        self.request.is_none() && self.unacknowledged.is_empty()
    }

    pub(super) fn violate(&self, what: &str) -> String {
        let detail = format_args!("{}: {what}", self.name);
        self.record().violate("the broker follows MQTT", detail);
        what.to_owned()
    }

    pub(super) fn connect(&mut self, node: usize) -> Packet {
        let (token, profile) = (self.present_token(), self.profile.clone());
        let will = profile.will_delay_s.map(|_| {
            let user = self.world.plan.user(self.device);
            self.record().add(Message {
                user,
                ..Message::new(WILLS, 2)
            })
        });
        let with = will
            .map(|id| format!(", with the will {id}"))
            .unwrap_or_default();
        tell(
            &self.name,
            format_args!("connects to node{}{with}", node + 1),
        );
        let clean_start = self.wants_clean_start || profile.expiry_s == 0;
        let connection = Connection {
            device: self.device,
            node,
            clean_start,
            span: Span::begin(),
            session_present: false,
            reports_loss: false,
            will,
            ended: At::NEVER,
            left: None,
            closed: At::NEVER,
        };
        let index = self.record().connections.len();
        self.connection = index;
        self.record().connections.push(connection);
        let (data, password) = match profile.is_v5 {
            true => (token, None),
            false => (None, token),
        };
        let wants = ["id"]
            .into_iter()
            .chain(profile.is_bridge.then_some("bridge"))
            .chain(profile.wants_live.then_some("live"));
        self.refused_topics.clear();
        let properties = ConnectProperties {
            session_expiry_interval_s: profile.expiry_s,
            receive_maximum: NonZeroU16::new(profile.receive_maximum),
            user_properties: wants.map(|it| (text("magpie-want"), text(it))).collect(),
            authentication_method: data.as_ref().map(|_| text(AUTHENTICATION_METHOD)),
            authentication_data: data.map(Into::into),
            ..ConnectProperties::default()
        };
        let will = will.map(|id| Will {
            topic: WILLS.try_into().expect("a topic"),
            payload: id.payload(self.world.plan.padding).into(),
            qos: QoS::ExactlyOnce,
            retain: false,
            delay_interval_s: profile.will_delay_s.unwrap_or(0),
            properties: None,
        });
        Packet::Connect(Box::new(Connect {
            version: self.version(),
            is_bridge: false,
            client_id: text(&self.name),
            clean_start,
            keep_alive_s: KEEP_ALIVE.as_secs() as u16,
            username: password.as_ref().map(|_| text("token")),
            password: password.map(Into::into),
            will: will.map(Box::new),
            properties: profile.is_v5.then(|| Box::new(properties)),
        }))
    }

    /// Returns the token, and records it if it is new.
    fn present_token(&mut self) -> Option<String> {
        if std::mem::take(&mut self.is_token_new) {
            let denied = self
                .denies
                .as_ref()
                .map(|(topic, right)| withheld(topic, &[*right]));
            let mut record = self.record();
            record
                .source(Source::Token(self.device))
                .begin(denied.unwrap_or_default());
            record.revocations.push(Span::at(At::now()));
        }
        token::sign(&self.world.plan, self.device, self.denies.as_ref())
    }

    /// Returns the packets that follow CONNACK.
    pub(super) fn connected(&mut self, connack: &ConnAck) -> anyhow::Result<Vec<Packet>> {
        if connack.reason.is_error() {
            bail!("refused with {:?}", connack.reason);
        }
        let is_present = connack.session_present;
        tell(
            &self.name,
            format_args!("is connected, session present: {is_present}"),
        );
        let world = Rc::clone(&self.world);
        let mut record = world.record.borrow_mut();
        self.wants_clean_start = false;
        record.source(Source::Token(self.device)).end();
        let continues = self.continue_or_begin(&mut record, is_present);
        let connection = &mut record.connections[self.connection];
        connection.span.end();
        connection.session_present = is_present;
        connection.reports_loss = reports_loss(connack);
        if connection.reports_loss {
            tell(&self.name, "learns of lost messages");
            count("loss: a CONNACK reports it");
        }
        if !continues {
            self.received.clear();
            self.unacknowledged.retain(|(_, message)| message.is_some());
        }
        for id in self.unacknowledged.iter().filter_map(|it| it.1) {
            // After any restore, messages that were in flight may arrive again. A scheduled message's own span ends at its first delivery.
            let in_flight = Span {
                answered: At::NEVER,
                ..record.message(id).span
            };
            let is_forgotten =
                !continues || record.restores.iter().any(|it| it.span.overlaps(in_flight));
            let message = &mut record.messages[id.0];
            if continues && is_forgotten && message.schedule.is_some() && message.span.is_answered()
            {
                count("restore: a scheduled message is retried after its delivery");
            }
            message.attempts += 1;
            message.copies_max +=
                usize::from(message.qos == 1 || is_forgotten || !message.is_replicated());
            message.publisher = Some((self.device, self.connection));
            count(format_args!("publish: a retry at QoS {}", message.qos));
        }
        drop(record);
        let again = self
            .unacknowledged
            .iter()
            .map(|&(id, message)| match message {
                Some(message) => self.publish_packet(message, Some(id), is_present),
                None => Packet::PubRel(Ack::new(id, ReasonCode::Success)),
            });
        let mut packets: Vec<_> = again.collect();
        packets.extend(
            self.profile
                .will_delay_s
                .map(|_| self.publish(WILLS, 2, false, None)),
        );
        // The CONNECT has presented a renewed token.
        let request = self
            .request
            .take()
            .filter(|it| !matches!(it.action, Action::RenewToken { .. }));
        packets.extend(request.into_iter().flat_map(|it| self.act(it.action)));
        Ok(packets)
    }

    /// Chooses the session in the record. Returns whether the device's packet ids are certainly still valid.
    fn continue_or_begin(&mut self, record: &mut Record, is_present: bool) -> bool {
        let this = &record.connections[self.connection];
        let mut earlier = record.connections[..self.connection]
            .iter()
            .rev()
            .filter(|it| it.device == self.device);
        let follows_failure = earlier
            .clone()
            .next()
            .is_some_and(|it| !it.span.is_answered());
        let since = earlier
            .find(|it| it.span.is_answered())
            .map_or(At::NEVER, |it| it.span.sent);
        let restore = record
            .restores
            .iter()
            .find(|it| since < it.span.answered && it.span.is_answered());
        // A CONNECT without an answer may have got the CONNACK without Session Present.
        let is_doubtful = follows_failure
            && (may_have_ended(record, self.device, since)
                || restore.is_some_and(|it| it.is_lossy));
        let next = match (self.session, restore) {
            (Some(_), None) if is_present && !is_doubtful => return true,
            (Some(current), None) if is_present => continued(record, current, At::NEVER),
            (Some(current), Some(restore)) if !this.clean_start => {
                count("restore: a device returns");
                continued(record, current, restore.span.sent)
            }
            _ => Session::new(self.device),
        };
        if let Some(ended) = self.session.replace(record.sessions.len()) {
            record.sessions[ended].ended = At::now();
        }
        record.sessions.push(next);
        is_present && !is_doubtful
    }

    pub(super) fn leave(&mut self, how: Leave, clean_start: bool) {
        // In MQTT 3, Clean Session would also end the new session with its connection.
        self.wants_clean_start = clean_start && self.profile.is_v5;
        let connection = &mut self.record().connections[self.connection];
        (connection.left, connection.ended) = (Some(how), At::now());
    }

    pub(super) fn closed_after_disconnect(&self) {
        self.record().connections[self.connection].closed = At::now();
    }

    pub(super) fn connection_ended(&self) {
        let mut record = self.record();
        let connection = &mut record.connections[self.connection];
        connection.ended = connection.ended.min(At::now());
        if !connection.span.is_answered() {
            record.source(Source::Token(self.device)).doubt();
        }
    }

    fn record(&self) -> RefMut<'_, Record> {
        self.world.record.borrow_mut()
    }

    fn session(&self) -> RefMut<'_, Session> {
        RefMut::map(self.record(), |it| {
            &mut it.sessions[self.session.expect("connected")]
        })
    }
}

/// Whether a device's session may have expired, or been deleted, since this moment.
fn may_have_ended(record: &Record, device: usize, since: At) -> bool {
    let mut connections = record.connections.iter().filter(|it| it.device == device);
    record.plan.profile(device).expiry_s < Profile::LASTING_S
        || connections.any(|it| it.clean_start && !it.span.is_answered())
        || record.may_be_signed_out(device, since, At::NEVER)
}

/// A device's session when Session Present does not tell which it is. After a restore, it may be any that the device has had since `from`.
fn continued(record: &Record, current: usize, from: At) -> Session {
    let mut session = Session {
        deliveries: Vec::new(),
        ..record.sessions[current].clone()
    };
    let device = session.device;
    let is_certain = !may_have_ended(record, device, session.began)
        && !record.may_be_undone(Span::at(session.began));
    let replaced = record.sessions[..current]
        .iter()
        .filter(|it| it.device == device && from < it.ended);
    session
        .subscriptions
        .splice(..0, replaced.flat_map(|it| it.subscriptions.clone()));
    for it in &mut session.subscriptions {
        if !is_certain || record.may_be_undone(it.span) {
            it.span.answered = At::NEVER;
        }
        if record.may_be_undone(it.unsubscribed) {
            it.unsubscribed.answered = At::NEVER;
        }
    }
    if !is_certain {
        session.began = At::now();
    }
    session
}
