//! Reads timelines in pages, and compares them with a merge of the pages of their topics.

use std::cmp::Reverse;
use std::collections::VecDeque;

use anyhow::{Context as _, ensure};
use futures::future::join_all;
use magpie_codec::QoS;
use serde_json::{Value, json};

use super::{close_now, publish};
use crate::story::count;
use crate::workload::api::{Request, in_path};
use crate::workload::changes::acl_rule;
use crate::workload::slowness::canary::{Canary, join, topic};
use crate::world::World;

const USER: &str = "follower";
/// The last is not below the filter.
const FOLLOWS: [&str; 7] = ["by/a", "by/b", "by/c", "by/d", "by/e", "by/denied", "chat"];
const ROUNDS: usize = 4;

pub(super) async fn compare(world: &World) -> anyhow::Result<()> {
    let topics = FOLLOWS.map(|it| topic(&format!("feed/{it}")));
    let denial = acl_rule("deny", "history", &topics[5], &format!("user:{USER}"));
    let denial = Request::new("POST", "acl").with(denial).insist(world).await;
    let mut posts = Vec::new();
    for round in 0..ROUNDS {
        let posting = (0..10).map(|it| post(world, &topics, &posts, format!("{round}-{it}")));
        let new = join_all(Vec::from_iter(posting)).await;
        posts.extend(new.into_iter().flatten());
        for topic in topics.iter().filter(|_| round == 0) {
            let history = ["all", "all", "joined", "none"][world.below(4)];
            let options = json!({"qos": 0, "history": history});
            join(USER, topic).with(options).insist(world).await;
        }
    }
    let (chat, id) = &posts[world.below(posts.len())];
    let clearing = Request::new("PUT", format!("users/{USER}/chats/{}", in_path(chat)));
    clearing.with(json!({"clear": id})).insist(world).await;

    let mut device = Canary::connect(world.any_node(), USER, USER).await?;
    let filter = topic("feed/by/#");
    for (number, without_quiet) in [false, true, false, true].into_iter().enumerate() {
        let mut pages = Vec::new();
        for topic in &topics[..6] {
            pages.push(messages_of(&mut device, topic, without_quiet).await?);
        }
        let (mut found, mut before) = (Vec::new(), Value::Null);
        loop {
            let limit = 1 + world.below(12);
            let mut page = if world.below(2) == 0 {
                let bytes_max = [1500, 100_000][world.below(2)];
                let query = json!({"filter": filter, "limit": limit, "before": before, "without_quiet": without_quiet, "bytes_max": bytes_max});
                ask(&mut device, "$timeline/", &query).await?
            } else {
                let cursor = before.as_str().map(|it| format!("&before={}", in_path(it)));
                let query = format!(
                    "filter={}&limit={limit}&without_quiet={without_quiet}",
                    in_path(&filter)
                );
                let path = format!(
                    "users/{USER}/timeline?{query}{}",
                    cursor.unwrap_or_default()
                );
                Request::new("GET", path).insist(world).await
            };
            let messages = page["messages"]
                .as_array()
                .with_context(|| page.to_string())?;
            ensure!(messages.len() <= limit, "{page}");
            found.extend(messages.iter().cloned());
            if before.is_null() {
                // Later pages must not show this one, nor repeat another because of it.
                let new = json!({"topic": topics[world.below(5)], "payload": "{}"});
                publish(world, format!("between-{number}"), new).await;
            }
            before = page["next"].take();
            if before.is_null() {
                break;
            }
        }
        let expected = merged(pages);
        ensure!(
            found == expected,
            "{} instead of {}",
            json!(found),
            json!(expected)
        );
        count("channels: a timeline is compared");
    }
    device.disconnect().await;
    for topic in &topics {
        close_now(world, topic).await;
    }
    let undo = Request::new("DELETE", format!("acl/{}", denial["id"]));
    undo.accepting(&[404]).insist(world).await;
    Ok(())
}

/// Publishes a post, a reaction, an edit or a delete. Returns the topic and the id of a post.
async fn post(
    world: &World,
    topics: &[String],
    posts: &[(String, Value)],
    key: String,
) -> Option<(String, Value)> {
    let topic = &topics[world.below(topics.len())];
    let mut message =
        json!({"topic": topic, "payload": json!({"key": key}).to_string(), "key": key});
    let kind = if posts.is_empty() { 5 } else { world.below(6) };
    if let Some(field) = ["edits", "deletes"].get(kind) {
        let (topic, id) = &posts[world.below(posts.len())];
        (message["topic"], message[field]) = (json!(topic), id.clone());
    } else if kind == 2 {
        message["user_properties"] = json!({"magpie-quiet": "1"});
    }
    let request = Request::new("POST", "publish").with(message);
    let id = request.accepting(&[404]).insist(world).await["id"].take();
    (kind > 2).then(|| (topic.clone(), id))
}

/// Passes over the posts that arrive live.
async fn ask(device: &mut Canary, topic: &str, query: &Value) -> anyhow::Result<Value> {
    (device.send_message(topic, &query.to_string(), QoS::AtMostOnce)).await?;
    loop {
        let answer = device.next_json().await?;
        if answer["code"] == "rate_limited" {
            tokio::time::sleep(std::time::Duration::from_secs(1)).await;
            (device.send_message(topic, &query.to_string(), QoS::AtMostOnce)).await?;
        } else if answer.get("request_id").is_some() {
            return Ok(answer);
        }
    }
}

/// All messages that the pages of a topic show, the newest first.
async fn messages_of(
    device: &mut Canary,
    topic: &str,
    without_quiet: bool,
) -> anyhow::Result<VecDeque<Value>> {
    let (mut all, mut query) = (VecDeque::new(), json!({"without_quiet": without_quiet}));
    loop {
        let mut page = ask(device, &format!("$history/{topic}"), &query).await?;
        ensure!(
            page["code"].is_null() || page["code"] == "not_authorized",
            "{page}"
        );
        for message in page["messages"].as_array_mut().into_iter().flatten() {
            let has_key = message["user_properties"]
                .to_string()
                .contains("magpie-key");
            ensure!(has_key, "{message} lacks its key");
            message["topic"] = topic.into();
            all.push_back(message.take());
        }
        query["before"] = page["next"].take();
        if query["before"].is_null() {
            return Ok(all);
        }
    }
}

/// Always takes the newest of the topics' next messages.
fn merged(mut topics: Vec<VecDeque<Value>>) -> Vec<Value> {
    let next = || {
        let open = topics.iter_mut().filter(|it| !it.is_empty());
        open.min_by_key(|it| Reverse(it[0]["published_ms"].as_u64()))?
            .pop_front()
    };
    std::iter::from_fn(next).collect()
}
