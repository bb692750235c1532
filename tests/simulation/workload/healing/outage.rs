//! A partition loses its majority, while the control group keeps its own. Only the requests that
//! need that partition fail, and everything resumes in order when it returns.
//!
//! No wildcard of a device matches these topics, because they begin with `$`.

use std::time::Duration;

use anyhow::{Context as _, bail, ensure};
use futures::future::try_join_all;
use magpie_codec::{ConnectProperties, Packet, QoS, Text};
use magpie_state::partition_of;
use serde_json::json;
use tokio::time::{Instant, sleep};

use super::layout::{Layout, Nodes};
use super::presence::Presence;
use super::scheduled::Scheduled;
use crate::plan::{HOLD, HOLD_BYTES};
use crate::record::Violation;
use crate::story::count;
use crate::workload::api::Request;
use crate::workload::slowness::canary::Canary;
use crate::workload::slowness::sick_node::promptly;
use crate::workload::slowness::violates;
use crate::world::World;

/// With ids from any partition, at least one of so many would almost surely be refused.
const NAMELESS_CLIENTS: usize = 4;
const SERVES: &str = "a request that needs no lost partition succeeds";
const REFUSES: &str = "a request that needs a lost partition fails at once, and names it";
const KEEPS: &str = "an outage costs no available session a message";
const RESUMES: &str = "everything resumes in order after an outage";
const ARRIVES_WITHIN: Duration = Duration::from_secs(10);
/// The time in which a partition applies its limit on held messages.
const LIMITED_WITHIN: Duration = Duration::from_secs(6);

/// The first name with this prefix that belongs to a partition.
pub(super) fn name_in(world: &World, partition: usize, prefix: &str) -> String {
    let count = world.partitions.get() as u16;
    let mut names = (0..).map(|number| format!("{prefix}{number}"));
    let is_in = |name: &String| usize::from(partition_of(name, count).0) == partition;
    names.find(is_in).expect("endless names")
}

pub(super) struct Outage {
    names: Names,
    /// It stays on a node that survives, and has a message under way when the partition is lost.
    writer: Canary,
    /// It is on a node that dies, and reads nothing there.
    _mover: Canary,
    /// It is offline at first, and connects during the outage.
    keeper: Option<Canary>,
    scheduled: Option<Scheduled>,
    presence: Presence,
}

/// The topics, and the client ids of persistent sessions.
struct Names {
    lost: usize,
    healthy: usize,
    lost_topic: String,
    topic: String,
    flood_topic: String,
    /// It subscribes to `topic` and `lost_topic`.
    keeper: String,
    mover: String,
    writer: String,
    /// Only this session is in the lost partition. It subscribes to `topic` and `flood_topic`.
    stranded: String,
}

impl Outage {
    /// Returns `None` unless the death of the `victims` costs some partitions their majority, and not all.
    pub(super) async fn prepare(
        world: &World,
        layout: &Layout,
        victims: &Nodes,
        survivors: &Nodes,
    ) -> Result<Option<Self>, Violation> {
        let find = |is_lost| {
            let mut partitions = layout.partitions.iter();
            partitions.position(|it| (it.margin(survivors) < 0) == is_lost)
        };
        let (Some(lost), Some(healthy)) = (find(true), find(false)) else {
            return Ok(None);
        };
        let (Some(victim), Some(survivor)) = (victims.first(), survivors.first()) else {
            return Ok(None);
        };
        // Sessions can only be created while all partitions are available.
        if !layout.groups().all(|it| it.is_led) {
            return Ok(None);
        }
        let names = Names {
            lost,
            healthy,
            lost_topic: name_in(world, lost, "$outage/lost"),
            topic: name_in(world, healthy, "$outage/healthy"),
            flood_topic: name_in(world, healthy, "$outage/flood"),
            keeper: name_in(world, healthy, "keeper"),
            mover: name_in(world, healthy, "mover"),
            writer: name_in(world, healthy, "writer"),
            stranded: name_in(world, lost, "stranded"),
        };
        let outage = Self::subscribe(world, names, *victim, *survivor).await;
        outage
            .map(Some)
            .map_err(violates("a healthy cluster serves its clients"))
    }

