//! The restrictions of a history rule, and the messages that a member may edit and delete.

use anyhow::{Context as _, ensure};
use magpie_codec::{Ack, MessageProperties, Publish, QoS, ReasonCode, Text, Will};
use serde_json::{Value, json};
use tokio::time::sleep;

use super::{LAG, deny};
use crate::workload::api::{Request, in_path};
use crate::workload::slowness::canary::{Canary, SUPERUSER, join, leave, topic};
use crate::world::World;

const USER: &str = "guarded";
const ALLOWED_EXPIRY_S: u32 = 60;

/// Sets a rule for a chat of the user, runs `check` with that chat, and removes both.
pub(super) async fn with_rule(
    world: &World,
    check: impl AsyncFnOnce(&World, &str) -> anyhow::Result<()>,
) -> anyhow::Result<()> {
    let chat = topic(USER);
    let path = format!("history-rules/{}", in_path(&chat));
    let rule = json!({
        "for_s": 3600, "bytes_max": 1 << 24, "edit_within_s": 3600, "qos0": true,
        "only_stored": true, "expiry_intervals_s": [ALLOWED_EXPIRY_S],
    });
    Request::new("PUT", &path).with(rule).insist(world).await;
    join(USER, &chat).insist(world).await;
    await_every_node(world).await;
    check(world, &chat).await?;
    leave(USER, &chat).insist(world).await;
    Request::new("DELETE", path)
        .accepting(&[404])
        .insist(world)
        .await;
    Ok(())
}

/// On every node, the first message that a subscriber receives is the allowed one.
pub(super) async fn restrict(world: &World, chat: &str) -> anyhow::Result<()> {
    let expiring = |seconds| {
        move |it: &mut Publish| {
            it.properties.get_or_insert_default().expiry_interval_s = Some(seconds)
        }
    };
    for node in world.nodes().map(|it| it.index) {
        let mut reader = Canary::connect(node, "reader", SUPERUSER).await?;
        reader.subscribe(chat).await?;
        let mut member = connect(node).await?;
        member.send_message(chat, "0", QoS::AtMostOnce).await?;
        let retained = member.try_publish(chat, "1", |it| it.retain = true).await?;
        expect_refusal(&retained, "only_stored")?;
        let odd = member
            .try_publish(chat, "2", expiring(ALLOWED_EXPIRY_S + 1))
            .await?;
        expect_refusal(&odd, "expiry_intervals_s")?;
        id_of(
            &member
                .try_publish(chat, "3", expiring(ALLOWED_EXPIRY_S))
                .await?,
        )?;
        let first = reader.next_json().await?;
        ensure!(first == 3, "the message {first} is delivered");
        member.disconnect().await;
        reader.disconnect().await;
    }
    let will = Will {
        topic: chat.try_into()?,
        payload: "will".into(),
        qos: QoS::AtMostOnce,
        retain: false,
        delay_interval_s: 0,
        properties: None,
    };
    let with_will = Canary::connect_with(world.any_node(), USER, USER, 0, Some(will)).await;
    let is_refused = with_will.is_err_and(|it| it.to_string().contains("NotAuthorized"));
    ensure!(is_refused, "a will at QoS 0 is accepted");
    Ok(())
}

