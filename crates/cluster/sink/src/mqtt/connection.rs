//! One connection of a bridge. It has a clean session: the sink's backlog holds what is not acknowledged.

use std::io;
use std::num::NonZeroU32;
use std::time::Duration;

use futures::FutureExt as _;
use magpie_client::{ByteStream, Transferred};
use magpie_codec::{
    Ack, ConnAck, Connect, ConnectProperties, Disconnect, Limits, Message, Packet, PacketId,
    ProtocolVersion, PublishHeader, QoS, ReasonCode, Text, publish_bytes,
};
use tokio::time::{Instant, timeout_at};

use super::{Target, failure};
use crate::stream::broken;
use crate::{Failure, FailureKind};

const KEEP_ALIVE_S: u16 = 60;
/// The messages in flight if the broker states no Receive Maximum, which MQTT 3.1.1 cannot. It is the limit of AWS IoT Core.
const WINDOW_DEFAULT: usize = 100;
/// The largest packet from the broker, which sends only acknowledgements.
const PACKET_BYTES_MAX: usize = 256 << 10;
/// The user property by which a MagpieMQ cluster names itself in CONNACK, if CONNECT has `magpie-want: bridge`.
const CLUSTER_PROPERTY: &str = "magpie-cluster";

pub(super) struct Connection {
    pub(super) terms: Terms,
    /// Whether the broker has accepted a message.
    pub(super) has_delivered: bool,
    packets: magpie_client::Connection,
    sent_at: Instant,
    awaits_ping: bool,
    last_id: PacketId,
}

/// The limits and abilities of the broker.
pub(super) struct Terms {
    pub(super) version: ProtocolVersion,
    /// The most messages in flight.
    pub(super) window: usize,
    /// Its name, if it is a MagpieMQ cluster. Such a broker accepts no message after one that it has refused.
    pub(super) cluster: Option<Text>,
    packet_bytes_max: Option<NonZeroU32>,
    retains: bool,
    keep_alive: Duration,
}

/// The variable parts of CONNECT.
#[derive(Clone, Copy)]
pub(super) struct Greeting<'a> {
    pub(super) version: ProtocolVersion,
    pub(super) client_id: &'a Text,
    /// Whether to send `magpie-want: bridge`.
    pub(super) asks_name: bool,
}

impl Connection {
    /// Returns `None` if the broker answers that it does not support the version. A failure comes with whether a property may be its cause.
    pub(super) async fn open(
        stream: Box<dyn ByteStream>,
        greeting: Greeting<'_>,
        target: &Target,
    ) -> Result<Option<Self>, (Failure, bool)> {
        let version = greeting.version;
        let limits = Limits {
            packet_bytes_max: PACKET_BYTES_MAX,
            ..Limits::default()
        };
        let mut this = Self {
            terms: Terms::new(version, None),
            has_delivered: false,
            packets: magpie_client::Connection::over(stream, version, limits),
            sent_at: Instant::now(),
            awaits_ping: false,
            last_id: PacketId::MIN,
        };
        this.queue(&connect(greeting, target));
        while this.packets.undecoded().len() < 4 {
            let closed = "the broker closed the connection before CONNACK; check the port, whether it needs mqtts:// or a client certificate, and --mqtt-version";
            this.transfer()
                .await
                .map_err(|error| (broken(&error, closed), true))?;
        }
        // A broker without MQTT 5 answers in its own version.
        if let [0x20, 2 | 3, 0, 1, ..] = this.packets.undecoded()[..] {
            return Ok(None);
        }
        let Packet::ConnAck(connack) = this.receive().await.map_err(|it| (it, true))? else {
            return Err((not_mqtt(), true));
        };
        let qos_max = connack.properties.as_ref().map(|it| it.maximum_qos);
        match connack.reason {
            ReasonCode::UnsupportedProtocolVersion => return Ok(None),
            code if code.is_error() => {
                return Err((
                    failure::of_connack(code),
                    failure::may_concern_properties(code),
                ));
            }
            _ if qos_max == Some(QoS::AtMostOnce) => {
                return Err((
                    FailureKind::Refused.because("the broker does not support QoS 1"),
                    false,
                ));
            }
            _ => this.terms = Terms::new(version, Some(connack)),
        }
        Ok(Some(this))
    }

    /// Returns `None` if the broker has closed the connection, or may do so for its Keep Alive.
    pub(super) fn if_usable(mut self) -> Option<Self> {
        let is_usable = self.sent_at.elapsed() < self.terms.keep_alive
            && self.acknowledgement().now_or_never().is_none();
        is_usable.then_some(self)
    }

    /// Queues a message, which is sent while the caller waits for an acknowledgement.
    pub(super) fn publish(&mut self, message: &Message, retain: bool) -> Result<PacketId, Failure> {
        let id = self.last_id.next();
        let header = PublishHeader {
            qos: QoS::AtLeastOnce,
            retain: retain && self.terms.retains,
            packet_id: Some(id),
            ..PublishHeader::default()
        };
        // Such a cluster would close the connection with a reason code that also means overload.
        let pairs = message
            .properties
            .as_ref()
            .map_or(0, |it| it.user_properties.len());
        let pairs_max = Limits::default().user_properties_max;
        if self.terms.cluster.is_some() && pairs > pairs_max {
            return Err(FailureKind::RejectedEvent.because(format!(
                "with those of the bridge, the message has more than the {pairs_max} user properties that the other cluster accepts"
            )));
        }
        let max = self
            .terms
            .packet_bytes_max
            .map_or(u32::MAX, NonZeroU32::get);
        let fits = publish_bytes(self.terms.version, &header, message)
            .is_ok_and(|bytes| bytes <= max as usize);
        if !fits || self.packets.queue_publish(&header, message).is_err() {
            let reason =
                format!("the message exceeds the broker's Maximum Packet Size of {max} bytes");
            return Err(FailureKind::RejectedEvent.because(reason));
        }
        self.last_id = id;
        Ok(id)
    }

