//! Retained messages.

use std::num::NonZeroU16;
use std::time::Duration;

use magpie_codec::{
    Ack, MessageProperties, Packet, Publish, QoS, ReasonCode, RetainHandling, SubscriptionOptions,
    TopicFilter,
};
use tokio::time::sleep;

use crate::client::{Greeting, TestClient, message, text};
use crate::node::TestNode;

const QOS0: QoS = QoS::AtMostOnce;
const QOS1: QoS = QoS::AtLeastOnce;
const QOS2: QoS = QoS::ExactlyOnce;

pub(crate) fn retained(topic: &str, qos: QoS, payload: &str) -> Publish {
    Publish {
        retain: true,
        ..message(topic, qos, payload.to_owned())
    }
}

/// Waits until this is what the cluster keeps: a message of QoS 0 comes to its partition a moment later.
pub(crate) async fn kept(node: &TestNode, topic: &str, payload: Option<&str>) {
    let filter = TopicFilter::try_from(topic.to_owned()).unwrap();
    for _ in 0..6000 {
        let (list, _) = node
            .cluster
            .retained
            .list(&filter, None, 1, Clone::clone)
            .await
            .unwrap();
        let found = list.first().map(|item| &item.message.payload[..]);
        if found == payload.map(str::as_bytes) {
            return;
        }
        sleep(Duration::from_millis(10)).await;
    }
    panic!("{topic} is not kept as {payload:?}");
}

pub(crate) async fn subscribed(node: &TestNode, filter: &str, qos: QoS) -> TestClient {
    let mut client = TestClient::connect(node.address, "reader").await;
    client.subscribe(filter, qos).await;
    client
}

/// [MQTT-3.3.1-5], [MQTT-3.3.1-6], [MQTT-3.3.1-7], [MQTT-3.3.1-8], [MQTT-3.3.1-5 v3.1.1], [MQTT-3.3.1-6 v3.1.1],
/// [MQTT-3.3.1-7 v3.1.1], [MQTT-3.3.1-8 v3.1.1], [MQTT-3.3.1-10 v3.1.1], [MQTT-3.3.1-11 v3.1.1], [MQTT-3.3.1-12 v3.1.1]
#[tokio::test]
async fn the_last_one_of_a_topic_is_what_a_new_subscription_gets() {
    let node = TestNode::start().await;
    let mut writer = TestClient::connect(node.address, "writer").await;
    let mut live = subscribed(&node, "#", QOS2).await;
    for topic in ["a", "direct/a"] {
        for sent in [QOS0, QOS1, QOS2] {
            for wanted in [QOS0, QOS1, QOS2] {
                writer.put(retained(topic, sent, "old")).await;
                writer.put(retained(topic, sent, "new")).await;
                writer.put(message(topic, sent, "passing")).await;
                for payload in ["old", "new", "passing"] {
                    let publish = live.next().await;
                    assert_eq!((text(&publish).as_str(), publish.retain), (payload, false));
                }
                let mut reader = TestClient::connect(node.address, "late").await;
                kept(&node, topic, Some("new")).await;
                reader.subscribe(topic, wanted).await;
                let publish = reader.next().await;
                assert_eq!((text(&publish).as_str(), publish.retain), ("new", true));
                assert_eq!(publish.qos, sent.min(wanted), "{topic}");
                // Cleared.
                writer.put(retained(topic, sent, "")).await;
                let cleared = [live.next().await, reader.next().await];
                assert!(cleared.iter().all(|it| it.payload.is_empty() && !it.retain));
                kept(&node, topic, None).await;
                reader.subscribe(topic, wanted).await;
                reader.hears_nothing().await;
            }
        }
    }
}

#[tokio::test]
async fn wildcards_find_all_of_them_and_only_those() {
    let node = TestNode::start().await;
    let mut writer = TestClient::connect(node.address, "writer").await;
    let topics = ["a", "a/b", "a/b/c", "b", "b/b", "$x/b"];
    for topic in topics {
        writer.put(retained(topic, QOS1, topic)).await;
    }
    for (filter, expected) in [
        ("#", &["a", "a/b", "a/b/c", "b", "b/b"][..]),
        ("a/#", &["a", "a/b", "a/b/c"]),
        ("+/b", &["a/b", "b/b"]),
        ("$x/#", &["$x/b"]),
        ("c/#", &[]),
    ] {
        let mut reader = subscribed(&node, filter, QOS1).await;
        let mut came = reader.next_payloads(expected.len()).await;
        came.sort();
        let mut expected = expected.to_vec();
        expected.sort_unstable();
        assert_eq!(came, expected, "{filter}");
        reader.hears_nothing().await;
    }
}

