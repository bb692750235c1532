//! Requests to `$history/`: pages, lists, errors and limits.

mod permissions;

use std::num::NonZeroU32;
use std::time::Duration;

use bytes::Bytes;
use bytesize::ByteSize;
use magpie_codec::{
    IdScheme, MessageId, MessageProperties, Packet, ProtocolVersion, Publish, QoS, ReasonCode,
    SubscriptionOptions, Text, TopicName, Will,
};
use magpie_state::HistoryChange;
use serde_json::{Value, json};

use crate::ALL_QOS;
use crate::client::{Greeting, TestClient, message};
use crate::node::TestNode;

const QOS0: QoS = QoS::AtMostOnce;
const QOS1: QoS = QoS::AtLeastOnce;
const VERSIONS: [ProtocolVersion; 2] = [ProtocolVersion::V3_1_1, ProtocolVersion::V5];

impl TestNode {
    async fn keep(&self, filter: &str, retention_s: u64) {
        let rule = HistoryChange::Set {
            filter: filter.to_owned(),
            retention_s,
            bytes_max: 1 << 30,
            now_ms: magpie_failpoint::wall_ms(),
            edit_within_s: 0,
            announces_erasures: false,
            has_chats: false,
            stores_qos0: false,
            user_bytes_per_day: 0,
            restrictions: magpie_state::Restrictions::default(),
        };
        self.cluster.history.change(rule).await.unwrap();
    }

    async fn client(&self, id: &str, version: ProtocolVersion) -> TestClient {
        let greeting = Greeting {
            version,
            ..Greeting::default()
        };
        TestClient::greet(self.address, id, greeting).await.0
    }
}

impl TestClient {
    /// Requests history, and returns the answer.
    async fn read(&mut self, topic: &str, request: Value) -> Value {
        let topic = format!("$history/{topic}");
        self.publish(&topic, QOS1, request.to_string()).await;
        let answer = self.next().await;
        assert_eq!(
            (answer.topic.unwrap().as_str(), answer.qos),
            (&*topic, QOS0)
        );
        serde_json::from_slice(&answer.payload).unwrap()
    }

    async fn next_json(&mut self) -> Value {
        serde_json::from_slice(&self.next().await.payload).unwrap()
    }

    /// Follows `next` to the end, and returns the payloads of each page.
    async fn pages(&mut self, topic: &str, mut request: Value, cursor: &str) -> Vec<String> {
        let mut pages = Vec::new();
        loop {
            let page = self.read(topic, request.clone()).await;
            pages.push(payloads(&page));
            if page["next"].is_null() {
                return pages;
            }
            request[cursor] = page["next"].clone();
        }
    }

    async fn say_all(&mut self, topic: &str, words: &str) {
        for word in words.split(' ') {
            self.publish(topic, QOS1, word.to_owned()).await;
        }
    }
}

/// The payloads of a page, or the code of an error.
fn payloads(page: &Value) -> String {
    let Some(messages) = page["messages"].as_array() else {
        return page["code"].as_str().unwrap().to_owned();
    };
    let payloads = messages
        .iter()
        .map(|it| it["payload"].as_str().unwrap_or("-"));
    payloads.collect::<Vec<_>>().join(" ")
}

async fn with_history(change: impl FnOnce(&mut magpie_broker::Config)) -> TestNode {
    let node = TestNode::start_with(change).await;
    node.keep("chat/#", 3600).await;
    node
}

