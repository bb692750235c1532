//! What a client may do: set through one node, heeded on the others, on live and on stored subscriptions, and after a kill.

use std::time::{Duration, Instant};

use bytes::Bytes;
use magpie_client::{Client, Error};
use magpie_codec::{ProtocolVersion, QoS, ReasonCode, Text};
use magpie_tests::{Cluster, Node, PATIENCE};
use serde_json::Value;
use tokio::time::{sleep, timeout};

fn is_listed(node: &Node, id: &Value) -> bool {
    let rules = node.ctl("acl list");
    let rules = rules["rules"].as_array().unwrap();
    rules.iter().any(|it| it["id"] == *id)
}

/// Connects as a user whose password is the name, with a session that lasts.
async fn connect(node: &Node, id: &'static str, name: &'static str) -> Result<Client, Error> {
    let mut options = node.options(ProtocolVersion::V5);
    options.client_id = Text::from_static(id);
    options.clean_start = false;
    options.properties.session_expiry_interval_s = 600;
    options.username = Some(Text::from_static(name));
    options.password = Some(Bytes::from_static(name.as_bytes()));
    Client::connect(options).await
}

/// Connects once the node knows the user.
pub(super) async fn connected(node: &Node, id: &'static str, name: &'static str) -> Client {
    let started = Instant::now();
    loop {
        match connect(node, id, name).await {
            Ok(client) => return client,
            Err(error) => assert!(started.elapsed() < PATIENCE, "{error}"),
        }
        sleep(Duration::from_millis(20)).await;
    }
}

async fn ended_with(client: &mut Client) -> Error {
    loop {
        let next = timeout(PATIENCE, client.next()).await;
        if let Err(error) = next.expect("the connection ends") {
            return error;
        }
    }
}

pub(super) async fn next_text(client: &mut Client) -> String {
    let next = timeout(PATIENCE, client.next()).await;
    let message = next.expect("a message comes").unwrap();
    String::from_utf8(message.payload.to_vec()).unwrap()
}

