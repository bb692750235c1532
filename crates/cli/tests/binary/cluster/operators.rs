//! What operators and a chat's servers ask any one node about the whole cluster.

use std::time::{Duration, Instant};

use magpie_client::{Client, Options};
use magpie_codec::{MessageProperties, ProtocolVersion, QoS, Text, TopicName, Will};
use serde_json::Value;
use tokio::time::{sleep, timeout};

use super::nodes::{Cluster, Node, PATIENCE, free_ports};

/// A GET that succeeds.
pub(super) async fn get(node: &Node, path: &str) -> Value {
    let answer = node.http(&format!("GET /api/v1{path}"), "").await;
    assert!(answer.starts_with("HTTP/1.1 200"), "{path}: {answer}");
    let (_, body) = answer.split_once("\r\n\r\n").unwrap();
    serde_json::from_str(body).unwrap()
}

fn options(node: &Node, id: &str) -> Options {
    let mut options = node.options(ProtocolVersion::V5);
    options.client_id = Text::try_from(id).unwrap();
    options
}

/// The value of a field in each row of a list.
pub(super) fn column<'a>(answer: &'a Value, list: &str, field: &str) -> Vec<&'a str> {
    let rows = answer[list].as_array().unwrap().iter();
    rows.map(|row| row[field].as_str().unwrap_or("null"))
        .collect()
}

#[tokio::test(flavor = "multi_thread")]
async fn any_node_tells_of_the_clients_of_all_and_who_is_missing() {
    let mut cluster = Cluster::start_with(&[]).await;
    let mut clients = Vec::new();
    for number in 0..9 {
        let node = &cluster.nodes[number % 3];
        let client = Client::connect(options(node, &format!("phone{number}"))).await;
        clients.push(client.unwrap());
    }
    for asked in &cluster.nodes {
        let mut seen = Vec::new();
        let mut after = String::new();
        loop {
            let page = get(asked, &format!("/clients?nodes=all&limit=4{after}")).await;
            assert_eq!(page["total"], 9);
            assert_eq!(page["missing"].as_array().unwrap().len(), 0, "{page}");
            let rows = column(&page, "clients", "id").into_iter();
            let rows = rows.zip(column(&page, "clients", "node"));
            seen.extend(rows.map(|(id, node)| format!("{id} {node}")));
            let Some(next) = page["next"].as_str() else {
                break;
            };
            after = format!("&after={next}");
        }
        let expected = (0..9).map(|number| format!("phone{number} node{}", number % 3 + 1));
        assert_eq!(seen, expected.collect::<Vec<_>>());
        // As 0.1.0 answers.
        let own = get(asked, "/clients").await;
        assert_eq!(own["total"], 3);
        assert_eq!(own.get("missing"), None);
        assert_eq!(own["clients"][0].get("node"), None);
    }
    cluster.nodes[2].kill();
    let page = get(&cluster.nodes[0], "/clients?nodes=all&prefix=phone").await;
    assert_eq!(column(&page, "missing", "node"), ["node3"], "{page}");
    assert_eq!(page["total"], 6);
}

/// A POST or DELETE that succeeds.
async fn send(node: &Node, request: &str, body: &str) -> Value {
    let answer = node.http(request, body).await;
    assert!(answer.starts_with("HTTP/1.1 200"), "{request}: {answer}");
    let (_, body) = answer.split_once("\r\n\r\n").unwrap();
    serde_json::from_str(body).unwrap()
}

async fn subscribe(client: &Client, filter: &str) {
    let subscribed = client.subscribe(filter, QoS::AtLeastOnce).await;
    subscribed.unwrap();
}

