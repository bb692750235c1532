//! Uses each feature as an honest client does, whether it is on or off.

use std::time::Duration;

use anyhow::{bail, ensure};
use magpie_codec::{Ack, Packet, ProtocolVersion, Publish, QoS, ReasonCode};
use serde_json::{Value, json};
use tokio::time::{Instant, sleep};

use super::{ANN, ANSWERED_WITHIN, Round, ask, expect, post, values_of};
use crate::workload::api::{RETRY_AFTER, Request};
use crate::workload::permissions::history::with;
use crate::workload::slowness::canary::{Canary, SUPERUSER};

const DELAY: Duration = Duration::from_secs(2);

/// While chats are on, a member that was offline must find in history what it has missed.
pub(super) async fn join_or_be_refused(
    round: &Round<'_>,
    user: &str,
    chat: &str,
) -> anyhow::Result<()> {
    let (world, switches) = (round.world, round.switches);
    let is_kept = switches.rule.is_some() && chat != round.uncovered;
    let is_promised = switches.has_chats() && switches.reads_history();
    let joining = round.join(user, chat, None).accepting(&[409]);
    let answer = joining.insist(world).await;
    if let Some(error) = answer["error"].as_str() {
        expect(
            "a chat",
            is_kept || !is_promised,
            Some(error),
            "history set",
        )?;
        round.join(user, chat, Some("none")).insist(world).await;
    } else if is_promised {
        let message = json!({"topic": chat, "payload": "missed", "qos": 1});
        let publishing = Request::new("POST", "publish").with(message);
        publishing.insist(world).await;
        let mut device = round.connect(user, user, |_| {}).await?;
        let page = ask(&mut device, &format!("$history/{chat}"), json!({})).await?;
        ensure!(
            page["messages"][0]["payload"] == "missed",
            "{user} has joined {chat}, and reads {page}"
        );
        device.disconnect().await;
    }
    Ok(())
}

pub(super) async fn observe(round: &Round<'_>) -> anyhow::Result<()> {
    let mut ann = round.connect(ANN, ANN, |_| {}).await?;
    let mut witness = round.connect("witness", ANN, |_| {}).await?;
    let mut backend = Canary::connect(round.world.any_node(), "backend", SUPERUSER).await?;
    request(round, &mut ann, &mut backend).await?;
    edit(round, &mut ann, &mut witness).await?;
    restrict(round, &mut ann).await?;
    schedule(round, &mut backend, &mut witness).await?;
    for device in [ann, witness, backend] {
        device.disconnect().await;
    }
    Ok(())
}

async fn request(round: &Round<'_>, ann: &mut Canary, backend: &mut Canary) -> anyhow::Result<()> {
    let (switches, chat) = (round.switches, &round.chat);
    let (has_rule, has_chats) = (switches.rule.is_some(), switches.has_chats());
    let page = ask(backend, &format!("$history/{chat}"), json!({})).await?;
    expect("a page", has_rule, page["error"].as_str(), "history set")?;

    let replay = backend.try_subscribe(&format!("$from/all/{chat}")).await?;
    let is_refused = replay == ReasonCode::ImplementationSpecificError;
    ensure!(is_refused != has_rule, "a replay gets {replay:?}");

    let own = format!("$chats/{chat}");
    for (what, topic, body) in [
        ("a chat list", "$chats/", json!({})),
        ("a timeline", "$timeline/", json!({})),
        ("a mute", &own, json!({"muted_until_ms": 0})),
    ] {
        let answer = ask(ann, topic, body).await?;
        expect(what, has_chats, answer["error"].as_str(), "--chats")?;
    }
    if has_chats && switches.membership["receipts"] == true {
        let watched = ask(ann, &own, json!({"watch": true})).await?;
        let has_presence = watched["members"][0].get("online").is_some();
        ensure!(
            has_presence == switches.is_on("cluster.chat_presence"),
            "a watch gets {watched}"
        );
    }
    Ok(())
}

/// An accepted edit arrives as one.
async fn edit(round: &Round<'_>, ann: &mut Canary, witness: &mut Canary) -> anyhow::Result<()> {
    let id = post(ann, &round.chat, "typo").await?;
    let claim = with(&[("magpie-edits", &id)]);
    let ack = ann.try_publish(&round.chat, "corrected", claim).await?;
    let is_on = round.switches.has_option("edit_within_s");
    expect("an edit", is_on, final_error(&ack), "--edit-within")?;
    let received = round.received_by(witness).await?;
    let edit = received.iter().find(|it| it.payload == "corrected");
    let edited = edit.map(|it| Vec::from_iter(values_of(it, "magpie-edits")));
    ensure!(edited == is_on.then(|| vec![&*id]), "{edit:?} arrives");
    Ok(())
}

