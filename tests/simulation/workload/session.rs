//! The client's side of an MQTT session, without I/O. It follows the standard, and writes what it does and sees into the record.

use std::collections::{BTreeSet, VecDeque};
use std::num::NonZeroU16;
use std::rc::Rc;
use std::time::Duration;

use anyhow::bail;
use magpie_codec::{
    Ack, ConnAck, Connect, ConnectProperties, Packet, PacketId, ProtocolVersion, Publish, QoS,
    ReasonCode, Subscribe, SubscriptionOptions, Unsubscribe, Will,
};

use crate::plan::{Action, CHATS, Leave, Profile, SHARED};
use crate::record::{At, Connection, Delivery, Kind, MessageId, Session, Span, Subscription};
use crate::story::{count, tell};
use crate::world::World;

pub(super) const KEEP_ALIVE: Duration = Duration::from_secs(16);
/// Below the broker's Receive Maximum, with room for one more step.
const UNACKNOWLEDGED_MAX: usize = 200;
const WILL_TOPIC: &str = "will";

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
    last_id: PacketId,
    /// Published at QoS 1 or 2, in order. After PUBREC, only the packet id remains.
    unacknowledged: VecDeque<(PacketId, Option<MessageId>)>,
    /// The packet ids of QoS 2 deliveries that wait for PUBREL.
    received: BTreeSet<u16>,
    /// The SUBSCRIBE or UNSUBSCRIBE that waits for its answer. It is repeated after a reconnect.
    request: Option<Action>,
}

