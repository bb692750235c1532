//! A user discards a queue by a Clean Start, while the operator traces that user.

use std::time::Duration;

use anyhow::{Context as _, ensure};
use serde_json::Value;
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
    let (trace, result) = tokio::join!(trace.text(world.any_node()), discard(world.any_node()));
    let result = result.and_then(|()| check(&trace).context(trace));
    result.map_err(|error| Violation::new(guarantee, format_args!("{error:#}")))
}

async fn discard(node: usize) -> anyhow::Result<()> {
    sleep(Duration::from_secs(1)).await;
    let mut writer = Canary::connect(node, "correspondent", SUPERUSER).await?;
    for queued in [0, 3] {
        let mut reader = Canary::resume(node, USER, USER).await?;
        reader.subscribe(TOPIC).await?;
        writer.publish(TOPIC, "read").await?;
        reader.expect_message("read").await?;
        reader.disconnect().await;
        for _ in 0..queued {
            writer.publish(TOPIC, "unread").await?;
        }
        Canary::connect(node, USER, USER).await?.disconnect().await;
        sleep(Duration::from_secs(1)).await;
    }
    writer.disconnect().await;
    Ok(())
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
