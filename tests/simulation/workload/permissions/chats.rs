//! The receipts, notices and rows of chats.

use std::time::Duration;

use anyhow::ensure;
use serde_json::{Value, json};
use tokio::time::sleep;

use super::deny;
use crate::plan::Rule;
use crate::workload::api::{Request, in_path};
use crate::workload::changes::rule_request;
use crate::workload::slowness::canary::{Canary, join, join_without_history, leave, topic};
use crate::world::World;

/// The promise: a rule applies on all nodes by then.
pub(super) const RULE_HOLDS_AFTER: Duration = Duration::from_secs(1);

pub(super) async fn switch_receipts(world: &World) -> anyhow::Result<()> {
    let chat = topic("receipts");
    let switch =
        |user, is_on: bool| join(user, &chat).with(json!({"receipts": is_on, "history": "none"}));
    switch("reader", false).insist(world).await;
    switch("watcher", true).insist(world).await;
    let earlier = publish(world, &chat).await;
    let private = publish(world, &chat).await;
    mark("reader", &chat, &private).insist(world).await;

    let mut watcher = Canary::connect(world.any_node(), "watcher", "watcher").await?;
    watcher.request(&chat, json!({"watch": true})).await?;
    switch("reader", true).insist(world).await;
    let notice = watcher.next_json().await?;
    ensure!(
        notice["event"] == "member_joined" && notice["read"].is_null(),
        "{notice}"
    );
    let answer = watcher.request(&chat, json!({"readers": true})).await?;
    ensure!(answer["readers"] == json!([]), "{answer}");

    for shown in [&earlier, &private] {
        let own = mark("reader", &chat, shown).insist(world).await;
        ensure!(own["read"] == private, "{own}");
        let notice = watcher.next_json().await?;
        ensure!(notice["read"] == *shown, "{notice}");
        let answer = watcher.request(&chat, json!({"readers": true})).await?;
        ensure!(answer["readers"][0]["read"] == *shown, "{answer}");
    }
    watcher.disconnect().await;
    for user in ["reader", "watcher"] {
        leave(user, &chat).insist(world).await;
    }
    Ok(())
}

pub(super) async fn deny_notices(world: &World) -> anyhow::Result<()> {
    let user = "restricted";
    let [denied, allowed] = ["denied", "allowed"].map(topic);
    let claims = json!({"sub": user, "acl": [{"permission": "deny", "topic": denied}]});
    let mut device = Canary::open(world.any_node(), user, claims, |_| ()).await?;
    device.request("", json!({})).await?;
    for chat in [&denied, &allowed] {
        let id = publish(world, chat).await;
        let mute = json!({"muted_until_ms": 1});
        for (request, event) in [
            (join_without_history(user, chat), "joined"),
            (mark(user, chat, &id), "read"),
            (marker(user, chat).with(mute), "muted"),
            (marker(user, chat).with(json!({"private": "x"})), "updated"),
            (
                join(user, chat).with(json!({"if": "present", "data": "x"})),
                "updated",
            ),
            (leave(user, chat), "left"),
        ] {
            request.insist(world).await;
            if *chat == allowed {
                let notice = device.next_json().await?;
                ensure!(
                    notice["event"] == event && notice["topic"] == allowed,
                    "{notice}"
                );
            }
        }
    }
    device.disconnect().await;
    Ok(())
}

pub(super) async fn deny_rows(world: &World) -> anyhow::Result<()> {
    let user = "listed";
    let chat = topic(user);
    let list = Request::new("GET", format!("users/{user}/chats"));
    rule_request(&chat, Some(Rule::Ample), None)
        .insist(world)
        .await;
    join(user, &chat)
        .with(json!({"history": "all"}))
        .insist(world)
        .await;
    let id = publish(world, &chat).await;
    let row = list.insist(world).await["chats"][0].clone();
    ensure!(row["newest"]["id"] == id, "{row}");
    for (action, has_row) in [("history", true), ("subscribe", false)] {
        let undo = deny(world, user, action, &chat).await;
        sleep(RULE_HOLDS_AFTER).await;
        let row = list.insist(world).await["chats"][0].clone();
        ensure!(
            row.is_object() == has_row && row["newest"].is_null(),
            "without {action}: {row}"
        );
        undo.insist(world).await;
    }
    leave(user, &chat).insist(world).await;
    rule_request(&chat, None, None).insist(world).await;
    Ok(())
}

/// Returns the id of a new message.
async fn publish(world: &World, chat: &str) -> Value {
    let message = json!({"topic": chat, "payload": "hello", "qos": 1});
    Request::new("POST", "publish")
        .with(message)
        .insist(world)
        .await["id"]
        .take()
}

fn mark(user: &str, chat: &str, id: &Value) -> Request {
    marker(user, chat).with(json!({"read": id}))
}

pub(super) fn marker(user: &str, chat: &str) -> Request {
    Request::new("PUT", format!("users/{user}/chats/{}", in_path(chat)))
}
