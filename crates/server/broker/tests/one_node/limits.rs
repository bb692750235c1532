//! What clients are told at the limits of the cluster.

use std::time::Duration;

use magpie_broker::OverLimitPolicy;
use magpie_codec::{
    Ack, Packet, PacketId, ProtocolVersion, Publish, QoS, ReasonCode, SubscriptionOptions, Text,
};
use magpie_state::ClientId;

use crate::client::{Greeting, TestClient, message, text};
use crate::node::TestNode;

const QOS1: QoS = QoS::AtLeastOnce;
const QOS2: QoS = QoS::ExactlyOnce;

fn client(id: &str) -> ClientId {
    ClientId(Text::try_from(id.to_owned()).unwrap())
}

#[tokio::test]
async fn one_session_more_than_there_may_be_is_refused_and_resuming_works() {
    let node = TestNode::start_limited(
        |cluster| {
            cluster.partitions = 1;
            cluster.settings.get_mut().sessions_max = 2;
        },
        |_| {},
    )
    .await;
    node.limited().await;
    let first = TestClient::begin(node.address, "first").await;
    let _second = TestClient::begin(node.address, "second").await;
    let asked = TestClient::try_greet(node.address, "third", Greeting::durable()).await;
    assert_eq!(asked.1.reason, ReasonCode::QuotaExceeded);
    let of_version_3 = Greeting {
        version: ProtocolVersion::V3_1_1,
        ..Greeting::durable()
    };
    let asked = TestClient::try_greet(node.address, "third", of_version_3).await;
    assert_eq!(asked.1.reason, ReasonCode::ServerUnavailable, "0x03");
    // Who asks for no session is let in, and who has one goes on.
    let mut third = TestClient::connect(node.address, "third").await;
    third.publish("a", QOS1, "all the same").await;
    drop(first);
    node.gone("first").await;
    let first = TestClient::resume(node.address, "first").await;
    // A place that is given back can be taken.
    first.disconnect(ReasonCode::Success, Some(0)).await;
    node.gone("first").await;
    drop(third);
    node.gone("third").await;
    TestClient::begin(node.address, "third").await;
}

fn mqtt3() -> Greeting {
    Greeting {
        version: ProtocolVersion::V3_1_1,
        ..Greeting::default()
    }
}

/// A node with small limits, and for each limit a topic, a payload and a word of the alarm.
async fn with_limits(
    policy: OverLimitPolicy,
) -> (TestNode, [(&'static str, Vec<u8>, &'static str); 3]) {
    let node = TestNode::start_limited(
        |cluster| cluster.settings.get_mut().delayed = true,
        |config| {
            config.session.max_packet_size = bytesize::ByteSize::kib(10);
            config.listener.allow_anonymous = Some(true);
            config.session.topic_levels = 3;
            config.session.mqtt3_over_limit = policy;
        },
    )
    .await;
    let messages = [
        ("a", vec![b'x'; 200_000], "session.max_packet_size"),
        ("a/b/c/d", Vec::new(), "session.topic_levels"),
        ("$delayed/soon/a", Vec::new(), "$delayed/SECONDS/TOPIC"),
    ];
    (node, messages)
}

/// [MQTT-3.3.5-2 v3.1.1]
#[tokio::test]
async fn a_message_over_a_limit_closes_an_mqtt_3_connection_in_its_turn() {
    let (node, messages) = with_limits(OverLimitPolicy::default()).await;
    node.allow("a/#").await;
    let mut reader = TestClient::connect(node.address, "reader").await;
    reader.subscribe("a/#", QOS1).await;
    let numbered = |number, publish| {
        let packet_id = PacketId::new(number);
        Packet::Publish(Publish {
            packet_id,
            ..publish
        })
    };
    // The node assigns a new client id to each connection of the last client.
    for (id, (topic, payload, limit)) in ["camera", "meter", ""].into_iter().zip(messages) {
        for (qos, is_resent) in [(QOS1, false), (QOS2, true)] {
            let (mut client, _) = TestClient::greet(node.address, id, mqtt3()).await;
            client
                .publish(topic, QoS::AtMostOnce, payload.clone())
                .await;
            client.publish("forbidden", qos, vec![b'x'; 20_000]).await;
            client
                .send_all([
                    numbered(11, message("a", QOS1, "earlier")),
                    numbered(12, message(topic, qos, payload.clone())),
                    numbered(13, message("a", QOS1, "later")),
                ])
                .await;
            let earlier = Ack::new(PacketId::new(11).unwrap(), ReasonCode::Success);
            assert_eq!(client.try_receive().await, Some(Packet::PubAck(earlier)));
            assert_eq!(client.try_receive().await, None);
            assert_eq!(text(&reader.next().await), "earlier");
            let resenders = node.node.resenders();
            let is_named = resenders.iter().any(|it| {
                it.client.0.starts_with(id) && it.topic == topic && it.why.contains(limit)
            });
            assert_eq!(is_named, is_resent, "{resenders:?}");
        }
    }
    reader.hears_nothing().await;
}

