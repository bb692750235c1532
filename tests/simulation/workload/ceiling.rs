//! A heavy user fills the memory for routes, for a partition's state, and for its index of queued messages.
//!
//! Only its growth may be refused. A light user is served throughout, a node restarts at each
//! ceiling, exactly the acknowledged messages exist, and the refusals end when data is removed.

mod lending;
mod publisher;

use std::collections::BTreeSet;
use std::time::Duration;

use anyhow::{bail, ensure};
use magpie_codec::{
    Connect, Packet, PacketId, QoS, ReasonCode, Subscribe, SubscriptionOptions, Will,
};
use serde_json::json;
use tokio::time::{Instant, sleep};

use self::publisher::{Kind, Publisher};
use super::api::Request;
use super::operator;
use super::slowness::canary::{self, Canary, SUPERUSER};
use super::slowness::violates;
use crate::machine::name_of;
use crate::record::Violation;
use crate::story::count;
use crate::world::World;

/// The nodes' budget in a plan with the tiny size `memory budget`. A single partition has all of it.
const BUDGET_BYTES: usize = 256 << 10;
const HEAVY: &str = "heavy";
const LIGHT: &str = "light";
/// No client connects to this node, which restarts.
const VICTIM: usize = 2;
/// No wildcard of the auditor matches a topic that begins with `$`.
const KNOWN: &str = "$ceiling/known";
const NEW: &str = "$ceiling/new";
/// The heavy user's device sets these before the state is full.
const STATUS: &str = "$ceiling/device/status";
const READING: &str = "$ceiling/device/reading";
/// A reader has all its messages when none has arrived for this long.
const QUIET: Duration = Duration::from_secs(3);
const RECOVERED_WITHIN_S: u32 = 30;

pub(super) async fn observe(world: &World) -> Result<(), Violation> {
    operator::await_redundancy(world).await;
    let guarantee = violates("at the ceiling of memory, only growth is refused");
    if world.partitions.get() > 1 {
        Box::pin(lending::observe(world))
            .await
            .map_err(&guarantee)?;
        return Box::pin(fill_disk(world)).await.map_err(&guarantee);
    }
    // The routes come first, because they get only the memory that the partition has left.
    Box::pin(fill_routes()).await.map_err(&guarantee)?;
    Box::pin(fill_state(world)).await.map_err(&guarantee)?;
    Box::pin(fill_index(world)).await.map_err(&guarantee)
}

async fn fill_state(world: &World) -> anyhow::Result<()> {
    let mut keeper = Canary::resume(0, "keeper", HEAVY).await?;
    keeper.subscribe(KNOWN).await?;
    keeper.disconnect().await;
    let mut light = Publisher::connect(1, LIGHT).await?;
    light.retain(KNOWN, "known").await?;
    light.retain(NEW, "new").await?;

    let mut heavy = Publisher::connect(0, HEAVY).await?;
    heavy.retain(STATUS, "online").await?;
    heavy.retain(READING, "1").await?;
    let mut stored = heavy.fill(Kind::Retained(1000)).await?;
    ensure!(
        (BUDGET_BYTES / 2..BUDGET_BYTES).contains(&(stored.len() * 1000)),
        "{} large retained messages fit",
        stored.len()
    );
    stored.extend(heavy.fill(Kind::Retained(1)).await?);
    heavy.fill(Kind::Keyed).await?;
    ensure!(
        heavy.send(Kind::Scheduled, 1).await?.is_empty(),
        "a message is scheduled"
    );
    expect_alarm(world, "retained").await?;

    restart_victim(world).await?;
    expect_refusals().await?;
    expect_only_new_filters_refused().await?;
    ensure!(
        heavy.send(Kind::Plain, 1).await?.len() == 1,
        "a plain message is refused"
    );
    let mut newcomer = Canary::resume(1, "newcomer", LIGHT).await?;
    newcomer.subscribe("$ceiling/newcomer").await?;
    newcomer.disconnect().await;
    light.retain("$ceiling/newcomer", "light").await?;

    let mut reader = Canary::connect(1, "reader", SUPERUSER).await?;
    reader
        .subscribe(&format!("{}/#", Kind::Retained(0).prefix()))
        .await?;
    tokio::try_join!(expect_exactly(reader, &stored), expect_no_outdated_values())?;

    for topic in stored
        .iter()
        .map(String::as_str)
        .chain([KNOWN, NEW, STATUS, "$ceiling/newcomer"])
    {
        heavy.retain(topic, "").await?;
    }
    Canary::resume(0, "late", HEAVY).await?.disconnect().await;
    count("ceiling: the state recovers");
    delete_sessions(world, &[("keeper", 0), ("late", 0), ("newcomer", 1)]).await;
    Ok(())
}