/// [MQTT-3.3.1-9], [MQTT-3.3.1-10], [MQTT-3.3.1-11]
#[tokio::test]
async fn retain_handling_says_when() {
    let node = TestNode::start().await;
    let mut writer = TestClient::connect(node.address, "writer").await;
    writer.put(retained("a", QOS1, "kept")).await;
    let mut reader = TestClient::connect(node.address, "reader").await;
    let options = |retain_handling| SubscriptionOptions {
        qos: QOS1,
        retain_handling,
        ..SubscriptionOptions::default()
    };
    let steps = [
        (RetainHandling::DoNotSend, false),
        (RetainHandling::SendIfNew, false),
        (RetainHandling::Send, true),
        (RetainHandling::Send, true),
    ];
    for (handling, comes) in steps {
        reader.say_subscribe(&["a"], options(handling)).await;
        if comes {
            assert_eq!(text(&reader.next().await), "kept");
        }
        reader.hears_nothing().await;
    }
    reader.unsubscribe("a").await;
    reader
        .say_subscribe(&["a"], options(RetainHandling::SendIfNew))
        .await;
    assert_eq!(text(&reader.next().await), "kept");
    reader.hears_nothing().await;
}

/// Section 4.8.2, and [MQTT-3.8.3-3].
#[tokio::test]
async fn shared_subscriptions_and_no_local_get_none() {
    let node = TestNode::start().await;
    let mut client = TestClient::connect(node.address, "client").await;
    client.put(retained("a", QOS1, "own")).await;
    client.subscribe("$share/g/a", QOS1).await;
    client.hears_nothing().await;
    let options = SubscriptionOptions {
        qos: QOS1,
        no_local: true,
        ..SubscriptionOptions::default()
    };
    client.say_subscribe(&["a"], options).await;
    client.hears_nothing().await;
}

#[tokio::test]
async fn they_come_before_what_is_published_after() {
    let node = TestNode::start().await;
    let address = node.address;
    let mut writer = TestClient::connect(address, "writer").await;
    for number in 0..300 {
        writer
            .put(retained(
                &format!("a/{}", number % 100),
                QOS1,
                &number.to_string(),
            ))
            .await;
    }
    let writing = tokio::spawn(async move {
        for number in 300.. {
            writer
                .put(retained(
                    &format!("a/{}", number % 100),
                    QOS1,
                    &number.to_string(),
                ))
                .await;
        }
    });
    for round in 0..5 {
        let mut reader = subscribed(&node, "a/#", QOS1).await;
        let mut newest = vec![None; 100];
        let mut is_live = false;
        // The retained ones, and some live.
        for _ in 0..120 {
            let publish = reader.next().await;
            is_live |= !publish.retain;
            assert_eq!(
                publish.retain, !is_live,
                "retained ones first, in round {round}"
            );
            let number: usize = text(&publish).parse().unwrap();
            let newest = &mut newest[number % 100];
            assert!(
                newest.is_none_or(|it| it + 100 == number),
                "{newest:?} {number}"
            );
            *newest = Some(number);
        }
    }
    assert!(!writing.is_finished());
    writing.abort();
}

/// More than fit into memory at once, for a client that takes them slowly.
#[tokio::test]
async fn many_are_read_as_the_client_takes_them() {
    let node = TestNode::start_with(|config| config.mailbox.messages_max = 20).await;
    let mut writer = TestClient::connect(node.address, "writer").await;
    for number in 0..1000 {
        let topic = format!("a/{number}");
        writer
            .put(retained(&topic, QOS1, &number.to_string()))
            .await;
    }
    let mut reader = TestClient::begin(node.address, "reader").await;
    reader.subscribe("a/#", QOS1).await;
    for number in 0..100 {
        writer
            .put(message("a/live", QOS1, format!("{number}")))
            .await;
    }
    let mut came: Vec<u32> = Vec::new();
    for _ in 0..1000 {
        let publish = reader.next().await;
        assert!(publish.retain);
        came.push(text(&publish).parse().unwrap());
    }
    came.sort_unstable();
    assert_eq!(came, (0..1000).collect::<Vec<_>>());
    for number in 0..100 {
        let publish = reader.next().await;
        assert_eq!(
            (text(&publish), publish.retain),
            (number.to_string(), false)
        );
    }
    reader.hears_nothing().await;
}

