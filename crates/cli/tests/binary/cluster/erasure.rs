//! Erasure on three nodes: what clients and backends still get, and what `grep` still finds in the data directories.

use std::num::NonZeroU16;
use std::path::Path;
use std::process::Command;

use bytes::Bytes;
use magpie_client::{Acknowledge, Client};
use magpie_codec::{QoS, TopicName, Will};
use magpie_tests::{Cluster, Node, PATIENCE, within};
use serde_json::{Value, json};

use super::groups::{api, change, device};
use super::rights::{connected, next_text};

const QOS1: QoS = QoS::AtLeastOnce;
/// Every erased payload begins with this.
const SECRET: &str = "secret-";

/// Whether a file below `dir` contains the text.
fn has(dir: &Path, text: &str) -> bool {
    // The files are not valid text in other locales.
    let found = Command::new("grep")
        .env("LC_ALL", "C")
        .args(["-rlF", text])
        .arg(dir)
        .output();
    !found.unwrap().stdout.is_empty()
}

#[track_caller]
fn until(what: &str, holds: impl FnMut() -> bool) {
    within(6 * PATIENCE, what, holds);
}

fn get(node: &Node, path: &str) -> Value {
    let mut body = Value::Null;
    until(path, || {
        let status;
        (status, body) = api(node, "GET", path, &Value::Null);
        status == 200
    });
    body
}

/// The payloads in the history of `chat/1` to `chat/4`, by topic and then oldest first.
fn history(node: &Node) -> Vec<String> {
    let mut payloads = Vec::new();
    for chat in 1..=4 {
        let page = get(node, &format!("/messages/chat%2F{chat}"));
        let messages = page["messages"].as_array().unwrap().iter().rev();
        payloads.extend(messages.map(|it| it["payload"].as_str().unwrap().to_owned()));
    }
    payloads
}

/// The next payloads of a client, sorted.
async fn received(client: &mut Client, count: usize) -> Vec<String> {
    let mut payloads = Vec::new();
    while payloads.len() < count {
        payloads.push(next_text(client).await);
    }
    payloads.sort();
    payloads
}

/// A device of ann whose will goes to `chat/3`.
async fn with_will(node: &Node, id: &str) -> Client {
    let mut options = device(node, id);
    options.will = Some(Will {
        topic: TopicName::from_static("chat/3"),
        payload: Bytes::from_static(b"secret-will"),
        qos: QOS1,
        retain: false,
        delay_interval_s: 0,
        properties: None,
    });
    Client::connect(options).await.unwrap()
}

async fn add_users(cluster: &Cluster) -> (Client, Client) {
    cluster.nodes[0].add_user("ann", "ann");
    cluster.nodes[0].add_user("ben", "ben");
    (
        connected(&cluster.nodes[0], "ann", "ann").await,
        connected(&cluster.nodes[1], "ben", "ben").await,
    )
}

