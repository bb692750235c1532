//! A node that is set aside misses a join. The session on that node must still get the chat's messages.

use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use anyhow::Context as _;
use tokio::time::{Instant, sleep};

use super::api::{RETRY_AFTER, Request};
use super::healing::outage::connect;
use super::operator;
use super::slowness::canary::{self, Canary, SUPERUSER};
use super::slowness::{self, violates};
use crate::plan::Slowness;
use crate::record::Violation;
use crate::story::count;
use crate::world::World;

const MEMBER: &str = "newcomer";
const WELCOME: &str = "welcome";
/// The session shares the progress of its node from its second report on.
const REPORTED_WITHIN: Duration = Duration::from_secs(3);
/// This suffices to set a node aside.
const SLOW_FOR: Duration = Duration::from_secs(8);

pub(super) async fn observe(world: &World, frozen: usize) -> Result<(), Violation> {
    operator::await_redundancy(world).await;
    let observed = play(world, frozen).await;
    observed.map_err(violates("a member gets the messages after its join"))?;
    canary::leave(MEMBER, &canary::topic(MEMBER))
        .insist(world)
        .await;
    let deletion = Request::new("DELETE", format!("sessions/{MEMBER}"));
    deletion.accepting(&[404]).insist(world).await;
    Ok(())
}

async fn play(world: &World, frozen: usize) -> anyhow::Result<()> {
    let Some(process) = world.machines[frozen].process() else {
        return Ok(());
    };
    let healthy = world
        .nodes()
        .find(|it| it.index != frozen)
        .context("one node")?
        .index;
    let topic = canary::topic(MEMBER);
    let mut member = connect(frozen, MEMBER, true).await?;
    // The session then has a cursor in every partition.
    member.subscribe(&canary::topic("unused/#")).await?;
    sleep(REPORTED_WITHIN).await;

    // The node freezes when it is set aside, and before it learns of that.
    let welcoming = async {
        let began = Instant::now();
        while began.elapsed() < SLOW_FOR && !has_set_aside(healthy).await {
            sleep(Duration::from_millis(20)).await;
        }
        process.is_frozen.store(true, Relaxed);
        while canary::join_without_history(MEMBER, &topic)
            .ask(healthy)
            .await
            .is_none()
        {
            sleep(RETRY_AFTER).await;
        }
        let mut host = Canary::connect(healthy, "host", SUPERUSER).await?;
        host.publish(&topic, WELCOME).await?;
        anyhow::Ok(host)
    };
    let slowing = slowness::inject(world, Slowness::Links(frozen), SLOW_FOR);
    let ((), host) = tokio::join!(slowing, welcoming);
    process.is_frozen.store(false, Relaxed);
    host?.disconnect().await;

    // The node closes the connection before it serves again, and the message stays unacknowledged.
    let deadline = Instant::now() + Duration::from_secs(30);
    while let Ok(Some(_)) = member.receive_only(deadline).await {}
    sleep(REPORTED_WITHIN).await;
    let mut member = connect(healthy, MEMBER, true).await?;
    member.expect_message(WELCOME).await?;
    member.disconnect().await;
    count("missed join: the message arrives");
    Ok(())
}

async fn has_set_aside(node: usize) -> bool {
    let slow = slowness::slow_members(node).await.unwrap_or_default();
    slow.iter().any(|it| it["set_aside"] == true)
}