#[tokio::test]
async fn pages_go_backwards_and_forwards() {
    let node = with_history(|_| {}).await;
    let mut writer = TestClient::connect(node.address, "writer").await;
    writer.say_all("chat/a", "1 2").await;
    writer.say_all("chat/b", "other").await;
    writer.publish("chat/a", QOS0, "not kept").await;
    tokio::time::sleep(Duration::from_millis(5)).await;
    writer.say_all("chat/a", "3 4 5").await;
    for version in VERSIONS {
        let mut reader = node.client("reader", version).await;
        assert_eq!(
            reader.pages("chat/a", json!({"limit": 2}), "before").await,
            ["5 4", "3 2", "1"]
        );
        assert_eq!(
            reader
                .pages("chat/a", json!({"limit": 3, "from": 0}), "after")
                .await,
            ["1 2 3", "4 5"]
        );
        let all = reader
            .read("chat/a", json!({"request_id": "r", "limit": 5}))
            .await;
        assert_eq!(
            (&all["request_id"], &all["next"], &all["gap"]),
            (&json!("r"), &Value::Null, &json!(false))
        );
        let [five, _, three, _, one] = &all["messages"].as_array().unwrap()[..] else {
            panic!("{all}");
        };
        for (request, expected, gap) in [
            (
                json!({"after": one["id"], "before": five["id"]}),
                "2 3 4",
                false,
            ),
            (json!({"after": five["id"]}), "", false),
            (json!({"from": three["published_ms"]}), "3 4 5", false),
            (
                json!({"from": "2001-01-01T02:00:00+02:00"}),
                "1 2 3 4 5",
                true,
            ),
        ] {
            let page = reader.read("chat/a", request).await;
            assert_eq!(
                (&*payloads(&page), &page["gap"]),
                (expected, &json!(gap)),
                "{page}"
            );
        }
        assert_eq!(payloads(&reader.read("chat/empty", json!({})).await), "");
    }
}

#[tokio::test]
async fn a_start_that_has_expired_is_a_gap() {
    let node = with_history(|_| {}).await;
    let mut client = TestClient::connect(node.address, "client").await;
    client.say_all("chat/a", "1 2").await;
    let after = json!({"after": client.read("chat/a", json!({})).await["messages"][1]["id"]});
    assert_eq!(client.read("chat/a", after.clone()).await["gap"], false);
    node.keep("chat/#", 1).await;
    tokio::time::sleep(Duration::from_millis(1100)).await;
    let page = client.read("chat/a", after).await;
    assert_eq!((&*payloads(&page), &page["gap"]), ("", &json!(true)));
}

#[tokio::test]
async fn a_message_keeps_its_properties_and_an_answer_repeats_the_correlation_data() {
    let node = with_history(|_| {}).await;
    let mut client = TestClient::connect(node.address, "client").await;
    let pair = |value| (Text::from_static("k"), Text::from_static(value));
    let properties = Some(Box::new(MessageProperties {
        payload_format: None,
        expiry_interval_s: Some(600),
        content_type: Some(Text::from_static("image/png")),
        response_topic: Some(TopicName::from_static("replies")),
        correlation_data: Some(Bytes::from_static(b"c")),
        user_properties: [pair("1"), pair("2")].into_iter().collect(),
        amendment: None,
        scheduled: None,
        wants_receipts: false,
    }));
    let binary = message("chat/a", QoS::ExactlyOnce, vec![0xff_u8, 0]);
    client
        .put(Publish {
            properties: properties.clone(),
            retain: true,
            ..binary
        })
        .await;
    client
        .put(Publish {
            properties,
            ..message("$history/chat/a", QOS0, "")
        })
        .await;
    let answer = client.next().await;
    assert_eq!(answer.topic.unwrap().as_str(), "$history/chat/a");
    assert_eq!(answer.properties.unwrap().correlation_data.unwrap(), "c");
    let page: Value = serde_json::from_slice(&answer.payload).unwrap();
    let stored = &page["messages"][0];
    let expected = json!({
        "id": stored["id"], "published_ms": stored["published_ms"], "sender": null, "qos": 2, "retain": true, "payload_base64": "/wA=",
        "expiry_s": 600, "content_type": "image/png", "response_topic": "replies", "correlation_data": "c",
        "user_properties": [["k", "1"], ["k", "2"]],
    });
    assert_eq!(*stored, expected);
}