#[tokio::test]
async fn one_that_has_expired_does_not_come() {
    let node = TestNode::start().await;
    let mut writer = TestClient::connect(node.address, "writer").await;
    let properties = MessageProperties {
        expiry_interval_s: Some(1),
        ..MessageProperties::default()
    };
    let publish = Publish {
        properties: Some(Box::new(properties)),
        ..retained("a", QOS1, "short")
    };
    writer.put(publish).await;
    sleep(Duration::from_millis(1500)).await;
    subscribed(&node, "a", QOS1).await.hears_nothing().await;
}

/// Ends what was begun, and must not come back by it.
#[tokio::test]
async fn an_unsubscribe_ends_those_that_wait() {
    let node = TestNode::start().await;
    let mut writer = TestClient::connect(node.address, "writer").await;
    for number in 0..600 {
        let topic = format!("a/{number}");
        writer
            .put(retained(&topic, QOS1, &number.to_string()))
            .await;
    }
    let mut phone = TestClient::begin(node.address, "phone").await;
    phone.subscribe("a/#", QOS1).await;
    phone.subscribe("b", QOS1).await;
    phone.unsubscribe("a/#").await;
    writer.publish("b", QOS1, "live").await;
    let mut came = 0;
    while text(&phone.next().await) != "live" {
        came += 1;
    }
    assert!(came < 600, "{came}");
    for _ in 0..2 {
        drop(phone);
        node.gone("phone").await;
        phone = TestClient::resume(node.address, "phone").await;
        writer.publish("a/0", QOS1, "unwanted").await;
        phone.hears_nothing().await;
    }
}

/// Of a session that outlives its connection: what was not acknowledged comes again.
#[tokio::test]
async fn they_come_again_if_the_session_did_not_acknowledge_them() {
    let node = TestNode::start().await;
    let mut writer = TestClient::connect(node.address, "writer").await;
    for number in 0..5 {
        writer
            .put(retained(&format!("a/{number}"), QOS2, &number.to_string()))
            .await;
    }
    for (id, qos) in [("one", QOS1), ("two", QOS2)] {
        let mut phone = TestClient::begin(node.address, id).await;
        phone.subscribe("a/#", qos).await;
        for _ in 0..2 {
            phone.next_unacknowledged().await;
        }
        for _ in 0..2 {
            drop(phone);
            node.gone(id).await;
            phone = TestClient::resume(node.address, id).await;
            let mut came = Vec::new();
            while came.len() < 5 {
                let publish = phone.next_unacknowledged().await;
                assert!(publish.retain && publish.dup, "{publish:?}");
                came.push(text(&publish));
            }
            came.sort();
            assert_eq!(came, ["0", "1", "2", "3", "4"]);
        }
        // All acknowledged: never again.
        let (mut phone, _) = TestClient::greet(node.address, id, Greeting::durable()).await;
        let mut came = 0;
        let mut unreleased = std::collections::BTreeSet::new();
        while came < 5 || !unreleased.is_empty() {
            match phone.receive().await {
                Packet::Publish(publish) => {
                    came += 1;
                    let ack = Ack::new(publish.packet_id.unwrap(), ReasonCode::Success);
                    let answer = match qos {
                        QOS1 => Packet::PubAck(ack),
                        _ => {
                            unreleased.insert(ack.packet_id);
                            Packet::PubRec(ack)
                        }
                    };
                    phone.send(&answer).await;
                }
                Packet::PubRel(ack) => {
                    unreleased.remove(&ack.packet_id);
                    phone.send(&Packet::PubComp(ack)).await;
                }
                packet => panic!("{packet:?}"),
            }
        }
        phone.hears_nothing().await;
        drop(phone);
        node.gone(id).await;
        TestClient::resume(node.address, id)
            .await
            .hears_nothing()
            .await;
    }
}

