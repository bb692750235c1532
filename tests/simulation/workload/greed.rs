//! A greedy user fills the limits that all users share. A modest user, on another node, must lose
//! nothing and be refused nothing. The plan needs the [small limits](crate::plan::SMALL_LIMITS).

use std::time::Duration;

use anyhow::{bail, ensure};
use futures::future::join_all;
use magpie_codec::{MessageProperties, Packet, PacketId, Publish, QoS, ReasonCode, Text};
use serde_json::json;
use tokio::time::{Instant, sleep};

use super::api::{Request, in_path};
use super::operator;
use super::slowness::canary::{Canary, topic};
use super::slowness::violates;
use crate::record::Violation;
use crate::story::count;
use crate::world::World;

const GREEDY: &str = "greedy";
const MODEST: &str = "modest";
/// The greedy user makes this many requests at once, for more rounds than any limit allows.
const BURST: u16 = 20;
const ROUNDS_MAX: u16 = 12;
const MODEST_REQUESTS: u16 = 3;
/// Sessions and scheduled messages end by themselves after this time.
const LIFETIME_S: u32 = 30;
const ANSWER_WITHIN: Duration = Duration::from_secs(10);
/// The time in which a partition drops the history beyond its budget.
const DROPPED_WITHIN: Duration = Duration::from_secs(5);

#[derive(Debug, Clone, Copy, PartialEq)]
enum Limit {
    Sessions,
    Scheduled,
    Retained,
    Keys,
    History,
}

struct User {
    name: &'static str,
    node: usize,
    client: Canary,
    requests: u16,
}

pub(super) async fn observe(world: &World) -> Result<(), Violation> {
    operator::await_redundancy(world).await;
    fill_limits(world)
        .await
        .map_err(violates("one user cannot harm another"))
}

async fn fill_limits(world: &World) -> anyhow::Result<()> {
    let mut greedy = User::connect(GREEDY, 0).await?;
    let mut modest = User::connect(MODEST, 1).await?;
    for limit in [
        Limit::Sessions,
        Limit::Scheduled,
        Limit::Retained,
        Limit::Keys,
    ] {
        ensure!(greedy.fill(limit).await?, "{limit:?} has no limit");
        modest.expect_service(limit).await?;
        let accepted = greedy.request(limit, 1).await?;
        // The plan's devices may have freed some capacity meanwhile.
        ensure!(
            accepted == 0 || !world.plan.devices.is_empty(),
            "{GREEDY} uses the reserve of {limit:?}"
        );
        count(format_args!("greed: {limit:?}"));
    }
    if world.plan.has_history {
        fill_history(world, &mut greedy, &mut modest).await?;
        count("greed: History");
    }
    greedy.client.disconnect().await;
    modest.client.disconnect().await;
    Ok(())
}

async fn fill_history(world: &World, greedy: &mut User, modest: &mut User) -> anyhow::Result<()> {
    let rule = format!("history-rules/{}", in_path(&topic("history/#")));
    let limits = json!({"for_s": 3600, "bytes_max": 64 << 10, "user_bytes_per_day": 8 << 10});
    Request::new("PUT", &rule).with(limits).insist(world).await;
    modest.expect_service(Limit::History).await?;
    let is_refused = greedy.fill(Limit::History).await?;
    modest.expect_service(Limit::History).await?;
    sleep(DROPPED_WITHIN).await;
    let kept = count_history(world, &modest.chat()).await;
    let sent = usize::from(2 * MODEST_REQUESTS);
    ensure!(
        kept == sent,
        "history has {kept} of {MODEST}'s {sent} messages"
    );
    ensure!(is_refused, "{GREEDY} exceeds the history quota");
    exempt_from_quota(greedy).await?;
    Request::new("DELETE", rule)
        .accepting(&[404])
        .insist(world)
        .await;
    Ok(())
}

/// A user whose quota is used up is served with a token that exempts it, and only with that.
async fn exempt_from_quota(greedy: &mut User) -> anyhow::Result<()> {
    for (limits, is_exempt) in [
        (json!("exempt"), false),
        (json!({"history_exempt": true}), true),
    ] {
        let claims = json!({"sub": GREEDY, "root": true, "limits": limits});
        let mut bot = Canary::open(greedy.node, "bot", claims, |_| {}).await?;
        let ack = bot
            .try_publish(&greedy.chat(), &"b".repeat(1000), |_| {})
            .await?;
        ensure!(
            ack.reason.is_error() != is_exempt,
            "with {limits}, it gets {ack:?}"
        );
        bot.disconnect().await;
    }
    let accepted = greedy.request(Limit::History, 1).await?;
    ensure!(accepted == 0, "the exemption outlasts its connection");
    Ok(())
}

