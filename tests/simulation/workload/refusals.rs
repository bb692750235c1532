//! A node does not process what a client has sent, and nothing may be lost in silence because of it.

use std::time::Duration;

use anyhow::ensure;
use magpie_codec::{
    Connect, Disconnect, Packet, PacketId, ProtocolVersion, QoS, ReasonCode, Subscribe, Will,
};
use serde_json::json;
use tokio::time::{Instant, sleep};

use super::api::Request;
use super::slowness::canary::{Canary, SUPERUSER, topic};
use super::slowness::violates;
use crate::record::Violation;
use crate::story::count;
use crate::world::World;

const ANSWERED_WITHIN: Duration = Duration::from_secs(10);
/// Every packet that is in transit arrives within this time.
const SETTLED_AFTER: Duration = Duration::from_secs(3);

pub(super) async fn observe(world: &World) -> Result<(), Violation> {
    discard_status(world).await.map_err(violates(
        "a will follows a DISCONNECT exactly if a PUBLISH to its topic is discarded",
    ))?;
    exceed_limit(world).await.map_err(violates(
        "an MQTT 3 message over a limit is not acknowledged, and an alarm names its client",
    ))?;
    subscribe_to_literal_queue(world)
        .await
        .map_err(violates("a queue that cannot deliver is refused"))?;
    count("refusals are checked");
    Ok(())
}

/// Two throttled devices send a last message and DISCONNECT, and are kicked before either is read.
async fn discard_status(world: &World) -> anyhow::Result<()> {
    let (status, other) = (topic("status"), topic("readings"));
    let mut reader = Canary::connect(world.any_node(), "status-reader", SUPERUSER).await?;
    reader.subscribe(&status).await?;
    for (name, last_topic) in [("unconcerned", &other), ("concerned", &status)] {
        let claims = json!({"sub": name, "root": true, "limits": {"publish_bytes_rate": 1}});
        let will = Will {
            topic: status.as_str().try_into().expect("a topic"),
            payload: name.into(),
            qos: QoS::AtLeastOnce,
            retain: false,
            delay_interval_s: 0,
            properties: None,
        };
        let add_will = |connect: &mut Connect| connect.will = Some(Box::new(will));
        let mut device = Canary::open(world.any_node(), name, claims, add_will).await?;
        let excessive = "x".repeat(500);
        device
            .send_message(&other, &excessive, QoS::AtMostOnce)
            .await?;
        device
            .send_message(last_topic, "offline", QoS::AtLeastOnce)
            .await?;
        device
            .send(Packet::Disconnect(Disconnect::default()))
            .await?;
        sleep(SETTLED_AFTER).await;
        let kick = Request::new("DELETE", format!("clients/{}?nodes=all", device.name));
        kick.accepting(&[404]).insist(world).await;
    }
    expect_only(reader, &["concerned"]).await
}

/// A device sends an oversized message between two others, on two connections.
async fn exceed_limit(world: &World) -> anyhow::Result<()> {
    let (node, pictures) = (world.any_node(), topic("pictures"));
    let mut reader = Canary::connect(world.any_node(), "picture-reader", SUPERUSER).await?;
    reader.subscribe(&pictures).await?;
    let oversized = "x".repeat(2000);
    for _ in 0..2 {
        let claims = json!({"sub": "camera", "root": true, "limits": {"max_packet_size": 1024}});
        let mut camera = Canary::open(node, "camera", claims, |connect| {
            connect.version = ProtocolVersion::V3_1_1;
        })
        .await?;
        for payload in ["earlier", &oversized, "later"] {
            camera
                .send_message(&pictures, payload, QoS::AtLeastOnce)
                .await?;
        }
        let first = camera.receive(Instant::now() + ANSWERED_WITHIN).await?;
        ensure!(
            matches!(first, Some(Packet::PubAck(_))),
            "the first answer is {first:?}"
        );
        let second = camera.receive(Instant::now() + ANSWERED_WITHIN).await;
        ensure!(second.is_err(), "the second answer is {second:?}");
    }
    expect_only(reader, &["earlier", "earlier"]).await?;
    let answer = Request::new("GET", "alarms").insist(world).await;
    let mut alarms = answer["alarms"].as_array().into_iter().flatten();
    let alarm = alarms.find(|it| it["kind"] == "over_limit_resends");
    let text = alarm.and_then(|it| it["text"].as_str()).unwrap_or_default();
    let facts = ["camera-on-", &pictures, "max_packet_size"];
    ensure!(
        facts.iter().all(|it| text.contains(it)),
        "the alarms are {answer}"
    );
    Ok(())
}

/// A worker's token allows only the literal filter.
async fn subscribe_to_literal_queue(world: &World) -> anyhow::Result<()> {
    let claims = json!({"sub": "literalist", "acl": [{"topic": "$queue/#"}]});
    let mut worker = Canary::open(world.any_node(), "literalist", claims, |_| {}).await?;
    let filter = "$queue/$forbidden/#".try_into().expect("a filter");
    let subscribe = Subscribe {
        packet_id: PacketId::new(1).expect("not zero"),
        subscription_id: None,
        user_properties: Vec::new(),
        filters: vec![(filter, Default::default())],
    };
    worker.send(Packet::Subscribe(subscribe)).await?;
    let answer = worker.receive(Instant::now() + ANSWERED_WITHIN).await?;
    let is_refused =
        matches!(&answer, Some(Packet::SubAck(it)) if it.reasons == [ReasonCode::NotAuthorized]);
    ensure!(is_refused, "the answer is {answer:?}");
    worker.disconnect().await;
    Ok(())
}

/// Requires that the reader receives these payloads and no others, and disconnects it.
async fn expect_only(mut reader: Canary, expected: &[&str]) -> anyhow::Result<()> {
    let deadline = Instant::now() + ANSWERED_WITHIN;
    let mut payloads = Vec::new();
    while let Some(Packet::Publish(message)) = reader.receive(deadline).await? {
        payloads.push(message.payload);
    }
    ensure!(payloads == expected, "{} has {payloads:?}", reader.name);
    reader.disconnect().await;
    Ok(())
}