#[tokio::test(flavor = "multi_thread")]
async fn erased_messages_reach_no_client_and_leave_every_disk() {
    const KEPT: [&str; 4] = ["kept-1", "kept-2", "kept-3", "kept-4"];
    let mut cluster = Cluster::new(&[
        ("partitions", "3"),
        ("cluster.log_retain", "2s"),
        ("cluster.erase_within", "10000d"),
        ("history.expire_within", "10000d"),
    ])
    .started();
    let dirs: Vec<_> = cluster.nodes.iter().map(Node::data_dir).collect();
    let (ann, ben) = add_users(&cluster).await;
    change(&cluster.nodes[0], "history set chat/# --for 1d");
    for (id, filter) in [
        ("phone", "chat/#"),
        ("tablet", "chat/#"),
        ("worker", "$share/g/chat/#"),
    ] {
        let offline = connected(&cluster.nodes[0], id, "ben").await;
        offline.subscribe(filter, QOS1).await.unwrap();
        offline.disconnect().await.unwrap();
    }
    let _dying = with_will(&cluster.nodes[0], "dying").await;
    // Each topic ends with a message that is kept, so a client that has received those has received everything.
    let sent = [
        (&ben, "chat/1", "secret-message"),
        (&ben, "chat/1", "kept-1"),
        (&ben, "chat/2", "secret-topic"),
        (&ann, "chat/3", "secret-sender"),
        (&ben, "chat/4", "kept-4"),
    ];
    for (client, topic, text) in sent {
        client
            .publish(topic, text, QOS1, text != "kept-1", None)
            .await
            .unwrap();
    }
    for place in dirs
        .iter()
        .flat_map(|dir| ["log", "db", "payloads", "history"].map(|it| dir.join(it)))
    {
        // The store has only the retained ones.
        let is_due = |text| text != "kept-1" || !place.ends_with("db");
        until(&format!("all copies are in {place:?}"), || {
            sent.iter()
                .all(|(.., text)| !is_due(*text) || has(&place, text))
        });
    }
    cluster.nodes[2].kill();
    let stale = cluster.nodes[2].path("stale");
    let copied = Command::new("cp")
        .arg("-r")
        .args([&dirs[2].join("history"), &stale])
        .status();
    assert!(copied.unwrap().success());

    let (one, two) = (&cluster.nodes[0], &cluster.nodes[1]);
    let page = get(two, "/messages/chat%2F1");
    let erased = change(
        one,
        &format!(
            "erasure message chat/1 {}",
            page["messages"][1]["id"].as_str().unwrap()
        ),
    );
    assert_eq!(erased, json!({ "on_disk": true, "within_s": 864_000_000 }));
    assert_eq!(change(one, "user erase ann")["messages"], Value::Null);
    assert!(
        history(two).contains(&"secret-sender".to_owned()),
        "not asked for"
    );
    change(two, "user erase ann --messages");
    ben.publish("chat/2", "secret-in-the-log", QOS1, false, None)
        .await
        .unwrap();
    change(one, "erasure topic chat/2");
    for (topic, text) in [("chat/2", "kept-2"), ("chat/3", "kept-3")] {
        ben.publish(topic, text, QOS1, false, None).await.unwrap();
    }

    for node in [one, two] {
        assert_eq!(history(node), KEPT);
        let retained = get(node, "/retained")["messages"].take();
        assert_eq!(
            (&retained[0]["topic"], &retained[1]),
            (&json!("chat/4"), &Value::Null)
        );
    }
    for id in ["phone", "worker"] {
        assert_eq!(
            received(&mut connected(two, id, "ben").await, 4).await,
            KEPT,
            "{id}"
        );
    }
    assert!(
        dirs.iter().all(|dir| has(dir, SECRET)),
        "nothing is forced yet"
    );

    let error = one.try_ctl("erasure flush", "").unwrap_err();
    assert!(error.contains("waits for node3:"), "{error}");
    assert_eq!(
        dirs.iter().map(|dir| has(dir, SECRET)).collect::<Vec<_>>(),
        [false, false, true]
    );
    let status = change(two, "erasure status");
    assert_eq!(
        (&status["waiting_for"], &status["overdue"]),
        (&json!(["node3"]), &json!(false))
    );
    assert!(status["pending"].as_u64().unwrap() >= 5, "{status}");

    cluster.start();
    let three = &cluster.nodes[2];
    assert_eq!(history(three), KEPT);
    assert_eq!(
        received(&mut connected(three, "tablet", "ben").await, 4).await,
        KEPT
    );
    until("node3 catches up by itself", || {
        get(three, "/erasures")["partitions"] == json!([])
    });
    for dir in &dirs {
        assert!(
            !has(dir, SECRET) && KEPT.iter().all(|text| has(dir, text)),
            "{dir:?}"
        );
    }

    // These files are those of a replica that was no member while the erasures were pending.
    cluster.nodes[2].kill();
    std::fs::remove_dir_all(dirs[2].join("history")).unwrap();
    std::fs::rename(stale, dirs[2].join("history")).unwrap();
    cluster.start();
    assert_eq!(history(&cluster.nodes[2]), KEPT);
    until("node3 replaces its history", || {
        !has(&dirs[2], SECRET) && KEPT.iter().all(|text| has(&dirs[2].join("history"), text))
    });
}