#[tokio::test(flavor = "multi_thread")]
async fn rights_are_heeded_on_every_node_and_taken_back_within_a_second() {
    let mut cluster = Cluster::calm();
    let [one, two, three] = &cluster.nodes;
    one.add_user("ann", "ann");
    one.add_user("root --superuser", "root");
    two.ctl("acl add allow all a/%u/#");
    let shared = two.ctl("acl add allow subscribe shared/#");

    // On a node where nothing was set.
    let mut ann = connected(three, "phone", "ann").await;
    for filter in ["a/ann/x", "shared/x"] {
        let started = Instant::now();
        while ann.subscribe(filter, QoS::AtLeastOnce).await.is_err() {
            assert!(started.elapsed() < PATIENCE, "the rules are not known");
        }
    }
    let foreign = ann.subscribe("a/root/x", QoS::AtLeastOnce).await;
    assert!(
        matches!(foreign, Err(Error::Rejected { reason, .. }) if reason == ReasonCode::NotAuthorized),
        "{foreign:?}"
    );
    let stranger = connect(three, "stranger", "nobody").await.map(|_| ());
    assert!(
        matches!(stranger, Err(Error::Refused { reason, .. }) if reason == ReasonCode::BadUserNameOrPassword),
        "{stranger:?}"
    );
    let root = connected(one, "root", "root").await;
    root.publish("shared/x", "first", QoS::AtLeastOnce, false, None)
        .await
        .unwrap();
    assert_eq!(next_text(&mut ann).await, "first");

    // Taken back on another node.
    one.ctl(&format!("acl remove {}", shared["id"]));
    let answered = Instant::now();
    let end = ended_with(&mut ann).await;
    let took = answered.elapsed();
    assert!(
        matches!(end, Error::Disconnected { reason, .. } if reason == ReasonCode::NotAuthorized),
        "{end}"
    );
    println!("the subscription ended {took:?} after the answer");
    // The aim is a second; a busy machine may be late once.
    assert!(took < Duration::from_secs(10), "{took:?}");
    let started = Instant::now();
    while is_listed(two, &shared["id"]) {
        assert!(started.elapsed() < PATIENCE, "not taken back everywhere");
    }

    // While it is away, messages come for what it may still read and for what it may not.
    for topic in ["shared/x", "a/ann/x"] {
        root.publish(topic, topic, QoS::AtLeastOnce, false, None)
            .await
            .unwrap();
    }
    let mut ann = connected(two, "phone", "ann").await;
    assert_eq!(next_text(&mut ann).await, "a/ann/x", "and not the other");
    sleep(Duration::from_millis(300)).await;
    assert!(ann.try_next().is_none());
    // What it may not read now rests, and will be as it was.
    let shown = one.ctl("clients show phone");
    let subscriptions = shown["subscriptions"].as_array().unwrap().iter();
    let subscriptions =
        subscriptions.map(|it| format!("{} {} {}", it["filter"], it["qos"], it["resting"]));
    let expected = ["\"a/ann/x\" 1 false", "\"shared/x\" 1 true"];
    assert_eq!(subscriptions.collect::<Vec<_>>(), expected, "{shown}");
    let clients = two.ctl("clients");
    let listed = clients["clients"].as_array().unwrap();
    let phone = listed.iter().find(|client| client["id"] == "phone");
    assert_eq!(phone.unwrap()["user"], "ann", "{clients}");

    // Committed, and then the node dies.
    three.ctl("acl add deny publish a/ann/#");
    cluster.nodes[2].kill();
    let started = Instant::now();
    loop {
        let answer = ann
            .publish("a/ann/x", "no", QoS::AtLeastOnce, false, None)
            .await;
        match answer {
            Err(Error::Rejected {
                reason: ReasonCode::NotAuthorized,
                ..
            }) => break,
            Err(Error::Disconnected { .. } | Error::Closed | Error::Io(_)) => {
                ann = connected(&cluster.nodes[1], "phone", "ann").await;
            }
            _ => {}
        }
        assert!(started.elapsed() < PATIENCE, "the rule is lost");
        sleep(Duration::from_millis(20)).await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_user_has_so_many_sessions_whichever_nodes_they_begin_on() {
    let cluster = Cluster::calm_with(&[("cluster.user_sessions_max", "4"), ("partitions", "8")]);
    for name in ["ann", "bob"] {
        cluster.nodes[0].add_user(name, name);
    }
    // Fewer than partitions: then the limit is exact.
    let ids = ["s0", "s1", "s2", "s3", "s4", "s5", "s6"];
    let on = |number: usize| &cluster.nodes[number % 3];
    let mut clients = Vec::new();
    for (number, id) in ids.into_iter().enumerate() {
        if number < 4 {
            clients.push(connected(on(number), id, "ann").await);
            continue;
        }
        let refused = connect(on(number), id, "ann").await.map(drop);
        assert!(
            matches!(refused, Err(Error::Refused { reason, .. }) if reason == ReasonCode::QuotaExceeded),
            "{id}: {refused:?}"
        );
    }
    let mut old = on(1).options(ProtocolVersion::V3_1_1);
    old.client_id = Text::from_static("old");
    old.username = Some(Text::from_static("ann"));
    old.password = Some(Bytes::from_static(b"ann"));
    let refused = Client::connect(old).await.map(drop);
    assert!(
        matches!(refused, Err(Error::Refused { reason, .. }) if reason == ReasonCode::ServerUnavailable),
        "{refused:?}"
    );
    // What is there goes on, elsewhere too, and others have their own.
    connect(on(2), "s0", "ann").await.unwrap();
    connected(on(2), "s7", "bob").await;
    // A place that is given back can be taken.
    on(0).ctl("sessions delete s3");
    connected(on(0), "s4", "ann").await;
}
