//! Devices keep retained QoS 0 messages in a partition that is lost. After the outage, each topic has its last value.

use std::time::Duration;

use anyhow::ensure;
use magpie_codec::{QoS, Will};
use serde_json::json;
use tokio::time::sleep;

use super::layout::Nodes;
use super::outage::name_in;
use crate::story::count;
use crate::workload::api::RETRY_AFTER;
use crate::workload::slowness::canary::{self, Canary};
use crate::world::World;

/// The waiting wills come first, and the nodes then submit what they have kept.
const STORED_WITHIN: Duration = Duration::from_secs(5);

pub(super) struct Presence {
    /// Its node dies, and it connects to another.
    returning: Device,
    /// It connects during the outage, and loses its connection.
    dying: Device,
    /// It has no will, and publishes through each node in turn.
    roaming: Device,
    /// The connection of `returning`.
    connection: Canary,
}

struct Device {
    name: String,
    topic: String,
    has_will: bool,
}

impl Presence {
    pub(super) async fn prepare(
        world: &World,
        victim: usize,
        lost: usize,
        healthy: usize,
    ) -> anyhow::Result<Self> {
        let device = |name: &str, has_will| Device {
            name: name_in(world, healthy, name),
            topic: name_in(world, lost, &format!("$outage/{name}")),
            has_will,
        };
        let returning = device("returning", true);
        Ok(Self {
            connection: returning.announce(victim, "first").await?,
            returning,
            dying: device("dying", true),
            roaming: device("roaming", false),
        })
    }

    pub(super) async fn observe(&mut self, survivors: &Nodes) -> anyhow::Result<()> {
        let first = *survivors.first().expect("a survivor");
        self.connection = self.returning.announce(first, "online").await?;
        drop(self.dying.announce(first, "online").await?);
        for node in survivors.iter().skip(1) {
            self.roaming
                .announce(*node, "earlier")
                .await?
                .disconnect()
                .await;
        }
        self.roaming
            .announce(first, "last")
            .await?
            .disconnect()
            .await;
        Ok(())
    }

    pub(super) async fn end(mut self, world: &World) -> anyhow::Result<()> {
        sleep(STORED_WITHIN).await;
        for (device, expected) in [
            (&self.returning, "online"),
            (&self.dying, "offline"),
            (&self.roaming, "last"),
        ] {
            let values = canary::retained_values(world.any_node(), &device.topic).await?;
            ensure!(
                values.values().eq([expected]),
                "{} has {values:?}, and not {expected}",
                device.name
            );
            self.connection
                .try_publish(&device.topic, "", |it| it.retain = true)
                .await?;
        }
        self.connection.disconnect().await;
        count("outage: retained QoS 0 messages have waited");
        Ok(())
    }
}

impl Device {
    /// Connects, and sets its topic.
    async fn announce(&self, node: usize, value: &str) -> anyhow::Result<Canary> {
        let will = Will {
            topic: self.topic.as_str().try_into().expect("a topic"),
            payload: "offline".into(),
            qos: QoS::AtLeastOnce,
            retain: true,
            delay_interval_s: 0,
            properties: None,
        };
        let claims = json!({"sub": self.name, "root": true});
        let mut client = Canary::open(node, &self.name, claims, |connect| {
            connect.client_id = self.name.as_str().try_into().expect("valid text");
            connect.will = self.has_will.then(|| Box::new(will));
        })
        .await?;
        client
            .send_retained(&self.topic, value, QoS::AtMostOnce)
            .await?;
        // Its node has then read the message.
        sleep(RETRY_AFTER).await;
        Ok(client)
    }
}
