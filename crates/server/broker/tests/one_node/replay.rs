//! `$from/` subscriptions: history, then live messages.

mod changes;

use std::num::NonZeroU16;
use std::ops::Range;

use bytesize::ByteSize;
use magpie_cluster::HistorySelection;
use magpie_codec::{
    Ack, MessageId, Packet, ProtocolVersion, Publish, QoS, ReasonCode, SubscriptionOptions,
    TopicFilter, TopicName, Will,
};
use magpie_failpoint::wall_ms;
use magpie_state::HistoryChange;
use serde_json::Value;

use crate::ALL_QOS;
use crate::authentication::{now_s, token, with_tokens, with_tokens_and};
use crate::client::{Greeting, TestClient, message, text};
use crate::memberships::join;
use crate::node::TestNode;

const QOS1: QoS = QoS::AtLeastOnce;

async fn keep(node: &TestNode, filter: &str) {
    let change = HistoryChange::Set {
        filter: filter.to_owned(),
        retention_s: 3600,
        bytes_max: 1 << 30,
        now_ms: wall_ms(),
        edit_within_s: 0,
        announces_erasures: false,
        has_chats: false,
        stores_qos0: false,
        user_bytes_per_day: 0,
        restrictions: magpie_state::Restrictions::default(),
    };
    node.cluster.history.change(change).await.unwrap();
}

/// A node that keeps `chat/#`, and a publisher. The mailboxes are far smaller than a page of history.
async fn start() -> (TestNode, TestClient) {
    let node = TestNode::start_with(|config| config.mailbox.bytes_max = ByteSize::kib(64)).await;
    keep(&node, "chat/#").await;
    let writer = TestClient::connect(node.address, "writer").await;
    (node, writer)
}

/// Publishes each number to each topic at QoS 1.
async fn write(writer: &mut TestClient, topics: &[&str], numbers: Range<usize>) {
    for some in numbers.collect::<Vec<_>>().chunks(20) {
        for number in some {
            for topic in topics {
                writer.send_publish(topic, QOS1, number.to_string()).await;
            }
        }
        for _ in 0..some.len() * topics.len() {
            writer.receive_answer().await;
        }
    }
}

/// Receives each number once on each topic, in order.
async fn expect(reader: &mut TestClient, topics: &[&str], numbers: Range<usize>) {
    let mut next = vec![numbers.start; topics.len()];
    for _ in 0..numbers.len() * topics.len() {
        let publish = reader.next().await;
        let at = topics.iter().position(|it| *it == topic(&publish));
        let next =
            &mut next[at.unwrap_or_else(|| panic!("{}: {}", topic(&publish), text(&publish)))];
        assert_eq!((text(&publish), publish.retain), (next.to_string(), false));
        *next += 1;
    }
}

fn topic(publish: &Publish) -> &str {
    publish.topic.as_ref().unwrap().as_str()
}

async fn reason(client: &mut TestClient, filter: &str) -> ReasonCode {
    let options = SubscriptionOptions {
        qos: QOS1,
        ..SubscriptionOptions::default()
    };
    client.say_subscribe(&[filter], options).await.reasons[0]
}

/// The id and time of a topic's message.
async fn stamp(node: &TestNode, topic: &'static str, at: usize) -> (MessageId, u64) {
    let partition = node.cluster.partition_of(&TopicName::from_static(topic));
    let selections = [HistorySelection::new(TopicFilter::from_static(topic), 1000)];
    let pages = node
        .cluster
        .history
        .read(partition, &selections)
        .await
        .unwrap();
    let found = &pages[0].messages[at];
    (
        MessageId::new(partition.0, found.position.0, node.cluster.id_scheme()),
        found.published_ms,
    )
}

