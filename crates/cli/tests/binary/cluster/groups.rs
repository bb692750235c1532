//! Group memberships: what a user's devices receive and may do. The simulation has the races with connects and with faults.

mod cost;
mod order;

use std::slice;
use std::time::Instant;

use bytes::Bytes;
use magpie_client::{Client, Error, Options};
use magpie_codec::{ProtocolVersion, QoS, ReasonCode, Text, TopicFilter, TopicName, Will};
use magpie_tests::{Node, PATIENCE, Response, Settings, within};
use serde_json::{Value, json};

use super::rights::{connected, next_text};

const QOS1: QoS = QoS::AtLeastOnce;
const DENIED: ReasonCode = ReasonCode::NotAuthorized;

const SMALL_LIMITS: Settings<'_> = &[
    ("cluster.heartbeat", "1s"),
    ("partitions", "4"),
    ("cluster.user_memberships_max", "3"),
    ("session.max_subscriptions_per_client", "2"),
];

/// The status and the body of the response. A null `body` is not sent.
pub(super) fn api(node: &Node, method: &str, path: &str, body: &Value) -> (u16, Value) {
    let body = match body {
        Value::Null => String::new(),
        body => body.to_string(),
    };
    let response = node.http.call(&format!("{method} {path}"), body);
    (response.status, response.json())
}

/// Sends a request without a body, while the test's other futures keep running.
async fn call_concurrently(node: &Node, request: String) -> Response {
    let http = node.http.clone();
    let calling = tokio::task::spawn_blocking(move || http.call(&request, ""));
    calling.await.unwrap()
}

/// Runs `ctl`, and repeats it while a busy machine leaves the change unconfirmed.
pub(super) fn change(node: &Node, arguments: &str) -> Value {
    let started = Instant::now();
    loop {
        match node.try_ctl(arguments, "") {
            Ok(report) => return report,
            Err(error) => assert!(
                error.contains("repeat the request") && started.elapsed() < 2 * PATIENCE,
                "{arguments:?}: {error}"
            ),
        }
    }
}

/// Adds the user ann and the superuser root, and makes the ACL deny all but `open/#`.
pub(super) fn close_cluster(nodes: &[Node]) {
    nodes[0].add_user("ann", "ann");
    nodes[0].add_user("root --superuser", "root");
    nodes[0].ctl("acl add allow all open/#");
    until_rules(nodes, 1);
}

pub(super) fn until_rules(nodes: &[Node], count: usize) {
    for node in nodes {
        within(PATIENCE, "the rules arrive", || {
            node.http.get("/acl")["total"] == count
        });
    }
}

/// The options of a device of ann with a persistent session.
pub(super) fn device(node: &Node, id: &str) -> Options {
    let mut options = node.options(ProtocolVersion::V5);
    options.client_id = Text::try_from(id).unwrap();
    options.clean_start = false;
    options.properties.session_expiry_interval_s = 600;
    options.username = Some(Text::from_static("ann"));
    options.password = Some(Bytes::from_static(b"ann"));
    options
}

async fn say(client: &Client, topic: &'static str, text: &'static str) {
    client
        .publish(topic, text, QOS1, false, None)
        .await
        .unwrap();
}

fn is_denied<T>(result: &Result<T, Error>) -> bool {
    matches!(result, Err(Error::Rejected { reason, .. } | Error::Refused { reason, .. }) if *reason == DENIED)
}

fn column<'a>(page: &'a Value, name: &str) -> Vec<&'a str> {
    let rows = page["memberships"].as_array().unwrap().iter();
    rows.map(|it| it[name].as_str().unwrap()).collect()
}