async fn expect_refusals() -> anyhow::Result<()> {
    let is_refused = |result: anyhow::Result<Canary>| {
        result.is_err_and(|it| it.to_string().contains("QuotaExceeded"))
    };
    ensure!(
        is_refused(Canary::resume(0, "late", HEAVY).await),
        "a new session is not refused"
    );
    let will = |bytes| {
        Some(Will {
            topic: "$ceiling/will".try_into().expect("a topic"),
            payload: vec![b'w'; bytes].into(),
            qos: QoS::AtLeastOnce,
            retain: false,
            delay_interval_s: 0,
            properties: None,
        })
    };
    let claims = json!({"sub": HEAVY, "root": true});
    let connect = async |bytes| {
        Canary::open(0, "mortal", claims.clone(), |it| {
            it.will = will(bytes).map(Box::new)
        })
        .await
    };
    ensure!(
        is_refused(connect(3000).await),
        "a large will is not refused"
    );
    connect(100).await?.disconnect().await;
    let (status, body) = canary::join(HEAVY, &canary::topic("ceiling"))
        .send(0)
        .await?;
    ensure!(
        status == 409 && String::from_utf8_lossy(&body).contains("memory_max"),
        "a join gets {status} {body:?}"
    );
    Ok(())
}

/// A slightly longer will replaces its retained message, and a far longer QoS 0 message removes it.
async fn expect_no_outdated_values() -> anyhow::Result<()> {
    let offline = format!("{:<120}", "offline");
    let will = Will {
        topic: STATUS.try_into()?,
        payload: offline.clone().into(),
        qos: QoS::AtLeastOnce,
        retain: true,
        delay_interval_s: 0,
        properties: None,
    };
    let mut watcher = Canary::connect(1, "watcher", SUPERUSER).await?;
    watcher.subscribe(STATUS).await?;
    let claims = json!({"sub": HEAVY, "root": true});
    let with_will = |it: &mut Connect| it.will = Some(Box::new(will));
    drop(Canary::open(0, "dying", claims.clone(), with_will).await?);
    watcher.expect_message(&offline).await?;

    watcher.subscribe(READING).await?;
    let reading = "2".repeat(5000);
    let mut device = Canary::open(0, "sensor", claims, |_| ()).await?;
    device
        .send_retained(READING, &reading, QoS::AtMostOnce)
        .await?;
    watcher.expect_message(&reading).await?;
    device.disconnect().await;
    watcher.disconnect().await;

    let values = canary::retained_values(1, "$ceiling/device/+").await?;
    ensure!(
        values == [(STATUS.to_owned(), offline)].into(),
        "a new subscriber gets {values:?}"
    );
    count("ceiling: no outdated value stays");
    Ok(())
}

/// A resumed session repeats its subscription, in one packet with a new one.
async fn expect_only_new_filters_refused() -> anyhow::Result<()> {
    let mut keeper = Canary::resume(0, "keeper", HEAVY).await?;
    // The message that was queued for it.
    keeper.expect_message("known").await?;
    let reasons = subscribe(&mut keeper, &[KNOWN, NEW].map(String::from)).await?;
    let expected = [
        ReasonCode::granted(QoS::AtLeastOnce),
        ReasonCode::QuotaExceeded,
    ];
    ensure!(
        reasons == expected,
        "a repeated and a new filter get {reasons:?}"
    );
    expect_exactly(keeper, &[KNOWN.to_owned()]).await
}