async fn next_millisecond() {
    let now_ms = wall_ms();
    crate::until("a later time", || wall_ms() > now_ms).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_replay_joins_concurrent_publishing_without_gap_or_duplicate() {
    const TOPICS: [&str; 3] = ["chat/a", "chat/b", "chat/c"];
    let (node, mut writer) = start().await;
    write(&mut writer, &TOPICS, 0..1100).await;
    let cases = [
        (ProtocolVersion::V5, true, QOS1, "chat/#", &TOPICS[..]),
        (
            ProtocolVersion::V5,
            false,
            QoS::ExactlyOnce,
            "chat/a",
            &TOPICS[..1],
        ),
        (ProtocolVersion::V3_1_1, false, QOS1, "chat/+", &TOPICS[..]),
        (ProtocolVersion::V3_1_1, true, QOS1, "chat/b", &TOPICS[1..2]),
    ];
    let address = node.address;
    let readers = cases.into_iter().enumerate().map(
        async |(number, (version, is_clean, qos, filter, topics))| {
            let greeting = if is_clean {
                Greeting::default()
            } else {
                Greeting::durable()
            };
            let (mut reader, _) = TestClient::greet(
                address,
                &format!("r{number}"),
                Greeting {
                    version,
                    ..greeting
                },
            )
            .await;
            reader.subscribe(&format!("$from/all/{filter}"), qos).await;
            expect(&mut reader, topics, 0..1600).await;
            reader.hears_nothing().await;
        },
    );
    tokio::join!(
        write(&mut writer, &TOPICS, 1100..1600),
        futures::future::join_all(readers)
    );
}

#[tokio::test]
async fn a_stalled_reader_loses_nothing_and_keeps_its_other_subscriptions() {
    let (node, mut writer) = start().await;
    write(&mut writer, &["chat/a"], 0..1200).await;
    let greeting = Greeting {
        receive_maximum: NonZeroU16::new(4),
        change: |connect| connect.keep_alive_s = 0,
        ..Greeting::default()
    };
    let (mut reader, _) = TestClient::greet(node.address, "reader", greeting).await;
    reader.subscribe("news", QOS1).await;
    reader.subscribe("$from/all/chat/a", QOS1).await;
    expect(&mut reader, &["chat/a"], 0..1).await;
    write(&mut writer, &["chat/a"], 1200..2000).await;
    writer.publish("news", QOS1, "between the pages").await;
    expect(&mut reader, &["chat/a"], 1..1000).await;
    assert_eq!(reader.next_payloads(1).await, ["between the pages"]);
    expect(&mut reader, &["chat/a"], 1000..2000).await;
    write(&mut writer, &["chat/a"], 2000..2001).await;
    expect(&mut reader, &["chat/a"], 2000..2001).await;
}

/// [MQTT-3.3.2-3]: the topics do not match the filter with its prefix.
#[tokio::test]
async fn a_replay_starts_after_an_id_or_at_a_time() {
    const TOPICS: [&str; 4] = ["chat/a", "chat/b", "chat/c", "chat/d"];
    let (node, mut writer) = start().await;
    write(&mut writer, &TOPICS, 0..2).await;
    next_millisecond().await;
    write(&mut writer, &["chat/mark"], 0..1).await;
    next_millisecond().await;
    write(&mut writer, &TOPICS, 2..4).await;
    let (id, _) = stamp(&node, "chat/a", 1).await;
    let (mark, mark_ms) = stamp(&node, "chat/mark", 0).await;
    for (filter, topics) in [
        (format!("$from/{id}/chat/a"), &TOPICS[..1]),
        (format!("$from/{mark}/chat/#"), &TOPICS[..]),
        (format!("$from/{}/chat/#", mark_ms + 1), &TOPICS[..]),
    ] {
        for qos in ALL_QOS {
            let mut reader = TestClient::connect(node.address, "reader").await;
            reader.subscribe(&filter, qos).await;
            expect(&mut reader, topics, 2..4).await;
            reader.hears_nothing().await;
        }
    }
}

#[tokio::test]
async fn a_client_learns_that_its_start_is_older_than_history() {
    let node = TestNode::start().await;
    let mut writer = TestClient::connect(node.address, "writer").await;
    write(&mut writer, &["chat/a"], 0..1).await;
    next_millisecond().await;
    keep(&node, "chat/#").await;
    write(&mut writer, &["chat/a"], 1..3).await;
    let partition = node.cluster.partition_of(&TopicName::from_static("chat/a"));
    let old = MessageId::new(partition.0, 1 << 16, node.cluster.id_scheme()).to_string();
    for (from, filter) in [
        (&*old, "chat/a"),
        (&old, "chat/#"),
        ("2020-01-01T00:00:00Z", "chat/#"),
        ("0", "chat/a"),
    ] {
        let greeting = Greeting {
            version: ProtocolVersion::V3_1_1,
            ..Greeting::default()
        };
        let (mut reader, _) = TestClient::greet(node.address, "reader", greeting).await;
        reader
            .subscribe(&format!("$from/{from}/{filter}"), QOS1)
            .await;
        let notice = reader.next().await;
        assert_eq!(topic(&notice), "$from/gap");
        let notice: Value = serde_json::from_slice(&notice.payload).unwrap();
        assert_eq!(
            [&notice["filter"], &notice["from"], &notice["reason"]],
            [filter, from, "not_kept"]
        );
        expect(&mut reader, &["chat/a"], 1..3).await;
        reader.hears_nothing().await;
    }
}

#[tokio::test]
async fn a_repeated_subscribe_replays_only_from_a_new_start() {
    let (node, mut writer) = start().await;
    writer
        .put(Publish {
            retain: true,
            ..message("chat/a", QOS1, "0")
        })
        .await;
    write(&mut writer, &["chat/a"], 1..3).await;
    let mut reader = TestClient::begin(node.address, "reader").await;
    reader.subscribe("$from/all/chat/a", QOS1).await;
    expect(&mut reader, &["chat/a"], 0..3).await;
    reader.disconnect(ReasonCode::Success, None).await;
    write(&mut writer, &["chat/a"], 3..4).await;
    let mut reader = TestClient::resume(node.address, "reader").await;
    reader.subscribe("$from/all/chat/a", QOS1).await;
    expect(&mut reader, &["chat/a"], 3..4).await;
    reader.hears_nothing().await;
    let again = format!("$from/{}/chat/a", stamp(&node, "chat/a", 1).await.0);
    for spelling in ["chat/a", &again] {
        reader.subscribe(&again, QOS1).await;
        expect(&mut reader, &["chat/a"], 2..4).await;
        assert_eq!(reader.unsubscribe(spelling).await, ReasonCode::Success);
    }
    write(&mut writer, &["chat/a"], 4..5).await;
    reader.hears_nothing().await;
}

#[tokio::test]
async fn the_prefix_is_reserved() {
    let node = TestNode::start_with(|config| config.history.replays_per_client = 4).await;
    let mut client = TestClient::connect(node.address, "client").await;
    let without_a_rule = reason(&mut client, "$from/all/chat/a").await;
    assert_eq!(without_a_rule, ReasonCode::ImplementationSpecificError);
    keep(&node, "chat/#").await;
    for (filter, expected) in [
        ("$from/#", ReasonCode::TopicFilterInvalid),
        ("$from/all/", ReasonCode::TopicFilterInvalid),
        ("$from/+/chat/a", ReasonCode::TopicFilterInvalid),
        ("$from/yesterday/chat/a", ReasonCode::TopicFilterInvalid),
        (
            "$from/zzzzzzzzzzzzzzzzzzzz/chat/a",
            ReasonCode::TopicFilterInvalid,
        ),
        ("$from/all/$from/all/chat/a", ReasonCode::TopicFilterInvalid),
        (
            "$from/all/$share/g/chat/a",
            ReasonCode::SharedSubscriptionsNotSupported,
        ),
        (
            "$share/g/$from/all/chat/a",
            ReasonCode::SharedSubscriptionsNotSupported,
        ),
        ("$from/all/news", ReasonCode::ImplementationSpecificError),
        ("$from/all/chat/+", ReasonCode::GrantedQoS1),
        ("$from/all/chat/a", ReasonCode::GrantedQoS1),
        ("$from/all/chat/b", ReasonCode::QuotaExceeded),
    ] {
        assert_eq!(reason(&mut client, filter).await, expected, "{filter}");
    }
}

#[tokio::test]
async fn no_client_can_publish_a_notice() {
    let node = TestNode::start().await;
    let with_will = |topic| Greeting {
        will: Some(Box::new(Will {
            topic: TopicName::from_static(topic),
            payload: "forged".into(),
            qos: QOS1,
            retain: false,
            delay_interval_s: 0,
            properties: None,
        })),
        ..Greeting::default()
    };
    let mut watcher = TestClient::connect(node.address, "watcher").await;
    watcher.send_publish("$from/gap", QOS1, "forged").await;
    let answer = watcher.receive_answer().await;
    assert!(
        matches!(&answer, Packet::PubAck(it) if it.reason == ReasonCode::NotAuthorized),
        "{answer:?}"
    );
    for topic in ["$from/gap", "$history/chat/a", "$chats/a", "$timeline/"] {
        let (_, connack) = TestClient::try_greet(node.address, "c", with_will(topic)).await;
        assert_eq!(connack.reason, ReasonCode::NotAuthorized, "{topic}");
    }
}

#[tokio::test]
async fn a_replay_needs_both_permissions_and_a_member_reads_from_the_join() {
    let (node, _secret) = with_tokens().await;
    keep(&node, "chat/#").await;
    let connect = async |id: &str, acl: &str| {
        let claims = format!(r#"{{"sub":"ann","exp":{},"acl":{acl}}}"#, now_s() + 600);
        TestClient::greet(node.address, id, Greeting::user("ann", &token(&claims)))
            .await
            .0
    };
    let mut writer = connect("writer", "null").await;
    write(&mut writer, &["chat/a"], 0..2).await;
    let [subscribe, history] =
        ["subscribe", "history"].map(|it| format!(r#"{{"action":"{it}","topic":"chat/a"}}"#));
    for rule in [&subscribe, &history] {
        let mut reader = connect("reader", &format!("[{rule}]")).await;
        assert_eq!(
            reason(&mut reader, "$from/all/chat/a").await,
            ReasonCode::NotAuthorized
        );
    }
    let mut reader = connect("reader", &format!("[{subscribe},{history}]")).await;
    reader.subscribe("$from/all/chat/a", QOS1).await;
    expect(&mut reader, &["chat/a"], 0..2).await;
    join(&node, "ann", "chat/a").await;
    write(&mut writer, &["chat/a"], 2..4).await;
    let mut member = connect("member", r#"[{"topic":"other"}]"#).await;
    member.subscribe("$from/all/chat/a", QOS1).await;
    write(&mut writer, &["chat/a"], 4..6).await;
    expect(&mut member, &["chat/a"], 2..6).await;
    member.hears_nothing().await;
}

#[tokio::test]
async fn a_client_learns_that_history_was_removed_during_its_replay() {
    let (node, mut writer) = start().await;
    write(&mut writer, &["chat/a"], 0..1100).await;
    let mut reader = TestClient::connect(node.address, "reader").await;
    reader.subscribe("$from/all/chat/a", QOS1).await;
    expect(&mut reader, &["chat/a"], 0..1).await;
    let removal = HistoryChange::Remove {
        filter: "chat/#".to_owned(),
    };
    node.cluster.history.change(removal).await.unwrap();
    expect(&mut reader, &["chat/a"], 1..1000).await;
    assert_eq!(topic(&reader.next().await), "$from/gap");
    write(&mut writer, &["chat/a"], 1100..1101).await;
    expect(&mut reader, &["chat/a"], 1100..1101).await;
    assert_eq!(
        reader.unsubscribe("$from/all/chat/a").await,
        ReasonCode::Success
    );
}
