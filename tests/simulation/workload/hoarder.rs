//! One user fills a partition's queues from many sessions, while another user is offline.
//!
//! Each of the hoarder's sessions and topics is lighter than the other user's queue, and all its
//! sessions need the other user's messages too.

use std::time::Duration;

use anyhow::ensure;
use tokio::time::sleep;

use super::api::Request;
use super::slowness::canary::Canary;
use crate::machine::name_of;
use crate::plan::HOLD_BYTES;
use crate::record::Violation;
use crate::story::count;
use crate::world::World;

const SESSIONS: usize = 8;
const MESSAGES_PER_SESSION: usize = 2;
const MESSAGE_BYTES: usize = HOLD_BYTES / 16;
/// No wildcard of a device matches a topic that begins with `$`.
const SHARED: &str = "$hoard/shared";

pub(super) async fn observe(world: &World) -> Result<(), Violation> {
    let guarantee = "a full partition drops the messages of its heaviest holder";
    let result = hoard(world, world.any_node()).await;
    result.map_err(|error| Violation::new(guarantee, format_args!("{error:#}")))
}

async fn hoard(world: &World, node: usize) -> anyhow::Result<()> {
    let mut bystander = Canary::resume(node, "bystander", "bystander").await?;
    bystander.subscribe(SHARED).await?;
    bystander.disconnect().await;
    let names = Vec::from_iter((0..SESSIONS).map(|it| format!("hoarder{it}")));
    let mut connected = Vec::new();
    for name in &names {
        let mut session = Canary::resume(node, name, "hoarder").await?;
        session.subscribe(SHARED).await?;
        session.subscribe(&format!("$hoard/{name}")).await?;
        if connected.len() < SESSIONS / 2 {
            connected.push(session);
        } else {
            session.disconnect().await;
        }
    }

    let payload = |number: usize| number.to_string().repeat(MESSAGE_BYTES);
    let mut writer = Canary::resume(node, "writer", "hoarder").await?;
    for number in 0..=MESSAGES_PER_SESSION {
        writer.publish(SHARED, &payload(number)).await?;
    }
    for name in &names {
        for number in 0..MESSAGES_PER_SESSION {
            writer
                .publish(&format!("$hoard/{name}"), &payload(number))
                .await?;
        }
    }
    writer.disconnect().await;

    let session =
        |method, name: &str| Request::new(method, format!("sessions/{name}-on-{}", name_of(node)));
    let lost = async |name: &str| session("GET", name).insist(world).await["lost_messages"].take();
    while lost(&names[0]).await == 0 {
        sleep(Duration::from_secs(1)).await;
    }
    count("a connected hoarder loses messages");
    let mut bystander = Canary::resume(node, "bystander", "bystander").await?;
    for number in 0..=MESSAGES_PER_SESSION {
        bystander.expect_message(&payload(number)).await?;
    }
    ensure!(
        lost("bystander").await == 0 && !bystander.has_loss,
        "the bystander's session reports a loss"
    );
    bystander.disconnect().await;

    drop(connected);
    for name in &names {
        let has_lost = lost(name).await != 0;
        let session = Canary::resume(node, name, "hoarder").await?;
        ensure!(
            session.has_loss || !has_lost,
            "{name} gets no report of its loss"
        );
        session.disconnect().await;
    }
    for name in names
        .iter()
        .map(String::as_str)
        .chain(["bystander", "writer"])
    {
        session("DELETE", name)
            .accepting(&[404])
            .insist(world)
            .await;
    }
    Ok(())
}