/// Two devices of ann, and ben's; one of ann's is away with its session.
pub(super) async fn chat(cluster: &Cluster) -> Vec<Client> {
    let (done, text) = cluster.nodes[0].ctl(&["user", "add", "ann"], "ann's\n");
    assert!(done, "{text}");
    let (done, text) = cluster.nodes[0].ctl(&["user", "add", "ben"], "ben's\n");
    assert!(done, "{text}");
    for node in &cluster.nodes {
        let deadline = Instant::now() + PATIENCE;
        while get(node, "/users").await["total"] != 2 {
            assert!(Instant::now() < deadline, "the users are not known");
            sleep(Duration::from_millis(10)).await;
        }
    }
    let connect = async |at: usize, user: &str, id: &str, expiry_s: u32| {
        let mut options = options(&cluster.nodes[at], id);
        options.username = Some(Text::try_from(user).unwrap());
        options.password = Some(format!("{user}'s").into());
        options.clean_start = false;
        options.properties.session_expiry_interval_s = expiry_s;
        options.will = Some(Will {
            topic: TopicName::try_from(format!("of/{user}/{id}")).unwrap(),
            payload: "gone".into(),
            qos: QoS::AtLeastOnce,
            retain: true,
            delay_interval_s: 0,
            properties: None,
        });
        Client::connect(options).await.unwrap()
    };
    let phone = connect(0, "ann", "ann-phone", 600).await;
    subscribe(&phone, "chat/ann/#").await;
    phone.disconnect().await.unwrap();
    let tablet = connect(1, "ann", "ann-tablet", 0).await;
    subscribe(&tablet, "chat/+/inbox").await;
    subscribe(&tablet, "$share/workers/chat/#").await;
    let ben = connect(2, "ben", "ben-phone", 600).await;
    subscribe(&ben, "chat/ben/#").await;
    let published = ben.publish("chat/ann/inbox", "hello", QoS::AtLeastOnce, false, None);
    published.await.unwrap();
    vec![tablet, ben]
}

