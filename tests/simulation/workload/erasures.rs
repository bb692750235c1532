//! An erasure removes each form of its message, and is announced only where it has removed one.

use std::time::Duration;

use anyhow::{Context as _, ensure};
use serde_json::{Value, json};
use tokio::time::{Instant, sleep};

use super::api::{Request, in_path};
use super::operator;
use super::slowness::canary::{join, topic};
use crate::record::Violation;
use crate::story::count;
use crate::world::World;

/// Much longer than the buffer of a QoS 0 message, or the search for former chats, takes.
const DONE_WITHIN: Duration = Duration::from_secs(20);
const WRITER: &str = "erased-writer";
const READER: &str = "erased-reader";

pub(super) async fn observe(world: &World) -> Result<(), Violation> {
    operator::await_redundancy(world).await;
    let rule = format!("history-rules/{}", in_path(&topic("erasures/#")));
    let limits = json!({
        "for_s": 3_000_000_000_u64, "bytes_max": 1 << 28, "qos0": true, "announce_erasures": true,
    });
    Request::new("PUT", &rule).with(limits).insist(world).await;
    // The other nodes follow within a heartbeat.
    sleep(Duration::from_secs(2)).await;
    let broken = |guarantee| {
        move |error: anyhow::Error| Violation::new(guarantee, format_args!("{error:#}"))
    };
    erase_retained(world)
        .await
        .map_err(broken("an id erases its own retained message"))?;
    erase_members(world)
        .await
        .map_err(broken("only a user who has written is announced"))?;
    let removal = Request::new("DELETE", rule).accepting(&[404]);
    removal.insist(world).await;
    count("check: erasures remove what they name");
    Ok(())
}

async fn erase_retained(world: &World) -> anyhow::Result<()> {
    let state = topic("erasures/state");
    // One node keeps them in order.
    let node = world.any_node();
    for payload in ["oldest", "older", "new"] {
        let message = json!({"topic": state, "payload": payload, "qos": 0, "retain": true});
        let published = Request::new("POST", "publish").with(message);
        published.ask(node).await.context("a publish has failed")?;
    }
    let deadline = Instant::now() + DONE_WITHIN;
    while history(world, &state).await.len() < 3 && Instant::now() < deadline {
        sleep(Duration::from_millis(500)).await;
    }
    let stored = history(world, &state).await;
    for (payload, is_retained) in [("older", true), ("new", false)] {
        let message = stored.iter().find(|it| it["payload"] == payload);
        let id = message.and_then(|it| it["id"].as_str());
        let id = id.with_context(|| format!("history has {stored:?}"))?;
        let erasure = Request::new("DELETE", format!("messages/{}/{id}", in_path(&state)));
        erasure.insist(world).await;
        let list = Request::new("GET", format!("retained?filter={}", in_path(&state)));
        let list = list.insist(world).await;
        ensure!(
            list.to_string().contains(&state) == is_retained,
            "after the erasure of {payload:?}, the retained messages are {list}"
        );
    }
    Ok(())
}

async fn erase_members(world: &World) -> anyhow::Result<()> {
    let channel = topic("erasures/channel");
    for user in [WRITER, READER] {
        join(user, &channel).insist(world).await;
    }
    let post = json!({"topic": channel, "payload": "news", "qos": 1, "sender": WRITER});
    let post = Request::new("POST", "publish").with(post);
    post.insist(world).await;
    for (user, is_announced) in [(READER, false), (WRITER, true)] {
        let erasure = Request::new("DELETE", format!("users/{user}/data?messages=true"));
        erasure.insist(world).await;
        if !is_announced {
            sleep(DONE_WITHIN).await;
        }
        let messages = Value::from(history(world, &channel).await);
        ensure!(
            messages.to_string().contains("magpie-erased") == is_announced,
            "after the erasure of {user}, history has {messages}"
        );
    }
    Ok(())
}

async fn history(world: &World, topic: &str) -> Vec<Value> {
    let (mut all, mut query) = (Vec::new(), String::new());
    loop {
        let request = Request::new("GET", format!("messages/{}{query}", in_path(topic)));
        let page = request.insist(world).await;
        all.extend(page["messages"].as_array().into_iter().flatten().cloned());
        match page["next"].as_str() {
            Some(next) => query = format!("?before={next}"),
            None => return all,
        }
    }
}
