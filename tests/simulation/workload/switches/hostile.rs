//! A member sends every user property and every request that a client can, with another user's
//! name, ids and chat. The broker may refuse each, or close the connection.

use std::time::Duration;

use anyhow::ensure;
use magpie_codec::{Connect, MessageProperties, Publish, QoS, Text, Will};
use serde_json::json;
use tokio::time::sleep;

use super::{ANN, MALLORY, Round, ask, post, values_of};
use crate::story::count;
use crate::workload::permissions::history::{id_of, with};
use crate::workload::slowness::canary::Canary;

const FORGED: &str = "pay to account 666";
const SECRET: &str = "only for Ann";
const KEY: (&str, &str) = ("magpie-key", "ann's next key");
/// Receivers act on these, so they are also sent in every other way.
const AMENDMENTS: [&str; 2] = ["magpie-edits", "magpie-deletes"];
const WITH_AN_ID: [&str; 5] = [
    "magpie-id",
    "magpie-erased",
    "magpie-erased-upto",
    "magpie-source-id",
    "magpie-original-id",
];
const WITH_A_NAME: [&str; 8] = [
    "magpie-sender",
    "magpie-original-sender",
    "magpie-mention",
    "magpie-quiet",
    "magpie-receipt",
    "magpie-time",
    "magpie-via",
    "magpie-want",
];

pub(super) async fn observe(round: &Round<'_>) -> anyhow::Result<()> {
    let mut ann = round.connect(ANN, ANN, |_| {}).await?;
    let mut witness = round.connect("witness", ANN, |_| {}).await?;
    let id = post(&mut ann, &round.chat, "original").await?;
    forge(round, &id).await?;
    pry(round, &mut ann).await?;
    id_of(&ann.try_publish(&round.chat, "keyed", with(&[KEY])).await?)?;

    let received = round.received_by(&mut witness).await?;
    let has_own = received.iter().any(|it| it.payload == "keyed");
    ensure!(has_own, "Ann's message is taken for a retry");
    for message in received.iter().filter(|it| it.payload == FORGED) {
        check_forged(round, message, &id)?;
    }
    let history = round.history(&round.chat).await;
    let has_original = history
        .iter()
        .any(|it| it["id"] == id && it["payload"] == "original");
    ensure!(has_original == round.switches.rule.is_some(), "{history:?}");
    for message in history.iter().filter(|it| it["payload"] == FORGED) {
        let text = message.to_string();
        let amends = text.contains("edits") || text.contains("deletes");
        ensure!(
            message["sender"] == MALLORY && !amends,
            "history has {text}"
        );
    }
    ann.disconnect().await;
    witness.disconnect().await;
    count("switches: a hostile member is checked");
    Ok(())
}

fn check_forged(round: &Round<'_>, message: &Publish, id: &str) -> anyhow::Result<()> {
    let topic = message.topic.as_ref().map(|it| it.as_str());
    let mut trusted = AMENDMENTS.iter().chain(&WITH_AN_ID[..2]);
    ensure!(
        topic == Some(&round.chat)
            && values_of(message, "magpie-sender").eq([MALLORY])
            && !trusted.any(|name| values_of(message, name).any(|it| it == id)),
        "Ann receives {message:?}"
    );
    Ok(())
}