/// [MQTT-3.3.5-2 v3.1.1]
#[tokio::test]
async fn a_message_over_a_limit_is_acknowledged_and_dropped_on_request() {
    let (node, messages) = with_limits(OverLimitPolicy::Drop).await;
    let (mut client, _) = TestClient::greet(node.address, "older", mqtt3()).await;
    client.subscribe("a/#", QOS2).await;
    for (topic, payload, _) in messages {
        for qos in [QoS::AtMostOnce, QOS1, QOS2] {
            client.publish(topic, qos, payload.clone()).await;
            client.publish("a", qos, "small").await;
            assert_eq!(text(&client.next().await), "small");
        }
    }
    let mut client = TestClient::connect(node.address, "newer").await;
    client.send_publish("a", QOS1, vec![b'x'; 10_240]).await;
    assert_eq!(client.closed_with().await, ReasonCode::PacketTooLarge);
}

#[tokio::test]
async fn subscriptions_that_are_stored_count() {
    let node = TestNode::start_with(|config| config.session.max_subscriptions_per_client = 3).await;
    let options = SubscriptionOptions {
        qos: QOS1,
        ..SubscriptionOptions::default()
    };
    let granted = ReasonCode::granted(QOS1);
    let refused = ReasonCode::QuotaExceeded;
    let mut phone = TestClient::begin(node.address, "phone").await;
    let suback = phone.say_subscribe(&["a", "b/+"], options).await;
    assert_eq!(suback.reasons, [granted, granted]);
    for _ in 0..2 {
        drop(phone);
        node.gone("phone").await;
        phone = TestClient::resume(node.address, "phone").await;
        let suback = phone.say_subscribe(&["a", "c", "d", "b/+"], options).await;
        assert_eq!(suback.reasons, [granted, granted, refused, granted]);
    }
    assert_eq!(phone.unsubscribe("c").await, ReasonCode::Success);
    let suback = phone.say_subscribe(&["d"], options).await;
    assert_eq!(suback.reasons, [granted]);
}

/// The first message is never acknowledged, and all others are.
#[tokio::test]
async fn who_holds_one_message_open_is_not_remembered_without_end() {
    let node = TestNode::start_with(|config| config.session.ahead_max = 20).await;
    let mut phone = TestClient::begin(node.address, "phone").await;
    phone.subscribe("t", QOS1).await;
    let mut writer = TestClient::connect(node.address, "writer").await;
    for number in 0..200 {
        writer.publish("t", QOS1, number.to_string()).await;
    }
    let open = phone.next_unacknowledged().await;
    phone.next_payloads(19).await;
    phone.hears_nothing().await;
    // As many clients do whenever they think of it: nothing that waits is lost by it.
    phone.subscribe("t", QOS1).await;
    let ack = Ack::new(open.packet_id.unwrap(), ReasonCode::Success);
    phone.send(&Packet::PubAck(ack)).await;
    let payloads = phone.next_payloads(180).await;
    let expected: Vec<_> = (20..200).map(|number| number.to_string()).collect();
    assert_eq!(payloads, expected);
}

