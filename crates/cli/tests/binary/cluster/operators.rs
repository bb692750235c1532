//! What operators and a chat's servers ask any one node about the whole cluster.

use std::time::{Duration, Instant};

use magpie_client::{Client, Options};
use magpie_codec::{MessageProperties, ProtocolVersion, QoS, Text, TopicName, Will};
use magpie_tests::{Cluster, Node, PATIENCE, within};
use serde_json::Value;
use tokio::time::{sleep, timeout};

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
    let mut cluster = Cluster::calm();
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
            let page = asked
                .http
                .get(&format!("/clients?nodes=all&limit=4{after}"));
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
        // Without `nodes=all`, a node lists only its own clients.
        let own = asked.http.get("/clients");
        assert_eq!(own["total"], 3);
        assert_eq!(own.get("missing"), None);
        assert_eq!(own["clients"][0].get("node"), None);
    }
    cluster.nodes[2].kill();
    let page = cluster.nodes[0].http.get("/clients?nodes=all&prefix=phone");
    assert_eq!(column(&page, "missing", "node"), ["node3"], "{page}");
    assert_eq!(page["total"], 6);
}

async fn subscribe(client: &Client, filter: &str) {
    let subscribed = client.subscribe(filter, QoS::AtLeastOnce).await;
    subscribed.unwrap();
}

