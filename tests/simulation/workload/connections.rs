//! Connections end for different causes. Each must have exactly one event, until its user is erased.

use std::time::Duration;

use anyhow::ensure;
use magpie_codec::Packet;
use serde_json::{Value, json};
use tokio::time::{Instant, sleep};

use super::api::Request;
use super::operator;
use super::slowness::canary::Canary;
use crate::machine::name_of;
use crate::record::Violation;
use crate::story::count;
use crate::world::World;

const RULE: &str = "history-rules/$events%2Fconnections%2F%2B";
const USER: &str = "meter";
const BANNED: &str = "stolen";
/// Enough takeovers on each of two nodes for the alarm.
const TAKEOVERS: usize = 12;
/// Much longer than `cluster.down_after`.
const PUBLISHED_WITHIN: Duration = Duration::from_secs(40);
/// How long a surplus event is awaited.
const AFTERMATH: Duration = Duration::from_secs(3);

/// A client, with the cause and the node of each of its connections.
type Expected = (String, Vec<(&'static str, usize)>);

pub(super) async fn observe(world: &World, downtime: Duration) -> Result<(), Violation> {
    let guarantee = "each connection that ends has one event with its cause";
    let result = end_connections(world, downtime).await;
    result.map_err(|error| Violation::new(guarantee, format_args!("{error:#}")))
}

async fn end_connections(world: &World, downtime: Duration) -> anyhow::Result<()> {
    operator::await_redundancy(world).await;
    let dying = world.any_node();
    let other = world.nodes().find(|it| it.index != dying);
    let other = other.map_or(dying, |it| it.index);
    let rule = Request::new("PUT", RULE).with(json!({"for_s": 86_400, "bytes_max": 1 << 28}));
    rule.insist(world).await;
    let mut expected = end_by_each_cause(world, other).await?;
    expected.push(fight([dying, other]).await?);
    // This also lets the detaches commit before their node is killed.
    await_events(world, &expected).await?;
    let alarm = named_by_alarm(world, &expected).await;
    ensure!(
        alarm == ["twins"],
        "the alarm about conflicts names {alarm:?}"
    );

    let _stranded = connect(dying, "node_lost").await?;
    world.machines[dying].kill();
    world.machines[dying].keep_down(downtime).await;
    expected.push(("node_lost".to_owned(), vec![("node_lost", dying)]));
    await_events(world, &expected).await?;

    // The erasure itself ends a connection, whose event must not follow it.
    operator::await_redundancy(world).await;
    let _last = connect(other, "last").await?;
    expected.push(("last".to_owned(), Vec::new()));
    for user in [USER, BANNED] {
        let erase = Request::new("DELETE", format!("users/{user}/data?messages=true"));
        erase.insist(world).await;
    }
    sleep(AFTERMATH).await;
    for (client, _) in &expected {
        let left = connections_of(world, client).await;
        ensure!(left.is_empty(), "the erasure has left {left:?} of {client}");
    }
    Request::new("DELETE", RULE)
        .accepting(&[404])
        .insist(world)
        .await;
    count("connection events are checked");
    Ok(())
}

async fn connect(node: usize, client: &str) -> anyhow::Result<Canary> {
    connect_as(node, client, USER, 0).await
}

/// Unlike other canaries, it has the same client id on all nodes.
async fn connect_as(
    node: usize,
    client: &str,
    user: &str,
    keep_alive_s: u16,
) -> anyhow::Result<Canary> {
    Canary::open(node, client, json!({"sub": user}), |connect| {
        connect.client_id = client.try_into().expect("valid text");
        connect.keep_alive_s = keep_alive_s;
    })
    .await
}

/// Each client has the name of its cause.
async fn end_by_each_cause(world: &World, node: usize) -> anyhow::Result<Vec<Expected>> {
    connect(node, "client").await?.disconnect().await;
    drop(connect(node, "lost").await?);
    let mut closed = vec![
        connect_as(node, "keep_alive_timeout", USER, 1).await?,
        connect_as(node, "banned", BANNED, 0).await?,
        connect(node, "kicked").await?,
        connect(node, "session_deleted").await?,
        connect(node, "violation").await?,
    ];
    closed[4].send(Packet::PingResp).await?;
    let ban = format!("bans/user:{BANNED}");
    for request in [
        Request::new("PUT", &ban).with(json!({})),
        Request::new("DELETE", "clients/kicked?nodes=all"),
        Request::new("DELETE", "sessions/session_deleted"),
    ] {
        request.accepting(&[404]).insist(world).await;
    }
    for canary in &mut closed {
        let last = canary.receive(Instant::now() + PUBLISHED_WITHIN).await?;
        ensure!(
            matches!(last, Some(Packet::Disconnect(_))),
            "{} has {last:?}",
            canary.name
        );
    }
    Request::new("DELETE", ban)
        .accepting(&[404])
        .insist(world)
        .await;
    let causes = [
        "client",
        "lost",
        "keep_alive_timeout",
        "banned",
        "kicked",
        "session_deleted",
        "violation",
    ];
    Ok(causes.map(|it| (it.to_owned(), vec![(it, node)])).into())
}

/// Two devices on two nodes take a client id from each other.
async fn fight(nodes: [usize; 2]) -> anyhow::Result<Expected> {
    let mut ended = Vec::new();
    let mut current = connect(nodes[0], "twins").await?;
    for turn in 0..TAKEOVERS {
        let next = connect(nodes[(turn + 1) % 2], "twins").await?;
        let last = current.receive(Instant::now() + PUBLISHED_WITHIN).await?;
        ensure!(
            matches!(last, Some(Packet::Disconnect(_))),
            "a twin has {last:?}"
        );
        current = next;
        ended.push(("taken_over", nodes[turn % 2]));
    }
    current.disconnect().await;
    ended.push(("client", nodes[TAKEOVERS % 2]));
    Ok(("twins".to_owned(), ended))
}

/// The clients that an alarm about conflicts names.
async fn named_by_alarm<'a>(world: &World, clients: &'a [Expected]) -> Vec<&'a str> {
    let answer = Request::new("GET", "alarms").insist(world).await;
    let alarms = answer["alarms"].as_array().into_iter().flatten();
    let conflicts = alarms.filter(|it| it["kind"] == "client_id_conflict");
    let text = String::from_iter(conflicts.filter_map(|it| it["text"].as_str()));
    let names = clients.iter().map(|it| it.0.as_str());
    names
        .filter(|it| text.contains(&format!("{it:?}")))
        .collect()
}