#[tokio::test]
async fn too_much_for_one_session_is_lost_to_that_one_alone() {
    let node = TestNode::start_limited(
        |cluster| {
            cluster.settings.get_mut().session_bytes_max.0 = 64 << 10;
            cluster.settings.get_mut().log_retain = Duration::from_secs(1);
        },
        |_| {},
    )
    .await;
    let mut greedy = TestClient::begin(node.address, "greedy").await;
    greedy.subscribe("news/#", QOS2).await;
    let mut modest = TestClient::begin(node.address, "modest").await;
    modest.subscribe("news/3", QOS1).await;
    let mut writer = TestClient::connect(node.address, "writer").await;
    writer.publish("news/3", QOS2, "open").await;
    // Taken and not finished when its client goes.
    let open = greedy.next_unacknowledged().await;
    let ack = Ack::new(open.packet_id.unwrap(), ReasonCode::Success);
    greedy.send(&Packet::PubRec(ack.clone())).await;
    assert!(matches!(greedy.receive_answer().await, Packet::PubRel(_)));
    assert_eq!(text(&modest.next().await), "open");
    drop((greedy, modest));
    node.gone("greedy").await;
    node.gone("modest").await;
    let payload = |number: usize| format!("{number:04}{}", "x".repeat(1000));
    for number in 0..160 {
        let topic = format!("news/{}", number % 8);
        writer.publish(&topic, QOS1, payload(number)).await;
    }
    let mut lost = 0;
    for _ in 0..1000 {
        let session = node
            .cluster
            .inspector
            .session(&client("greedy"))
            .await
            .unwrap()
            .unwrap();
        // 62 of them are as much as may wait.
        if session.lost >= 98 {
            lost = session.lost;
            break;
        }
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
    assert!((98..=130).contains(&lost), "{lost}");
    let session = node
        .cluster
        .inspector
        .session(&client("modest"))
        .await
        .unwrap()
        .unwrap();
    assert_eq!(session.lost, 0);

    let mut modest = TestClient::resume(node.address, "modest").await;
    let expected: Vec<_> = (0..160).filter(|it| it % 8 == 3).map(payload).collect();
    assert_eq!(modest.next_payloads(expected.len()).await, expected);
    modest.hears_nothing().await;

    let mut greedy = TestClient::resume(node.address, "greedy").await;
    match greedy.receive_answer().await {
        Packet::PubRel(again) => assert_eq!(again.packet_id, ack.packet_id),
        other => panic!("not a PUBREL: {other:?}"),
    }
    greedy.send(&Packet::PubComp(ack)).await;
    let left = 160 - usize::try_from(lost).unwrap();
    let mut newest = vec![Vec::new(); 8];
    for _ in 0..left {
        let publish = greedy.next().await;
        let number: usize = text(&publish)[..4].parse().unwrap();
        newest[number % 8].push(number);
    }
    greedy.hears_nothing().await;
    for (topic, numbers) in newest.into_iter().enumerate() {
        let all: Vec<_> = (0..160).filter(|it| it % 8 == topic).collect();
        assert!(all.ends_with(&numbers), "the oldest are lost: {numbers:?}");
    }
}

#[tokio::test]
async fn one_retained_topic_more_than_there_may_be_is_refused() {
    let node = TestNode::start_limited(
        |cluster| {
            cluster.partitions = 1;
            cluster.settings.get_mut().retained_max = 2;
        },
        |_| {},
    )
    .await;
    node.limited().await;
    let mut live = TestClient::connect(node.address, "live").await;
    live.subscribe("#", QOS2).await;
    let mut writer = TestClient::connect(node.address, "writer").await;
    let retained = |topic: &str, qos, payload: &'static str| Publish {
        retain: true,
        ..message(topic, qos, payload)
    };
    for (topic, payload) in [("a", "1"), ("direct/b", "1"), ("a", "2")] {
        writer.put(retained(topic, QOS1, payload)).await;
        assert_eq!(text(&live.next().await), payload);
    }
    for qos in [QOS1, QOS2] {
        let publish = Publish {
            packet_id: PacketId::new(60_009),
            ..retained("c", qos, "too many")
        };
        writer.send(&Packet::Publish(publish)).await;
        match writer.receive_answer().await {
            Packet::PubAck(ack) | Packet::PubRec(ack) => {
                assert_eq!(ack.reason, ReasonCode::QuotaExceeded);
            }
            other => panic!("not an acknowledgement: {other:?}"),
        }
    }
    // Of QoS 0 it passes, and is not kept.
    writer.put(retained("c", QoS::AtMostOnce, "passing")).await;
    assert_eq!(text(&live.next().await), "passing");
    writer.put(retained("direct/b", QOS1, "")).await;
    live.next().await;
    writer.put(retained("c", QOS2, "fits")).await;
    assert_eq!(text(&live.next().await), "fits");
    let mut late = TestClient::connect(node.address, "late").await;
    late.subscribe("#", QOS1).await;
    let mut came = late.next_payloads(2).await;
    came.sort();
    assert_eq!(came, ["2", "fits"]);
    late.hears_nothing().await;
}

#[tokio::test]
async fn one_packet_holds_what_one_client_may_have() {
    let node =
        TestNode::start_with(|config| config.session.max_subscriptions_per_client = 3000).await;
    let mut client = TestClient::begin(node.address, "client").await;
    let filters: Vec<String> = (0..3001).map(|number| format!("a/{number}")).collect();
    let filters: Vec<&str> = filters.iter().map(String::as_str).collect();
    let options = SubscriptionOptions::default();
    let reasons = client.say_subscribe(&filters, options).await.reasons;
    assert!(reasons[..3000].iter().all(|it| *it == ReasonCode::Success));
    assert_eq!(reasons[3000..], [ReasonCode::QuotaExceeded]);
    client.publish("a/2999", QoS::AtMostOnce, "x").await;
    assert_eq!(text(&client.next().await), "x");
}

#[tokio::test]
async fn a_filter_of_too_many_levels_has_a_code_of_its_own() {
    let node = TestNode::start().await;
    let mut client = TestClient::connect(node.address, "client").await;
    let deepest = "a/".repeat(127) + "+";
    let too_deep = "a/".repeat(128) + "+";
    let filters = [&*deepest, &*too_deep, "a"];
    let options = SubscriptionOptions::default();
    let suback = client.say_subscribe(&filters, options).await;
    let expected = [
        ReasonCode::Success,
        ReasonCode::TopicFilterInvalid,
        ReasonCode::Success,
    ];
    assert_eq!(suback.reasons, expected);
    assert_eq!(
        client.unsubscribe(&too_deep).await,
        ReasonCode::NoSubscriptionExisted
    );
}