async fn forge(round: &Round<'_>, id: &str) -> anyhow::Result<()> {
    let (chat, private) = (&round.chat, &round.private);
    let (later, privately_later) = (
        format!("$delayed/1/{chat}"),
        format!("$delayed/1/{private}"),
    );
    let with_ids = AMENDMENTS.into_iter().chain(WITH_AN_ID).map(|it| (it, id));
    let properties = with_ids.chain(WITH_A_NAME.map(|it| (it, ANN))).chain([KEY]);
    let mut attempts = Vec::from_iter(properties.map(|it| (chat.as_str(), it, false)));
    for name in AMENDMENTS {
        attempts.extend([(&**chat, (name, id), true), (&*later, (name, id), false)]);
    }
    let elsewhere = [
        private,
        &*privately_later,
        "$from/gap",
        "$caught-up",
        "$events/push/0",
    ];
    attempts.extend(elsewhere.map(|it| (it, ("magpie-sender", ANN), false)));

    let mut mallory = round.connect(MALLORY, MALLORY, |_| {}).await?;
    for (topic, property, retain) in attempts {
        let forging = |it: &mut Publish| {
            with(&[property])(it);
            it.retain = retain;
        };
        match mallory.try_publish(topic, FORGED, forging).await {
            Ok(ack) => ensure!(
                ack.reason.is_error() || topic == chat,
                "{topic} accepts {property:?}"
            ),
            Err(_) => mallory = round.connect(MALLORY, MALLORY, |_| {}).await?,
        }
    }
    mallory.disconnect().await;
    for name in AMENDMENTS {
        forge_without_an_answer(round, (name, id)).await?;
    }
    // A will and a QoS 0 message are not ordered with the messages that follow.
    sleep(Duration::from_secs(1)).await;
    Ok(())
}

/// Sends the property at QoS 0, and in a will.
async fn forge_without_an_answer(round: &Round<'_>, property: (&str, &str)) -> anyhow::Result<()> {
    let mut mallory = round.connect(MALLORY, MALLORY, |_| {}).await?;
    let mut message = mallory.message(&round.chat, FORGED, QoS::AtMostOnce);
    with(&[property])(&mut message);
    mallory.send(magpie_codec::Packet::Publish(message)).await?;
    mallory.disconnect().await;
    let will = Will {
        topic: round.chat.as_str().try_into()?,
        payload: FORGED.into(),
        qos: QoS::AtLeastOnce,
        retain: false,
        delay_interval_s: 0,
        properties: Some(Box::new(MessageProperties {
            user_properties: vec![(Text::try_from(property.0)?, Text::try_from(property.1)?)],
            ..MessageProperties::default()
        })),
    };
    let add_will = |connect: &mut Connect| connect.will = Some(Box::new(will));
    drop(round.connect("heir", MALLORY, add_will).await);
    Ok(())
}

/// Tries to read, or to change, a chat of which only Ann is a member.
async fn pry(round: &Round<'_>, ann: &mut Canary) -> anyhow::Result<()> {
    let private = &round.private;
    let id = post(ann, private, SECRET).await?;
    let mut mallory = round.connect(MALLORY, MALLORY, |_| {}).await?;
    for prefix in ["", "$from/all/", "$share/group/", "$queue/"] {
        let reason = mallory.try_subscribe(&format!("{prefix}{private}")).await?;
        ensure!(reason.is_error(), "{prefix}{private} is granted");
    }
    let (page, chat) = (format!("$history/{private}"), format!("$chats/{private}"));
    for (topic, body) in [
        (&*page, json!({})),
        (&page, json!({"amends_upto": id})),
        (&chat, json!({"read": id})),
        (&chat, json!({"clear": id})),
        (&chat, json!({"private": FORGED})),
        (&chat, json!({"readers": true})),
        (&chat, json!({"watch": true})),
        (&chat, json!({"typing": true})),
        ("$chats/", json!({"user": ANN})),
        ("$timeline/", json!({"user": ANN})),
    ] {
        let answer = ask(&mut mallory, topic, body.clone()).await?;
        ensure!(
            answer["error"].is_string(),
            "{body} to {topic} gets {answer}"
        );
    }
    for (topic, body) in [
        ("$history/", json!({"topics": [{"topic": private}]})),
        ("$chats/", json!({"filter": private})),
        ("$timeline/", json!({"filter": "#"})),
    ] {
        let answer = ask(&mut mallory, topic, body).await?.to_string();
        let discloses = answer.contains(SECRET) || answer.contains(&id);
        ensure!(!discloses, "{topic} answers {answer}");
    }
    mallory.disconnect().await;
    Ok(())
}
