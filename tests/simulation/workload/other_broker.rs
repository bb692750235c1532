//! The MQTT broker that receives the messages of a sink which is a bridge. It refuses some of them at any time, and has outages.

use std::cell::{Cell, RefCell};
use std::collections::BTreeSet;
use std::net::Ipv4Addr;
use std::num::NonZeroU16;
use std::rc::Rc;
use std::time::Duration;

use anyhow::bail;
use magpie_codec::{
    Ack, ConnAck, ConnAckProperties, Packet, ProtocolVersion, Publish, ReasonCode, Text,
};
use serde_json::json;
use turmoil::net::{TcpListener, TcpStream};

use super::api::Request;
use super::receiver::rejects;
use super::wire::Wire;
use crate::plan::{Bridge, Outage};
use crate::story::{count, tell};
use crate::world::World;

pub(super) const PORT: u16 = 1883;
/// Leaves the sink time to find some of the blocking messages itself.
const OPERATOR_LOOKS_EVERY: Duration = Duration::from_secs(2);

struct Broker {
    world: Rc<World>,
    kind: Bridge,
    /// The number of CONNECTs so far.
    connects: Cell<u64>,
    /// The topics whose last message it will never take, but could not say so.
    poisoned: RefCell<BTreeSet<String>>,
}

pub(crate) async fn serve(world: Rc<World>) {
    let Some(kind) = world.plan.bridge else {
        return;
    };
    let broker = Rc::new(Broker {
        world,
        kind,
        connects: Cell::default(),
        poisoned: RefCell::default(),
    });
    tokio::task::spawn_local(Rc::clone(&broker).skip_blocking_messages());
    let listener = TcpListener::bind((Ipv4Addr::UNSPECIFIED, PORT)).await;
    let listener = listener.expect("a free port");
    while let Ok((socket, _)) = listener.accept().await {
        tokio::task::spawn_local(Rc::clone(&broker).converse(socket));
    }
}

impl Broker {
    async fn converse(self: Rc<Self>, socket: TcpStream) -> anyhow::Result<()> {
        let version = match self.kind {
            Bridge::V3 => ProtocolVersion::V3_1_1,
            Bridge::V5 | Bridge::Cluster => ProtocolVersion::V5,
        };
        let (mut wire, mut has_refused, mut number) = (Wire::accepted(socket, version), false, 0);
        loop {
            let answer = match wire.receive().await? {
                Packet::Connect(connect) => {
                    self.connects.update(|it| it + 1);
                    number = self.connects.get();
                    connack(self.kind, connect.version == version)
                }
                _ if self.has(Outage::LimitsSessions) && number < self.connects.get() => {
                    count("bridge: a connection displaces another");
                    bail!("displaced");
                }
                Packet::PingReq => Packet::PingResp,
                Packet::Publish(_) if self.has(Outage::Closes) => {
                    count("bridge: an outage closes a connection");
                    bail!("an outage");
                }
                Packet::Publish(publish) => {
                    let reason = self.receive(&publish, has_refused);
                    if matches!(
                        reason,
                        ReasonCode::NotAuthorized | ReasonCode::QuotaExceeded
                    ) {
                        count(format_args!("bridge: a refusal by {:?}", self.kind));
                        has_refused = true;
                    }
                    if reason.is_error() && self.kind == Bridge::V3 {
                        bail!("MQTT 3 refuses by closing the connection");
                    }
                    Packet::PubAck(Ack::new(publish.packet_id.expect("QoS 1"), reason))
                }
                other => bail!("{other:?}"),
            };
            wire.send(vec![answer]).await?;
        }
    }

    fn has(&self, outage: Outage) -> bool {
        self.world.receiver_faults.get() > 0 && self.world.plan.bridge_outage == outage
    }

    fn receive(&self, publish: &Publish, has_refused: bool) -> ReasonCode {
        let world = &self.world;
        let message = world.record.borrow_mut().identify(&publish.payload);
        let is_poison = message.is_some_and(|it| rejects(&world.plan, it));
        let topic = publish
            .topic
            .as_ref()
            .expect("no alias")
            .as_str()
            .to_owned();
        match is_poison && self.kind == Bridge::V3 {
            true => self.poisoned.borrow_mut().insert(topic),
            false => self.poisoned.borrow_mut().remove(&topic),
        };
        let reason = if self.has(Outage::Refuses) {
            ReasonCode::NotAuthorized
        } else if world.below(16) == 0 || (has_refused && self.kind == Bridge::Cluster) {
            ReasonCode::QuotaExceeded
        } else if is_poison {
            ReasonCode::PayloadFormatInvalid
        } else {
            world.record.borrow_mut().sunk.extend(message);
            ReasonCode::Success
        };
        tell("receiver", format_args!("gets {message:?}: {reason:?}"));
        reason
    }

    /// Acts as an operator who compares `sink list` with this broker's log. Never returns.
    async fn skip_blocking_messages(self: Rc<Self>) {
        loop {
            tokio::time::sleep(OPERATOR_LOOKS_EVERY).await;
            if self.poisoned.borrow().is_empty() {
                continue;
            }
            let node = self.world.any_node();
            let list = Request::new("GET", "sinks")
                .ask(node)
                .await
                .unwrap_or_default();
            for blocking in list["sinks"][0]["blocking"]
                .as_array()
                .into_iter()
                .flatten()
            {
                let topic = blocking["topic"].as_str().expect("a topic");
                // A failed skip is repeated when the sink has sent the message again.
                if self.poisoned.borrow_mut().remove(topic) {
                    let skip = Request::new("POST", "sinks/archive/skip");
                    if skip
                        .with(json!({ "message_id": blocking["id"] }))
                        .ask(node)
                        .await
                        .is_some()
                    {
                        count("sink: the operator skips a message");
                    }
                }
            }
        }
    }
}

fn connack(bridge: Bridge, has_version: bool) -> Packet {
    let name = (
        Text::from_static("magpie-cluster"),
        Text::from_static("other"),
    );
    let properties = ConnAckProperties {
        receive_maximum: NonZeroU16::new(4),
        user_properties: Vec::from_iter((bridge == Bridge::Cluster).then_some(name)),
        ..ConnAckProperties::default()
    };
    Packet::ConnAck(ConnAck {
        session_present: false,
        reason: match has_version {
            true => ReasonCode::Success,
            false => ReasonCode::UnsupportedProtocolVersion,
        },
        properties: Some(Box::new(properties)),
    })
}
