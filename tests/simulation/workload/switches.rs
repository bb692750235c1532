//! Sets each of the plan's [`Switches`] in a healthy cluster, before its devices connect. Every
//! request must then have its promised result, or be refused with the remedy.

mod features;
mod hostile;

use std::time::Duration;

use anyhow::{Context as _, bail, ensure};
use magpie_codec::{Connect, Packet, Publish, QoS, Text};
use serde_json::{Value, json};
use tokio::time::Instant;

use super::api::{Request, in_path};
use super::changes::acl_rule;
use super::permissions::history::{await_every_node, id_of};
use super::slowness::canary::{Canary, join, leave, topic};
use super::slowness::violates;
use crate::plan::Switches;
use crate::record::Violation;
use crate::story::{count, tell};
use crate::world::World;

const ANN: &str = "ann";
const MALLORY: &str = "mallory";
const ANSWERED_WITHIN: Duration = Duration::from_secs(10);

struct Round<'a> {
    world: &'a World,
    switches: &'a Switches,
    /// Both users are members.
    chat: String,
    /// Only Ann is a member.
    private: String,
    /// No history rule covers it.
    uncovered: String,
}

pub(crate) async fn observe(world: &World) -> Result<(), Violation> {
    if world.plan.switches.is_empty() {
        return Ok(());
    }
    let closing = acl_rule("allow", "subscribe", "$chats/#", "everybody");
    let closed = Request::new("POST", "acl")
        .with(closing)
        .insist(world)
        .await;
    for (number, switches) in world.plan.switches.iter().enumerate() {
        tell("operator", format_args!("sets {switches:?}"));
        let round = Round {
            world,
            switches,
            chat: topic(&format!("switches/chat{number}")),
            private: topic(&format!("switches/private{number}")),
            uncovered: topic(&format!("uncovered{number}")),
        };
        world.within("a round of switches", round.play()).await??;
        count("switches: a round is checked");
    }
    let opening = Request::new("DELETE", format!("acl/{}?open=true", closed["id"]));
    opening.insist(world).await;
    await_every_node(world).await;
    Ok(())
}

