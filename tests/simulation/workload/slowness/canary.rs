//! An observer's MQTT client. Unlike a device, it stays on one node, retries nothing, and leaves no
//! trace in the record.

use std::collections::BTreeMap;
use std::num::NonZeroU16;
use std::time::Duration;

use anyhow::{Context as _, bail, ensure};
use magpie_codec::{
    Ack, ConnAck, Connect, ConnectProperties, Packet, PacketId, ProtocolVersion, Publish, QoS,
    ReasonCode, Subscribe, SubscriptionOptions, Text, Will,
};
use serde_json::{Value, json};
use tokio::time::{Instant, timeout, timeout_at};
use turmoil::net::TcpStream;

use crate::machine::{MQTT_PORT, name_of};
use crate::plan::CANARIES;
use crate::story::tell;
use crate::workload::api::{Request, in_path};
use crate::workload::token;
use crate::workload::wire::{Socket, Wire, reports_loss};

/// The user that has all permissions.
pub(crate) const SUPERUSER: &str = "service";
pub(crate) const CAUGHT_UP: &str = "$caught-up";
const ANSWER_WITHIN: Duration = Duration::from_secs(10);

pub(crate) struct Canary {
    /// Its client id.
    pub(crate) name: String,
    /// Whether its CONNACK reported lost queued messages.
    pub(crate) has_loss: bool,
    wire: Wire,
    last_id: PacketId,
}

/// A topic that devices ignore.
pub(crate) fn topic(name: &str) -> String {
    format!("{CANARIES}/{name}")
}

pub(crate) fn join(user: &str, topic: &str) -> Request {
    membership("PUT", user, topic).with(json!({"qos": 1, "publish": true}))
}

/// For a topic without a history rule, which [`join`] needs while chats are on.
pub(crate) fn join_without_history(user: &str, topic: &str) -> Request {
    join(user, topic).with(json!({"qos": 1, "publish": true, "history": "none"}))
}

pub(crate) fn leave(user: &str, topic: &str) -> Request {
    membership("DELETE", user, topic)
}

fn membership(method: &'static str, user: &str, topic: &str) -> Request {
    Request::new(
        method,
        format!("users/{user}/memberships/{}", in_path(topic)),
    )
}

/// The payloads of the retained messages that a new subscriber receives until it has caught up, by topic.
pub(crate) async fn retained_values(
    node: usize,
    filter: &str,
) -> anyhow::Result<BTreeMap<String, String>> {
    retained_values_at(node, filter, QoS::AtLeastOnce).await
}

pub(crate) async fn retained_values_at(
    node: usize,
    filter: &str,
    qos: QoS,
) -> anyhow::Result<BTreeMap<String, String>> {
    let claims = json!({"sub": SUPERUSER, "root": true});
    // With a small window, values are replaced while they are being read.
    let mut reader = Canary::open(node, "latecomer", claims, |connect| {
        connect.properties.get_or_insert_default().receive_maximum = NonZeroU16::new(2);
    })
    .await?;
    let mut subscribe = reader.subscription(filter, qos);
    let notice = CAUGHT_UP.try_into().expect("a filter");
    subscribe
        .filters
        .push((notice, SubscriptionOptions::default()));
    reader.send(Packet::Subscribe(subscribe)).await?;
    reader.expect_grant().await?;
    let mut values = BTreeMap::new();
    loop {
        let packet = reader.receive(Instant::now() + ANSWER_WITHIN).await?;
        let Some(Packet::Publish(message)) = packet else {
            bail!("the retained messages of {filter} end with {packet:?}");
        };
        let topic = message.topic.as_ref().map_or("", |it| it.as_str());
        if topic == CAUGHT_UP {
            break;
        }
        let payload = str::from_utf8(&message.payload)?;
        values.insert(topic.to_owned(), payload.to_owned());
    }
    reader.disconnect().await;
    Ok(values)
}

impl Canary {
    /// Connects with a clean session, and without a Keep Alive.
    pub(crate) async fn connect(node: usize, name: &str, user: &str) -> anyhow::Result<Self> {
        Self::connect_with(node, name, user, 0, None).await
    }

    pub(crate) async fn connect_with(
        node: usize,
        name: &str,
        user: &str,
        keep_alive_s: u16,
        will: Option<Will>,
    ) -> anyhow::Result<Self> {
        let claims = json!({"sub": user, "root": user == SUPERUSER});
        Self::open(node, name, claims, |connect| {
            connect.keep_alive_s = keep_alive_s;
            connect.will = will.map(Box::new);
        })
        .await
    }

    /// Begins or resumes a persistent session, with a token that permits everything.
    pub(crate) async fn resume(node: usize, name: &str, user: &str) -> anyhow::Result<Self> {
        Self::open(node, name, json!({"sub": user, "root": true}), |connect| {
            connect.clean_start = false;
            connect.properties = Some(Box::new(ConnectProperties {
                session_expiry_interval_s: 3600,
                ..ConnectProperties::default()
            }));
        })
        .await
    }

