//! A backend asks for receipts of its commands to meters that are mostly offline. The meters ignore,
//! reject or acknowledge them, and their connections and nodes fail right afterwards.
//!
//! Each meter finally reads its queue up to the notice that it has caught up.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use anyhow::{bail, ensure};
use futures::future::try_join_all;
use magpie_codec::{Ack, ConnectProperties, Packet, ProtocolVersion, QoS, ReasonCode};
use serde_json::{Value, json};
use tokio::time::{Instant, sleep};

use super::api::{RETRY_AFTER, Request, in_path};
use super::operator;
use super::slowness::canary::{CAUGHT_UP, Canary, SUPERUSER};
use crate::record::Violation;
use crate::story::count;
use crate::world::World;

const RULE: &str = "history-rules/$events%2Freceipts%2F%2B";
const ROUNDS: usize = 5;
const COMMANDS_PER_ROUND: usize = 6;
/// Much longer than `cluster.down_after`.
const ARRIVED_WITHIN: Duration = Duration::from_secs(30);
const QUIET: Duration = Duration::from_secs(2);

struct Meter {
    name: &'static str,
    version: ProtocolVersion,
    qos: QoS,
    is_shared: bool,
    /// By their numbers, which are their payloads.
    commands: Vec<Command>,
}

struct Command {
    id: String,
    wants_receipt: bool,
    /// The meter answers with an error code.
    is_rejected: bool,
    is_answered: bool,
}

pub(super) async fn observe(world: &World, downtime: Duration) -> Result<(), Violation> {
    let guarantee = "exactly the acknowledged commands have receipts";
    let result = send_commands(world, downtime).await;
    result.map_err(|error| Violation::new(guarantee, format_args!("{error:#}")))
}

async fn send_commands(world: &World, downtime: Duration) -> anyhow::Result<()> {
    use ProtocolVersion::{V3_1_1, V5};
    operator::await_redundancy(world).await;
    let rule = Request::new("PUT", RULE).with(json!({"for_s": 86_400, "bytes_max": 1 << 28}));
    rule.insist(world).await;
    let mut meters = [
        Meter::new("once", V5, QoS::AtLeastOnce, false),
        Meter::new("exact", V5, QoS::ExactlyOnce, false),
        Meter::new("old", V3_1_1, QoS::ExactlyOnce, false),
        Meter::new("worker", V5, QoS::AtLeastOnce, true),
    ];
    try_join_all(meters.iter().map(|it| it.enrol(world))).await?;
    for round in 0..ROUNDS {
        for meter in &mut meters {
            meter.order(world).await;
        }
        let node = world.any_node();
        let visits = meters.iter_mut().map(|it| it.visit(world, node));
        let open = try_join_all(visits).await?;
        if round % 2 == 1 {
            sleep(Duration::from_millis(world.below(20) as u64)).await;
            world.machines[node].kill();
            world.machines[node].keep_down(downtime).await;
            operator::await_redundancy(world).await;
        }
        drop(open);
        try_join_all(meters.iter().map(|it| it.missing_receipts(world))).await?;
    }
    try_join_all(meters.iter_mut().map(|it| it.finish(world))).await?;
    let sessions = meters.map(|it| format!("sessions/{}", it.name));
    for path in sessions.into_iter().chain([RULE.to_owned()]) {
        let request = Request::new("DELETE", path).accepting(&[404]);
        request.insist(world).await;
    }
    count("receipts are checked");
    Ok(())
}

impl Meter {
    const fn new(name: &'static str, version: ProtocolVersion, qos: QoS, is_shared: bool) -> Self {
        Self {
            name,
            version,
            qos,
            is_shared,
            commands: Vec::new(),
        }
    }

    /// No wildcard of a device matches a topic that begins with `$`.
    fn topic(&self) -> String {
        format!("$orders/{}", self.name)
    }

    async fn connect(&self, node: usize) -> anyhow::Result<Canary> {
        let claims = json!({"sub": SUPERUSER, "root": true});
        Canary::open(node, self.name, claims, |connect| {
            connect.client_id = self.name.try_into().expect("valid text");
            (connect.version, connect.clean_start) = (self.version, false);
            connect.properties = self.version.has_properties().then(|| {
                Box::new(ConnectProperties {
                    session_expiry_interval_s: 86_400,
                    ..ConnectProperties::default()
                })
            });
        })
        .await
    }

    async fn enrol(&self, world: &World) -> anyhow::Result<()> {
        let prefix = if self.is_shared { "$share/jobs/" } else { "" };
        let mut canary = self.connect(world.any_node()).await?;
        let filter = format!("{prefix}{}", self.topic());
        canary.subscribe_at(&filter, self.qos).await?;
        canary.disconnect().await;
        Ok(())
    }

    async fn order(&mut self, world: &World) {
        for _ in 0..COMMANDS_PER_ROUND {
            let (number, wants_receipt) = (self.commands.len(), world.below(4) > 0);
            let message = json!({
                "topic": self.topic(), "payload": number.to_string(), "qos": u8::from(self.qos),
                "key": format!("{}-{number}", self.name), "receipt": wants_receipt,
            });
            let request = Request::new("POST", "publish").with(message);
            let id = request.insist(world).await["id"].take();
            self.commands.push(Command {
                id: id.as_str().expect("an id").to_owned(),
                wants_receipt,
                is_rejected: self.version.has_properties() && world.below(6) == 0,
                is_answered: false,
            });
        }
    }