async fn fill_index(world: &World) -> anyhow::Result<()> {
    let mut absent = Canary::resume(1, "absent", LIGHT).await?;
    absent
        .subscribe(&format!("{}/#", Kind::Queued.prefix()))
        .await?;
    absent.disconnect().await;
    let mut heavy = Publisher::connect(0, HEAVY).await?;
    let mut queued = heavy.fill(Kind::Queued).await?;
    let bytes: usize = queued.iter().map(String::len).sum();
    ensure!(
        (BUDGET_BYTES / 2..BUDGET_BYTES).contains(&bytes),
        "topics of {bytes} bytes fit into the index"
    );
    expect_alarm(world, "queued").await?;

    restart_victim(world).await?;
    ensure!(
        heavy.send(Kind::Queued, 1).await?.is_empty(),
        "the index grows after a restart"
    );
    let light = Publisher::connect(1, LIGHT)
        .await?
        .send(Kind::Queued, 3)
        .await?;
    ensure!(light.len() == 3, "{LIGHT} is refused at the index");
    queued.extend(light);
    expect_exactly(Canary::resume(1, "absent", LIGHT).await?, &queued).await?;

    for _ in 0..RECOVERED_WITHIN_S {
        if heavy.send(Kind::Queued, 10).await?.len() == 10 {
            count("ceiling: the index recovers");
            delete_sessions(world, &[("absent", 1)]).await;
            return Ok(());
        }
        sleep(Duration::from_secs(1)).await;
    }
    bail!("the index stays full after its messages are delivered")
}

/// A node with a nearly full disk stores no retained QoS 0 message, but removes the outdated one.
/// With a second such node, sessions are resumed, but none begins.
async fn fill_disk(world: &World) -> anyhow::Result<()> {
    let mut light = Publisher::connect(0, LIGHT).await?;
    light.retain(READING, "1").await?;
    let disk = &world.machines[0].disk;
    disk.leave_free(Some(100 << 20));
    while !light.send(Kind::Plain, 1).await?.is_empty() {
        sleep(QUIET).await;
    }
    let mut device = Canary::connect(0, "sensor", SUPERUSER).await?;
    device.send_retained(READING, "2", QoS::AtMostOnce).await?;
    device.disconnect().await;
    let values = canary::retained_values(1, READING).await?;
    ensure!(values.is_empty(), "a full disk leaves {values:?}");

    Canary::resume(VICTIM, "early", LIGHT)
        .await?
        .disconnect()
        .await;
    world.machines[1].disk.leave_free(Some(100 << 20));
    sleep(2 * QUIET).await;
    let late = Canary::resume(VICTIM, "late", LIGHT).await;
    ensure!(
        late.is_err_and(|it| it.to_string().contains("QuotaExceeded")),
        "full disks accept a new session"
    );
    Canary::resume(VICTIM, "early", LIGHT)
        .await?
        .disconnect()
        .await;
    count("ceiling: full disks refuse a session");
    world.nodes().for_each(|it| it.disk.leave_free(None));
    delete_sessions(world, &[("early", VICTIM)]).await;
    while light.send(Kind::Plain, 1).await?.is_empty() {
        sleep(QUIET).await;
    }
    Ok(())
}

