//! A standby serves no client, leads nothing, and has everything that is older than its lag.

use std::time::Duration;

use serde_json::Value;
use tokio::net::TcpStream;
use tokio::time::{Instant, sleep};

use super::api::{RETRY_AFTER, Request};
use super::{faults, operator};
use crate::machine::MQTT_PORT;
use crate::record::{Span, Violation};
use crate::story::count;
use crate::world::World;

/// Returns when the standby is complete, and all other nodes may stop.
pub(crate) async fn check(world: &World) -> Result<(), Violation> {
    operator::await_redundancy(world).await;
    await_complete(world).await;

    let standby = &world.machines[world.plan.nodes];
    let leads = |status: Value| {
        status["groups"]
            .as_array()
            .into_iter()
            .flatten()
            .any(|it| it["leading"] == true)
    };
    while Request::new("GET", "status")
        .ask(standby.index)
        .await
        .is_none_or(leads)
    {
        sleep(RETRY_AFTER).await;
    }
    while Request::new("GET", "/syncedz")
        .ask(standby.index)
        .await
        .is_none()
    {
        sleep(RETRY_AFTER).await;
    }
    if standby.is_ready()
        || TcpStream::connect((standby.name.as_str(), MQTT_PORT))
            .await
            .is_ok()
    {
        return Err(Violation::new("a standby serves no client", &standby.name));
    }
    count("standby: it is complete, and leads nothing");
    Ok(())
}

/// Cuts the standby off for some `time`, and then ends all other nodes. The standby promises
/// everything that precedes the result.
pub(super) async fn lose_site(world: &World, time: Duration) -> Result<Span, Violation> {
    // The operator has made no change since, and so has none to repeat.
    await_complete(world).await;
    faults::isolate(world, world.plan.nodes, time).await;
    for machine in world.nodes() {
        machine.held_down.update(|it| it + 1);
        machine.kill();
    }

    let mut span = Span::begin();
    let lag = lag(world).await;
    world
        .nodes()
        .for_each(|it| it.held_down.update(|it| it - 1));
    let lag = lag.ok_or_else(|| {
        Violation::new(
            "a standby reports its lag while it is cut off",
            "it is unknown",
        )
    })?;
    span.sent = span.sent.minus(lag);
    count("standby: the site is lost");
    Ok(span)
}

/// Returns when the standby has everything that was committed before the call.
async fn await_complete(world: &World) {
    let began = Instant::now();
    loop {
        sleep(RETRY_AFTER).await;
        let waited = began.elapsed();
        if lag(world).await.is_some_and(|it| it < waited) {
            return;
        }
    }
}

/// As the standby itself reports it.
async fn lag(world: &World) -> Option<Duration> {
    let status = Request::new("GET", "status").ask(world.plan.nodes).await?;
    let this = status["members"]
        .as_array()?
        .iter()
        .find(|it| it["this"] == true)?;
    this["standby"]["lag_ms"]
        .as_u64()
        .map(Duration::from_millis)
}