#[tokio::test]
async fn one_of_qos_0_does_not_come_again_with_those_that_were_not_acknowledged() {
    let node = TestNode::start().await;
    let mut writer = TestClient::connect(node.address, "writer").await;
    writer.put(retained("a/0", QOS0, "0")).await;
    writer.put(retained("a/1", QOS1, "1")).await;
    let mut phone = TestClient::begin(node.address, "phone").await;
    phone.subscribe("a/#", QOS1).await;
    for _ in 0..2 {
        phone.next_unacknowledged().await;
    }
    drop(phone);
    node.gone("phone").await;
    let mut phone = TestClient::resume(node.address, "phone").await;
    assert_eq!(phone.next_payloads(1).await, ["1"]);
    phone.hears_nothing().await;
}

/// An application that starts again subscribes again: it wants to know how things are, also where it has heard of each change before.
#[tokio::test]
async fn those_of_a_repeated_subscribe_come_whenever_the_connection_breaks() {
    let node = TestNode::start().await;
    let mut writer = TestClient::connect(node.address, "writer").await;
    let mut phone = TestClient::begin(node.address, "phone").await;
    phone.subscribe("a/#", QOS1).await;
    let payloads = ["0", "1", "2", "3", "4"];
    for payload in payloads {
        let topic = format!("a/{payload}");
        writer.put(retained(&topic, QOS1, payload)).await;
        assert_eq!(text(&phone.next().await), payload);
    }
    drop(phone);
    node.gone("phone").await;
    let greeting = Greeting {
        receive_maximum: NonZeroU16::new(2),
        ..Greeting::durable()
    };
    let (mut phone, _) = TestClient::greet(node.address, "phone", greeting).await;
    phone.subscribe("a/#", QOS1).await;
    for _ in 0..2 {
        phone.next_unacknowledged().await;
    }
    drop(phone);
    node.gone("phone").await;

    let mut phone = TestClient::resume(node.address, "phone").await;
    let mut came = phone.next_payloads(payloads.len()).await;
    came.sort();
    assert_eq!(came, payloads);
    phone.hears_nothing().await;
}

/// Copies of retained messages are as safe as all others.
#[tokio::test]
async fn each_comes_once_at_qos_2_whenever_the_connection_breaks() {
    let node = TestNode::start().await;
    let mut writer = TestClient::connect(node.address, "writer").await;
    for payload in ["0", "1", "2"] {
        let topic = format!("a/{payload}");
        writer.put(retained(&topic, QOS2, payload)).await;
    }
    let mut phone = TestClient::begin(node.address, "phone").await;
    phone.subscribe("a/#", QOS2).await;
    let mut came = vec![text(&phone.next().await)];
    // The second is received, and not released; the third is sent.
    let second = phone.next_unacknowledged().await;
    came.push(text(&second));
    let ack = Ack::new(second.packet_id.unwrap(), ReasonCode::Success);
    phone.send(&Packet::PubRec(ack.clone())).await;
    assert_eq!(phone.receive_answer().await, Packet::PubRel(ack.clone()));
    let third = phone.next_unacknowledged().await;
    drop(phone);
    node.gone("phone").await;
    // Replaced meanwhile: the client gets what it was sent, and then the newer one.
    let topic = third.topic.clone().unwrap();
    writer.put(retained(topic.as_str(), QOS2, "newer")).await;

    let mut phone = TestClient::resume(node.address, "phone").await;
    let mut released = false;
    while came.len() < 4 {
        match phone.receive().await {
            Packet::PubRel(again) if again.packet_id == ack.packet_id => {
                released = true;
                phone.send(&Packet::PubComp(again)).await;
            }
            Packet::PubRel(ack) => {
                phone.send(&Packet::PubComp(ack)).await;
            }
            Packet::Publish(publish) => {
                if came.len() == 2 {
                    assert!(publish.dup && publish.retain, "{publish:?}");
                    assert_eq!(publish.packet_id, third.packet_id);
                }
                came.push(text(&publish));
                let ack = Ack::new(publish.packet_id.unwrap(), ReasonCode::Success);
                phone.send(&Packet::PubRec(ack)).await;
            }
            packet => panic!("{packet:?}"),
        }
    }
    assert!(released);
    assert_eq!(came[3], "newer");
    came.sort();
    assert_eq!(came, ["0", "1", "2", "newer"]);
}
