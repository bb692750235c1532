//! Counts the work for a node without a replica, and for a node that is absent.

use std::time::Duration;

use anyhow::ensure;
use magpie_codec::Text;
use serde_json::json;
use tokio::time::sleep;

use super::slowness::canary::{Canary, topic};
use crate::record::Violation;
use crate::story::counts;
use crate::world::World;

const COMMITS: u64 = 20;

pub(super) async fn observe(world: &World, absence: Duration) -> Result<(), Violation> {
    let violation = |error| Violation::new("work follows its subject", format_args!("{error:#}"));
    let empty = increase_of("a tail chunk is empty");
    publish(0).await.map_err(violation)?;
    at_most("empty tail chunks", empty(), COMMITS / 2).map_err(violation)?;

    subscribe_offline().await.map_err(violation)?;
    let snapshots = increase_of("a snapshot is installed");
    let releases = increase_of("a takeover releases packet ids in every partition");
    let _client = connect(0).await.map_err(violation)?;
    world.machines[0].kill();
    let meanwhile = async {
        sleep(Duration::from_secs(2)).await;
        publish(1).await?;
        sleep(absence / 2).await;
        // Former followers must have held the log too.
        for machine in &world.machines[1..3] {
            machine.kill();
        }
        Ok(())
    };
    let ((), published) = tokio::join!(world.machines[0].keep_down(absence), meanwhile);
    published.map_err(violation)?;
    world.all_ready().await?;
    sleep(Duration::from_secs(3)).await;
    at_most("releases for a clean session", releases(), 0).map_err(violation)?;
    at_most("snapshots", snapshots(), 0).map_err(violation)
}

/// Queued messages cause a checkpoint, without which no log is purged.
async fn subscribe_offline() -> anyhow::Result<()> {
    let mut client = Canary::resume(1, "offline", "offline").await?;
    client.subscribe(&topic("#")).await?;
    client.disconnect().await;
    Ok(())
}

/// The client has a clean session, and the same id on every node.
async fn connect(node: usize) -> anyhow::Result<Canary> {
    let claims = json!({"sub": "mover", "root": true});
    Canary::open(node, "mover", claims, |it| {
        it.client_id = Text::from_static("mover")
    })
    .await
}

async fn publish(node: usize) -> anyhow::Result<()> {
    let mut client = connect(node).await?;
    for number in 0..COMMITS {
        client.publish(&topic(&number.to_string()), "x").await?;
    }
    client.disconnect().await;
    Ok(())
}

/// Returns a function that counts a case from now on.
fn increase_of(case: &str) -> impl Fn() -> u64 {
    let total = move || counts().remove(&format!("case: {case}")).unwrap_or(0);
    let before = total();
    move || total() - before
}

fn at_most(what: &str, count: u64, max: u64) -> anyhow::Result<()> {
    ensure!(count <= max, "{count} {what}, but at most {max} are needed");
    Ok(())
}
