//! A user discards a queue by a Clean Start, while the operator traces that user.

use std::time::Duration;

use anyhow::{Context as _, ensure};
use serde_json::{Value, json};
use tokio::time::sleep;

use super::api::Request;
use super::slowness::canary::{Canary, SUPERUSER};
use crate::record::Violation;
use crate::story::count;
use crate::world::World;

const USER: &str = "forgetful";
/// No wildcard of a device matches a topic that begins with `$`.
const TOPIC: &str = "$forgetful/inbox";

pub(super) async fn observe(world: &World) -> Result<(), Violation> {
    let guarantee = "a user's trace shows the queue that a Clean Start discards";
    let trace = Request::new("GET", format!("trace?user={USER}&seconds=15"));
    let (trace, result) = tokio::join!(trace.text(world.any_node()), discard(world));
    let result = result.and_then(|()| check(&trace).context(trace));
    result.map_err(|error| Violation::new(guarantee, format_args!("{error:#}")))
}

async fn discard(world: &World) -> anyhow::Result<()> {
    let node = world.any_node();
    sleep(Duration::from_secs(1)).await;
    let bystander = Canary::connect(node, "untraced", SUPERUSER).await?;
    for queued in [0, 3] {
        let mut reader = Canary::resume(node, USER, USER).await?;
        reader.subscribe(TOPIC).await?;
        let session = Request::new("GET", format!("sessions/{}", reader.name));
        let read = publish(world, "read").await?;
        reader.expect_message("read").await?;
        reader.disconnect().await;
        for _ in 0..queued {
            sleep(Duration::from_millis(500)).await;
            let unread = publish(world, "unread").await?;
            let session = session.insist(world).await;
            let cursors = session["cursors"].as_array().into_iter().flatten();
            let mut floors = cursors.filter_map(|it| it["floor_id"].as_str());
            let floor = floors.find(|it| it.ends_with(&read[read.len() - 7..]));
            ensure!(
                floor.is_some_and(|it| (&*read..&*unread).contains(&it)),
                "no cursor is between {read} and {unread}: {session}"
            );
        }
        Canary::connect(node, USER, USER).await?.disconnect().await;
        sleep(Duration::from_secs(1)).await;
    }
    bystander.disconnect().await;
    Ok(())
}

/// Returns the message id.
async fn publish(world: &World, payload: &str) -> anyhow::Result<String> {
    let message = json!({"topic": TOPIC, "payload": payload, "qos": 1});
    let request = Request::new("POST", "publish").with(message);
    Ok(serde_json::from_value(
        request.insist(world).await["id"].take(),
    )?)
}

fn check(trace: &str) -> anyhow::Result<()> {
    let mut discarded = Vec::new();
    for line in trace.lines() {
        let mut event: Value = serde_json::from_str(line)?;
        let client = event["client"].as_str();
        ensure!(
            client.is_some_and(|it| it.starts_with(USER)),
            "another user is traced"
        );
        if event["event"] == "discarded" {
            discarded.push(event["why"].take());
        }
    }
    ensure!(discarded == ["Clean Start discarded the session's queue: 3 messages"]);
    count("a discarded queue is reported");
    Ok(())
}
