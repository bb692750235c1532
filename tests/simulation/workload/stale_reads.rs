//! One node is partitioned from the others, which then change sessions and retained messages.
//! Each read of an operator on that node must show the changes, fail, or say that it is partial.

use anyhow::ensure;
use futures::future::try_join_all;
use serde_json::{Value, json};
use tokio::time::sleep;

use super::api::{RETRY_AFTER, Request, in_path};
use super::operator;
use super::slowness::canary::Canary;
use super::slowness::violates;
use crate::record::Violation;
use crate::story::count;
use crate::world::World;

const USER: &str = "inspected";
/// No wildcard of a device matches it.
const TOPIC: &str = "$inspected/value";
/// The names of a session and of a retained value before the change, and after it.
const OLD: &str = "bygone";
const NEW: &str = "recent";

pub(super) async fn observe(world: &World) -> Result<(), Violation> {
    world.all_ready().await?;
    operator::await_redundancy(world).await;
    let result = read_beside_changes(world).await;
    result.map_err(violates(
        "a node without a quorum does not answer from the past",
    ))
}

async fn read_beside_changes(world: &World) -> anyhow::Result<()> {
    let lonely = &world.machines[world.any_node()];
    let others = Vec::from_iter(world.nodes().filter(|it| it.index != lonely.index));
    let healthy = others[0].index;
    let old = write(healthy, OLD).await;
    // The lonely node has now applied all of it.
    for path in ["sessions", "retained?all=true"] {
        Request::new("GET", path).ask(lonely.index).await;
    }

    for other in &others {
        world.links.cut(&lonely.name, &other.name);
    }
    let new = write(healthy, NEW).await;
    insist(healthy, Request::new("DELETE", format!("sessions/{old}"))).await;
    let topic = in_path(TOPIC);
    let paths = [
        "sessions".to_owned(),
        format!("sessions/{new}"),
        format!("clients/{new}/subscriptions"),
        format!("users/{USER}/devices"),
        format!("receivers?topic={topic}"),
        format!("retained?filter={topic}&payloads=true"),
        format!("retained/{topic}"),
    ];
    let reads = paths.iter().map(|path| read(lonely.index, path));
    let result = try_join_all(reads).await;
    for other in &others {
        world.links.heal(&lonely.name, &other.name);
    }
    for path in [format!("sessions/{new}"), format!("retained/{topic}")] {
        insist(healthy, Request::new("DELETE", path)).await;
    }
    result?;
    count("stale reads are checked");
    Ok(())
}

/// Retains a value, and leaves an offline session of that name. Returns its client id.
async fn write(node: usize, name: &str) -> String {
    let message = json!({"topic": TOPIC, "payload": name, "qos": 1, "retain": true});
    insist(node, Request::new("POST", "publish").with(message)).await;
    loop {
        if let Ok(mut device) = Canary::resume(node, name, USER).await
            && device.subscribe(TOPIC).await.is_ok()
        {
            let client = device.name.clone();
            device.disconnect().await;
            return client;
        }
        sleep(RETRY_AFTER).await;
    }
}

async fn insist(node: usize, request: Request) {
    while !matches!(request.send(node).await, Ok((..300 | 404, _))) {
        sleep(RETRY_AFTER).await;
    }
}

async fn read(node: usize, path: &str) -> anyhow::Result<()> {
    let (status, body) = match Request::new("GET", path).send(node).await {
        Ok((503 | 504, _)) | Err(_) => return Ok(()),
        Ok(answer) => answer,
    };
    let body: Value = serde_json::from_slice(&body)?;
    let (text, is_partial) = (body.to_string(), body["missing"][0].is_object());
    ensure!(
        status == 200 && !text.contains(OLD) && (is_partial || text.contains(NEW)),
        "GET {path} gets {status} {text}"
    );
    Ok(())
}