    /// Answers a few packets. It then disconnects, vanishes, or returns its open connection.
    async fn visit(&mut self, world: &World, node: usize) -> anyhow::Result<Option<Canary>> {
        let mut canary = self.connect(node).await?;
        for _ in 0..world.below(2 * COMMANDS_PER_ROUND) {
            let Some(packet) = canary.receive_only(Instant::now() + QUIET).await? else {
                break;
            };
            self.answer(&mut canary, &packet).await?;
        }
        match world.below(3) {
            0 => canary.disconnect().await,
            1 => drop(canary),
            _ => return Ok(Some(canary)),
        }
        Ok(None)
    }

    async fn answer(&mut self, canary: &mut Canary, packet: &Packet) -> anyhow::Result<()> {
        let answer = match packet {
            Packet::Publish(message) => {
                let number: usize = str::from_utf8(&message.payload)?.parse()?;
                let command = &mut self.commands[number];
                command.is_answered = true;
                let reason = match command.is_rejected {
                    true => ReasonCode::UnspecifiedError,
                    false => ReasonCode::Success,
                };
                let ack = Ack::new(message.packet_id.expect("QoS 1 or 2"), reason);
                match message.qos {
                    QoS::ExactlyOnce => Packet::PubRec(ack),
                    _ => Packet::PubAck(ack),
                }
            }
            Packet::PubRel(it) => Packet::PubComp(Ack::new(it.packet_id, ReasonCode::Success)),
            Packet::SubAck(_) => return Ok(()),
            other => bail!("{} received {other:?}", self.name),
        };
        canary.send(answer).await
    }

    /// Takes the rest of its queue, and waits for all receipts.
    async fn finish(&mut self, world: &World) -> anyhow::Result<()> {
        let mut canary = self.connect(world.any_node()).await?;
        canary.send_subscribe(CAUGHT_UP, QoS::AtMostOnce).await?;
        let (deadline, mut has_caught_up) = (Instant::now() + ARRIVED_WITHIN, false);
        loop {
            let unseen = self.commands.iter().position(|it| !it.is_answered);
            match canary.receive_only(Instant::now() + QUIET).await? {
                Some(Packet::Publish(it))
                    if it.topic.as_ref().is_some_and(|it| it.as_str() == CAUGHT_UP) =>
                {
                    let is_queue = serde_json::from_slice::<Value>(&it.payload)?["kind"] == "queue";
                    has_caught_up |= is_queue;
                    ensure!(
                        !is_queue || self.is_shared || unseen.is_none(),
                        "{} has caught up without command {unseen:?}",
                        self.name
                    );
                }
                Some(packet) => self.answer(&mut canary, &packet).await?,
                None => {
                    let missing = self.missing_receipts(world).await?;
                    if has_caught_up && unseen.is_none() && missing.is_empty() {
                        break;
                    }
                    ensure!(
                        Instant::now() < deadline,
                        "{} lacks the receipts {missing:?}, command {unseen:?} or its notice",
                        self.name
                    );
                    sleep(RETRY_AFTER).await;
                }
            }
        }
        canary.disconnect().await;
        Ok(())
    }

    /// The numbers of the acknowledged commands that have no receipt yet. Any other receipt is an error.
    async fn missing_receipts(&self, world: &World) -> anyhow::Result<BTreeSet<usize>> {
        let numbered = self.commands.iter().zip(0..);
        let owed = numbered.filter(|(it, _)| it.wants_receipt && it.is_answered && !it.is_rejected);
        let owed = BTreeMap::from_iter(owed.map(|(it, number)| (it.id.as_str(), number)));
        let mut missing = BTreeSet::from_iter(owed.values().copied());
        for event in self.events(world).await {
            let receipt: Value = serde_json::from_str(event["payload"].as_str().expect("text"))?;
            let Some(number) = receipt["id"].as_str().and_then(|it| owed.get(it)) else {
                bail!("{} has not acknowledged {receipt}", self.name);
            };
            let facts = json!([receipt["topic"], receipt["client"], receipt["user"]]);
            ensure!(
                facts == json!([self.topic(), self.name, SUPERUSER]),
                "{receipt}"
            );
            missing.remove(number);
        }
        Ok(missing)
    }

    /// All pages of its receipts in history.
    async fn events(&self, world: &World) -> Vec<Value> {
        let topic = in_path(&format!("$events/receipts/{}", self.name));
        let (mut all, mut query) = (Vec::new(), String::new());
        loop {
            let request = Request::new("GET", format!("messages/{topic}{query}"));
            let page = request.insist(world).await;
            all.extend_from_slice(page["messages"].as_array().expect("a page"));
            match page["next"].as_str() {
                Some(next) => query = format!("?before={next}"),
                None => return all,
            }
        }
    }
}
