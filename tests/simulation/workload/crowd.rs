//! One node's lack of memory limits the others only while it lives, and only if its clients do not explain it.

use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use anyhow::{Context as _, ensure};
use futures::future::try_join_all;
use tokio::time::sleep;

use super::api::{RETRY_AFTER, Request};
use super::operator;
use super::slowness::canary::{Canary, SUPERUSER};
use super::slowness::violates;
use crate::machine::MEMORY_BYTES;
use crate::record::Violation;
use crate::story::count;
use crate::world::World;

const CROWDED: usize = 0;
const HEALTHY: usize = 1;
/// At 10 KiB each, they explain two thirds of the limit.
const CLIENTS: usize = 70;
/// Longer than a node takes to lower its offer, and than a partition takes to follow.
const LOWERED_WITHIN: Duration = Duration::from_secs(8);
/// The default of `cluster.down_after`, and the time that a partition takes to follow.
const FORGOTTEN_WITHIN: Duration = Duration::from_secs(15);
const TOPIC: &str = "$crowd/picture";

pub(super) async fn observe(world: &World) -> Result<(), Violation> {
    operator::await_redundancy(world).await;
    let observed = play(world).await;
    observed.map_err(violates("one node's trouble stays its own"))
}

async fn play(world: &World) -> anyhow::Result<()> {
    let machine = &world.machines[CROWDED];
    let used_bytes = machine
        .used_bytes
        .as_ref()
        .context("the plan has no limit")?;

    let names = Vec::from_iter((0..CLIENTS).map(|it| format!("idle{it}")));
    let crowd = try_join_all(names.iter().map(|it| Canary::connect(CROWDED, it, it))).await?;
    used_bytes.store(MEMORY_BYTES / 100 * 93, Relaxed);
    sleep(LOWERED_WITHIN).await;
    grow().await.context("beside a crowded node")?;

    // The allocator has yet to return their memory.
    drop(crowd);
    sleep(LOWERED_WITHIN).await;
    grow().await.context("after the crowd has left")?;
    count("crowd: the others accept data");

    while !is_lowered().await {
        sleep(RETRY_AFTER).await;
    }
    machine.kill();
    used_bytes.store(0, Relaxed);
    let after_death = async {
        sleep(FORGOTTEN_WITHIN).await;
        grow().await.context("after the node has died")
    };
    let ((), grown) = tokio::join!(machine.keep_down(2 * FORGOTTEN_WITHIN), after_death);
    grown
}

async fn is_lowered() -> bool {
    let alarms = Request::new("GET", "alarms").text(HEALTHY).await;
    alarms.contains("has lowered its budget")
}

/// Stores and removes a message that takes a quarter of the usual budget.
async fn grow() -> anyhow::Result<()> {
    let mut camera = Canary::connect(HEALTHY, "camera", SUPERUSER).await?;
    for payload in ["x".repeat(MEMORY_BYTES as usize / 20), String::new()] {
        let ack = camera
            .try_publish(TOPIC, &payload, |it| it.retain = true)
            .await?;
        ensure!(!ack.reason.is_error(), "a retained message got {ack:?}");
    }
    camera.disconnect().await;
    ensure!(!is_lowered().await, "an alarm names a lowered budget");
    Ok(())
}