/// A clean session fills the control group with routes.
async fn fill_routes() -> anyhow::Result<()> {
    let mut heavy = Canary::connect(0, "router", SUPERUSER).await?;
    let filter = |number: usize| format!("$ceiling/routes/{number:0>2000}");
    let mut granted = 0;
    while !subscribe(&mut heavy, &[filter(granted)]).await?[0].is_error() {
        granted += 1;
        ensure!(
            granted * 2000 < BUDGET_BYTES * 5 / 4,
            "routes have no ceiling"
        );
    }
    ensure!(
        granted * 2000 > BUDGET_BYTES / 2,
        "only {granted} routes fit"
    );
    let repeated = subscribe(&mut heavy, &[filter(0)]).await?;
    ensure!(!repeated[0].is_error(), "a known route is refused");
    let mut light = Canary::connect(1, "browser", SUPERUSER).await?;
    light.subscribe("$ceiling/light").await?;
    light.disconnect().await;
    heavy.disconnect().await;
    count("ceiling: routes are refused");
    // The routes linger, and take from the partition's share until then.
    sleep(QUIET * 2).await;
    Ok(())
}

async fn subscribe(client: &mut Canary, filters: &[String]) -> anyhow::Result<Vec<ReasonCode>> {
    let options = SubscriptionOptions {
        qos: QoS::AtLeastOnce,
        ..SubscriptionOptions::default()
    };
    let filters = filters
        .iter()
        .map(|it| (it.as_str().try_into().expect("a filter"), options));
    let subscribe = Subscribe {
        packet_id: PacketId::new(1).expect("not zero"),
        subscription_id: None,
        user_properties: Vec::new(),
        filters: filters.collect(),
    };
    client.send(Packet::Subscribe(subscribe)).await?;
    match client.receive(Instant::now() + QUIET).await? {
        Some(Packet::SubAck(ack)) => Ok(ack.reasons.to_vec()),
        other => bail!("{} received {other:?}", client.name),
    }
}

/// Reads until the client is idle, and compares the topics of its messages.
async fn expect_exactly(mut client: Canary, topics: &[String]) -> anyhow::Result<()> {
    let mut received = BTreeSet::new();
    while let Some(packet) = client.receive(Instant::now() + QUIET).await? {
        let Packet::Publish(message) = packet else {
            bail!("{} received {packet:?}", client.name);
        };
        received.extend(message.topic.map(|it| it.as_str().to_owned()));
    }
    let expected = BTreeSet::from_iter(topics.iter().cloned());
    let lost = expected.difference(&received).count();
    let refused = received.difference(&expected).count();
    ensure!(
        lost + refused == 0,
        "{} lacks {lost} acknowledged messages, and has {refused} others",
        client.name
    );
    client.disconnect().await;
    Ok(())
}

/// A replica that has loaded its state must estimate it as the others do, or it would refuse other records.
async fn restart_victim(world: &World) -> anyhow::Result<()> {
    let victim = &world.machines[VICTIM];
    victim.kill();
    victim.keep_down(QUIET).await;
    operator::await_redundancy(world).await;
    let mut estimates = BTreeSet::new();
    for node in 0..=VICTIM {
        let metrics = Request::new("GET", "/metrics").text(node).await;
        let rows = metrics
            .lines()
            .filter(|it| it.starts_with("magpie_replica_memory_bytes"));
        // The index follows the log with a delay.
        let state = rows.filter(|it| !it.contains("queued"));
        estimates.insert(BTreeSet::from_iter(state.map(str::to_owned)));
    }
    ensure!(
        estimates.len() == 1 && estimates.iter().all(|it| !it.is_empty()),
        "the replicas estimate {estimates:?}"
    );
    Ok(())
}

async fn expect_alarm(world: &World, subject: &str) -> anyhow::Result<()> {
    let answer = Request::new("GET", "alarms").insist(world).await;
    let mut alarms = answer["alarms"].as_array().into_iter().flatten();
    ensure!(
        alarms.any(|it| it["kind"] == "memory_low" && it["subject"] == subject),
        "no alarm names {subject}: {answer}"
    );
    Ok(())
}

async fn delete_sessions(world: &World, sessions: &[(&str, usize)]) {
    for (name, node) in sessions {
        let path = format!("sessions/{name}-on-{}", name_of(*node));
        Request::new("DELETE", path)
            .accepting(&[404])
            .insist(world)
            .await;
    }
}
