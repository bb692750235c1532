//! The chat list of a user with several chats: its pages, its changed rows, and its badge.

use anyhow::{Context as _, ensure};
use serde_json::{Value, json};

use super::chats::marker;
use super::deny;
use crate::plan::Rule;
use crate::record::Violation;
use crate::story::count;
use crate::workload::api::Request;
use crate::workload::changes::rule_request;
use crate::workload::slowness::canary::{Canary, join, leave, topic};
use crate::workload::slowness::violates;
use crate::world::World;

const USER: &str = "lister";
const CHATS: usize = 6;

/// Each chat gets one message, so the last chat is the first of the list.
pub(super) async fn observe(world: &World) -> Result<(), Violation> {
    let filter = topic("list/+");
    rule_request(&filter, Some(Rule::Ample), None)
        .insist(world)
        .await;
    let chats = Vec::from_iter((0..CHATS).map(|it| topic(&format!("list/{it}"))));
    for chat in &chats {
        join(USER, chat).insist(world).await;
    }
    let mut ids = Vec::new();
    for chat in &chats {
        let message = json!({"topic": chat, "payload": "1", "qos": 1, "mentions": [USER]});
        let request = Request::new("POST", "publish").with(message);
        ids.push(request.insist(world).await["id"].take());
    }
    let paging = page_while_a_chat_moves(world, &chats, &ids);
    (paging.await).map_err(violates("the pages of a list have every chat"))?;
    let changing = change_rows(world, &chats);
    (changing.await).map_err(violates("a changed row reaches the user's devices"))?;
    let counting = count_unread(world, &chats);
    (counting.await).map_err(violates("a badge is the sum of its list"))?;
    for chat in &chats {
        leave(USER, chat).insist(world).await;
    }
    rule_request(&filter, None, None).insist(world).await;
    count("permissions: lists are checked");
    Ok(())
}

/// One node orders the chats. The next chat then moves to the end, and another node serves a page
/// without it. The first node must not continue behind that page in its own order.
async fn page_while_a_chat_moves(
    world: &World,
    chats: &[String],
    ids: &[Value],
) -> anyhow::Result<()> {
    let usual = world.any_node();
    let other = world.nodes().find(|it| it.index != usual);
    let other = other.context("only one node")?.index;
    let mut devices = [
        Canary::connect(usual, "phone", USER).await?,
        Canary::connect(other, "laptop", USER).await?,
    ];
    let (mut listed, mut next) = (Vec::new(), Value::Null);
    for number in 0..CHATS {
        if number == 2 {
            let moved = chats.iter().rposition(|it| !listed.contains(it));
            let moved = moved.context("a chat is left")?;
            let clearing = marker(USER, &chats[moved]).with(json!({"clear": ids[moved]}));
            clearing.insist(world).await;
        }
        let device = &mut devices[usize::from(number == 2)];
        let mut page = device
            .request("", json!({"limit": 1, "after": next}))
            .await?;
        while page["event"].is_string() {
            page = device.next_json().await?;
        }
        listed.extend(page["chats"][0]["topic"].as_str().map(str::to_owned));
        next = page["next"].take();
    }
    listed.sort();
    ensure!(listed == chats && next.is_null(), "{listed:?}, then {next}");
    for device in devices {
        device.disconnect().await;
    }
    Ok(())
}

async fn change_rows(world: &World, chats: &[String]) -> anyhow::Result<()> {
    let chat = &chats[0];
    let mut device = Canary::connect(world.any_node(), "phone", USER).await?;
    let mut sync = device.request("", json!({})).await?["sync"].take();
    let put = |body| join(USER, chat).with(body);
    for (request, expected) in [
        (
            put(json!({"if": "present", "data": "a"})),
            json!([true, "a", null]),
        ),
        (
            marker(USER, chat).with(json!({"private": "b"})),
            json!([true, "a", "b"]),
        ),
        (put(json!({"publish": false})), json!([false, "a", "b"])),
        (
            put(json!({"if": "present", "publish": true, "data": null})),
            json!([true, null, "b"]),
        ),
    ] {
        request.insist(world).await;
        let notice = device.next_json().await?;
        ensure!(
            notice == json!({"event": "updated", "topic": chat}),
            "{notice}"
        );
        // None of these changes anything, so the next message is the answer.
        let absent = put(json!({"if": "absent", "data": "c"}));
        let present = join(USER, &topic("list/none")).with(json!({"if": "present"}));
        for failing in [absent, present] {
            let report = failing.insist(world).await;
            ensure!(report["unchanged"] == 1, "{report}");
        }
        let mut list = device.request("", json!({"since": sync})).await?;
        let row = &list["chats"][0];
        let found = json!([row["publish"], row["data"], row["private"]]);
        ensure!(found == expected && list["chats"][1].is_null(), "{list}");
        sync = list["sync"].take();
    }
    for (action, event) in [("publish", "updated"), ("history", "joined")] {
        let undo = deny(world, USER, action, chat).await;
        for is_denied in [true, false] {
            if !is_denied {
                undo.insist(world).await;
            }
            let notice = device.next_json().await?;
            ensure!(notice == json!({"event": event, "topic": chat}), "{notice}");
            // The other chats have no notice, so the next message is the answer.
            let mut list = device.request("", json!({"since": sync})).await?;
            let mut rows = list["chats"].as_array().into_iter().flatten();
            let row = rows.find(|it| it["topic"] == *chat);
            let row = row.with_context(|| format!("no row in {list}"))?;
            let is_shown = match action {
                "publish" => row["publish"] == false,
                _ => row["newest"].is_null(),
            };
            ensure!(is_shown == is_denied, "{action}: {list}");
            sync = list["sync"].take();
        }
    }
    device.disconnect().await;
    Ok(())
}

/// One chat is cleared by now. Another is muted, and a third ends with reactions.
async fn count_unread(world: &World, chats: &[String]) -> anyhow::Result<()> {
    let mute = json!({"muted_until_ms": 1_u64 << 50});
    marker(USER, &chats[0]).with(mute).insist(world).await;
    let quiet = json!({"topic": chats[1], "qos": 1, "user_properties": {"magpie-quiet": "1"}});
    let request = Request::new("POST", "publish").with(json!({"messages": vec![quiet; 110]}));
    request.insist(world).await;
    let request = Request::new("POST", "unread").with(json!({"users": [USER, "stranger"]}));
    let found = request.insist(world).await["users"].take();
    let expected = json!({
        USER: {"unread": CHATS - 2, "chats": CHATS - 2, "mentions": CHATS - 1},
        "stranger": {"unread": 0, "chats": 0, "mentions": 0},
    });
    ensure!(found == expected, "{found}");
    Ok(())
}
