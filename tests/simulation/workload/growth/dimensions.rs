//! The data of others: whatever `docs/reference/limits.md` lets grow. `growth/limits.txt` names the
//! dimension of each limit.

use anyhow::{Context as _, ensure};
use futures::{StreamExt as _, TryStreamExt as _, stream};
use serde_json::{Value, json};

use super::client::{Login, offline_session, subscribe};
use super::{acl_rule, call};
use crate::plan::Growth;
use crate::story::tell;
use crate::workload::slowness::canary::Canary;

/// The requests or clients that are on their way at once, and so share their commits.
const CONCURRENCY: usize = 100;
/// The items of one request. Both runs have whole batches, so their log entries are alike.
const BATCH: usize = 100;

/// The dimensions, in the order in which they grow. Sessions precede the messages that they queue.
const STORED: [&str; 15] = [
    "acl-rules",
    "users",
    "api-keys",
    "bans",
    "revocations",
    "sinks",
    "sessions",
    "subscriptions",
    "share-groups",
    "memberships",
    "queued",
    "retained",
    "scheduled",
    "history",
    "erasures",
];
const CONNECTIONS: &str = "connections";

/// Grows all that the cluster stores.
pub(super) async fn store(growth: &Growth) -> anyhow::Result<()> {
    for name in &growth.dimensions {
        let is_known = STORED.contains(&&**name) || name == CONNECTIONS;
        ensure!(
            is_known,
            "{name} is not {CONNECTIONS}, or one of {STORED:?}"
        );
    }
    for name in STORED.into_iter().filter(|it| grows(growth, it)) {
        tell("dimension", name);
        Box::pin(grow(name, growth.size)).await.context(name)?;
    }
    Ok(())
}

/// Grows the connections, with their wills, routes and share groups. They last as long as the result.
pub(super) async fn connect(growth: &Growth) -> anyhow::Result<Vec<Canary>> {
    if !grows(growth, CONNECTIONS) {
        return Ok(Vec::new());
    }
    tell("dimension", CONNECTIONS);
    each(growth.size, async |n| {
        let (id, user) = (format!("online{n}"), user(n));
        let mut login = Login::new(&id, &user).with_will();
        if n % 2 == 0 {
            login = login.persistent();
        }
        let mut client = login.connect(n).await?;
        let filters = [
            format!("cmd/{n}/set"),
            format!("job/{n}/#"),
            format!("$share/online{n}/duty/{n}"),
            "$share/all/crowd".into(),
        ];
        subscribe(&mut client, &filters).await?;
        Ok(client)
    })
    .await
    .context(CONNECTIONS)
}

fn grows(growth: &Growth, name: &str) -> bool {
    growth.dimensions.is_empty() || growth.dimensions.iter().any(|it| it == name)
}

/// A dimension with a low limit gets a fraction of `size`.
async fn grow(name: &str, size: usize) -> anyhow::Result<()> {
    match name {
        "acl-rules" => {
            let rules = (0..size).map(|n| match n % 3 {
                0 => acl_rule("deny", "all", &format!("secret/{n}"), "everybody"),
                1 => acl_rule("deny", "publish", &format!("area/{n}/#"), "everybody"),
                _ => acl_rule("allow", "all", "zone/+", &format!("user:{}", user(n))),
            });
            call(0, "POST", "acl", rules.collect()).await.map(drop)
        }
        "users" => {
            let body = json!({"no_password": true});
            calls(size / 3, "PUT", |n| {
                (format!("users/stored{n}"), body.clone())
            })
            .await
        }
        "api-keys" => {
            let key = |n| json!({"name": format!("key{n}"), "scope": "backend"});
            calls(size / 10, "POST", |n| ("api-keys".into(), key(n))).await
        }
        "bans" => calls(size / 3, "PUT", |n| (ban(n), json!({"for_s": 86_400}))).await,
        "revocations" => {
            let path = |n| format!("users/revoked{n}/tokens?for_s=86400");
            calls(size / 3, "DELETE", |n| (path(n), Value::Null)).await
        }
        "sinks" => paused_sinks(size).await,
        "sessions" => offline_sessions(size).await,
        "subscriptions" => {
            let mut filters = Vec::from_iter((0..size).map(|n| match n % 3 {
                0 => format!("hoard/{n}"),
                1 => format!("hoard/{n}/#"),
                _ => format!("+/hoard/{n}"),
            }));
            filters.extend((0..size / 30).map(placement));
            offline_session("hoarder", &filters).await
        }
        "share-groups" => {
            let filters = (0..size).map(|n| format!("$share/offline{n}/tasks/{n}"));
            offline_session("worker", &Vec::from_iter(filters)).await?;
            publish(size, |n| json!({"topic": format!("tasks/{n}")})).await
        }
        "memberships" => memberships(size).await,
        "queued" => {
            let message = |n| json!({"topic": format!("dev/{n}/state"), "key": format!("key{n}")});
            publish(size, message).await
        }
        "retained" => {
            let message = |topic: String| json!({"topic": topic, "retain": true});
            publish(size, |n| message(format!("last/{n}/state"))).await?;
            publish(size / 3, |n| message(format!("gone/{n}"))).await?;
            let clearing = |n| json!({"topic": format!("gone/{n}"), "retain": true, "payload": ""});
            publish(size / 3, clearing).await
        }
        "scheduled" => {
            let message = |n| json!({"topic": format!("later/{n}"), "delay_s": 86_400 + n});
            publish(size, message).await
        }
        "history" => {
            publish(size, |n| json!({"topic": format!("chat/{n}")})).await?;
            publish(size, |_| json!({"topic": "chat/long"})).await
        }
        "erasures" => {
            let path = |n| format!("messages/chat%2F{n}");
            calls(size / 10, "DELETE", |n| (path(n), Value::Null)).await
        }
        _ => unreachable!("{name} is not listed"),
    }
}