#[tokio::test(flavor = "multi_thread")]
async fn one_call_adds_all_devices_of_a_user_and_one_removes_them() {
    let node = &Node::new(SMALL_LIMITS).started();
    close_cluster(slice::from_ref(node));
    let root = connected(node, "root", "root").await;
    // These two are older than the cluster's first membership.
    let mut phone = connected(node, "phone", "ann").await;
    connected(node, "tablet", "ann")
        .await
        .disconnect()
        .await
        .unwrap();
    phone.subscribe("open/marker", QOS1).await.unwrap();
    assert!(is_denied(&phone.subscribe("g/1/text", QOS1).await));
    root.publish("g/1/text", "before", QOS1, true, None)
        .await
        .unwrap();

    let join = "membership add ann g/1/#";
    assert_eq!(change(node, join)["warning"], Value::Null);
    say(&root, "g/1/text", "first").await;
    assert_eq!(change(node, join)["unchanged"], 1);
    let mut tablet = connected(node, "tablet", "ann").await;
    let mut watch = connected(node, "watch", "ann").await;
    let mut page = device(node, "page");
    (page.version, page.clean_start) = (ProtocolVersion::V3_1_1, true);
    let mut page = Client::connect(page).await.unwrap();
    // A membership's subscription stays, and does not count against the limit of two.
    let group = || vec![TopicFilter::from_static("g/1/#")];
    page.unsubscribe(group()).await.unwrap();
    assert_eq!(phone.unsubscribe(group()).await.unwrap().reasons, [DENIED]);
    phone.subscribe("g/1/typing", QOS1).await.unwrap();
    watch.subscribe("g/1/typing", QOS1).await.unwrap();
    assert!(is_denied(&watch.subscribe("$share/s/g/1/text", QOS1).await));
    assert!(is_denied(&watch.subscribe("g/#", QOS1).await));
    say(&root, "g/1/text", "second").await;
    for client in [&mut phone, &mut tablet] {
        assert_eq!(next_text(client).await, "first");
    }
    for client in [&mut phone, &mut tablet, &mut watch, &mut page] {
        assert_eq!(next_text(client).await, "second");
    }

    let mut with_will = device(node, "laptop");
    with_will.will = Some(Will {
        topic: TopicName::from_static("g/1/gone"),
        payload: Bytes::new(),
        qos: QOS1,
        retain: false,
        delay_interval_s: 0,
        properties: None,
    });
    assert!(is_denied(&Client::connect(with_will.clone()).await));
    assert!(is_denied(
        &phone.publish("g/1/text", "mute", QOS1, false, None).await
    ));
    assert_eq!(node.ctl("explain publish ann g/1/text")["allowed"], false);
    change(node, "membership add ann g/1/# --publish");
    let why = node.ctl("explain publish ann g/1/text");
    assert_eq!(
        (&why["allowed"], column(&why, "filter")),
        (&json!(true), vec!["g/1/#"])
    );
    Client::connect(with_will)
        .await
        .unwrap()
        .disconnect()
        .await
        .unwrap();
    watch.disconnect().await.unwrap();
    say(&phone, "g/1/typing", "queued").await;
    for client in [&mut phone, &mut tablet, &mut page] {
        assert_eq!(next_text(client).await, "queued");
    }

    change(node, "membership remove ann g/1/#");
    say(&root, "g/1/typing", "secret").await;
    assert!(is_denied(
        &phone.publish("g/1/text", "mute", QOS1, false, None).await
    ));
    let stored = node.ctl("sessions show watch");
    assert!(!stored.to_string().contains("g/1"), "{stored}");
    change(node, join);
    say(&root, "g/1/typing", "back").await;
    let mut watch = connected(node, "watch", "ann").await;
    for client in [&mut phone, &mut tablet, &mut page] {
        assert_eq!(next_text(client).await, "back");
    }
    assert_eq!(next_text(&mut watch).await, "back");
    say(&root, "open/marker", "still subscribed").await;
    assert_eq!(next_text(&mut phone).await, "still subscribed");

    node.ctl("acl add deny subscribe g/2/#");
    until_rules(slice::from_ref(node), 2);
    change(node, "membership add ann g/2/#");
    assert_eq!(node.ctl("explain subscribe ann g/2/a")["allowed"], false);
    assert!(is_denied(&tablet.subscribe("g/2/a", QOS1).await));
    say(&root, "g/2/a", "denied").await;
    say(&root, "g/1/text", "allowed").await;
    assert_eq!(next_text(&mut tablet).await, "allowed");
}

