//! The queue of one topic takes the memory of all partitions, and then gives it back.

use anyhow::ensure;
use tokio::time::Instant;

use super::publisher::{Kind, Publisher};
use super::{BUDGET_BYTES, HEAVY, LIGHT, QUIET, delete_sessions, expect_alarm, restart_victim};
use crate::story::count;
use crate::workload::slowness::canary::Canary;
use crate::world::World;

/// The memory of a queued message.
const MESSAGE_BYTES: usize = 64;
const RETAINED_BYTES: usize = 1000;

pub(super) async fn observe(world: &World) -> anyhow::Result<()> {
    let mut absent = Canary::resume(1, "absent", LIGHT).await?;
    absent.subscribe(&Kind::Backlog.prefix()).await?;
    absent.disconnect().await;
    let mut heavy = Publisher::connect(0, HEAVY).await?;
    let queued = heavy.fill(Kind::Backlog).await?.len();
    ensure!(
        (BUDGET_BYTES * 4 / 5..BUDGET_BYTES * 21 / 20).contains(&(queued * MESSAGE_BYTES)),
        "{queued} messages of one topic fit"
    );
    expect_alarm(world, "queued").await?;

    restart_victim(world).await?;
    let mut light = Publisher::connect(1, LIGHT).await?;
    let mut retained = light.send(Kind::Retained(1), 6).await?;
    ensure!(
        retained.len() == 6,
        "{LIGHT} is refused by a partition that lends"
    );

    let mut absent = Canary::resume(1, "absent", LIGHT).await?;
    let mut received = 0;
    while absent.receive(Instant::now() + QUIET).await?.is_some() {
        received += 1;
    }
    ensure!(received == queued, "{received} of {queued} messages arrive");
    absent.disconnect().await;

    retained.extend(heavy.fill(Kind::Retained(RETAINED_BYTES)).await?);
    ensure!(
        (BUDGET_BYTES / 2..BUDGET_BYTES).contains(&(retained.len() * RETAINED_BYTES)),
        "{} retained messages fit after the queue is delivered",
        retained.len()
    );
    for topic in retained {
        heavy.retain(&topic, "").await?;
    }
    count("ceiling: a partition borrows");
    delete_sessions(world, &[("absent", 1)]).await;
    Ok(())
}
