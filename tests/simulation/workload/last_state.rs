//! Meters replace their retained values while a client subscribes. The client must have a value
//! of each meter when the notice on `$caught-up` arrives.

use std::time::Duration;

use anyhow::ensure;
use magpie_codec::QoS;
use tokio::time::{Instant, sleep};

use super::slowness::canary::{Canary, SUPERUSER, retained_values_at};
use super::slowness::violates;
use crate::record::Violation;
use crate::story::count;
use crate::world::World;

/// No wildcard of a device matches a topic that begins with `$`.
const PREFIX: &str = "$meters";
const METERS: usize = 24;
const UPDATE_EVERY: Duration = Duration::from_millis(25);

pub(crate) async fn observe(world: &World) -> Result<(), Violation> {
    let reading = world.within("a read of the last state", read_while_updated(world));
    let guarantee = "the last state is complete when a client has caught up";
    reading.await?.map_err(violates(guarantee))
}

async fn read_while_updated(world: &World) -> anyhow::Result<()> {
    let mut meters = Canary::connect(world.any_node(), "meters", SUPERUSER).await?;
    set_all(&mut meters, "first").await?;
    let reading = async {
        for qos in [QoS::AtMostOnce, QoS::AtLeastOnce] {
            let values = retained_values_at(world.any_node(), &format!("{PREFIX}/+"), qos).await?;
            ensure!(values.len() == METERS, "at {qos:?}, it has only {values:?}");
            count("last state: a read is complete");
        }
        Ok(())
    };
    tokio::select! {
        result = reading => result?,
        result = update(world, &mut meters) => result?,
    }
    meters.disconnect().await;
    let mut meters = Canary::connect(world.any_node(), "meters", SUPERUSER).await?;
    set_all(&mut meters, "").await?;
    meters.disconnect().await;
    Ok(())
}

async fn set_all(meters: &mut Canary, value: &str) -> anyhow::Result<()> {
    for number in 0..METERS {
        let topic = format!("{PREFIX}/{number}");
        meters
            .send_retained(&topic, value, QoS::AtLeastOnce)
            .await?;
    }
    // Acknowledgements come in order.
    for _ in 0..METERS {
        let ack = meters
            .receive(Instant::now() + Duration::from_secs(20))
            .await?;
        ensure!(ack.is_some(), "a value is not acknowledged");
    }
    Ok(())
}

/// Runs until it is dropped.
async fn update(world: &World, meters: &mut Canary) -> anyhow::Result<()> {
    loop {
        let topic = format!("{PREFIX}/{}", world.below(METERS));
        meters
            .send_retained(&topic, "next", QoS::AtLeastOnce)
            .await?;
        sleep(UPDATE_EVERY).await;
        while meters.receive(Instant::now()).await?.is_some() {}
    }
}