#[test]
fn memberships_are_changed_in_bulk_listed_limited_and_erased() {
    let node = Node::new(SMALL_LIMITS).started();
    let members = |count| {
        (0..count)
            .map(|it| json!({ "user": format!("u{it:04}"), "filter": "g/+" }))
            .collect::<Vec<_>>()
    };
    let (status, report) = api(
        &node,
        "POST",
        "/memberships",
        &json!({ "add": members(1000) }),
    );
    assert_eq!(
        (status, &report["changed"]),
        (200, &json!(1000)),
        "{report}"
    );
    assert!(report["warning"].as_str().unwrap().contains("no ACL rules"));
    let (_, page) = api(
        &node,
        "GET",
        "/memberships?filter=g%2F%2B&limit=2&after=u0996",
        &Value::Null,
    );
    assert_eq!(
        (column(&page, "user"), &page["next"]),
        (vec!["u0997", "u0998"], &json!("u0998"))
    );
    let all = node.ctl("membership list --filter g/+");
    assert_eq!(
        (column(&all, "user").len(), &all["next"]),
        (1000, &Value::Null)
    );

    let add = ["a", "b", "c", "d"]
        .map(|it| json!({ "user": "u0001", "filter": it, "qos": 2, "history": "all" }));
    let changes = json!({ "add": add, "remove": [{ "user": "u0002", "filter": "g/+" }, { "user": "u0002", "filter": "a" }] });
    let (_, report) = api(&node, "POST", "/memberships", &changes);
    let counts = (
        &report["changed"],
        &report["unchanged"],
        &report["refused"][1]["filter"],
    );
    assert_eq!(counts, (&json!(3), &json!(1), &json!("d")), "{report}");
    assert_eq!(
        api(&node, "PUT", "/users/u0001/memberships/c", &Value::Null).0,
        409
    );
    let groups = node.ctl("membership list --user u0001");
    assert_eq!(column(&groups, "filter"), ["a", "b", "g/+"]);
    assert_eq!(column(&groups, "history"), ["all", "all", "joined"]);
    let starts = |at: usize| groups["memberships"][at]["since"].as_array().unwrap().len();
    assert_eq!((starts(0), starts(2)), (1, 4));

    let twice = json!({ "user": "a", "filter": "a" });
    for (method, path, body, field) in [
        (
            "POST",
            "/memberships",
            json!({ "add": members(1001) }),
            "add",
        ),
        (
            "POST",
            "/memberships",
            json!({ "add": [twice], "remove": [twice] }),
            "remove[0]",
        ),
        (
            "POST",
            "/memberships",
            json!({ "add": [{ "user": "", "filter": "a" }] }),
            "add[0].user",
        ),
        (
            "PUT",
            "/users/a/memberships/a%2F%23%2Fb",
            Value::Null,
            "filter",
        ),
        (
            "PUT",
            "/users/a/memberships/%24events%2F%23",
            Value::Null,
            "filter",
        ),
        ("PUT", "/users/a/memberships/a", json!({ "qos": 3 }), "qos"),
        ("GET", "/memberships", Value::Null, "filter"),
    ] {
        let (status, error) = api(&node, method, path, &body);
        assert_eq!(
            (status, &error["field"]),
            (400, &json!(field)),
            "{path}: {error}"
        );
    }

    let (_, erased) = api(&node, "DELETE", "/users/u0001/data", &Value::Null);
    assert_eq!(erased["memberships"], 3, "{erased}");
    let groups = node.ctl("membership list --user u0001");
    assert!(column(&groups, "filter").is_empty());
}

#[tokio::test(flavor = "multi_thread")]
async fn without_memberships_a_denied_user_reads_nothing_and_dropped_messages_are_counted() {
    let node = Node::new(&[]).started();
    let nodes = slice::from_ref(&node);
    close_cluster(nodes);
    let root = connected(&node, "root", "root").await;
    let phone = connected(&node, "phone", "ann").await;
    phone.subscribe("open/g", QOS1).await.unwrap();
    phone.disconnect().await.unwrap();
    let rule =
        json!({ "effect": "deny", "action": "all", "who": "user:ann", "pattern": "open/g/#" });
    let (_, deny) = api(&node, "POST", "/acl", &rule);
    within(PATIENCE, "the subscription is suspended", || {
        node.ctl("sessions show phone")["subscriptions"][0]["resting"] == true
    });
    say(&root, "open/g", "secret").await;
    api(
        &node,
        "DELETE",
        &format!("/acl/{}", deny["id"]),
        &Value::Null,
    );
    until_rules(nodes, 1);
    node.ctl("user subscribe ann open/g");
    say(&root, "open/g", "back").await;
    let mut phone = connected(&node, "phone", "ann").await;
    assert_eq!(next_text(&mut phone).await, "back");
    phone.disconnect().await.unwrap();

    // Like an outdated token, a rule that names nobody is checked only when the client connects.
    node.ctl("acl add deny subscribe open/g");
    until_rules(nodes, 2);
    say(&root, "open/g", "dropped").await;
    let _phone = connected(&node, "phone", "ann").await;
    let lost = &node.ctl("sessions show phone")["lost_messages"];
    assert_eq!(lost, 1);
}