/// Two devices of ann, and ben's; one of ann's is away with its session.
pub(super) async fn chat(cluster: &Cluster) -> Vec<Client> {
    cluster.nodes[0].add_user("ann", "ann's");
    cluster.nodes[0].add_user("ben", "ben's");
    for node in &cluster.nodes {
        within(PATIENCE, "the users are known", || {
            node.http.get("/users")["total"] == 2
        });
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
    let cluster = Cluster::calm();
    let _connected = chat(&cluster).await;
    for asked in &cluster.nodes {
        for (client, filters) in [
            // Away; without a lasting session, on one node; with one, on another.
            ("ann-phone", &["chat/ann/#"][..]),
            ("ann-tablet", &["$share/workers/chat/#", "chat/+/inbox"]),
            ("ben-phone", &["chat/ben/#"]),
        ] {
            let told = asked.http.get(&format!("/clients/{client}/subscriptions"));
            assert_eq!(column(&told, "subscriptions", "filter"), filters, "{told}");
            assert_eq!(told["subscriptions"][0]["qos"], 1);
        }
        let told = asked.http.get("/users/ann/devices");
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
        let told = asked.http.expect("POST /online", users, 200);
        assert_eq!(told["online"], serde_json::json!(["ben", "ann"]));

        let expected = [
            "ann-phone null chat/ann/#",
            "ann-tablet node2 $share/workers/chat/#",
            "ann-tablet node2 chat/+/inbox",
        ];
        let mut after = String::new();
        for (at, expected) in expected.iter().enumerate() {
            let path = format!("/receivers?topic=chat/ann/inbox&limit=1{after}");
            let told = asked.http.get(&path);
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
    let shown = cluster.nodes[0].ctl("clients show ann-tablet");
    assert_eq!(shown["client"]["node"], "node2", "{shown}");
    assert_eq!(
        shown["subscriptions"].as_array().unwrap().len(),
        2,
        "{shown}"
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn what_a_user_has_goes_at_once_and_what_others_have_stays() {
    let cluster = Cluster::calm();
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
    let told = cluster.nodes[2].ctl("user erase ann");
    let counts = ["sessions", "connections", "retained"].map(|name| told[name].as_u64());
    // The tablet's will is retained when its connection is closed.
    assert_eq!(counts, [Some(2), Some(1), Some(3)], "{told}");
    let ended = async { while connected[0].next().await.is_ok() {} };
    timeout(PATIENCE, ended).await.unwrap();
    for asked in &cluster.nodes {
        let told = asked.http.get("/users/ann/devices");
        assert_eq!(column(&told, "devices", "client"), [""; 0]);
        let told = asked.http.get("/retained");
        let left = ["of/ben", "of/both"];
        assert_eq!(column(&told, "messages", "topic"), left);
        let told = asked.http.get("/users/ben/devices");
        assert_eq!(column(&told, "devices", "node"), ["node3"]);
    }
    assert_eq!(cluster.nodes[0].ctl("user erase ann")["sessions"], 0);
}

/// By default each node's API listens on the loopback of its machine: `ctl` asks one node, which asks the others.
#[tokio::test(flavor = "multi_thread")]
async fn ctl_needs_to_reach_one_node_only() {
    let mut cluster = Cluster::new(Cluster::CALM);
    for node in &mut cluster.nodes {
        let token = format!("the token of {}", node.port);
        node.set("api_token", &token);
        node.use_token(&token);
    }
    cluster.start();
    let mut clients = Vec::new();
    for (node, id) in cluster.nodes.iter().zip(["near", "far", "farther"]) {
        let client = Client::connect(options(node, id)).await.unwrap();
        subscribe(&client, "a/b").await;
        clients.push(client);
    }
    let node = &cluster.nodes[0];
    let foreseen = node.ctl("acl add --dry-run deny subscribe a/#");
    assert_eq!(foreseen["connected"], 3, "{foreseen}");
    assert_eq!(foreseen["losing"], 3, "{foreseen}");
    assert_eq!(foreseen["silent"], serde_json::json!([]));
    let mut places = column(&foreseen, "clients", "node");
    places.sort_unstable();
    assert_eq!(places, ["node1", "node2", "node3"]);

    let kicked = node.ctl("kick farther");
    let expected = serde_json::json!({ "kicked": "farther", "node": "node3" });
    assert_eq!(kicked, expected);
    let ended = async { while clients[2].next().await.is_ok() {} };
    timeout(PATIENCE, ended).await.unwrap();
    let text = node.try_ctl("kick nobody", "").unwrap_err();
    assert!(text.contains("no client \"nobody\""), "{text}");
}

#[tokio::test(flavor = "multi_thread")]
async fn what_has_expired_makes_room_and_what_has_none_is_an_alarm() {
    let node = Node::new(&[("partitions", "1"), ("cluster.retained_max", "1")]).started();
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
    let text = node.try_ctl("retained clear short", "").unwrap_err();
    assert!(text.contains("no retained message"), "{text}");

    retain("one too many", QoS::AtMostOnce, None).await.unwrap();
    within(PATIENCE, "the alarm", || {
        node.has_alarm("messages_not_retained")
    });
}

/// Counting stops at some 64 MiB.
#[tokio::test(flavor = "multi_thread")]
async fn what_is_too_much_to_count_is_told_as_a_part() {
    const COUNTED_WITHIN: Duration = Duration::from_secs(180);
    let settings = [
        ("allow_anonymous", "true"),
        ("partitions", "1"),
        ("session.max_packet_size", "8MiB"),
    ];
    let node = Node::new(&settings).started();
    node.add_user("ann", "ann's");
    let mut options = options(&node, "phone");
    options.username = Some(Text::from_static("ann"));
    options.password = Some("ann's".into());
    options.properties.session_expiry_interval_s = 600;
    let phone = Client::connect(options).await.unwrap();
    subscribe(&phone, "a").await;
    phone.disconnect().await.unwrap();
    let backend = node.client(ProtocolVersion::V5).await;
    // A count that takes two seconds is left out, which happens on a busy machine.
    let waiting = || {
        let mut device = Value::Null;
        within(COUNTED_WITHIN, "the queue is counted", || {
            device = node.http.get("/users/ann/devices")["devices"][0].take();
            !device["waiting_complete"].is_null()
        });
        device
    };
    let large = bytes::Bytes::from(vec![b'x'; 7 << 20]);
    for sent in 0..12 {
        if sent == 5 {
            let device = waiting();
            assert_eq!(device["waiting_messages"], 5);
            assert_eq!(device["waiting_complete"], true);
        }
        let sent = backend.publish("a", large.clone(), QoS::AtLeastOnce, false, None);
        sent.await.unwrap();
    }
    let device = waiting();
    assert_eq!(device["waiting_complete"], false, "{device}");
    assert!(device["waiting_messages"].as_u64().unwrap() < 12);
    within(COUNTED_WITHIN, "ctl shows a lower bound", || {
        node.run("ctl user devices ann").1.contains("at least")
    });
}
