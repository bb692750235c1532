//! Two messages become due in a healthy partition during an outage. The first waits, because the
//! lost partition has the membership that permits it. The second must not wait behind it.

use anyhow::Context as _;

use super::outage::{connect, expect, name_in};
use crate::story::count;
use crate::workload::api::Request;
use crate::workload::slowness::canary::{self, Canary, SUPERUSER};
use crate::world::World;

/// The partition is lost before the first message is due.
const DELAY_S: u32 = 6;

pub(super) struct Scheduled {
    topic: String,
    member: String,
    /// The client id of a persistent session that subscribes to the topic.
    reader: String,
}

impl Scheduled {
    /// Returns `None` if the plan has no scheduled messages, or needs no memberships.
    pub(super) async fn prepare(
        world: &World,
        node: usize,
        lost: usize,
        healthy: usize,
    ) -> anyhow::Result<Option<Self>> {
        if !world.plan.has_access || !world.plan.settings.contains_key("cluster.delayed") {
            return Ok(None);
        }
        let this = Self {
            topic: name_in(world, healthy, &canary::topic("due")),
            member: name_in(world, lost, "planner"),
            reader: name_in(world, healthy, "awaiter"),
        };
        let joining = canary::join_without_history(&this.member, &this.topic);
        joining.ask(node).await.context("the join has failed")?;
        let mut reader = connect(node, &this.reader, true).await?;
        reader.subscribe(&this.topic).await?;
        let mut member = Canary::connect(node, "planner", &this.member).await?;
        let mut backend = Canary::connect(node, "announcer", SUPERUSER).await?;
        let later = format!("$delayed/{DELAY_S}/{}", this.topic);
        let first = member.try_publish(&later, "blocked", |_| {}).await?;
        let second = backend.try_publish(&later, "free", |_| {}).await?;
        tokio::join!(
            member.disconnect(),
            backend.disconnect(),
            reader.disconnect()
        );
        // Another step may have switched the schedule off.
        if first.reason.is_error() || second.reason.is_error() {
            this.clean_up(world).await;
            return Ok(None);
        }
        Ok(Some(this))
    }

    pub(super) async fn observe(&self, node: usize) -> anyhow::Result<()> {
        self.receive(node, "free").await?;
        count("outage: a scheduled message passes a blocked one");
        Ok(())
    }

    /// The partition has its majority again.
    pub(super) async fn end(&self, world: &World) -> anyhow::Result<()> {
        self.receive(world.any_node(), "blocked").await?;
        self.clean_up(world).await;
        Ok(())
    }

    async fn clean_up(&self, world: &World) {
        canary::leave(&self.member, &self.topic).insist(world).await;
        let deletion = Request::new("DELETE", format!("sessions/{}", self.reader));
        deletion.accepting(&[404]).insist(world).await;
    }

    async fn receive(&self, node: usize, payload: &str) -> anyhow::Result<()> {
        let mut reader = connect(node, &self.reader, true).await?;
        expect(&mut reader, &self.topic, &[payload]).await?;
        reader.disconnect().await;
        Ok(())
    }
}