#[tokio::test(flavor = "multi_thread")]
async fn any_node_tells_of_a_user_and_of_a_topic() {
    let cluster = Cluster::start().await;
    let _connected = chat(&cluster).await;
    for asked in &cluster.nodes {
        for (client, filters) in [
            // Away; without a lasting session, on one node; with one, on another.
            ("ann-phone", &["chat/ann/#"][..]),
            ("ann-tablet", &["$share/workers/chat/#", "chat/+/inbox"]),
            ("ben-phone", &["chat/ben/#"]),
        ] {
            let told = get(asked, &format!("/clients/{client}/subscriptions")).await;
            assert_eq!(column(&told, "subscriptions", "filter"), filters, "{told}");
            assert_eq!(told["subscriptions"][0]["qos"], 1);
        }
        let told = get(asked, "/users/ann/devices").await;
        assert_eq!(
            column(&told, "devices", "client"),
            ["ann-phone", "ann-tablet"]
        );
        assert_eq!(column(&told, "devices", "node"), ["null", "node2"]);
        let [phone, tablet] = [&told["devices"][0], &told["devices"][1]];
        assert_eq!(phone["connected"], false);
        assert_eq!(tablet["connected"], true);
        assert_eq!(phone["subscriptions"], 1);
        assert_eq!(tablet["subscriptions"], 2);
        assert_eq!(phone["waiting_messages"], 1);
        assert_eq!(phone["waiting_bytes"], 5);
        assert!(tablet["last_seen_ms"].as_u64() >= tablet["connected_at_ms"].as_u64());
        assert!(phone["last_seen_ms"].as_u64() <= tablet["last_seen_ms"].as_u64());
        assert!(phone["last_seen_ms"].is_u64() && phone["connected_at_ms"].is_null());

        let users = r#"{"users": ["zoe", "ben", "ann", "ben"]}"#;
        let told = send(asked, "POST /api/v1/online", users).await;
        assert_eq!(told["online"], serde_json::json!(["ben", "ann"]));

        let expected = [
            "ann-phone null chat/ann/#",
            "ann-tablet node2 $share/workers/chat/#",
            "ann-tablet node2 chat/+/inbox",
        ];
        let mut after = String::new();
        for (at, expected) in expected.iter().enumerate() {
            let path = format!("/receivers?topic=chat/ann/inbox&limit=1{after}");
            let told = get(asked, &path).await;
            let row =
                ["client", "node", "filter"].map(|field| column(&told, "receivers", field)[0]);
            assert_eq!(row.join(" "), *expected);
            assert_eq!(told["next"].is_null(), at == 2, "{told}");
            let next = told["next"].as_str().unwrap_or_default();
            let next = next
                .replace(' ', "%20")
                .replace('#', "%23")
                .replace('+', "%2B");
            after = format!("&after={next}");
        }
    }
    let (done, text) = cluster.nodes[0].ctl(&["clients", "show", "ann-tablet"], "");
    assert!(done, "{text}");
    let shown: Value = serde_json::from_str(&text).unwrap();
    assert_eq!(shown["client"]["node"], "node2", "{text}");
    assert_eq!(
        shown["subscriptions"].as_array().unwrap().len(),
        2,
        "{text}"
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn what_a_user_has_goes_at_once_and_what_others_have_stays() {
    let cluster = Cluster::start().await;
    let mut connected = chat(&cluster).await;
    let (ann, ben) = (&connected[0], &connected[1]);
    for (client, topic, qos) in [
        (ann, "of/ann/0", QoS::AtMostOnce),
        (ann, "of/ann/1", QoS::AtLeastOnce),
        (ann, "of/both", QoS::AtLeastOnce),
        (ben, "of/both", QoS::AtLeastOnce),
        (ben, "of/ben", QoS::AtMostOnce),
    ] {
        let retained = client.publish(topic, "x", qos, true, None);
        retained.await.unwrap();
    }
    // What was published at QoS 0 has reached the node.
    subscribe(ann, "any").await;
    let (done, text) = cluster.nodes[2].ctl(&["user", "erase", "ann"], "");
    assert!(done, "{text}");
    let told: Value = serde_json::from_str(&text).unwrap();
    let counts = ["sessions", "connections", "retained"].map(|name| told[name].as_u64());
    // The tablet's will is retained when its connection is closed.
    assert_eq!(counts, [Some(2), Some(1), Some(3)], "{text}");
    let ended = async { while connected[0].next().await.is_ok() {} };
    timeout(PATIENCE, ended).await.unwrap();
    for asked in &cluster.nodes {
        let told = get(asked, "/users/ann/devices").await;
        assert_eq!(column(&told, "devices", "client"), [""; 0]);
        let told = get(asked, "/retained").await;
        let left = ["of/ben", "of/both"];
        assert_eq!(column(&told, "messages", "topic"), left);
        let told = get(asked, "/users/ben/devices").await;
        assert_eq!(column(&told, "devices", "node"), ["node3"]);
    }
    let again = cluster.nodes[0].ctl(&["user", "erase", "ann"], "");
    assert!(again.0 && again.1.contains("\"sessions\": 0"), "{again:?}");
}

/// By default each node's API listens on the loopback of its machine: `ctl` asks one node, which asks the others.
#[tokio::test(flavor = "multi_thread")]
async fn ctl_needs_to_reach_one_node_only() {
    let cluster = Cluster::start_apart().await;
    let mut clients = Vec::new();
    for (node, id) in cluster.nodes.iter().zip(["near", "far", "farther"]) {
        let client = Client::connect(options(node, id)).await.unwrap();
        subscribe(&client, "a/b").await;
        clients.push(client);
    }
    let node = &cluster.nodes[0];
    let ctl = |arguments: &[&str]| -> Value {
        let (done, text) = node.ctl(arguments, "");
        assert!(done, "{arguments:?}: {text}");
        serde_json::from_str(&text).unwrap()
    };
    let add = ["acl", "add", "--dry-run", "deny", "subscribe", "a/#"];
    let foreseen = ctl(&add);
    assert_eq!(foreseen["connected"], 3, "{foreseen}");
    assert_eq!(foreseen["losing"], 3, "{foreseen}");
    assert_eq!(foreseen["silent"], serde_json::json!([]));
    let mut places = column(&foreseen, "clients", "node");
    places.sort_unstable();
    assert_eq!(places, ["node1", "node2", "node3"]);

    let kicked = ctl(&["kick", "farther"]);
    let expected = serde_json::json!({ "kicked": "farther", "node": "node3" });
    assert_eq!(kicked, expected);
    let ended = async { while clients[2].next().await.is_ok() {} };
    timeout(PATIENCE, ended).await.unwrap();
    let (done, text) = node.ctl(&["kick", "nobody"], "");
    assert!(!done && text.contains("no client \"nobody\""), "{text}");
}

/// A node on its own, with a configuration file.
async fn alone(home: &std::path::Path, config: &str) -> Node {
    let file = home.join("magpie.toml");
    std::fs::write(&file, config).unwrap();
    let flags = ["--config", file.to_str().unwrap()];
    let mut node = Node::alone(home, free_ports(3), &flags);
    node.start();
    let deadline = Instant::now() + PATIENCE;
    while !node.is_ready().await {
        assert!(Instant::now() < deadline, "the node is not ready");
        sleep(Duration::from_millis(50)).await;
    }
    node
}

#[tokio::test(flavor = "multi_thread")]
async fn what_has_expired_makes_room_and_what_has_none_is_an_alarm() {
    let home = tempfile::TempDir::new().unwrap();
    let node = alone(home.path(), "partitions = 1\n[cluster]\nretained_max = 1").await;
    let client = node.client(ProtocolVersion::V5).await;
    let properties = MessageProperties {
        expiry_interval_s: Some(1),
        ..MessageProperties::default()
    };
    let retain = async |topic: &'static str, qos, properties| {
        let retained = client.publish(topic, "x", qos, true, properties);
        retained.await
    };
    let short = Some(properties);
    retain("short", QoS::AtLeastOnce, short).await.unwrap();
    let deadline = Instant::now() + PATIENCE;
    while let Err(error) = retain("long", QoS::AtLeastOnce, None).await {
        assert!(Instant::now() < deadline, "{error}");
        sleep(Duration::from_millis(100)).await;
    }
    let (done, text) = node.ctl(&["retained", "clear", "short"], "");
    assert!(!done && text.contains("no retained message"), "{text}");

    retain("one too many", QoS::AtMostOnce, None).await.unwrap();
    let deadline = Instant::now() + PATIENCE;
    loop {
        let told = get(&node, "/alarms").await;
        let alarms = column(&told, "alarms", "text");
        if alarms.iter().any(|it| it.contains("were not retained")) {
            break;
        }
        assert!(Instant::now() < deadline, "{told}");
        sleep(Duration::from_millis(50)).await;
    }
}

/// Counting stops at some 64 MiB.
#[tokio::test(flavor = "multi_thread")]
async fn what_is_too_much_to_count_is_told_as_a_part() {
    const COUNTED_WITHIN: Duration = Duration::from_secs(180);
    let home = tempfile::TempDir::new().unwrap();
    let config = "allow_anonymous = true\npartitions = 1\n[session]\nmax_packet_size = \"8MiB\"";
    let node = alone(home.path(), config).await;
    let (done, text) = node.ctl(&["user", "add", "ann"], "ann's\n");
    assert!(done, "{text}");
    let mut options = options(&node, "phone");
    options.username = Some(Text::from_static("ann"));
    options.password = Some("ann's".into());
    options.properties.session_expiry_interval_s = 600;
    let phone = Client::connect(options).await.unwrap();
    subscribe(&phone, "a").await;
    phone.disconnect().await.unwrap();
    let backend = node.client(ProtocolVersion::V5).await;
    // A count that takes two seconds is left out, which happens on a busy machine.
    let waiting = async || loop {
        let device = get(&node, "/users/ann/devices").await["devices"][0].clone();
        if !device["waiting_complete"].is_null() {
            break device;
        }
    };
    let waiting = async || timeout(COUNTED_WITHIN, waiting()).await.unwrap();
    let large = bytes::Bytes::from(vec![b'x'; 7 << 20]);
    for sent in 0..12 {
        if sent == 5 {
            let device = waiting().await;
            assert_eq!(device["waiting_messages"], 5);
            assert_eq!(device["waiting_complete"], true);
        }
        let sent = backend.publish("a", large.clone(), QoS::AtLeastOnce, false, None);
        sent.await.unwrap();
    }
    let device = waiting().await;
    assert_eq!(device["waiting_complete"], false, "{device}");
    assert!(device["waiting_messages"].as_u64().unwrap() < 12);
    let address = format!("127.0.0.1:{}", node.http);
    let started = Instant::now();
    loop {
        let shown = std::process::Command::new(env!("CARGO_BIN_EXE_magpie"))
            .args(["ctl", "user", "devices", "ann", "--http", &address])
            .output()
            .unwrap();
        let shown = String::from_utf8(shown.stdout).unwrap();
        if shown.contains("at least") {
            break;
        }
        assert!(started.elapsed() < COUNTED_WITHIN, "{shown}");
    }
}
