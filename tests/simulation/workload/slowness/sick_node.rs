//! Observes one slow node: the others serve promptly and name it, and it returns by itself.

use std::cell::Cell;
use std::time::Duration;

use anyhow::Context as _;
use futures::future::{join, try_join_all};
use serde_json::Value;
use tokio::time::{Instant, sleep, timeout};

use super::canary::{self, Canary, SUPERUSER};
use super::revocation::{Revocation, Target};
use super::{inject, slow_members, violates};
use crate::machine::name_of;
use crate::plan::Slowness;
use crate::record::Violation;
use crate::story::{count, tell};
use crate::workload::api::{RETRY_AFTER, Request};
use crate::world::World;

/// The promise: how long a slow node may disturb the clients of the others.
const HARMLESS_AFTER: Duration = Duration::from_secs(15);
/// The first probation, and some time to catch up.
const RETURNS_WITHIN: Duration = Duration::from_secs(40);
pub(crate) const ROUND_EVERY: Duration = Duration::from_secs(1);
/// An operation may take this time, and that of so many of the plan's slowest packets and syncs.
/// In the stored plans, that is twice a usual join plus 50 ms, and less than one slow round trip.
const PROMPT_MS: u64 = 460;
const PROMPT_STEPS: u64 = 15;

pub(super) async fn observe(
    world: &World,
    sick: usize,
    slowness: Slowness,
    time: Duration,
) -> Result<(), Violation> {
    let healthy = Vec::from_iter(world.nodes().map(|it| it.index).filter(|it| *it != sick));
    // Without ACL rules, a former member may still publish.
    let revocations = Revocation::ALL
        .into_iter()
        .filter(|_| world.plan.has_access);
    let targets = try_join_all(revocations.map(|it| Target::connect(it, sick, healthy[0])))
        .await
        .map_err(violates("a healthy cluster serves its clients"))?;
    let has_returned = Cell::new(false);
    let sickness = async {
        let watching = watch(world, sick, &healthy, slowness, time);
        join(inject(world, slowness, time), watching).await.1?;
        await_return(world, sick).await?;
        has_returned.set(true);
        Ok(())
    };
    let revoking = targets
        .into_iter()
        .map(|it| it.observe(world, &has_returned));
    tokio::try_join!(sickness, try_join_all(revoking))?;
    use_node(world, sick, 0)
        .await
        .map_err(violates("a node that has returned serves promptly"))
}

async fn watch(
    world: &World,
    sick: usize,
    healthy: &[usize],
    slowness: Slowness,
    time: Duration,
) -> Result<(), Violation> {
    let start = Instant::now();
    sleep(HARMLESS_AFTER).await;
    for round in (0..).take_while(|_| start.elapsed() + ROUND_EVERY < time) {
        fails(sick, "/readyz", "a sick node is not ready").await?;
        let checks = healthy.iter().map(async |&node| {
            // In a larger cluster, a node may share no group with the sick one.
            if healthy.len() == 2 {
                fails(node, "/stoppablez", "no majority relies on a sick node").await?;
            }
            if let Some(cause) = cause(slowness) {
                names(node, sick, cause).await?;
            }
            use_node(world, node, round)
                .await
                .map_err(violates("healthy nodes serve promptly beside a sick one"))
        });
        try_join_all(checks).await?;
        count("sick node: the others serve promptly");
        sleep(ROUND_EVERY).await;
    }
    Ok(())
}

/// A node that does not respond at all is down, and not slow.
const fn cause(slowness: Slowness) -> Option<&'static str> {
    match slowness {
        Slowness::Disk(_) | Slowness::HungDisk(_) => Some("disk"),
        Slowness::Links(_) | Slowness::FlappingLinks(_) => Some("network"),
        _ => None,
    }
}

async fn fails(node: usize, path: &str, guarantee: &str) -> Result<(), Violation> {
    match Request::new("GET", path).send(node).await {
        Ok((503, _)) => Ok(()),
        other => {
            let detail = format_args!("{path} at {}: {other:?}", name_of(node));
            Err(Violation::new(guarantee, detail))
        }
    }
}

async fn names(node: usize, sick: usize, cause: &str) -> Result<(), Violation> {
    let named = slow_members(node).await?;
    let is_right =
        |it: &Value| it["name"] == name_of(sick) && it["slow"] == cause && it["set_aside"] == true;
    if matches!(&named[..], [only] if is_right(only)) {
        return Ok(());
    }
    let detail = format_args!("{} names {named:?}", name_of(node));
    Err(Violation::new(
        "the slow node is set aside, and named with its cause",
        detail,
    ))
}

async fn await_return(world: &World, sick: usize) -> Result<(), Violation> {
    let machine = &world.machines[sick];
    let returning = async {
        while !machine.is_ready() {
            sleep(RETRY_AFTER).await;
        }
    };
    timeout(RETURNS_WITHIN, returning)
        .await
        .map_err(|_| Violation::new("a node that has recovered returns by itself", &machine.name))
}

/// Does what a messenger does, without retries. The topic is new, so that it needs new routes.
pub(crate) async fn use_node(world: &World, node: usize, round: usize) -> anyhow::Result<()> {
    let user = format!("guest{node}x{round}");
    let topic = canary::topic(&user);
    let call = async |request: Request| request.ask(node).await.context("refused");
    let mut guest = promptly(world, "CONNECT", Canary::connect(node, &user, &user)).await?;
    let mut host = promptly(world, "CONNECT", Canary::connect(node, "host", SUPERUSER)).await?;
    promptly(world, "SUBSCRIBE", host.subscribe(&format!("{topic}/#"))).await?;
    promptly(
        world,
        "a join",
        call(canary::join_without_history(&user, &topic)),
    )
    .await?;
    // It does not fit into one packet.
    let payload = "hello".repeat(320);
    promptly(world, "PUBLISH", host.publish(&topic, &payload)).await?;
    promptly(world, "a delivery", guest.expect_message(&payload)).await?;
    promptly(world, "a removal", call(canary::leave(&user, &topic))).await?;
    join(guest.disconnect(), host.disconnect()).await;
    Ok(())
}

/// Fails if the operation takes longer than it would in a healthy cluster.
pub(crate) async fn promptly<T>(
    world: &World,
    what: &str,
    operation: impl Future<Output = anyhow::Result<T>>,
) -> anyhow::Result<T> {
    // A relay doubles the distance.
    let distance_ms = 2 * world.plan.round_trip_ms();
    let step_ms = world.plan.latency_max_ms + distance_ms + world.plan.sync_max_ms;
    let limit = Duration::from_millis(PROMPT_MS + PROMPT_STEPS * step_ms);
    let start = Instant::now();
    // The further wait tells a slow operation from one that is stuck.
    let result = timeout(3 * limit, operation).await;
    let took = start.elapsed();
    tell("observer", format_args!("{what} took {took:?}"));
    result
        .ok()
        .filter(|_| took <= limit)
        .with_context(|| format!("{what} took {took:?}, and the limit is {limit:?}"))?
        .with_context(|| format!("{what} failed"))
}