    /// Connects with a token that has these claims.
    pub(crate) async fn open(
        node: usize,
        name: &str,
        claims: Value,
        adjust: impl FnOnce(&mut Connect),
    ) -> anyhow::Result<Self> {
        let name = format!("{name}-on-{}", name_of(node));
        let token = token::sign_claims(claims);
        let mut connect = Connect {
            version: ProtocolVersion::V5,
            is_bridge: false,
            client_id: name.as_str().try_into().expect("valid text"),
            clean_start: true,
            keep_alive_s: 0,
            username: Some("token".try_into().expect("valid text")),
            password: Some(token.into()),
            will: None,
            properties: None,
        };
        adjust(&mut connect);
        let socket = TcpStream::connect((name_of(node), MQTT_PORT)).await?;
        let (canary, connack) = Self::over(socket, connect).await?;
        ensure!(!connack.reason.is_error(), "{name} received {connack:?}");
        Ok(canary)
    }

    /// Sends CONNECT on an open socket, and returns the CONNACK, which may be a refusal.
    pub(crate) async fn over(
        socket: impl Socket,
        connect: Connect,
    ) -> anyhow::Result<(Self, ConnAck)> {
        let mut canary = Self {
            name: connect.client_id.to_string(),
            has_loss: false,
            wire: Wire::new(socket, connect.version),
            last_id: PacketId::new(1).expect("not zero"),
        };
        canary.send(Packet::Connect(Box::new(connect))).await?;
        match canary.receive(Instant::now() + ANSWER_WITHIN).await? {
            Some(Packet::ConnAck(connack)) => {
                canary.has_loss = reports_loss(&connack);
                Ok((canary, connack))
            }
            Some(packet) => bail!("{} received {packet:?}", canary.name),
            None => bail!("{} received no CONNACK", canary.name),
        }
    }

    pub(crate) async fn subscribe(&mut self, filter: &str) -> anyhow::Result<()> {
        self.subscribe_with(filter, None).await
    }

    /// Subscribes with a User Property.
    pub(crate) async fn subscribe_with(
        &mut self,
        filter: &str,
        property: Option<(&'static str, &'static str)>,
    ) -> anyhow::Result<()> {
        let property = property.map(|it| (Text::from_static(it.0), Text::from_static(it.1)));
        let mut subscribe = self.subscription(filter, QoS::AtLeastOnce);
        subscribe.user_properties.extend(property);
        // With No Local, `$queue/` would join no share group.
        subscribe.filters[0].1.no_local = !filter.starts_with("$queue/");
        self.send(Packet::Subscribe(subscribe)).await?;
        self.expect_grant().await
    }

    pub(crate) async fn subscribe_at(&mut self, filter: &str, qos: QoS) -> anyhow::Result<()> {
        self.send_subscribe(filter, qos).await?;
        self.expect_grant().await
    }

    /// Subscribes at QoS 1, and returns the reason code, which may be a refusal.
    pub(crate) async fn try_subscribe(&mut self, filter: &str) -> anyhow::Result<ReasonCode> {
        self.send_subscribe(filter, QoS::AtLeastOnce).await?;
        loop {
            match self.receive(Instant::now() + ANSWER_WITHIN).await? {
                Some(Packet::SubAck(ack)) => return Ok(ack.reasons[0]),
                Some(Packet::Publish(_)) => {}
                other => bail!("{} received {other:?}", self.name),
            }
        }
    }

    pub(crate) async fn send_subscribe(&mut self, filter: &str, qos: QoS) -> anyhow::Result<()> {
        let subscribe = self.subscription(filter, qos);
        self.send(Packet::Subscribe(subscribe)).await
    }

    fn subscription(&mut self, filter: &str, qos: QoS) -> Subscribe {
        let options = SubscriptionOptions {
            qos,
            ..SubscriptionOptions::default()
        };
        Subscribe {
            packet_id: self.next_id(),
            subscription_id: None,
            user_properties: Vec::new(),
            filters: vec![(filter.try_into().expect("a filter"), options)],
        }
    }

    async fn expect_grant(&mut self) -> anyhow::Result<()> {
        let is_granted = |it: &_| matches!(it, Packet::SubAck(it) if !it.reasons[0].is_error());
        self.expect("SUBACK", is_granted).await
    }

    /// Publishes at QoS 1, and waits for the acknowledgement.
    pub(crate) async fn publish(&mut self, topic: &str, payload: &str) -> anyhow::Result<()> {
        self.send_message(topic, payload, QoS::AtLeastOnce).await?;
        let is_stored = |it: &_| matches!(it, Packet::PubAck(it) if !it.reason.is_error());
        self.expect("PUBACK", is_stored).await
    }