    async fn subscribe(
        world: &World,
        names: Names,
        victim: usize,
        survivor: usize,
    ) -> anyhow::Result<Self> {
        let subscriber = async |node, name: &str, topics: &[&String]| {
            let mut client = connect(node, name, true).await?;
            for topic in topics {
                client.subscribe(topic).await?;
            }
            anyhow::Ok(client)
        };
        let kept = [&names.topic, &names.lost_topic];
        let flooded = [&names.topic, &names.flood_topic];
        let (keeper, stranded, mover, mut writer) = tokio::try_join!(
            subscriber(survivor, &names.keeper, &kept),
            subscriber(survivor, &names.stranded, &flooded),
            subscriber(victim, &names.mover, &kept[..1]),
            connect(survivor, &names.writer, true),
        )?;
        tokio::join!(keeper.disconnect(), stranded.disconnect());
        for topic in kept {
            writer.publish(topic, "before").await?;
        }
        let scheduled = Scheduled::prepare(world, survivor, names.lost, names.healthy).await?;
        let presence = Presence::prepare(world, victim, names.lost, names.healthy).await?;
        Ok(Self {
            names,
            presence,
            scheduled,
            writer,
            _mover: mover,
            keeper: None,
        })
    }

    /// Publishes right after the deaths, when no node knows of them.
    pub(super) async fn begin(&mut self) -> Result<(), Violation> {
        let topic = &self.names.lost_topic;
        let sent = self
            .writer
            .send_message(topic, "doubtful", QoS::AtLeastOnce);
        sent.await.map_err(violates(SERVES))
    }

    pub(super) async fn observe(
        &mut self,
        world: &World,
        survivors: &Nodes,
    ) -> Result<(), Violation> {
        let names = &self.names;
        try_join_all(survivors.iter().map(|it| names.use_node(world, *it))).await?;
        self.presence
            .observe(survivors)
            .await
            .map_err(violates(SERVES))?;
        let node = *survivors.last().expect("a survivor");
        let serving = async {
            let writing = connect(node, &names.writer, true);
            let mut writer = promptly(world, "the writer's CONNECT", writing).await?;
            promptly(world, "PUBLISH", writer.publish(&names.topic, "during")).await?;
            let moving = connect(node, &names.mover, true);
            let mut mover = promptly(world, "the CONNECT of a dead node's client", moving).await?;
            expect(&mut mover, &names.topic, &["before", "during"]).await?;
            mover.disconnect().await;
            if let Some(scheduled) = &self.scheduled {
                scheduled.observe(node).await?;
            }
            if world.plan.settings.contains_key(HOLD) {
                flood(&mut writer, &names.flood_topic).await?;
            }
            let keeper = promptly(world, "CONNECT", connect(node, &names.keeper, true)).await?;
            anyhow::Ok((writer, keeper))
        };
        let (writer, mut keeper) = serving.await.map_err(violates(SERVES))?;
        if keeper.has_loss {
            return Err(Violation::new(KEEPS, "its CONNACK reports a loss"));
        }
        let kept = expect(&mut keeper, &names.topic, &["before", "during"]).await;
        kept.map_err(violates(KEEPS))?;
        (self.writer, self.keeper) = (writer, Some(keeper));
        count("outage: only its requests fail");
        Ok(())
    }

    /// The partition has its majority again. The writer and the keeper have stayed connected.
    pub(super) async fn end(mut self, world: &World) -> Result<(), Violation> {
        self.resume(world).await.map_err(violates(RESUMES))?;
        let Self {
            names,
            writer,
            keeper,
            presence,
            ..
        } = self;
        presence.end(world).await.map_err(violates(RESUMES))?;
        drop((writer, keeper));
        for name in [names.keeper, names.mover, names.writer, names.stranded] {
            let deletion = Request::new("DELETE", format!("sessions/{name}"));
            deletion.accepting(&[404]).insist(world).await;
        }
        count("outage: everything resumes");
        Ok(())
    }

    async fn resume(&mut self, world: &World) -> anyhow::Result<()> {
        let names = &self.names;
        self.writer.publish(&names.lost_topic, "after").await?;
        let keeper = self.keeper.as_mut().expect("the outage was observed");
        let got = receive_until(keeper, &names.lost_topic, "after").await?;
        ensure!(
            got == ["before", "after"] || got == ["before", "doubtful", "after"],
            "the keeper received {got:?}"
        );
        let mut stranded = connect(world.any_node(), &names.stranded, true).await?;
        self.writer.publish(&names.topic, "after").await?;
        let got = receive_until(&mut stranded, &names.topic, "after").await?;
        if stranded.has_loss && world.plan.settings.contains_key(HOLD) {
            count("outage: an unavailable session learns of its loss");
        } else {
            ensure!(
                got == ["before", "during", "after"] && !stranded.has_loss,
                "the stranded session received {got:?}, and its CONNACK reports a loss: {}",
                stranded.has_loss
            );
        }
        stranded.disconnect().await;
        if let Some(scheduled) = &self.scheduled {
            scheduled.end(world).await?;
        }
        Ok(())
    }
}

