//! The MQTT broker that receives the messages of a sink which is a bridge. It refuses some of them at any time.

use std::net::Ipv4Addr;
use std::num::NonZeroU16;
use std::rc::Rc;

use anyhow::bail;
use magpie_codec::{Ack, ConnAck, ConnAckProperties, Packet, ProtocolVersion, ReasonCode, Text};
use turmoil::net::{TcpListener, TcpStream};

use super::receiver::rejects;
use super::wire::Wire;
use crate::plan::Bridge;
use crate::story::{count, tell};
use crate::world::World;

pub(super) const PORT: u16 = 1883;

pub(crate) async fn serve(world: Rc<World>) {
    let Some(bridge) = world.plan.bridge else {
        return;
    };
    let listener = TcpListener::bind((Ipv4Addr::UNSPECIFIED, PORT)).await;
    let listener = listener.expect("a free port");
    while let Ok((socket, _)) = listener.accept().await {
        tokio::task::spawn_local(converse(Rc::clone(&world), bridge, socket));
    }
}

async fn converse(world: Rc<World>, bridge: Bridge, socket: TcpStream) -> anyhow::Result<()> {
    let version = match bridge {
        Bridge::V3 => ProtocolVersion::V3_1_1,
        Bridge::V5 | Bridge::Cluster => ProtocolVersion::V5,
    };
    let (mut wire, mut has_refused) = (Wire::accepted(socket, version), false);
    loop {
        let answer = match wire.receive().await? {
            Packet::Connect(connect) => connack(bridge, connect.version == version),
            Packet::PingReq => Packet::PingResp,
            Packet::Publish(publish) => {
                let message = world.record.borrow_mut().identify(&publish.payload);
                let reason = if world.receiver_faults.get() > 0 {
                    ReasonCode::NotAuthorized
                } else if world.below(16) == 0 || (has_refused && bridge == Bridge::Cluster) {
                    ReasonCode::QuotaExceeded
                } else if message.is_some_and(|it| rejects(&world.plan, it)) {
                    ReasonCode::PayloadFormatInvalid
                } else {
                    world.record.borrow_mut().sunk.extend(message);
                    ReasonCode::Success
                };
                tell("receiver", format_args!("gets {message:?}: {reason:?}"));
                if matches!(
                    reason,
                    ReasonCode::NotAuthorized | ReasonCode::QuotaExceeded
                ) {
                    count(format_args!("bridge: a refusal by {bridge:?}"));
                    has_refused = true;
                }
                if has_refused && bridge == Bridge::V3 {
                    bail!("MQTT 3 refuses by closing the connection");
                }
                Packet::PubAck(Ack::new(publish.packet_id.expect("QoS 1"), reason))
            }
            other => bail!("{other:?}"),
        };
        wire.send(vec![answer]).await?;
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