    /// Publishes at QoS 1, and returns the acknowledgement, which may be a refusal.
    pub(crate) async fn try_publish(
        &mut self,
        topic: &str,
        payload: &str,
        adjust: impl FnOnce(&mut Publish),
    ) -> anyhow::Result<Ack> {
        let mut publish = self.message(topic, payload, QoS::AtLeastOnce);
        adjust(&mut publish);
        self.send(Packet::Publish(publish)).await?;
        loop {
            match self.receive(Instant::now() + ANSWER_WITHIN).await? {
                Some(Packet::PubAck(ack)) => return Ok(ack),
                Some(Packet::Publish(_)) => {}
                other => bail!("{} received {other:?}", self.name),
            }
        }
    }

    pub(crate) async fn send_message(
        &mut self,
        topic: &str,
        payload: &str,
        qos: QoS,
    ) -> anyhow::Result<()> {
        let publish = self.message(topic, payload, qos);
        self.send(Packet::Publish(publish)).await
    }

    /// Publishes a retained message, and waits for no acknowledgement.
    pub(crate) async fn send_retained(
        &mut self,
        topic: &str,
        payload: &str,
        qos: QoS,
    ) -> anyhow::Result<()> {
        let mut publish = self.message(topic, payload, qos);
        publish.retain = true;
        self.send(Packet::Publish(publish)).await
    }

    /// Sends QoS 0 messages in one write.
    pub(crate) async fn send_burst(
        &mut self,
        topic: &str,
        payloads: &[String],
    ) -> anyhow::Result<()> {
        let burst = payloads
            .iter()
            .map(|it| self.message(topic, it, QoS::AtMostOnce));
        let packets = burst.map(Packet::Publish).collect();
        let sent = self.wire.send(packets).await;
        sent.with_context(|| self.name.clone())
    }

    pub(crate) fn message(&mut self, topic: &str, payload: &str, qos: QoS) -> Publish {
        Publish {
            dup: false,
            qos,
            retain: false,
            packet_id: (qos != QoS::AtMostOnce).then(|| self.next_id()),
            topic: Some(topic.try_into().expect("a topic")),
            topic_alias: None,
            subscription_ids: Default::default(),
            properties: None,
            payload: payload.to_owned().into(),
        }
    }

    pub(crate) async fn expect_message(&mut self, payload: &str) -> anyhow::Result<()> {
        let is_it = |it: &_| matches!(it, Packet::Publish(it) if it.payload == payload);
        self.expect("message", is_it).await
    }

    /// Sends a request to `$chats/`, and returns the next message, which may also be a notice.
    pub(crate) async fn request(&mut self, chat: &str, body: Value) -> anyhow::Result<Value> {
        let topic = format!("$chats/{chat}");
        self.send_message(&topic, &body.to_string(), QoS::AtMostOnce)
            .await?;
        self.next_json().await
    }

    /// The payload of the next packet, which must be a message.
    pub(crate) async fn next_json(&mut self) -> anyhow::Result<Value> {
        match self.receive(Instant::now() + ANSWER_WITHIN).await? {
            Some(Packet::Publish(it)) => Ok(serde_json::from_slice(&it.payload)?),
            other => bail!("{} received {other:?}", self.name),
        }
    }

    /// Skips messages, but fails at any other packet that is not the expected one.
    async fn expect(&mut self, what: &str, is_it: impl Fn(&Packet) -> bool) -> anyhow::Result<()> {
        let deadline = Instant::now() + ANSWER_WITHIN;
        while let Some(packet) = self.receive(deadline).await? {
            if is_it(&packet) {
                return Ok(());
            }
            let is_skipped = matches!(packet, Packet::Publish(_) | Packet::PingResp);
            ensure!(is_skipped, "{} received {packet:?}", self.name);
        }
        bail!("{} received no {what}", self.name)
    }

    /// Returns the next packet, or `None` at the deadline. It acknowledges messages.
    pub(crate) async fn receive(&mut self, deadline: Instant) -> anyhow::Result<Option<Packet>> {
        let packet = self.receive_only(deadline).await?;
        if let Some(Packet::Publish(message)) = &packet
            && let Some(id) = message.packet_id
        {
            // The caller must see the message even if the connection has just been closed.
            let _ = self
                .send(Packet::PubAck(Ack::new(id, ReasonCode::Success)))
                .await;
        }
        Ok(packet)
    }

    /// As [`receive`](Self::receive), without an acknowledgement.
    pub(crate) async fn receive_only(
        &mut self,
        deadline: Instant,
    ) -> anyhow::Result<Option<Packet>> {
        let Ok(packet) = timeout_at(deadline, self.wire.receive()).await else {
            return Ok(None);
        };
        let packet = packet.with_context(|| self.name.clone())?;
        tell(&self.name, format_args!("receives {packet:?}"));
        Ok(Some(packet))
    }

    pub(crate) async fn send(&mut self, packet: Packet) -> anyhow::Result<()> {
        let sent = self.wire.send(vec![packet]).await;
        sent.with_context(|| self.name.clone())
    }

    pub(crate) async fn disconnect(mut self) {
        let _ = timeout(ANSWER_WITHIN, self.wire.disconnect()).await;
    }

    const fn next_id(&mut self) -> PacketId {
        self.last_id = self.last_id.next();
        self.last_id
    }
}