async fn count_history(world: &World, topic: &str) -> usize {
    let mut messages = 0;
    let mut query = String::new();
    loop {
        let path = format!("messages/{}{query}", in_path(topic));
        let page = Request::new("GET", path).insist(world).await;
        messages += page["messages"].as_array().expect("a list").len();
        match page["next"].as_str() {
            Some(next) => query = format!("?before={next}"),
            None => return messages,
        }
    }
}

impl User {
    async fn connect(name: &'static str, node: usize) -> anyhow::Result<Self> {
        let client = connect(name, node, 0, 0).await?;
        Ok(Self {
            name,
            node,
            client,
            requests: 0,
        })
    }

    /// Returns whether the user was refused in the end.
    async fn fill(&mut self, limit: Limit) -> anyhow::Result<bool> {
        for _ in 0..ROUNDS_MAX {
            if self.request(limit, BURST).await? < BURST {
                return Ok(true);
            }
        }
        Ok(false)
    }

    async fn expect_service(&mut self, limit: Limit) -> anyhow::Result<()> {
        let accepted = self.request(limit, MODEST_REQUESTS).await?;
        ensure!(
            accepted == MODEST_REQUESTS,
            "{} is refused at {limit:?}",
            self.name
        );
        Ok(())
    }

    /// Makes several requests at once, and returns how many were accepted.
    async fn request(&mut self, limit: Limit, requests: u16) -> anyhow::Result<u16> {
        let numbers = self.requests + 1..=self.requests + requests;
        self.requests += requests;
        let mut accepted = 0;
        if limit == Limit::Sessions {
            for is_accepted in join_all(numbers.map(|it| self.leave_session(it))).await {
                accepted += u16::from(is_accepted?);
            }
            return Ok(accepted);
        }
        for number in numbers {
            self.client.send(self.message(limit, number)?).await?;
        }
        for _ in 0..requests {
            match self.client.receive(Instant::now() + ANSWER_WITHIN).await? {
                Some(Packet::PubAck(ack)) if !ack.reason.is_error() => accepted += 1,
                Some(Packet::PubAck(ack)) if ack.reason == ReasonCode::QuotaExceeded => {
                    let mut properties = ack.properties.iter().flat_map(|it| &it.user_properties);
                    let is_final = properties.any(|(name, _)| name == "magpie-final");
                    ensure!(
                        is_final == (limit == Limit::History),
                        "{ack:?} at {limit:?}"
                    );
                }
                other => bail!("{} received {other:?}", self.name),
            }
        }
        Ok(accepted)
    }

    /// Returns whether a new persistent session was accepted.
    async fn leave_session(&self, number: u16) -> anyhow::Result<bool> {
        match connect(self.name, self.node, number, LIFETIME_S).await {
            Ok(client) => {
                client.disconnect().await;
                Ok(true)
            }
            Err(error) if error.to_string().contains("QuotaExceeded") => Ok(false),
            Err(error) => Err(error),
        }
    }

    fn message(&self, limit: Limit, number: u16) -> anyhow::Result<Packet> {
        let own = topic(&format!("{}/{number}", self.name));
        let (to, bytes) = match limit {
            Limit::History => (self.chat(), 1000),
            Limit::Scheduled => (format!("$delayed/{LIFETIME_S}/{own}"), 1),
            _ => (own, 1),
        };
        let keyed = MessageProperties {
            user_properties: vec![(Text::from_static("magpie-key"), Text::from_static("key"))],
            ..MessageProperties::default()
        };
        Ok(Packet::Publish(Publish {
            dup: false,
            qos: QoS::AtLeastOnce,
            retain: limit == Limit::Retained,
            packet_id: PacketId::new(number),
            topic: Some(to.try_into()?),
            topic_alias: None,
            subscription_ids: Default::default(),
            properties: (limit == Limit::Keys).then(|| Box::new(keyed)),
            payload: vec![b'g'; bytes].into(),
        }))
    }

    fn chat(&self) -> String {
        topic(&format!("history/{}", self.name))
    }
}

async fn connect(user: &str, node: usize, number: u16, expiry_s: u32) -> anyhow::Result<Canary> {
    // A superuser needs no ACL rule, and has the same limits.
    let claims = json!({"sub": user, "root": true});
    Canary::open(node, &format!("{user}{number}"), claims, |connect| {
        connect
            .properties
            .get_or_insert_default()
            .session_expiry_interval_s = expiry_s;
    })
    .await
}
