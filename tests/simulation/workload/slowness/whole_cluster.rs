//! Observes a slowness or a short stall of all nodes. It must not disturb an idle client, as it
//! would if a node were set aside or declared down.

use std::time::Duration;

use anyhow::ensure;
use futures::future::{join, try_join_all};
use magpie_codec::{Packet, QoS, Will};
use tokio::time::Instant;

use super::canary::{Canary, SUPERUSER, topic};
use super::{inject, violates};
use crate::plan::Slowness;
use crate::record::Violation;
use crate::world::World;

/// A node that counted its own stall against its clients would find this exceeded.
const KEEP_ALIVE_S: u16 = 4;
const PING_EVERY: Duration = Duration::from_secs(2);
/// Longer than `cluster.down_after`, and than the time for which a slow probe counts.
const AFTERMATH: Duration = Duration::from_secs(13);

pub(super) async fn observe(
    world: &World,
    slowness: Slowness,
    time: Duration,
) -> Result<(), Violation> {
    let mut canaries = try_join_all(world.nodes().map(|it| connect(it.index)))
        .await
        .map_err(violates("a healthy cluster serves its clients"))?;
    let end = Instant::now() + time + AFTERMATH;
    let idling = try_join_all(canaries.iter_mut().map(|it| idle(it, end)));
    let ((), idled) = join(inject(world, slowness, time), idling).await;
    idled.map_err(violates(
        "a slowness of all nodes closes no idle client, and publishes no will",
    ))?;
    exchange(canaries)
        .await
        .map_err(violates("idle clients are served again after a slowness"))
}

/// Connects a client that has a will, and subscribes to those of the others.
async fn connect(node: usize) -> anyhow::Result<Canary> {
    let topic = topic("idle");
    let will = Will {
        topic: topic.as_str().try_into().expect("a topic"),
        payload: "will".into(),
        qos: QoS::AtLeastOnce,
        retain: false,
        delay_interval_s: 0,
        properties: None,
    };
    let mut canary =
        Canary::connect_with(node, "idle", SUPERUSER, KEEP_ALIVE_S, Some(will)).await?;
    canary.subscribe(&topic).await?;
    Ok(canary)
}

async fn idle(canary: &mut Canary, end: Instant) -> anyhow::Result<()> {
    while Instant::now() < end {
        canary.send(Packet::PingReq).await?;
        let next = end.min(Instant::now() + PING_EVERY);
        while let Some(packet) = canary.receive(next).await? {
            ensure!(
                matches!(packet, Packet::PingResp),
                "a client received {packet:?}"
            );
        }
    }
    Ok(())
}

async fn exchange(mut canaries: Vec<Canary>) -> anyhow::Result<()> {
    let mut publisher = canaries.pop().expect("a node");
    publisher.publish(&topic("idle"), "hello").await?;
    publisher.disconnect().await;
    for mut canary in canaries {
        canary.expect_message("hello").await?;
        canary.disconnect().await;
    }
    Ok(())
}
