//! One user clears a chat, while its devices are online, lagging and offline.

use anyhow::{Context as _, ensure};
use magpie_codec::QoS;
use serde_json::{Value, json};
use tokio::time::sleep;

use super::LAG;
use crate::workload::api::{Request, in_path};
use crate::workload::changes::rule_request;
use crate::workload::faults::isolate;
use crate::workload::slowness::canary::{Canary, join, leave, topic};
use crate::world::World;

const USER: &str = "clearer";
const OTHER: &str = "keeper";

pub(super) async fn clear(world: &World) -> anyhow::Result<()> {
    let chat = topic(USER);
    let node = world.any_node();
    let rule = json!({"for_s": 86_400, "bytes_max": 1 << 24, "edit_within_s": 3600});
    let path = format!("history-rules/{}", in_path(&chat));
    Request::new("PUT", path).with(rule).insist(world).await;
    for user in [USER, OTHER] {
        let options = json!({"history": "all", "receipts": true});
        join(user, &chat).with(options).insist(world).await;
    }
    let tablet = Canary::resume(node, "tablet", USER).await?;
    publish(world, "unacknowledged", None).await;
    sleep(LAG).await;
    tablet.disconnect().await;
    let cleared = publish(world, "queued", None).await;
    let kept = publish(world, "kept", None).await;

    let mut laptop = clear_on_phone(world, node, &cleared).await?;
    publish(world, "hidden edit", Some(&cleared)).await;
    publish(world, "edit", Some(&kept)).await;
    expect_messages(&mut laptop, &["edit"]).await?;
    expect_page(&mut laptop, json!({"amends_upto": kept}), &["edit"]).await?;
    expect_page(&mut laptop, json!({"amends_upto": cleared}), &[]).await?;
    laptop.disconnect().await;

    // Its token allows all history, which the clearing limits too.
    let mut tablet = Canary::resume(node, "tablet", USER).await?;
    expect_messages(&mut tablet, &["kept", "edit"]).await?;
    expect_page(&mut tablet, json!({}), &["edit", "kept"]).await?;
    tablet.disconnect().await;
    let mut tablet = Canary::connect(node, "tablet", USER).await?;
    tablet.subscribe(&format!("$from/all/{chat}")).await?;
    expect_messages(&mut tablet, &["kept", "edit"]).await?;
    tablet.disconnect().await;

    let mut other = Canary::connect(node, OTHER, OTHER).await?;
    let list = other.request("", json!({})).await?;
    ensure!(list["chats"][0]["unread"] == 3, "{list}");
    let answer = other.request(&chat, json!({"readers": true})).await?;
    ensure!(answer["readers"] == json!([]), "{answer}");
    other.disconnect().await;
    for user in [USER, OTHER] {
        leave(user, &chat).insist(world).await;
    }
    rule_request(&chat, None, None).insist(world).await;
    Ok(())
}

/// Returns a second device, whose node has missed the commit.
async fn clear_on_phone(world: &World, node: usize, id: &Value) -> anyhow::Result<Canary> {
    let lagging = world.nodes().find(|it| it.index != node);
    let lagging = lagging.context("only one node")?.index;
    let mut phone = Canary::connect(node, "phone", USER).await?;
    let mut laptop = Canary::connect(lagging, "laptop", USER).await?;
    let before = laptop.request("", json!({})).await?;
    ensure!(before["chats"][0]["mentions"] == 3, "{before}");
    let clearing = async {
        let notice = phone.request(&topic(USER), json!({"clear": id})).await?;
        ensure!(notice["event"] == "joined", "{notice}");
        let answer = phone.next_json().await?;
        ensure!(
            answer["cleared"] == *id && answer["read"] == *id,
            "{answer}"
        );
        laptop.request("", json!({"since": before["sync"]})).await
    };
    let ((), notice) = tokio::join!(isolate(world, lagging, LAG), clearing);
    let notice = notice?;
    ensure!(notice["event"] == "joined", "{notice}");
    let row = laptop.next_json().await?["chats"][0].take();
    ensure!(row["unread"] == 1 && row["mentions"] == 1, "{row}");
    ensure!(row["scope"] != before["chats"][0]["scope"], "{row}");
    phone.disconnect().await;
    Ok(laptop)
}

/// Publishes a text as JSON, and returns its id.
async fn publish(world: &World, text: &str, edits: Option<&Value>) -> Value {
    let message = json!({
        "topic": topic(USER),
        "payload": json!(text).to_string(),
        "edits": edits,
        "mentions": [USER],
    });
    let request = Request::new("POST", "publish").with(message);
    request.insist(world).await["id"].take()
}

async fn expect_messages(device: &mut Canary, texts: &[&str]) -> anyhow::Result<()> {
    for text in texts {
        let received = device.next_json().await?;
        ensure!(received == *text, "{} received {received}", device.name);
    }
    Ok(())
}

/// Reads all pages of a query, the newest message first.
async fn expect_page(device: &mut Canary, mut query: Value, texts: &[&str]) -> anyhow::Result<()> {
    let history = format!("$history/{}", topic(USER));
    let mut found: Vec<String> = Vec::new();
    loop {
        device
            .send_message(&history, &query.to_string(), QoS::AtMostOnce)
            .await?;
        let page = device.next_json().await?;
        for message in page["messages"]
            .as_array()
            .with_context(|| page.to_string())?
        {
            found.push(serde_json::from_str(
                message["payload"].as_str().unwrap_or_default(),
            )?);
        }
        if page["next"].is_null() {
            ensure!(found == texts, "{} read {found:?}", device.name);
            return Ok(());
        }
        query["before"] = page["next"].clone();
    }
}