    /// The next PUBACK. It may be dropped at any time.
    pub(super) async fn acknowledgement(&mut self) -> Result<Ack, Failure> {
        loop {
            if let Some(ack) = self.response().await? {
                return Ok(ack);
            }
        }
    }

    /// Checks that the broker still serves a connection that has no message in flight.
    pub(super) async fn ping(&mut self) -> Result<(), Failure> {
        self.queue(&Packet::PingReq);
        self.response().await.map(drop)
    }

    /// The next PUBACK, or `None` for a PINGRESP.
    async fn response(&mut self) -> Result<Option<Ack>, Failure> {
        loop {
            match self.receive().await? {
                Packet::PubAck(ack) => return Ok(Some(ack)),
                Packet::PingResp => {
                    self.awaits_ping = false;
                    return Ok(None);
                }
                Packet::Disconnect(it) => return Err(failure::of_disconnect(it.reason)),
                // Some brokers subscribe their clients to topics on their own.
                Packet::Publish(_) => {}
                _ => return Err(not_mqtt()),
            }
        }
    }

    /// Pings until the connection fails. It may be dropped at any time.
    pub(super) async fn idle(&mut self) {
        while timeout_at(
            self.sent_at + self.terms.keep_alive / 2,
            self.acknowledgement(),
        )
        .await
        .is_err()
        {
            if std::mem::replace(&mut self.awaits_ping, true) {
                return;
            }
            self.queue(&Packet::PingReq);
            self.sent_at = Instant::now();
        }
    }

    pub(super) async fn disconnect(mut self) {
        self.queue(&Packet::Disconnect(Disconnect::default()));
        // The broker may have closed the connection first.
        let _ = self.packets.flush().await;
        let _ = self.packets.shutdown().await;
    }

    fn queue(&mut self, packet: &Packet) {
        self.packets
            .queue(packet)
            .expect("the destination is valid");
    }

    async fn receive(&mut self) -> Result<Packet, Failure> {
        loop {
            if let Some(packet) = self.decode()? {
                return Ok(packet);
            }
            let transferred = self.transfer().await;
            transferred.map_err(|error| broken(&error, "the broker closed the connection"))?;
        }
    }

    fn decode(&mut self) -> Result<Option<Packet>, Failure> {
        let unread = self.packets.undecoded();
        // Mosquitto refuses a large message with this reason code, which the decoder does not allow in a PUBACK.
        if let [0x40, length @ 3..=127, high, low, 0x95, ..] = unread[..]
            && let Some(id) = PacketId::new(u16::from_be_bytes([high, low]))
        {
            let is_whole = unread.len() >= 2 + usize::from(length);
            let packet = is_whole.then(|| unread.split_to(2 + usize::from(length)));
            return Ok(packet.map(|_| Packet::PubAck(Ack::new(id, ReasonCode::PacketTooLarge))));
        }
        self.packets.buffered().map_err(|_| not_mqtt())
    }

    async fn transfer(&mut self) -> io::Result<()> {
        if self.packets.transfer().await? == Transferred::Written {
            self.sent_at = Instant::now();
        }
        Ok(())
    }
}

impl Terms {
    fn new(version: ProtocolVersion, connack: Option<ConnAck>) -> Self {
        let properties = connack.and_then(|it| it.properties).unwrap_or_default();
        let mut pairs = properties.user_properties.iter();
        let keep_alive_s = properties.server_keep_alive_s.filter(|it| *it > 0);
        Self {
            version,
            window: properties
                .receive_maximum
                .map_or(WINDOW_DEFAULT, |it| it.get().into()),
            cluster: pairs
                .find(|it| it.0.as_str() == CLUSTER_PROPERTY)
                .map(|it| it.1.compact()),
            packet_bytes_max: properties.maximum_packet_size,
            retains: properties.retain_available,
            keep_alive: Duration::from_secs(keep_alive_s.unwrap_or(KEEP_ALIVE_S).into()),
        }
    }
}

fn connect(greeting: Greeting<'_>, target: &Target) -> Packet {
    let Greeting {
        version,
        client_id,
        asks_name,
    } = greeting;
    let properties = ConnectProperties {
        user_properties: vec![(
            Text::from_static("magpie-want"),
            Text::from_static("bridge"),
        )],
        ..ConnectProperties::default()
    };
    Packet::Connect(Box::new(Connect {
        version,
        is_bridge: false,
        client_id: client_id.clone(),
        clean_start: true,
        keep_alive_s: KEEP_ALIVE_S,
        username: target.username.clone(),
        password: target.password.clone(),
        will: None,
        properties: (asks_name && version.has_properties()).then(|| Box::new(properties)),
    }))
}

pub(super) fn not_mqtt() -> Failure {
    FailureKind::Temporary
        .because("the answer is not valid MQTT; check the port, and whether it needs mqtts://")
}