/// A deviation from [MQTT-3.3.2-3] and [MQTT-3.3.2-3 v3.1.1], with and without a rule.
#[tokio::test]
async fn the_topics_are_reserved() {
    let node = TestNode::start().await;
    let mut watcher = TestClient::connect(node.address, "watcher").await;
    watcher.subscribe("$history/#", QOS0).await;
    watcher.put(message("$history/chat/a", QOS1, "{}")).await;
    assert_eq!(watcher.next_json().await["code"], "no_history");

    node.keep("chat/#", 3600).await;
    for version in VERSIONS {
        let greeting = Greeting {
            version,
            ..Greeting::durable()
        };
        let (mut client, _) = TestClient::greet(node.address, "client", greeting).await;
        let options = SubscriptionOptions {
            qos: QOS1,
            ..SubscriptionOptions::default()
        };
        let suback = client
            .say_subscribe(&["$history/chat/a", "chat/a"], options)
            .await;
        assert_eq!(suback.reasons, [QOS0, QOS1].map(ReasonCode::granted));
        for qos in ALL_QOS {
            let request = json!({"request_id": qos as u8}).to_string();
            client
                .put(Publish {
                    retain: true,
                    ..message("$history/chat/a", qos, request)
                })
                .await;
            assert_eq!(client.next_json().await["request_id"], qos as u8);
        }
        client.hears_nothing().await;
    }
    let will = Will {
        topic: TopicName::from_static("$history/chat/a"),
        payload: Bytes::new(),
        qos: QOS1,
        retain: false,
        delay_interval_s: 0,
        properties: None,
    };
    let greeting = Greeting {
        will: Some(Box::new(will)),
        ..Greeting::default()
    };
    let (_, connack) = TestClient::try_greet(node.address, "will", greeting).await;
    assert_eq!(connack.reason, ReasonCode::NotAuthorized);
    watcher.hears_nothing().await;

    // No request was retained.
    watcher.subscribe("$history/#", QOS0).await;
    watcher.hears_nothing().await;
}

#[tokio::test]
async fn pages_and_lists_omit_a_sender_that_the_publisher_claims() {
    let node = with_history(|_| {}).await;
    let mut client = TestClient::connect(node.address, "client").await;
    let pairs = [("magpie-sender", "ceo"), ("mood", "fine")];
    let properties = MessageProperties {
        user_properties: Vec::from(
            pairs.map(|(name, value)| (Text::from_static(name), Text::from_static(value))),
        ),
        ..MessageProperties::default()
    };
    let forgery = Publish {
        properties: Some(Box::new(properties)),
        ..message("chat/a", QOS1, "x")
    };
    client.put(forgery).await;
    let page = client.read("chat/a", json!({})).await;
    let list = client
        .read("", json!({"topics": [{"topic": "chat/a"}]}))
        .await;
    for message in [&page["messages"][0], &list["topics"][0]["newest"]] {
        assert_eq!(message["user_properties"], json!([["mood", "fine"]]));
    }
}

