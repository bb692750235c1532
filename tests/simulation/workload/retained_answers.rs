//! A client answers or clears each retained message of a client on another node. The answer must
//! stay retained, although a QoS 0 message is delivered before it is stored.

use std::collections::BTreeMap;
use std::time::Duration;

use anyhow::ensure;
use magpie_codec::{Packet, QoS};
use tokio::time::{Instant, sleep};

use super::slowness::canary::{Canary, SUPERUSER, retained_values};
use crate::record::Violation;
use crate::story::count;
use crate::world::World;

/// No wildcard of a device matches a topic that begins with `$`.
const PREFIX: &str = "$state";
const TOPICS: usize = 12;
/// The QoS of a message, and the QoS and the payload of its answer.
const ROUNDS: [(QoS, QoS, &str); 5] = [
    (QoS::AtMostOnce, QoS::AtLeastOnce, "answer"),
    (QoS::AtMostOnce, QoS::AtMostOnce, "answer"),
    (QoS::AtMostOnce, QoS::AtLeastOnce, ""),
    (QoS::AtMostOnce, QoS::AtMostOnce, ""),
    (QoS::AtLeastOnce, QoS::AtMostOnce, ""),
];
/// At this pace, a message waits for the commit of an earlier one.
const PUBLISH_EVERY: Duration = Duration::from_millis(2);
const QUIET: Duration = Duration::from_secs(1);

pub(super) async fn observe(world: &World) -> Result<(), Violation> {
    let result = answer_all(world).await;
    let guarantee = "a retained message that answers another wins";
    result.map_err(|error| Violation::new(guarantee, format_args!("{error:#}")))
}

async fn answer_all(world: &World) -> anyhow::Result<()> {
    let nodes = Vec::from_iter(world.nodes().map(|it| it.index));
    let mut answers = BTreeMap::new();
    for (round, (qos, answer_qos, payload)) in ROUNDS.into_iter().enumerate() {
        let node = |offset: usize| nodes[(round + offset) % nodes.len()];
        let mut device = Canary::connect(node(0), "reporter", SUPERUSER).await?;
        let mut backend = Canary::connect(node(1), "answerer", SUPERUSER).await?;
        backend.subscribe(&format!("{PREFIX}/{round}/+")).await?;
        let ((), topics) = tokio::try_join!(
            report(&mut device, round, qos),
            answer(&mut backend, answer_qos, payload)
        )?;
        answers.extend(topics.into_iter().map(|topic| (topic, payload)));
        device.disconnect().await;
        backend.disconnect().await;
    }
    let values = retained_values(nodes[0], &format!("{PREFIX}/#")).await?;
    // A tiny mailbox may have dropped a message, which then has no answer.
    for (topic, answer) in &answers {
        let value = values.get(topic).map_or("", String::as_str);
        ensure!(value == *answer, "{topic} has {value:?}, not {answer:?}");
        count("a retained answer stays");
    }
    let mut cleaner = Canary::connect(nodes[0], "cleaner", SUPERUSER).await?;
    for topic in values.keys() {
        cleaner.send_retained(topic, "", QoS::AtMostOnce).await?;
    }
    cleaner.disconnect().await;
    Ok(())
}

async fn report(device: &mut Canary, round: usize, qos: QoS) -> anyhow::Result<()> {
    for number in 0..TOPICS {
        let topic = format!("{PREFIX}/{round}/{number}");
        device.send_retained(&topic, "state", qos).await?;
        sleep(PUBLISH_EVERY).await;
    }
    while device.receive(Instant::now() + QUIET).await?.is_some() {}
    Ok(())
}

/// Answers each message at once, until the client is idle. Returns their topics.
async fn answer(backend: &mut Canary, qos: QoS, payload: &str) -> anyhow::Result<Vec<String>> {
    let mut topics = Vec::new();
    while let Some(packet) = backend.receive(Instant::now() + QUIET).await? {
        match packet {
            Packet::Publish(message) => {
                let topic = message.topic.as_ref().map_or("", |it| it.as_str());
                backend.send_retained(topic, payload, qos).await?;
                topics.push(topic.to_owned());
            }
            other => ensure!(
                matches!(&other, Packet::PubAck(ack) if !ack.reason.is_error()),
                "{} received {other:?}",
                backend.name
            ),
        }
    }
    Ok(topics)
}
