//! A rebalance: among other faults, or alone and with clients of its own.

use std::time::Duration;

use anyhow::ensure;
use magpie_codec::{QoS, Will};
use serde_json::{Value, json};
use tokio::time::{Instant, sleep};

use super::api::Request;
use super::slowness::canary::{self, Canary, SUPERUSER};
use crate::record::Violation;
use crate::story::count;
use crate::world::World;

const SECOND: Duration = Duration::from_secs(1);
/// A step's effect has lapsed after this time.
const LAPSE: Duration = Duration::from_secs(6);
const SHARE: usize = 4;

/// Runs steps for some time, and then abandons the rebalance.
pub(super) async fn disturb(world: &World, time: Duration) {
    let request = Request::new("POST", "rebalance").with(json!({"wait_s": 0}));
    let request = request.accepting(&[409]);
    for _ in 0..=time.as_secs() {
        request.attempt(world).await;
        sleep(SECOND).await;
    }
    sleep(LAPSE).await;
}

pub(super) async fn observe(world: &World) -> Result<(), Violation> {
    let guarantee = "a rebalance spreads the clients, and locks none out";
    let result = spread(world).await;
    result.map_err(|error| Violation::new(guarantee, format_args!("{error:#}")))
}

async fn spread(world: &World) -> anyhow::Result<()> {
    let nodes = world.nodes().count();
    let total = nodes * SHARE;
    let mut clients = Vec::new();
    for number in 0..total {
        clients.push(connect(world, number).await?);
    }
    let preview = Request::new("GET", "rebalance").insist(world).await;
    // The auditor is one more client, on any node, and has no will.
    let is_expected =
        |key: &str| preview[key] == total - SHARE - 1 || preview[key] == total - SHARE;
    ensure!(is_expected("excess") && is_expected("wills"), "{preview}");

    let hold = Request::new("POST", "rebalance").with(json!({"rate": 0, "wait_s": 0}));
    hold.insist(world).await;
    let newcomer = Canary::connect(0, "newcomer", SUPERUSER).await;
    ensure!(newcomer.is_err(), "the full node accepts a client");
    sleep(LAPSE).await;
    ensure!(
        ready(world).await.len() == nodes,
        "an abandoned rebalance continues"
    );

    hold.insist(world).await;
    Request::new("POST", "drain").send(1).await?;
    sleep(SECOND * 2).await;
    ensure!(
        ready(world).await.contains(&0),
        "a node stays closed while another is drained"
    );
    ensure!(
        hold.send(0).await?.0 == 409,
        "a step ignores a drained node"
    );
    Request::new("DELETE", "drain").send(1).await?;
    super::operator::await_redundancy(world).await;
    sleep(SECOND * 2).await;

    let options = json!({"clients": total + 1, "rate": 3, "wait_s": 1});
    let step = Request::new("POST", "rebalance").with(options);
    let mut moves = 0;
    while step.insist(world).await["done"] == false {
        let next = Instant::now() + SECOND;
        for (number, client) in clients.iter_mut().enumerate() {
            if !matches!(client.receive(next).await, Ok(None)) {
                *client = connect(world, number).await?;
                moves += 1;
            }
        }
        ensure!(moves <= 2 * total, "clients keep moving");
    }
    for node in 0..nodes {
        let status = Request::new("GET", "status").ask(node).await;
        let clients = &status.unwrap_or(Value::Null)["clients"];
        ensure!(
            *clients == SHARE || *clients == SHARE + 1,
            "node {node} has {clients} clients"
        );
    }
    ensure!(
        ready(world).await.len() == nodes,
        "a finished rebalance continues"
    );
    count("rebalance: the clients are spread");
    for client in clients {
        client.disconnect().await;
    }
    Ok(())
}

/// Connects through the worst load balancer, which always chooses the first ready node.
async fn connect(world: &World, number: usize) -> anyhow::Result<Canary> {
    let ready = ready(world).await;
    ensure!(!ready.is_empty(), "no node is ready");
    let will = Will {
        topic: canary::topic("moved").as_str().try_into()?,
        payload: "gone".into(),
        qos: QoS::AtLeastOnce,
        retain: false,
        delay_interval_s: 0,
        properties: None,
    };
    Canary::connect_with(
        ready[0],
        &format!("mover{number}"),
        SUPERUSER,
        0,
        Some(will),
    )
    .await
}

async fn ready(world: &World) -> Vec<usize> {
    let mut ready = Vec::new();
    for node in world.nodes().map(|it| it.index) {
        ready.extend(Request::new("GET", "/readyz").ask(node).await.map(|_| node));
    }
    ready
}
