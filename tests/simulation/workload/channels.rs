//! A feed with follows: its timelines are compared with the pages of their topics, its posts are
//! broadcast, and a channel is closed while a node fails. It has users and topics of its own.

mod timelines;

use std::time::Duration;

use anyhow::{bail, ensure};
use magpie_codec::Packet;
use serde_json::{Value, json};
use tokio::time::{Instant, sleep};

use super::api::{RETRY_AFTER, Request, in_path};
use super::changes::rule_request;
use super::operator;
use super::slowness::canary::{Canary, SUPERUSER, join, topic};
use super::slowness::violates;
use crate::record::Violation;
use crate::story::count;
use crate::world::World;

const BROADCASTS: &str = "cluster.broadcast_push_filters";
const MEMBERS: usize = 12;
/// Longer than the delay and the interval of push events together.
const SILENCE: Duration = Duration::from_secs(10);
const ENDED_WITHIN: Duration = Duration::from_secs(60);

/// One node is dead for `downtime`.
pub(super) async fn observe(world: &World, downtime: Duration) -> Result<(), Violation> {
    operator::await_redundancy(world).await;
    let all = topic("feed/#");
    let rule = json!({"for_s": 86_400, "bytes_max": 1 << 24, "edit_within_s": 3600});
    let path = format!("history-rules/{}", in_path(&all));
    Request::new("PUT", path).with(rule).insist(world).await;
    let comparing = Box::pin(timelines::compare(world));
    (comparing.await).map_err(violates("a timeline is the pages of its topics"))?;
    let channel = topic("feed/news");
    let members = (0..MEMBERS).map(|it| json!({"user": format!("fan{it}"), "filter": channel}));
    let members = json!({"add": Vec::from_iter(members)});
    (Request::new("POST", "memberships")
        .with(members)
        .insist(world))
    .await;
    let broadcasting = Box::pin(broadcast(world, &channel));
    (broadcasting.await).map_err(violates("a channel's post has one push event"))?;
    let closing = Box::pin(close(world, &channel, downtime));
    (closing.await).map_err(violates("closing a group ends its memberships"))?;
    rule_request(&all, None, None).insist(world).await;
    count("channels are checked");
    Ok(())
}

/// Publishes with an idempotency key, and returns the id.
async fn publish(world: &World, key: String, mut message: Value) -> Value {
    message["key"] = key.into();
    let request = Request::new("POST", "publish").with(message);
    request.insist(world).await["id"].take()
}

async fn close_now(world: &World, filter: &str) {
    let request = Request::new("DELETE", format!("memberships?filter={}", in_path(filter)));
    while request.insist(world).await["complete"] != true {}
}

async fn broadcast(world: &World, channel: &str) -> anyhow::Result<()> {
    let settings = |body| Request::new("POST", "settings").with(body);
    let switch_on = settings(json!({"set": {BROADCASTS: [channel]}}));
    switch_on.insist(world).await;
    let mut worker = Canary::connect(world.any_node(), "pusher", SUPERUSER).await?;
    worker.subscribe("$events/push/+").await?;
    worker.subscribe("$events/withdrawn/+").await?;
    sleep(SILENCE).await;
    let post = json!({"topic": channel, "payload": "hi", "mentions": ["stranger", "fan7", "fan3"]});
    let id = publish(world, "post".into(), post).await;
    for is_deleted in [false, true] {
        if is_deleted {
            publish(
                world,
                "delete".into(),
                json!({"topic": channel, "deletes": id}),
            )
            .await;
        }
        let (mut events, mut until) = (Vec::new(), Instant::now() + ENDED_WITHIN);
        while let Some(packet) = worker.receive(until).await? {
            let Packet::Publish(event) = packet else {
                bail!("the worker received {packet:?}");
            };
            let event: Value = serde_json::from_slice(&event.payload)?;
            if event["topic"] == channel {
                events.push(json!([event["id"], event["broadcast"], event["users"]]));
                until = Instant::now() + SILENCE;
            }
        }
        // A new leader has forgotten who was mentioned.
        let is_forgotten = is_deleted && events == [json!([id, true, []])];
        ensure!(
            is_forgotten || events == [json!([id, true, ["fan3", "fan7"]])],
            "{events:?}"
        );
    }
    worker.disconnect().await;
    settings(json!({"unset": [BROADCASTS]})).insist(world).await;
    Ok(())
}

async fn close(world: &World, channel: &str, downtime: Duration) -> anyhow::Result<()> {
    let counting = Request::new(
        "GET",
        format!("memberships/count?filter={}", in_path(channel)),
    );
    let members = async || counting.insist(world).await["members"].take();
    ensure!(members().await == MEMBERS, "the count is wrong");
    let (asked, victim) = (world.any_node(), world.any_node());
    let request = Request::new("DELETE", format!("memberships?filter={}", in_path(channel)));
    let killing = async {
        sleep(Duration::from_millis(world.below(400) as u64)).await;
        world.machines[victim].kill();
        world.machines[victim].keep_down(downtime).await;
    };
    let (answer, ()) = tokio::join!(request.ask(asked), killing);
    match answer {
        Some(answer) if answer["complete"] == true => {}
        Some(_) => {
            count("channels: a closing continues by itself");
            let deadline = Instant::now() + ENDED_WITHIN;
            while members().await != 0 && Instant::now() < deadline {
                sleep(RETRY_AFTER).await;
            }
        }
        None => close_now(world, channel).await,
    }
    ensure!(members().await == 0, "members are left");
    operator::await_redundancy(world).await;

    join("fan0", channel).insist(world).await;
    let mut rejoined = Canary::connect(world.any_node(), "fan0", "fan0").await?;
    let mut former = Canary::connect(world.any_node(), "fan1", "fan1").await?;
    publish(
        world,
        "later".into(),
        json!({"topic": channel, "payload": "later"}),
    )
    .await;
    rejoined.expect_message("later").await?;
    let leaked = former.receive(Instant::now() + SILENCE).await?;
    ensure!(leaked.is_none(), "a former member received {leaked:?}");
    ensure!(members().await == 1, "a later member was removed");
    rejoined.disconnect().await;
    former.disconnect().await;
    close_now(world, channel).await;
    Ok(())
}