async fn await_events(world: &World, expected: &[Expected]) -> anyhow::Result<()> {
    let deadline = Instant::now() + PUBLISHED_WITHIN;
    for (client, ended) in expected {
        while connections_of(world, client).await.len() < ended.len() && Instant::now() < deadline {
            sleep(Duration::from_millis(500)).await;
        }
    }
    sleep(AFTERMATH).await;
    for (client, ended) in expected {
        let found = connections_of(world, client).await;
        let facts = found.iter().map(|it| json!([it["cause"], it["node"]]));
        let wanted = ended.iter().map(|it| json!([it.0, name_of(it.1)]));
        ensure!(
            sorted(facts) == sorted(wanted),
            "{client} has {found:?}, and not {ended:?}"
        );
    }
    Ok(())
}

async fn connections_of(world: &World, client: &str) -> Vec<Value> {
    let mut all = Vec::new();
    let mut query = String::new();
    loop {
        let request = Request::new("GET", format!("clients/{client}/connections{query}"));
        let page = request.insist(world).await;
        all.extend(
            page["connections"]
                .as_array()
                .into_iter()
                .flatten()
                .cloned(),
        );
        match page["next"].as_str() {
            Some(next) => query = format!("?before={next}"),
            None => return all,
        }
    }
}

fn sorted(values: impl Iterator<Item = Value>) -> Vec<String> {
    let mut texts = Vec::from_iter(values.map(|it| it.to_string()));
    texts.sort();
    texts
}