/// A member who has lost the option `publish` can delete its messages, and say nothing by that.
pub(super) async fn delete_while_silenced(world: &World, chat: &str) -> anyhow::Result<()> {
    let mut member = connect(world.any_node()).await?;
    let id = id_of(&member.try_publish(chat, "regretted", |_| {}).await?)?;
    join(USER, chat)
        .with(json!({"publish": false}))
        .insist(world)
        .await;
    let delete = ("magpie-deletes", id.as_str());
    let long_key = "k".repeat(65);
    let talkative: [(&str, &[(&str, &str)]); 3] = [
        ("text", &[delete]),
        ("", &[delete, ("note", "text")]),
        ("", &[delete, ("magpie-key", &long_key)]),
    ];
    for (payload, properties) in talkative {
        let ack = member.try_publish(chat, payload, with(properties)).await?;
        expect_refusal(&ack, "can only send a delete")?;
    }
    let edit = [("magpie-edits", id.as_str())];
    let ack = member.try_publish(chat, "", with(&edit)).await?;
    expect_refusal(&ack, "no ACL rule")?;
    let bare = [("magpie-key", "key"), delete];
    let undo = deny(world, USER, "publish", chat).await;
    await_every_node(world).await;
    expect_refusal(
        &member.try_publish(chat, "", with(&bare)).await?,
        "no ACL rule",
    )?;
    undo.insist(world).await;
    await_every_node(world).await;
    id_of(&member.try_publish(chat, "", with(&bare)).await?)?;
    let page = Request::new("GET", format!("messages/{}", in_path(chat)));
    let page = page.insist(world).await;
    let messages = page["messages"].as_array().context("a page")?;
    let has = |field: &str| messages.iter().any(|it: &Value| it[field] == id);
    ensure!(has("deletes") && !has("id"), "history has {page}");
    member.disconnect().await;
    Ok(())
}

/// The user name gets a new owner, who joins the chat of the earlier one.
pub(super) async fn change_older_messages(world: &World, chat: &str) -> anyhow::Result<()> {
    let mut earlier = connect(world.any_node()).await?;
    let old = id_of(&earlier.try_publish(chat, "old", |_| {}).await?)?;
    earlier.disconnect().await;
    for history in ["none", "joined", "all"] {
        leave(USER, chat).insist(world).await;
        join(USER, chat)
            .with(json!({"publish": true, "history": history}))
            .insist(world)
            .await;
        let mut member = connect(world.any_node()).await?;
        let new = id_of(&member.try_publish(chat, "new", |_| {}).await?)?;
        for kind in ["magpie-edits", "magpie-deletes"] {
            id_of(&member.try_publish(chat, "", with(&[(kind, &new)])).await?)?;
            let ack = member.try_publish(chat, "", with(&[(kind, &old)])).await?;
            if history == "all" {
                id_of(&ack)?;
            } else {
                expect_refusal(&ack, "older than the history")?;
            }
        }
        member.disconnect().await;
    }
    Ok(())
}

/// Connects the member, whose acknowledgements have ids.
async fn connect(node: usize) -> anyhow::Result<Canary> {
    Canary::open(node, USER, json!({"sub": USER}), |connect| {
        let want = (Text::from_static("magpie-want"), Text::from_static("id"));
        connect
            .properties
            .get_or_insert_default()
            .user_properties
            .push(want);
    })
    .await
}

/// A node answers a request only after it has applied all earlier changes.
pub(crate) async fn await_every_node(world: &World) {
    for node in world.nodes() {
        Request::new("GET", "acl").text(node.index).await;
    }
    sleep(LAG).await;
}

pub(crate) fn with(user_properties: &[(&str, &str)]) -> impl FnOnce(&mut Publish) + use<> {
    let text = |it: &str| Text::try_from(it).expect("valid text");
    let properties = MessageProperties {
        user_properties: Vec::from_iter(user_properties.iter().map(|it| (text(it.0), text(it.1)))),
        ..MessageProperties::default()
    };
    |publish| publish.properties = Some(Box::new(properties))
}

/// The id of a message that was accepted.
pub(crate) fn id_of(ack: &Ack) -> anyhow::Result<String> {
    ensure!(!ack.reason.is_error(), "a message is refused: {ack:?}");
    let id = ack
        .properties
        .as_ref()
        .and_then(|it| it.user_properties.first());
    Ok(id
        .with_context(|| format!("{ack:?} has no id"))?
        .1
        .to_string())
}

fn expect_refusal(ack: &Ack, why: &str) -> anyhow::Result<()> {
    let text = ack
        .properties
        .as_ref()
        .and_then(|it| it.reason_string.as_deref());
    let is_refused =
        ack.reason == ReasonCode::NotAuthorized && text.is_some_and(|it| it.contains(why));
    ensure!(
        is_refused,
        "expected a refusal with \"{why}\", and not {ack:?}"
    );
    Ok(())
}
