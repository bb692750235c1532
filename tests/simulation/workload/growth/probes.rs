//! The operations whose costs are measured. Each has the same subject in both runs.
//!
//! In a probe's texts, `{n}` stands for the number of the round, so that no round finds the result
//! of another in a cache.

use std::time::Duration;

use anyhow::ensure;
use magpie_codec::{Packet, PacketId, QoS, Unsubscribe};
use serde_json::{Value, json};
use tokio::time::{Instant, sleep};

use super::client::{Login, offline_session, subscribe};
use super::{NODES, call, reading};
use crate::os::meter::Reading;
use crate::workload::api::in_path;
use crate::workload::slowness::canary::Canary;

/// Each node serves one of them.
const ROUNDS: usize = NODES;
/// Longer than `cluster.log_retain` and the intervals of most periodic tasks.
const STEADY_S: usize = 15;
/// The user of all clients that take part in a probe.
const USER: &str = "probe";
/// The filters of a gateway. That is more than the topics that a search examines under one lock.
const GATEWAY_FILTERS: usize = 100;

pub(super) enum Probe {
    /// Nothing happens for a minute.
    Idle,
    /// Each second, a message is queued for one session, which then resumes.
    Steady,
    /// Rules of retention look for their topics, for some rounds.
    Rules,
    /// A client connects and disconnects.
    Connect,
    /// A persistent session begins, and its connection is lost, which publishes its will.
    Will,
    /// A persistent session moves to another node while its connection is open.
    Takeover,
    /// A client subscribes, gets a message on the topic, and unsubscribes.
    Subscribe(Session, &'static str, &'static str),
    /// A session resumes, and gets the one message on the topic that was queued after all others.
    /// With `{i}`, it has the filters of a gateway.
    Resume(&'static str, &'static str),
    /// A message goes to one subscriber on another node.
    Publish(QoS, Retain),
    /// A client sends a request to a topic, and gets the answer.
    Request(&'static str, &'static str),
    /// A method, a path and a body, which may be empty.
    Http(&'static str, &'static str, &'static str),
}

#[derive(Debug, Clone, Copy, PartialEq)]
pub(super) enum Session {
    Clean,
    Persistent,
}

#[derive(Debug, Clone, Copy, PartialEq)]
pub(super) enum Retain {
    Plain,
    Retained,
}

/// Filters of each shape, with a topic that matches. `last/` has the retained messages of others,
/// and `dev/` their queued ones.
const SUBSCRIPTIONS: [(&str, &str); 9] = [
    ("own/exact{n}", "own/exact{n}"),
    ("own/below{n}/#", "own/below{n}/x"),
    ("own/+/plus{n}", "own/x/plus{n}"),
    ("+/+/own{n}", "own/x/own{n}"),
    ("last/+/alarm{n}", "last/x/alarm{n}"),
    ("$share/own{n}/own/shared{n}", "own/shared{n}"),
    ("$share/wide{n}/own/wide{n}/#", "own/wide{n}/x"),
    ("$queue/own/queue{n}", "own/queue{n}"),
    ("$from/all/chat/replayed{n}", "chat/replayed{n}"),
];

const RESUMED: [(&str, &str); 5] = [
    ("own/resumed{n}", "own/resumed{n}"),
    ("own/tree{n}/#", "own/tree{n}/x"),
    ("+/+/resumed{n}", "own/x/resumed{n}"),
    ("site{n}/{i}/#", "site{n}/7/x"),
    ("$share/resumed{n}/own/task{n}", "own/task{n}"),
];

const REQUESTS: [(&str, &str); 6] = [
    ("$history/chat/own{n}", r#"{"limit": 10}"#),
    ("$history/chat/long", r#"{"limit": 10}"#),
    ("$chats/", "{}"),
    ("$timeline/", r#"{"limit": 5}"#),
    ("$chats/chat/own{n}", r#"{"muted_until_ms": 1900000000000}"#),
    ("$chats/chat/own{n}", r#"{"watch": true}"#),
];

/// Later ones may depend on earlier ones.
#[rustfmt::skip]
const CALLS: [(&str, &str, &str); 50] = [
    ("GET", "/metrics", ""),
    ("GET", "status", ""),
    ("GET", "alarms", ""),
    ("GET", "top", ""),
    ("GET", "share-groups?limit=10", ""),
    ("GET", "clients?limit=10", ""),
    ("GET", "clients?user=probe&nodes=all", ""),
    ("GET", "clients/known{n}/subscriptions", ""),
    ("GET", "sessions?limit=10", ""),
    ("GET", "sessions/known{n}", ""),
    ("POST", "online", r#"{"users": ["probe"]}"#),
    ("POST", "publish", r#"{"topic": "own/keyed", "qos": 1, "key": "own{n}"}"#),
    ("POST", "publish", r#"{"topic": "own/later", "qos": 1, "delay_s": 9999, "sender": "planner"}"#),
    ("POST", "publish", r#"{"topic": "own/kept{n}", "qos": 1, "retain": true, "payload": "x"}"#),
    ("POST", "publish", r#"{"topic": "chat/own{n}", "qos": 1, "payload": "x"}"#),
    ("POST", "publish", r#"{"topic": "crowd", "qos": 1}"#),
    ("GET", "messages/chat%2Fown{n}", ""),
    ("POST", "dump", r#"{"topic": "chat/own{n}"}"#),
    ("GET", "delayed?limit=5", ""),
    ("GET", "delayed?sender=planner", ""),
    ("GET", "retained?limit=10", ""),
    ("GET", "retained?filter=last%2F%2B%2Fnone", ""),
    ("GET", "retained/own%2Fkept{n}", ""),
    ("DELETE", "retained/own%2Fkept{n}", ""),
    ("GET", "topics?limit=10", ""),
    ("GET", "receivers?topic=own%2Fnone", ""),
    ("PUT", "users/new{n}", r#"{"no_password": true}"#),
    ("GET", "users?limit=5", ""),
    ("DELETE", "users/new{n}", ""),
    ("GET", "users/known{n}/devices", ""),
    ("DELETE", "sessions/known{n}", ""),
    ("DELETE", "users/stolen{n}/tokens", ""),
    ("PUT", "users/joiner{n}/memberships/chat%2Fown{n}", r#"{"qos": 1}"#),
    ("PUT", "users/joiner{n}/memberships/chat%2Flarge", r#"{"qos": 1}"#),
    ("GET", "users/joiner{n}/memberships", ""),
    ("GET", "memberships?filter=chat%2Fown{n}", ""),
    ("GET", "memberships?filter=chat%2Flarge&limit=5", ""),
    ("GET", "memberships/count?filter=chat%2Fown{n}", ""),
    ("GET", "users/probe/chats", ""),
    ("POST", "unread", r#"{"users": ["probe"]}"#),
    ("DELETE", "users/joiner{n}/memberships/chat%2Flarge", ""),
    ("PUT", "users/joiner{n}/subscriptions/own%2Fadded", r#"{"qos": 1}"#),
    ("GET", "explain?user=probe&action=publish&topic=own%2Fx", ""),
    ("POST", "acl", r#"{"effect": "deny", "action": "all", "pattern": "closed/{n}", "who": "user:new{n}"}"#),
    ("PUT", "bans/user:new{n}", "{}"),
    ("DELETE", "bans/user:new{n}", ""),
    ("POST", "api-keys", r#"{"name": "own{n}", "scope": "read"}"#),
    ("GET", "erasures", ""),
    ("DELETE", "messages/chat%2Fown{n}", ""),
    ("DELETE", "users/joiner{n}/data?messages=true", ""),
];

pub(super) fn all() -> Vec<Probe> {
    let mut all = vec![Probe::Idle, Probe::Connect, Probe::Will, Probe::Takeover];
    all.extend(RESUMED.map(|(filter, topic)| Probe::Resume(filter, topic)));
    for session in [Session::Clean, Session::Persistent] {
        all.extend(SUBSCRIPTIONS.map(|(filter, topic)| Probe::Subscribe(session, filter, topic)));
    }
    for qos in [QoS::AtMostOnce, QoS::AtLeastOnce] {
        all.extend([Retain::Plain, Retain::Retained].map(|it| Probe::Publish(qos, it)));
    }
    all.extend([Probe::Steady, Probe::Rules]);
    all.extend(REQUESTS.map(|(topic, body)| Probe::Request(topic, body)));
    all.extend(CALLS.map(|(method, path, body)| Probe::Http(method, path, body)));
    all
}

/// Stores the chats and the sessions that the requests read.
pub(super) async fn set_up() -> anyhow::Result<()> {
    for round in 0..ROUNDS {
        let chat = format!("chat/own{round}");
        let path = format!("users/{USER}/memberships/{}", in_path(&chat));
        call(0, "PUT", &path, json!({"qos": 1, "receipts": true})).await?;
        publish(&chat).await?;
        offline_session(&format!("known{round}"), &["own/known".into()]).await?;
    }
    Ok(())
}

impl Probe {
    pub(super) fn name(&self) -> String {
        let name = match self {
            Self::Idle => "an idle minute".into(),
            Self::Steady => "a message each second".into(),
            Self::Rules => "enforce rules of retention".into(),
            Self::Connect => "connect".into(),
            Self::Will => "lose a connection with a will".into(),
            Self::Takeover => "take over a session".into(),
            Self::Subscribe(session, filter, _) => format!("subscribe to {filter}, {session:?}"),
            Self::Resume(filter, _) => format!("resume with {filter}"),
            Self::Publish(qos, retain) => format!("publish at QoS {}, {retain:?}", *qos as u8),
            Self::Request(topic, body) => format!("{topic} {body}"),
            Self::Http(method, path, body) => format!("{method} {path} {body}"),
        };
        name.replace("{n}", "").trim_end().to_owned()
    }

    pub(super) const fn rounds(&self) -> usize {
        match self {
            Self::Idle | Self::Steady | Self::Rules => 1,
            _ => ROUNDS,
        }
    }

    /// Stores what has to be older than the data of the others.
    pub(super) async fn prepare(&self) -> anyhow::Result<()> {
        let Self::Resume(filter, _) = self else {
            return Ok(());
        };
        for round in 0..ROUNDS {
            let filter = in_round(filter, round);
            let count = if filter.contains("{i}") {
                GATEWAY_FILTERS
            } else {
                1
            };
            let filters = (0..count).map(|it| filter.replace("{i}", &it.to_string()));
            offline_session(&session_of(&filter), &Vec::from_iter(filters)).await?;
        }
        Ok(())
    }

    pub(super) async fn run(&self, round: usize) -> anyhow::Result<Reading> {
        let id = format!("probe{round}");
        let login = Login::new(&id, USER);
        let text = |text| in_round(text, round);
        match *self {
            Self::Idle => reading(idle()).await,
            Self::Steady => reading(steady()).await,
            Self::Rules => reading(rules()).await,
            Self::Connect => reading(visit(login, round)).await,
            Self::Will => {
                let id = format!("lost{round}");
                let login = Login::new(&id, USER).persistent().with_will();
                reading(async { login.connect(round).await.map(drop) }).await
            }
            Self::Takeover => {
                let _old = login.persistent().connect(round).await?;
                reading(visit(login.persistent(), round + 1)).await
            }
            Self::Subscribe(session, filter, topic) => {
                let login = match session {
                    Session::Clean => login,
                    Session::Persistent => login.persistent(),
                };
                let client = login.connect(round).await?;
                with_client(client, async |client| {
                    subscription(client, &text(filter), &text(topic)).await
                })
                .await
            }
            Self::Resume(filter, topic) => {
                publish(&text(topic)).await?;
                reading(resume(&session_of(&text(filter)), round)).await
            }
            Self::Publish(qos, retain) => message(qos, retain, round).await,
            Self::Request(topic, body) => {
                let client = login.connect(round).await?;
                with_client(client, async |client| {
                    client
                        .send_message(&text(topic), body, QoS::AtMostOnce)
                        .await?;
                    let answer = client.next_json().await?;
                    ensure!(answer["error"].is_null(), "the answer is {answer}");
                    Ok(())
                })
                .await
            }
            Self::Http(method, path, body) => {
                let body = serde_json::from_str(&text(body)).unwrap_or(Value::Null);
                reading(call(round, method, &text(path), body)).await
            }
        }
    }
}

fn in_round(text: &str, round: usize) -> String {
    text.replace("{n}", &round.to_string())
}

/// The client id of the session that has this filter.
fn session_of(filter: &str) -> String {
    filter.replace(|it: char| !it.is_alphanumeric(), "-")
}

async fn with_client(
    mut client: Canary,
    operation: impl AsyncFnOnce(&mut Canary) -> anyhow::Result<()>,
) -> anyhow::Result<Reading> {
    let reading = reading(operation(&mut client)).await;
    client.disconnect().await;
    reading
}

async fn idle() -> anyhow::Result<()> {
    sleep(Duration::from_secs(60)).await;
    Ok(())
}

async fn steady() -> anyhow::Result<()> {
    const TOPIC: &str = "steady";
    offline_session(TOPIC, &[TOPIC.into()]).await?;
    for second in 0..STEADY_S {
        publish(TOPIC).await?;
        sleep(Duration::from_secs(1)).await;
        resume(TOPIC, second).await?;
    }
    Ok(())
}

async fn rules() -> anyhow::Result<()> {
    let rule = json!({"filter": "dev/+/none", "age": "1s", "bytes": "1KiB"});
    let change = json!({"set": {"cluster.retention": [rule]}, "confirm": true});
    call(0, "POST", "settings", change).await?;
    sleep(Duration::from_secs(3)).await;
    let change = json!({"unset": ["cluster.retention"], "confirm": true});
    call(0, "POST", "settings", change).await.map(drop)
}

async fn visit(login: Login<'_>, node: usize) -> anyhow::Result<()> {
    login.connect(node).await?.disconnect().await;
    Ok(())
}

async fn resume(id: &str, node: usize) -> anyhow::Result<()> {
    let mut client = Login::new(id, id).persistent().connect(node).await?;
    client.expect_message("x").await?;
    client.disconnect().await;
    Ok(())
}

async fn subscription(client: &mut Canary, filter: &str, topic: &str) -> anyhow::Result<()> {
    subscribe(client, &[filter.into()]).await?;
    client.send_message(topic, "own", QoS::AtLeastOnce).await?;
    let deadline = Instant::now() + Duration::from_secs(10);
    let mut is_delivered = false;
    loop {
        match client.receive(deadline).await? {
            Some(Packet::Publish(it)) if it.payload == "own" && !is_delivered => {
                is_delivered = true;
                let unsubscribe = Unsubscribe {
                    packet_id: PacketId::new(u16::MAX).expect("not zero"),
                    user_properties: Vec::new(),
                    filters: vec![filter.try_into()?],
                };
                client.send(Packet::Unsubscribe(unsubscribe)).await?;
            }
            Some(Packet::UnsubAck(_)) => return Ok(()),
            packet => ensure!(packet.is_some(), "the message has not arrived"),
        }
    }
}

async fn message(qos: QoS, retain: Retain, round: usize) -> anyhow::Result<Reading> {
    let topic = format!("own/{qos:?}/{retain:?}/{round}");
    let mut reader = Login::new("reader", USER).connect(round + 1).await?;
    subscribe(&mut reader, std::slice::from_ref(&topic)).await?;
    let writer = Login::new("writer", USER).connect(round).await?;
    let reading = with_client(writer, async |writer| {
        match retain {
            Retain::Plain => writer.send_message(&topic, "x", qos).await?,
            Retain::Retained => writer.send_retained(&topic, "x", qos).await?,
        }
        reader.expect_message("x").await
    })
    .await;
    reader.disconnect().await;
    reading
}

async fn publish(topic: &str) -> anyhow::Result<()> {
    let message = json!({"topic": topic, "qos": 1, "payload": "x"});
    call(0, "POST", "publish", message).await.map(drop)
}
