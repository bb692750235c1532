//! Workers share QoS 0 messages by `$queue/`, and one of them asks for the order of each topic.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use anyhow::ensure;
use futures::future::try_join_all;
use magpie_codec::{Packet, QoS};
use tokio::time::{Instant, sleep};

use super::slowness::canary::{Canary, SUPERUSER};
use crate::record::Violation;
use crate::story::count;
use crate::world::World;

/// No wildcard of a device matches a topic that begins with `$`.
const PREFIX: &str = "$jobs";
/// A prime, so that members who merely take turns would get other topics in each round.
const TOPICS: usize = 23;
const ROUNDS: usize = 3;
const ARRIVED_WITHIN: Duration = Duration::from_secs(6);
/// At this pace, even a tiny mailbox drops nothing.
const PUBLISH_EVERY: Duration = Duration::from_millis(30);

pub(super) async fn observe(world: &World) -> Result<(), Violation> {
    let guarantee = "an ordered queue keeps the QoS 0 messages of a topic on one member";
    let result = share(world).await;
    result.map_err(|error| Violation::new(guarantee, format_args!("{error:#}")))
}

async fn share(world: &World) -> anyhow::Result<()> {
    let filter = format!("$queue/{PREFIX}/+");
    let mut workers = Vec::new();
    let nodes = Vec::from_iter(world.nodes().map(|it| it.index));
    for &node in &nodes {
        for name in ["worker1", "worker2"] {
            let mut worker = Canary::connect(node, name, SUPERUSER).await?;
            let order = workers.is_empty().then_some(("magpie-order", "topic"));
            worker.subscribe_with(&filter, order).await?;
            workers.push(worker);
        }
    }
    let mut publishers = Vec::new();
    for node in nodes {
        publishers.push(Canary::connect(node, "dispatcher", SUPERUSER).await?);
    }
    let deadline = Instant::now() + ARRIVED_WITHIN;
    let (_, received) = tokio::try_join!(
        try_join_all(publishers.iter_mut().map(publish)),
        try_join_all(workers.iter_mut().map(|it| receive(it, deadline)))
    )?;
    let busy = received.iter().filter(|it| !it.is_empty()).count();
    ensure!(busy > 1, "{busy} members have all topics");
    let mut topics = BTreeSet::new();
    for (topic, payloads) in received.into_iter().flatten() {
        for publisher in &publishers {
            let own = payloads
                .iter()
                .filter_map(|it| it.strip_prefix(&publisher.name));
            let is_complete = own.eq((0..ROUNDS).map(|it| format!(" {it}")));
            ensure!(is_complete, "a member has {payloads:?} of {topic}");
        }
        ensure!(topics.insert(topic), "two members have the same messages");
    }
    ensure!(topics.len() == TOPICS, "only {topics:?} have arrived");
    for canary in workers.into_iter().chain(publishers) {
        canary.disconnect().await;
    }
    count("an ordered queue keeps its topics");
    Ok(())
}

async fn publish(publisher: &mut Canary) -> anyhow::Result<()> {
    for round in 0..ROUNDS {
        let payload = format!("{} {round}", publisher.name);
        for topic in 0..TOPICS {
            let topic = format!("{PREFIX}/{topic}");
            publisher
                .send_message(&topic, &payload, QoS::AtMostOnce)
                .await?;
            sleep(PUBLISH_EVERY).await;
        }
    }
    Ok(())
}

/// The payloads of each topic.
async fn receive(
    worker: &mut Canary,
    deadline: Instant,
) -> anyhow::Result<BTreeMap<String, Vec<String>>> {
    let mut received = BTreeMap::<_, Vec<_>>::new();
    while let Some(Packet::Publish(message)) = worker.receive(deadline).await? {
        let topic = message.topic.as_ref().map_or("", |it| it.as_str());
        let payloads = received.entry(topic.to_owned()).or_default();
        payloads.push(str::from_utf8(&message.payload)?.to_owned());
    }
    Ok(received)
}