impl Round<'_> {
    async fn play(&self) -> Result<(), Violation> {
        let (world, switches) = (self.world, self.switches);
        let settings = Request::new("POST", "settings").with(json!({"set": switches.settings}));
        settings.insist(world).await;
        let path = format!("history-rules/{}", in_path(&topic("switches/+")));
        if let Some(mut rule) = switches.rule.clone() {
            rule["for_s"] = 3600.into();
            Request::new("PUT", &path).with(rule).insist(world).await;
        }
        await_every_node(world).await;

        let memberships = [
            (ANN, &self.chat),
            (ANN, &self.private),
            (ANN, &self.uncovered),
            (MALLORY, &self.chat),
        ];
        for (user, chat) in memberships {
            let joining = features::join_or_be_refused(self, user, chat).await;
            joining.map_err(violates("a chat keeps its messages, or is refused"))?;
        }
        let attacking = Box::pin(hostile::observe(self)).await;
        attacking.map_err(violates("a member cannot act as another user"))?;
        let using = Box::pin(features::observe(self)).await;
        using.map_err(violates("a feature works, or is refused with the remedy"))?;

        for (user, chat) in memberships {
            leave(user, chat).insist(world).await;
        }
        let clearing = Request::new("DELETE", format!("retained/{}", in_path(&self.chat)));
        let names = Vec::from_iter(switches.settings.keys());
        let confirmation = if switches.has_option("chats") {
            "?confirm=true"
        } else {
            ""
        };
        for request in [
            clearing.accepting(&[404]),
            Request::new("DELETE", path + confirmation).accepting(&[404]),
            Request::new("POST", "settings").with(json!({"unset": names, "confirm": true})),
        ] {
            request.insist(world).await;
        }
        Ok(())
    }

    fn join(&self, user: &str, chat: &str, history: Option<&str>) -> Request {
        let mut options = self.switches.membership.clone();
        options["publish"] = true.into();
        if let Some(history) = history {
            options["history"] = history.into();
        }
        join(user, chat).with(options)
    }

    /// Connects a device that asks for ids and senders.
    async fn connect(
        &self,
        name: &str,
        user: &str,
        adjust: impl FnOnce(&mut Connect),
    ) -> anyhow::Result<Canary> {
        let wishes = ["id", "sender"].map(|it| ("magpie-want", it));
        let wishes = wishes.map(|it| (Text::from_static(it.0), Text::from_static(it.1)));
        let node = self.world.any_node();
        Canary::open(node, name, json!({"sub": user}), |connect| {
            let properties = connect.properties.get_or_insert_default();
            properties.user_properties.extend(wishes);
            adjust(connect);
        })
        .await
    }

    /// The messages that a device receives before one that a backend publishes now.
    async fn received_by(&self, device: &mut Canary) -> anyhow::Result<Vec<Publish>> {
        let mark = format!("end for {}", device.name);
        let message = json!({"topic": self.chat, "payload": mark, "qos": 1});
        let publishing = Request::new("POST", "publish").with(message);
        publishing.insist(self.world).await;
        let mut received = Vec::new();
        loop {
            match device.receive(Instant::now() + ANSWERED_WITHIN).await? {
                Some(Packet::Publish(it)) if it.payload == mark => return Ok(received),
                Some(Packet::Publish(it)) => received.push(it),
                Some(_) => {}
                None => bail!("{} does not receive the messages of its chat", device.name),
            }
        }
    }

    /// The history of a topic as a backend reads it; empty without a rule.
    async fn history(&self, topic: &str) -> Vec<Value> {
        let (mut messages, mut query) = (Vec::new(), String::new());
        loop {
            let page = Request::new("GET", format!("messages/{}{query}", in_path(topic)));
            let page = page.accepting(&[404]).insist(self.world).await;
            messages.extend(page["messages"].as_array().into_iter().flatten().cloned());
            match page["next"].as_str() {
                Some(next) => query = format!("?before={next}"),
                None => return messages,
            }
        }
    }
}

/// Publishes a message that must be accepted, and returns its id.
async fn post(device: &mut Canary, chat: &str, text: &str) -> anyhow::Result<String> {
    id_of(&device.try_publish(chat, text, |_| {}).await?)
}

/// Sends a request, which must be answered.
async fn ask(device: &mut Canary, topic: &str, mut body: Value) -> anyhow::Result<Value> {
    body["request_id"] = 1.into();
    let request = body.to_string();
    device
        .send_message(topic, &request, QoS::AtMostOnce)
        .await?;
    loop {
        let packet = device.receive(Instant::now() + ANSWERED_WITHIN).await?;
        let packet = packet.with_context(|| format!("a request to {topic} is not answered"))?;
        if let Packet::Publish(message) = packet
            && let Ok(answer) = serde_json::from_slice::<Value>(&message.payload)
            && answer["request_id"] == 1
        {
            return Ok(answer);
        }
    }
}

/// Requires a success exactly if `is_on`, and otherwise an error that names the `remedy`.
fn expect(what: &str, is_on: bool, error: Option<&str>, remedy: &str) -> anyhow::Result<()> {
    match error {
        None => ensure!(is_on, "{what} is accepted, although it is off"),
        Some(error) => ensure!(!is_on && error.contains(remedy), "{what} gets \"{error}\""),
    }
    count(format_args!(
        "switches: {what} is {}",
        if is_on { "on" } else { "off" }
    ));
    Ok(())
}

/// The values of a user property.
fn values_of<'a>(message: &'a Publish, name: &'a str) -> impl Iterator<Item = &'a str> {
    let pairs = message.properties.iter().flat_map(|it| &it.user_properties);
    let named = pairs.filter(move |it| it.0.as_str() == name);
    named.map(|it| it.1.as_str())
}