async fn restrict(round: &Round<'_>, ann: &mut Canary) -> anyhow::Result<()> {
    let (switches, chat) = (round.switches, &round.chat);
    let only_stored = switches.has_option("only_stored");
    ann.send_message(chat, "at QoS 0", QoS::AtMostOnce).await?;
    let ack = ann.try_publish(chat, "kept", |it| it.retain = true).await?;
    expect("RETAIN", !only_stored, final_error(&ack), "only_stored")?;

    let expiring = |it: &mut Publish| {
        it.properties.get_or_insert_default().expiry_interval_s = Some(61);
    };
    let ack = ann.try_publish(chat, "brief", expiring).await?;
    let intervals = switches.rule.as_ref().map(|it| &it["expiry_intervals_s"]);
    let is_free = intervals.is_none_or(|it| it[0].is_null());
    expect(
        "any expiry",
        is_free,
        final_error(&ack),
        "expiry_intervals_s",
    )?;

    let history = round.history(chat).await;
    let is_stored = history.iter().any(|it| it["payload"] == "at QoS 0");
    ensure!(
        is_stored == (switches.has_option("qos0") && !only_stored),
        "history has {history:?}"
    );
    let rules = Request::new("GET", "history-rules")
        .insist(round.world)
        .await;
    let mut rules = rules["rules"].as_array().into_iter().flatten();
    let rule = rules.find(|it| it["filter"] == "canary/switches/+");
    for name in ["announce_erasures", "user_bytes_per_day"] {
        let is_set = |it: &Value| it[name] != false && it[name] != 0;
        ensure!(
            rule.is_some_and(is_set) == switches.has_option(name),
            "{rule:?}"
        );
    }
    Ok(())
}

/// An accepted message arrives later, on its real topic. An MQTT 3 client, which cannot be
/// refused, stays connected.
async fn schedule(
    round: &Round<'_>,
    backend: &mut Canary,
    witness: &mut Canary,
) -> anyhow::Result<()> {
    let is_on = round.switches.is_on("cluster.delayed");
    let later = format!("$delayed/{}/{}", DELAY.as_secs(), round.chat);
    let sent = Instant::now();
    let ack = loop {
        let ack = backend.try_publish(&later, "due", |_| {}).await?;
        // The nodes of a new cluster may not agree on the time yet.
        if !is_on || ack.reason != ReasonCode::ImplementationSpecificError {
            break ack;
        }
        sleep(RETRY_AFTER).await;
    };
    expect("a delay", is_on, final_error(&ack), "cluster.delayed")?;
    if is_on {
        loop {
            match witness
                .receive(Instant::now() + DELAY + ANSWERED_WITHIN)
                .await?
            {
                Some(Packet::Publish(it)) if it.payload == "due" => break,
                Some(_) => {}
                None => bail!("the scheduled message does not arrive"),
            }
        }
        ensure!(sent.elapsed() > DELAY / 2, "it arrives at once");
        return Ok(());
    }
    let claims = json!({"sub": SUPERUSER, "root": true});
    let mut old = Canary::open(round.world.any_node(), "old", claims, |connect| {
        connect.version = ProtocolVersion::V3_1_1;
    })
    .await?;
    old.publish(&later, "due").await?;
    old.publish(&round.chat, "still connected").await?;
    old.disconnect().await;
    let received = round.received_by(witness).await?;
    ensure!(received.iter().all(|it| it.payload != "due"), "it arrives");
    let literal = Request::new("POST", "publish").with(json!({"topic": later, "retain": true}));
    let answer = literal.accepting(&[400]).insist(round.world).await;
    ensure!(answer["field"] == "topic", "{later} gets {answer}");
    Ok(())
}

/// The Reason String of a refusal that clients do not retry. Any other refusal has no text.
fn final_error(ack: &Ack) -> Option<&str> {
    let text = ack
        .properties
        .as_ref()
        .and_then(|it| it.reason_string.as_deref());
    let text = text.filter(|_| ack.reason == ReasonCode::NotAuthorized);
    ack.reason.is_error().then(|| text.unwrap_or_default())
}