/// Each user has a chat of its own, and is in one with all the others, where nobody writes.
async fn memberships(size: usize) -> anyhow::Result<()> {
    for first in (0..size).step_by(BATCH) {
        let add = (first..first + BATCH).flat_map(|n| {
            [format!("chat/{n}"), "chat/large".into()]
                .map(|filter| json!({"user": user(n), "filter": filter, "qos": 1}))
        });
        call(
            0,
            "POST",
            "memberships",
            json!({"add": Vec::from_iter(add)}),
        )
        .await?;
    }
    Ok(())
}

/// The first sink keeps the messages of the dimension `queued` as its backlog.
async fn paused_sinks(size: usize) -> anyhow::Result<()> {
    for n in 0..size / 300 {
        let filter = if n == 0 { "dev/#" } else { "unused/#" };
        let sink = json!({"url": "http://clients/", "filters": [filter], "probe": false});
        call(0, "POST", &format!("sinks/sink{n}"), sink).await?;
        call(0, "POST", &format!("sinks/sink{n}/pause"), Value::Null).await?;
    }
    Ok(())
}

/// All of them need the messages of the dimension `queued`.
async fn offline_sessions(size: usize) -> anyhow::Result<()> {
    let session = async |n| {
        let filters = ["dev/#".into(), format!("inbox/{n}")];
        offline_session(&format!("offline{n}"), &filters).await
    };
    each(size, session).await.map(drop)
}

/// A filter whose placement of `+` is the binary notation of `number`, after three more.
fn placement(number: usize) -> String {
    let levels = (0..8).map(|bit| if number >> bit & 1 == 1 { "+" } else { "x" });
    format!("shape/+/+/+/{}", Vec::from_iter(levels).join("/"))
}

fn ban(n: usize) -> String {
    match n % 3 {
        0 => format!("bans/client:banned{n}"),
        1 => format!("bans/user:banned{n}"),
        _ => format!("bans/network:10.{}.{}.0%2F24", n / 256, n % 256),
    }
}

fn user(n: usize) -> String {
    format!("user{n}")
}

/// Publishes at QoS 1, each message in the name of another user.
async fn publish(count: usize, fields: impl Fn(usize) -> Value) -> anyhow::Result<()> {
    for first in (0..count).step_by(BATCH) {
        let messages = (first..first + BATCH).map(|n| {
            let mut message = json!({"qos": 1, "payload": "x", "sender": user(n)});
            for (name, value) in fields(n).as_object().into_iter().flatten() {
                message[name] = value.clone();
            }
            message
        });
        let body = json!({"messages": Vec::from_iter(messages)});
        call(0, "POST", "publish", body).await?;
    }
    Ok(())
}

async fn calls(
    count: usize,
    method: &'static str,
    path_and_body: impl Fn(usize) -> (String, Value),
) -> anyhow::Result<()> {
    let one = async |n| {
        let (path, body) = path_and_body(n);
        call(0, method, &path, body).await
    };
    each(count, one).await.map(drop)
}

async fn each<T>(
    count: usize,
    work: impl AsyncFn(usize) -> anyhow::Result<T>,
) -> anyhow::Result<Vec<T>> {
    let all = stream::iter(0..count).map(|n| Box::pin(work(n)));
    all.buffer_unordered(CONCURRENCY).try_collect().await
}