impl Names {
    /// Makes requests of both kinds on one node.
    async fn use_node(&self, world: &World, node: usize) -> Result<(), Violation> {
        let name = name_in(world, self.healthy, &format!("guest{node}x"));
        let topic = name_in(world, self.healthy, &format!("$outage/{name}x"));
        let publish = |topic: &str, payload| {
            let message = json!({"topic": topic, "payload": payload, "qos": 1});
            Request::new("POST", "publish").with(message)
        };
        let serving = async {
            let mut guest = promptly(world, "CONNECT", connect(node, &name, false)).await?;
            promptly(world, "SUBSCRIBE", guest.subscribe(&topic)).await?;
            let request = publish(&topic, "hello");
            let publishing = async { request.ask(node).await.context("refused") };
            promptly(world, "POST /publish", publishing).await?;
            promptly(world, "a delivery", guest.expect_message("hello")).await?;
            for _ in 0..NAMELESS_CLIENTS {
                let claims = json!({"sub": name, "root": true});
                let opening = Canary::open(node, "nameless", claims, |it| {
                    it.client_id = Text::from_static("")
                });
                promptly(world, "a CONNECT without a client id", opening)
                    .await?
                    .disconnect()
                    .await;
            }
            anyhow::Ok(guest)
        };
        let mut guest = serving.await.map_err(violates(SERVES))?;
        let refusing = async {
            let publishing = guest.publish(&self.lost_topic, "refused");
            self.fails(world, "PUBLISH", "PubAck", publishing).await?;
            let subscribing = guest.subscribe(&self.lost_topic);
            self.fails(world, "SUBSCRIBE", "SubAck", subscribing)
                .await?;
            let name = name_in(world, self.lost, &format!("refused{node}x"));
            let connecting = connect(node, &name, true);
            self.fails(world, "CONNECT", "ServerUnavailable", connecting)
                .await?;
            let posting = async {
                let (status, body) = publish(&self.lost_topic, "refused").send(node).await?;
                ensure!(status < 300, "status {status}: {body:?}");
                Ok(())
            };
            self.fails(world, "POST /publish", "status 503", posting)
                .await
        };
        refusing.await.map_err(violates(REFUSES))?;
        let publishing = promptly(world, "PUBLISH", guest.publish(&topic, "still"));
        publishing.await.map_err(violates(SERVES))?;
        guest.disconnect().await;
        Ok(())
    }

    /// Requires a prompt failure whose description has `answer` and names the lost partition.
    async fn fails<T>(
        &self,
        world: &World,
        what: &str,
        answer: &str,
        request: impl Future<Output = anyhow::Result<T>>,
    ) -> anyhow::Result<()> {
        let failing = async { request.await.err().context("it has succeeded") };
        let failure = format!("{:#}", promptly(world, what, failing).await?);
        let reason = format!("partition {} is unavailable", self.lost);
        ensure!(
            failure.contains(answer) && failure.contains(&reason),
            "{what} needs partition {}, but {failure}",
            self.lost
        );
        Ok(())
    }
}

/// The user has the name of the client, and so its memberships are in the same partition.
pub(crate) async fn connect(
    node: usize,
    name: &str,
    is_persistent: bool,
) -> anyhow::Result<Canary> {
    Canary::open(node, name, json!({"sub": name, "root": true}), |connect| {
        connect.client_id = name.try_into().expect("valid text");
        connect.clean_start = !is_persistent;
        connect.properties = Some(Box::new(ConnectProperties {
            session_expiry_interval_s: if is_persistent { 3600 } else { 0 },
            ..ConnectProperties::default()
        }));
    })
    .await
}

/// Publishes more than the healthy partition may hold. Only the stranded session needs it.
async fn flood(writer: &mut Canary, topic: &str) -> anyhow::Result<()> {
    let payload = "x".repeat(HOLD_BYTES / 16);
    for _ in 0..24 {
        writer.publish(topic, &payload).await?;
    }
    sleep(LIMITED_WITHIN).await;
    count("outage: a flood");
    Ok(())
}

pub(super) async fn expect(
    client: &mut Canary,
    topic: &str,
    payloads: &[&str],
) -> anyhow::Result<()> {
    let last = payloads.last().expect("a payload");
    let got = receive_until(client, topic, last).await?;
    ensure!(got == payloads, "{} received {got:?}", client.name);
    Ok(())
}

/// The payloads that arrive on a topic, up to `last`.
async fn receive_until(
    client: &mut Canary,
    topic: &str,
    last: &str,
) -> anyhow::Result<Vec<String>> {
    let mut got = Vec::<String>::new();
    while got.last().is_none_or(|it| it != last) {
        match client.receive(Instant::now() + ARRIVES_WITHIN).await? {
            Some(Packet::Publish(it))
                if it.topic.as_ref().is_some_and(|it| it.as_str() == topic) =>
            {
                got.push(String::from_utf8_lossy(&it.payload).into());
            }
            Some(Packet::Publish(_)) => {}
            other => bail!("{} received {got:?}, and then {other:?}", client.name),
        }
    }
    Ok(got)
}