impl ClientSession {
    pub(super) fn new(world: Rc<World>, device: usize, profile: Profile) -> Self {
        Self {
            name: format!("device{device}"),
            world,
            device,
            profile,
            session: None,
            connection: 0,
            wants_clean_start: false,
            last_id: PacketId::new(1).expect("not zero"),
            unacknowledged: VecDeque::new(),
            received: BTreeSet::new(),
            request: None,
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
        self.world
            .record
            .borrow_mut()
            .violate("the broker follows MQTT", detail);
        what.to_owned()
    }

    pub(super) fn connect(&mut self) -> Packet {
        let profile = &self.profile;
        let mut record = self.world.record.borrow_mut();
        let will = profile
            .has_will
            .then(|| record.add_message(WILL_TOPIC, 2, false, None));
        will.inspect(|id| tell(&self.name, format_args!("has the will {id}")));
        let clean_start = self.wants_clean_start || !profile.is_persistent;
        self.connection = record.connections.len();
        record.connections.push(Connection {
            device: self.device,
            clean_start,
            span: Span::begin(),
            session_present: false,
            will,
            ended: At::NEVER,
            sent_disconnect: false,
        });
        let properties = ConnectProperties {
            session_expiry_interval_s: if profile.is_persistent { 86_400 } else { 0 },
            receive_maximum: NonZeroU16::new(profile.receive_maximum),
            ..ConnectProperties::default()
        };
        let will = will.map(|id| Will {
            topic: WILL_TOPIC.try_into().expect("a topic"),
            payload: id.to_string().into(),
            qos: QoS::ExactlyOnce,
            retain: false,
            delay_interval_s: 0,
            properties: None,
        });
        Packet::Connect(Box::new(Connect {
            version: self.version(),
            is_bridge: false,
            client_id: self.name.as_str().try_into().expect("a client id"),
            clean_start,
            keep_alive_s: KEEP_ALIVE.as_secs() as u16,
            username: None,
            password: None,
            will: will.map(Box::new),
            properties: profile.is_v5.then(|| Box::new(properties)),
        }))
    }

    /// Returns the packets that are sent again.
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
        let connection = &mut record.connections[self.connection];
        (connection.span.answered, connection.session_present) = (At::now(), is_present);
        self.wants_clean_start = false;
        if !is_present || self.session.is_none() {
            if let Some(earlier) = self.session.replace(record.sessions.len()) {
                record.sessions[earlier].has_ended = true;
            }
            record.sessions.push(Session {
                device: self.device,
                subscriptions: Vec::new(),
                deliveries: Vec::new(),
                has_ended: false,
            });
            self.received.clear();
            self.unacknowledged.retain(|(_, message)| message.is_some());
        }
        for id in self.unacknowledged.iter().filter_map(|it| it.1) {
            let message = &mut record.messages[id.0];
            message.attempts += 1;
            message.copies_max += usize::from(message.qos == 1 || !is_present);
            count(&format!("publish: a retry at QoS {}", message.qos));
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
        packets.extend(self.request.take().into_iter().flat_map(|it| self.act(it)));
        Ok(packets)
    }

    pub(super) fn leave(&mut self, how: Leave, clean_start: bool) {
        // In MQTT 3, Clean Session would also end the new session with its connection.
        self.wants_clean_start = clean_start && self.profile.is_v5;
        let mut record = self.world.record.borrow_mut();
        record.connections[self.connection].sent_disconnect = how == Leave::Disconnect;
    }

    pub(super) fn connection_ended(&self) {
        self.world.record.borrow_mut().connections[self.connection].ended = At::now();
    }

    pub(super) fn act(&mut self, action: Action) -> Vec<Packet> {
        let packet = match &action {
            Action::Publish {
                topic,
                qos,
                retain,
                count,
            } => {
                return (0..*count)
                    .map(|_| self.publish(topic, *qos, *retain))
                    .collect();
            }
            Action::Subscribe { filter, qos } if filter == SHARED => {
                self.subscribe(SHARED, CHATS, Kind::Shared, *qos)
            }
            Action::Subscribe { filter, qos } => self.subscribe(filter, filter, Kind::Plain, *qos),
            Action::Replay { topic, qos } => {
                self.subscribe(&format!("$from/all/{topic}"), topic, Kind::Replay, *qos)
            }
            Action::Unsubscribe { filter } => {
                tell(&self.name, format_args!("unsubscribes from {filter}"));
                self.each_subscription(filter, |it| {
                    it.changed = it.changed.min(At::now());
                    it.unsubscribed.sent = it.unsubscribed.sent.min(At::now());
                });
                Packet::Unsubscribe(Unsubscribe {
                    packet_id: self.next_id(),
                    user_properties: Vec::new(),
                    filters: vec![filter.as_str().try_into().expect("a filter")],
                })
            }
            Action::Leave { .. } | Action::Stall { .. } => {
                unreachable!("they concern the connection")
            }
        };
        self.request = Some(action);
        vec![packet]
    }

    fn publish(&mut self, topic: &str, qos: u8, retain: bool) -> Packet {
        let id = self
            .world
            .record
            .borrow_mut()
            .add_message(topic, qos, retain, Some(self.device));
        let retained = if retain { ", retained" } else { "" };
        tell(
            &self.name,
            format_args!("publishes {id} to {topic} at QoS {qos}{retained}"),
        );
        let packet_id = (qos > 0).then(|| self.next_id());
        self.unacknowledged
            .extend(packet_id.map(|it| (it, Some(id))));
        self.publish_packet(id, packet_id, false)
    }

    fn publish_packet(&self, id: MessageId, packet_id: Option<PacketId>, dup: bool) -> Packet {
        let message = &self.world.record.borrow().messages[id.0];
        Packet::Publish(Publish {
            dup,
            qos: level(message.qos),
            retain: message.retain,
            packet_id,
            topic: Some(message.topic.as_str().try_into().expect("a topic")),
            topic_alias: None,
            subscription_ids: Default::default(),
            properties: None,
            payload: id.to_string().into(),
        })
    }

    fn subscribe(&mut self, spelling: &str, filter: &str, kind: Kind, qos: u8) -> Packet {
        tell(
            &self.name,
            format_args!("subscribes to {spelling} at QoS {qos}"),
        );
        count(&format!("subscription: {kind:?}"));
        self.each_subscription(filter, |it| it.changed = it.changed.min(At::now()));
        let subscription = Subscription {
            filter: filter.to_owned(),
            kind,
            qos,
            span: Span::begin(),
            changed: At::NEVER,
            unsubscribed: Span {
                sent: At::NEVER,
                answered: At::NEVER,
            },
        };
        self.with_session(|it| it.subscriptions.push(subscription));
        let options = SubscriptionOptions {
            qos: level(qos),
            ..SubscriptionOptions::default()
        };
        Packet::Subscribe(Subscribe {
            packet_id: self.next_id(),
            subscription_id: None,
            user_properties: Vec::new(),
            filters: vec![(spelling.try_into().expect("a filter"), options)],
        })
    }

    /// Returns the answer.
    pub(super) fn receive(&mut self, packet: Packet) -> anyhow::Result<Vec<Packet>> {
        let success = |id| Ack::new(id, ReasonCode::Success);
        let answer = match packet {
            Packet::Publish(publish) => {
                let id = publish.packet_id;
                let is_repeat = publish.qos == QoS::ExactlyOnce
                    && id.is_some_and(|id| !self.received.insert(id.number()));
                self.deliver(&publish, is_repeat);
                id.map(|id| match publish.qos {
                    QoS::ExactlyOnce => Packet::PubRec(success(id)),
                    _ => Packet::PubAck(success(id)),
                })
            }
            Packet::PubRel(ack) => {
                self.received.remove(&ack.packet_id.number());
                Some(Packet::PubComp(success(ack.packet_id)))
            }
            Packet::PubAck(ack) => {
                self.acknowledged(&ack, true)?;
                None
            }
            Packet::PubRec(ack) => {
                self.acknowledged(&ack, true)?;
                let goes_on = !ack.reason.is_error();
                self.unacknowledged
                    .extend(goes_on.then_some((ack.packet_id, None)));
                goes_on.then(|| Packet::PubRel(success(ack.packet_id)))
            }
            Packet::PubComp(ack) => {
                self.acknowledged(&ack, false)?;
                None
            }
            Packet::SubAck(ack) => self.answered(&ack.reasons)?,
            Packet::UnsubAck(ack) => self.answered(&ack.reasons)?,
            Packet::PingResp => None,
            Packet::Disconnect(it) => bail!("DISCONNECT with {:?}", it.reason),
            other => bail!(self.violate(&format!("it sent {other:?}"))),
        };
        Ok(answer.into_iter().collect())
    }

    fn deliver(&self, publish: &Publish, is_repeat: bool) {
        let topic = publish.topic.as_ref().map_or("", |it| it.as_str());
        let (payload, qos, retain) = (
            String::from_utf8_lossy(&publish.payload),
            u8::from(publish.qos),
            publish.retain,
        );
        let id = publish.packet_id.map_or(0, PacketId::number);
        let flags = [
            (retain, ", retained"),
            (publish.dup, ", DUP"),
            (is_repeat, ", known"),
        ];
        let flags: String = flags.iter().filter(|it| it.0).map(|it| it.1).collect();
        tell(
            &self.name,
            format_args!("receives {payload} on {topic} at QoS {qos}, id {id}{flags}"),
        );
        count(&format!("delivery: QoS {qos}{flags}"));
        if topic == "$from/gap" {
            let detail = format_args!("{} got {payload}", self.name);
            return self
                .world
                .record
                .borrow_mut()
                .violate("complete history has no gap", detail);
        }
        let message = self.world.record.borrow_mut().identify(&publish.payload);
        let delivery = message.filter(|_| !is_repeat).map(|message| Delivery {
            message,
            topic: topic.to_owned(),
            qos,
            retain,
            at: At::now(),
            connection: self.connection,
        });
        self.with_session(|it| it.deliveries.extend(delivery));
    }

    fn acknowledged(&mut self, ack: &Ack, is_of_message: bool) -> anyhow::Result<()> {
        let is_it = |it: &(PacketId, Option<MessageId>)| {
            it.0 == ack.packet_id && it.1.is_some() == is_of_message
        };
        let Some(index) = self.unacknowledged.iter().position(is_it) else {
            bail!(self.violate(&format!("nothing waits for {ack:?}")));
        };
        if let Some((_, Some(id))) = self.unacknowledged.remove(index) {
            tell(
                &self.name,
                format_args!("{id} is acknowledged: {:?}", ack.reason),
            );
            let message = &mut self.world.record.borrow_mut().messages[id.0];
            match ack.reason.is_error() {
                true => message.copies_max = message.copies_max.min(message.attempts - 1),
                false => message.span.answered = At::now(),
            }
        }
        Ok(())
    }

    fn answered(&mut self, reasons: &[ReasonCode]) -> anyhow::Result<Option<Packet>> {
        tell(&self.name, format_args!("is answered: {reasons:?}"));
        if reasons.iter().any(|it| it.is_error()) {
            bail!("its request failed, so it repeats it on another connection");
        }
        match self.request.take() {
            Some(Action::Unsubscribe { filter }) => self.each_subscription(&filter, |it| {
                it.unsubscribed.answered = it.unsubscribed.answered.min(At::now());
            }),
            Some(_) => self.with_session(|it| {
                it.subscriptions
                    .last_mut()
                    .expect("requested")
                    .span
                    .answered = At::now();
            }),
            None => bail!(self.violate("it answered no request")),
        }
        Ok(None)
    }

    fn each_subscription(&self, filter: &str, change: impl FnMut(&mut Subscription)) {
        self.with_session(|session| {
            let all = session.subscriptions.iter_mut();
            all.filter(|it| it.filter == filter).for_each(change);
        });
    }

    fn with_session(&self, change: impl FnOnce(&mut Session)) {
        change(&mut self.world.record.borrow_mut().sessions[self.session.expect("connected")]);
    }

    const fn next_id(&mut self) -> PacketId {
        self.last_id = self.last_id.next();
        self.last_id
    }
}

const fn level(qos: u8) -> QoS {
    [QoS::AtMostOnce, QoS::AtLeastOnce, QoS::ExactlyOnce][qos as usize]
}