#[tokio::test]
async fn a_request_sees_the_messages_that_were_sent_before_it() {
    let node = with_history(|_| {}).await;
    let mut client = TestClient::connect(node.address, "client").await;
    for round in 0..20 {
        client.send_publish("chat/a", QOS1, round.to_string()).await;
        client
            .send_publish("$history/chat/a", QOS0, r#"{"limit": 1}"#)
            .await;
        assert!(matches!(client.receive().await, Packet::PubAck(_)));
        assert_eq!(payloads(&client.next_json().await), round.to_string());
    }
}

#[tokio::test]
async fn errors_are_answers() {
    let node = with_history(|_| {}).await;
    let mut client = node.client("client", ProtocolVersion::V3_1_1).await;
    let partition = node
        .cluster
        .partition_of(&TopicName::from_static("chat/a"))
        .0;
    let mark = node.cluster.id_scheme();
    let elsewhere = MessageId::new((partition + 1) % 3, 1, mark).to_string();
    let marks = [0, u128::MAX].map(IdScheme::new);
    let foreign = MessageId::new(
        partition,
        1,
        marks.into_iter().find(|it| *it != mark).unwrap(),
    );
    let many = vec![json!({"topic": "a"}); 201];
    for (topic, mut request, code, field, words) in [
        ("other", json!({}), "no_history", None, "no history rule"),
        (
            "$share/g/chat/a",
            json!({}),
            "no_history",
            None,
            "no history rule",
        ),
        (
            "chat/a",
            json!({"limit": "5"}),
            "bad_request",
            Some("limit"),
            "number",
        ),
        (
            "chat/a",
            json!({"befor": 1}),
            "bad_request",
            None,
            "`befor`",
        ),
        (
            "chat/a",
            json!({"before": "x"}),
            "bad_request",
            Some("before"),
            "not a message id",
        ),
        (
            "chat/a",
            json!({"before": elsewhere}),
            "bad_request",
            Some("before"),
            "another topic",
        ),
        (
            "chat/a",
            json!({"after": foreign.to_string()}),
            "bad_request",
            Some("after"),
            "another cluster",
        ),
        (
            "chat/a",
            json!({"from": "noon"}),
            "bad_request",
            Some("from"),
            "RFC 3339",
        ),
        (
            "chat/a",
            json!({"from": "x".repeat(70_000)}),
            "too_large",
            None,
            "at most",
        ),
        (
            "chat/a",
            json!({"bytes_max": 10}),
            "too_large",
            None,
            "10 fit",
        ),
        ("", json!({}), "bad_request", Some("topics"), "needs a list"),
        (
            "",
            json!({"topics": [{"topic": "chat/#"}]}),
            "bad_request",
            Some("topics"),
            "`chat/#`",
        ),
        (
            "",
            json!({"topics": many}),
            "bad_request",
            Some("topics"),
            "200",
        ),
    ] {
        request["request_id"] = json!(7);
        let answer = client.read(topic, request).await;
        let found = (
            &answer["request_id"],
            &answer["code"],
            answer["field"].as_str(),
        );
        assert_eq!(found, (&json!(7), &json!(code), field), "{answer}");
        assert!(
            answer["error"].as_str().unwrap().contains(words),
            "{answer}"
        );
    }
    for (payload, expected) in [
        ("{", "bad_request"),
        ("[]", "bad_request"),
        ("\u{feff}{}\r\n", ""),
        ("\n", ""),
    ] {
        client.publish("$history/chat/a", QOS0, payload).await;
        assert_eq!(payloads(&client.next_json().await), expected, "{payload}");
    }
}

#[tokio::test]
async fn a_list_has_the_newest_message_and_a_count_of_each_topic() {
    let node = with_history(|_| {}).await;
    let mut client = TestClient::connect(node.address, "client").await;
    client.say_all("chat/a", "1 2 3 4 5").await;
    let page = client.read("chat/a", json!({})).await;
    let after = |at: usize| json!({"topic": "chat/a", "after": page["messages"][at]["id"]});
    let mut topics = vec![
        after(0),
        after(2),
        after(3),
        after(4),
        json!({"topic": "chat/empty"}),
    ];
    topics.extend([
        json!({"topic": "other"}),
        json!({"topic": "chat/a", "after": "x"}),
    ]);
    // Together they exceed what the replicas return in one read.
    for number in 0..16 {
        let topic = format!("chat/large/{number}");
        client.publish(&topic, QOS1, vec![b'x'; 900_000]).await;
        topics.push(json!({"topic": topic}));
    }
    let list = client
        .read("", json!({"topics": topics, "count_max": 3}))
        .await;
    let rows = list["topics"].as_array().unwrap();
    assert!(
        rows.iter()
            .map(|it| &it["topic"])
            .eq(topics.iter().map(|it| &it["topic"]))
    );
    for (row, (count, more)) in rows
        .iter()
        .zip([(0, false), (2, false), (3, false), (3, true)])
    {
        assert_eq!(
            *row,
            json!({"topic": "chat/a", "newest": page["messages"][0], "count": count, "more": more})
        );
    }
    assert_eq!(
        rows[4],
        json!({"topic": "chat/empty", "newest": null, "count": 0, "more": false})
    );
    assert_eq!(
        [&rows[5]["code"], &rows[6]["code"]],
        ["no_history", "bad_request"]
    );
    for row in &rows[7..] {
        assert_eq!(
            (&row["count"], &row["newest"]["payload_omitted"]),
            (&json!(1), &json!(true)),
            "{row}"
        );
    }
}

/// [MQTT-3.1.2-24]
#[tokio::test]
async fn answers_fit_into_the_clients_limit() {
    let node = with_history(|config| config.history.answer_size = ByteSize::b(2000)).await;
    let mut writer = TestClient::connect(node.address, "writer").await;
    let (small, large) = ("s".repeat(200), "l".repeat(3000));
    writer
        .say_all("chat/a", &format!("{small} {small} {small} {large} 1"))
        .await;
    writer.say_all("chat/b", &large).await;
    // A message above the node's preferred size comes alone.
    let pages = writer.pages("chat/a", json!({}), "before").await;
    assert_eq!(pages, ["1", &large, &format!("{small} {small} {small}")]);

    let greeting = Greeting {
        change: |connect| {
            connect.properties.as_mut().unwrap().maximum_packet_size = NonZeroU32::new(850)
        },
        ..Greeting::default()
    };
    let (five, _) = TestClient::greet(node.address, "five", greeting).await;
    let three = node.client("three", ProtocolVersion::V3_1_1).await;
    for (mut client, mut request) in [(five, json!({})), (three, json!({"bytes_max": 830}))] {
        let pages = client.pages("chat/a", request.clone(), "before").await;
        assert_eq!(pages, ["1", "-", &format!("{small} {small}"), &small]);
        request["topics"] = json!([{"topic": "chat/a"}, {"topic": "chat/b"}]);
        let list = client.read("", request.clone()).await;
        assert_eq!(list["topics"][0]["newest"]["payload"], "1");
        assert_eq!(list["topics"][1]["newest"]["payload_omitted"], true);
        request["topics"] = json!(vec![json!({"topic": "chat/a"}); 10]);
        assert_eq!(client.read("", request).await["code"], "too_large");
    }
}

#[tokio::test]
async fn requests_beyond_a_limit_are_refused_and_the_others_answered_in_order() {
    for (per_second, pending) in [(2, 100), (0, 2)] {
        let node = with_history(|config| {
            (
                config.history.requests_per_second,
                config.history.pending_requests,
            ) = (per_second, pending);
        })
        .await;
        let mut client = TestClient::connect(node.address, "client").await;
        // In one write, so that the node takes them all before it answers any.
        let mut packets = bytes::BytesMut::new();
        for id in 0..5 {
            let request = message(
                "$history/chat/a",
                QOS0,
                json!({"request_id": id}).to_string(),
            );
            magpie_codec::encode(
                ProtocolVersion::V5,
                &Packet::Publish(request),
                None,
                &mut packets,
            )
            .unwrap();
        }
        magpie_codec::encode(ProtocolVersion::V5, &Packet::PingReq, None, &mut packets).unwrap();
        client.send_bytes(&packets).await;
        for id in 2..5 {
            let answer = client.next_json().await;
            assert_eq!(
                (&answer["request_id"], &*payloads(&answer)),
                (&json!(id), "rate_limited")
            );
        }
        // The reads do not hold up the packet behind them.
        assert_eq!(client.receive().await, Packet::PingResp);
        for id in 0..2 {
            let answer = client.next_json().await;
            assert_eq!(
                (&answer["request_id"], &*payloads(&answer)),
                (&json!(id), "")
            );
        }
    }
}