#[tokio::test(flavor = "multi_thread")]
async fn a_flush_removes_a_copy_that_was_acknowledged_just_before() {
    let cluster = Cluster::calm_with(&[("partitions", "1")]);
    let (ann, mut ben) = add_users(&cluster).await;
    let one = &cluster.nodes[0];
    ben.subscribe("#", QOS1).await.unwrap();
    // A message that stays queued for another session must not hold up the flush.
    let offline = connected(one, "phone", "ann").await;
    offline.subscribe("kept", QOS1).await.unwrap();
    offline.disconnect().await.unwrap();
    for (topic, text) in [("kept", "first"), ("preview", "secret-preview")] {
        // The node reports acknowledgements a second or two late.
        until("nothing is queued", || {
            get(one, "/users/ben/devices")["devices"][0]["waiting_messages"] == 0
        });
        ann.publish(topic, text, QOS1, false, None).await.unwrap();
        assert_eq!(next_text(&mut ben).await, text);
    }
    change(one, "erasure flush");
    let mut dirs = cluster.nodes.iter().map(Node::data_dir);
    assert!(dirs.all(|dir| !has(&dir, SECRET)));
}

#[tokio::test(flavor = "multi_thread")]
async fn without_history_or_force_the_deadline_holds_or_raises_an_alarm() {
    let mut cluster =
        Cluster::new(&[("partitions", "3"), ("cluster.erase_within", "8s")]).started();
    let dirs: Vec<_> = cluster.nodes.iter().map(Node::data_dir).collect();
    let (_ann, ben) = add_users(&cluster).await;
    let (one, two) = (&cluster.nodes[0], &cluster.nodes[1]);
    let mut witness = connected(one, "witness", "ben").await;
    witness.subscribe("chat/3", QOS1).await.unwrap();
    // It takes one message at a time, so the others wait in its mailbox.
    let mut options = device(one, "slow");
    options.acknowledge = Acknowledge::ByHand;
    options.properties.receive_maximum = Some(NonZeroU16::MIN);
    let mut slow = Client::connect(options).await.unwrap();
    slow.subscribe("chat/#", QOS1).await.unwrap();
    ben.publish("chat/1", "first", QOS1, false, None)
        .await
        .unwrap();
    let first = slow.next().await.unwrap();
    // The wills are also in the partitions of these client ids.
    for id in ["a", "b", "c", "d"] {
        drop(with_will(one, id).await);
        assert_eq!(next_text(&mut witness).await, "secret-will");
    }
    until("the wills are on all disks", || {
        dirs.iter().all(|dir| has(dir, SECRET))
    });

    change(two, "erasure topic chat/3");
    ben.publish("chat/3", "last", QOS1, false, None)
        .await
        .unwrap();
    slow.acknowledge(&first).await.unwrap();
    assert_eq!(next_text(&mut slow).await, "last");
    until("the erasure completes", || {
        get(one, "/erasures")["partitions"] == json!([])
    });
    assert!(dirs.iter().all(|dir| !has(dir, SECRET)));

    ben.publish("chat/4", "secret-forced", QOS1, true, None)
        .await
        .unwrap();
    until("it is on all disks", || {
        dirs.iter().all(|dir| has(dir, SECRET))
    });
    assert_eq!(change(one, "erasure topic chat/4 --wait")["on_disk"], false);
    assert!(dirs.iter().all(|dir| !has(dir, SECRET)));

    cluster.nodes[2].kill();
    let one = &cluster.nodes[0];
    change(one, "erasure topic chat/1");
    until("the alarm", || one.has_alarm("erasure_overdue"));
    assert_eq!(get(one, "/erasures")["overdue"], true);
}
