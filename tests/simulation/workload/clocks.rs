//! Sets clocks wrong and corrects them, and lets time pass while no node runs. The checker
//! judges lifetimes and due times by the true time.

use std::num::NonZeroU16;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use anyhow::{Context as _, bail};
use futures::future::{join, join_all};
use magpie_codec::{ConnectProperties, Packet};
use serde_json::json;
use tokio::time::{Instant, sleep};

use super::api::Request;
use super::slowness::canary::{Canary, SUPERUSER};
use crate::machine::Machine;
use crate::os;
use crate::plan::DIRECT;
use crate::record::{At, LongStop, Span, Violation, WrongClock};
use crate::story::count;
use crate::world::World;

/// A clock that is this far off raises an alarm, also on long links.
const NOTICED_FROM_MS: u64 = 2000;
const NOTICED_WITHIN: Duration = Duration::from_secs(5);
const SLEEP: Duration = Duration::from_secs(60);
/// Longer than the default of `cluster.clock_hold`, and than the usual lifetime of a message.
const LONG_STOP: Duration = Duration::from_secs(20 * 60);
/// No wildcard of a device matches a topic that begins with `$`.
const SLEEPER: &str = "$sleeper/inbox";

/// Whether the other clocks are a majority if one is wrong.
pub(super) const fn outvote_one(world: &World) -> bool {
    world.plan.nodes >= 3
}

pub(super) async fn of_all(world: &World, ahead_ms: i64, time: Duration) {
    jump(world, &world.machines, ahead_ms, false, time).await;
}

pub(super) async fn of_one(
    world: &World,
    node: usize,
    ahead_ms: i64,
    time: Duration,
) -> Result<(), Violation> {
    let (machine, is_outvoted) = (&world.machines[node], outvote_one(world));
    let jumping = jump(
        world,
        std::slice::from_ref(machine),
        ahead_ms,
        is_outvoted,
        time,
    );
    if !is_outvoted || time < 2 * NOTICED_WITHIN || ahead_ms.unsigned_abs() < NOTICED_FROM_MS {
        jumping.await;
        return Ok(());
    }
    join(jumping, expect_alarm(world, machine, ahead_ms))
        .await
        .1
}

pub(super) async fn stop_for_long(world: &World, time: Duration) {
    world.machines.iter().for_each(Machine::kill);
    let stopping = async {
        // The receivers read what the nodes have sent.
        sleep(NOTICED_WITHIN).await;
        os::sleep(LONG_STOP);
        let mut record = world.record.borrow_mut();
        record.long_stop = Some(LongStop {
            ended: At::now(),
            sunk: record.sunk.len(),
        });
    };
    let all = world.machines.iter();
    let down = all.map(|it| it.keep_down(NOTICED_WITHIN + time));
    join(stopping, join_all(down)).await;
}

/// A sleep is no jump, and a message that has waited through it for a connected client expires.
pub(super) async fn sleep_all(world: &World) -> Result<(), Violation> {
    let node = world.any_node();
    let topics = [SLEEPER, DIRECT];
    let readers = join_all(topics.map(|topic| queue_behind_the_window(node, topic))).await;
    os::sleep(SLEEP);
    for (topic, reader) in topics.into_iter().zip(readers) {
        if let Ok(reader) = reader
            && let Ok(payload) = second_message(node, topic, reader).await
        {
            count("sleep: a waiting message is checked");
            if payload != "fresh" {
                let detail = format_args!("{payload} on {topic}");
                return Err(Violation::new(
                    "an expired message is not delivered",
                    detail,
                ));
            }
        }
    }
    sleep(NOTICED_WITHIN).await;
    let alarms = Request::new("GET", "alarms").text(node).await;
    if alarms.contains("time jump") {
        return Err(Violation::new("a sleep is no jump", alarms));
    }
    Ok(())
}

/// Returns a client that has not acknowledged one message, so that a short-lived one waits.
async fn queue_behind_the_window(node: usize, topic: &str) -> anyhow::Result<Canary> {
    let claims = json!({"sub": SUPERUSER, "root": true});
    let mut reader = Canary::open(node, &format!("reader{topic}"), claims, |connect| {
        connect.properties = Some(Box::new(ConnectProperties {
            receive_maximum: Some(NonZeroU16::MIN),
            ..ConnectProperties::default()
        }));
    })
    .await?;
    reader.subscribe(topic).await?;
    publish(node, topic, "first", 3600).await?;
    publish(node, topic, "stale", 30).await?;
    sleep(Duration::from_secs(1)).await;
    Ok(reader)
}

async fn second_message(node: usize, topic: &str, mut reader: Canary) -> anyhow::Result<String> {
    publish(node, topic, "fresh", 3600).await?;
    let deadline = Instant::now() + NOTICED_WITHIN;
    reader.receive(deadline).await?;
    let Some(Packet::Publish(second)) = reader.receive(deadline).await? else {
        bail!("no second message");
    };
    reader.disconnect().await;
    Ok(String::from_utf8_lossy(&second.payload).into())
}

async fn publish(node: usize, topic: &str, payload: &str, expiry_s: u32) -> anyhow::Result<()> {
    let message = json!({"topic": topic, "payload": payload, "qos": 1, "expiry_s": expiry_s});
    let answer = Request::new("POST", "publish")
        .with(message)
        .ask(node)
        .await;
    answer.map(drop).context("a publish has failed")
}

async fn jump(
    world: &World,
    machines: &[Machine],
    ahead_ms: i64,
    is_outvoted: bool,
    time: Duration,
) {
    let shift = |by_ms| {
        for machine in machines {
            machine.skew_ms.fetch_add(by_ms, Relaxed);
        }
    };
    let index = world.record.borrow().wrong_clocks.len();
    world.record.borrow_mut().wrong_clocks.push(WrongClock {
        ahead_ms,
        is_outvoted,
        span: Span::begin(),
    });
    shift(ahead_ms);
    sleep(time).await;
    shift(-ahead_ms);
    world.record.borrow_mut().wrong_clocks[index].span.end();
}

/// Checks nothing if another fault may interfere.
async fn expect_alarm(world: &World, machine: &Machine, ahead_ms: i64) -> Result<(), Violation> {
    let began = At::now();
    sleep(NOTICED_WITHIN).await;
    let alarms = Request::new("GET", "alarms").text(machine.index).await;
    if world.record.borrow().faults_since(began) > 0
        || machine.skew_ms.load(Relaxed) != ahead_ms
        || !machine.is_in_use.get()
    {
        return Ok(());
    }
    count("wrong clock: the alarm is checked");
    if !alarms.contains("\"wrong_clock\"") {
        return Err(Violation::new("a wrong clock raises an alarm", alarms));
    }
    Ok(())
}
