//! Who may ask for receipts, and the notices on `$caught-up`. The simulation checks both under faults.

use std::num::NonZeroU16;

use magpie_access::User;
use magpie_codec::{
    MessageProperties, Packet, PacketId, Publish, QoS, ReasonCode, SubscriptionOptions, Text,
    TopicName, Will,
};
use serde_json::{Value, json};

use crate::access::user;
use crate::client::{Greeting, TestClient, message, text};
use crate::node::TestNode;

const QOS1: QoS = QoS::AtLeastOnce;

fn command(topic: &str) -> Publish {
    let request = (Text::from_static("magpie-receipt"), Text::from_static("1"));
    Publish {
        packet_id: PacketId::new(1),
        properties: Some(Box::new(MessageProperties {
            user_properties: vec![request],
            ..MessageProperties::default()
        })),
        ..message(topic, QOS1, "open")
    }
}

fn retained(topic: &str, qos: QoS) -> Publish {
    Publish {
        retain: true,
        ..message(topic, qos, "value")
    }
}

async fn verdict(client: &mut TestClient, publish: Publish) -> ReasonCode {
    client.send(&Packet::Publish(publish)).await;
    match client.receive_answer().await {
        Packet::PubAck(ack) => ack.reason,
        other => panic!("not a PUBACK: {other:?}"),
    }
}

#[tokio::test]
async fn only_a_superuser_gets_receipts_and_only_for_queued_messages() {
    let node = TestNode::start().await;
    let root = User {
        is_superuser: true,
        ..user("secret")
    };
    node.set_user("root", root).await;
    node.set_user("ann", user("secret")).await;
    let greet = |id, name| TestClient::greet(node.address, id, Greeting::user(name, "secret"));
    let (mut backend, _) = greet("backend", "root").await;
    let (mut device, _) = greet("hall/7", "ann").await;
    backend.subscribe("$events/receipts/+", QOS1).await;
    device.subscribe("#", QOS1).await;

    let refused = verdict(&mut device, command("door")).await;
    assert_eq!(refused, ReasonCode::NotAuthorized);
    let mut kept = command("door");
    kept.retain = true;
    for unsuitable in [kept, command("direct/door")] {
        let reason = verdict(&mut backend, unsuitable).await;
        assert_eq!(reason, ReasonCode::ImplementationSpecificError);
    }
    device.hears_nothing().await;
    let will = Will {
        topic: TopicName::from_static("door"),
        payload: "gone".into(),
        qos: QOS1,
        retain: false,
        delay_interval_s: 0,
        properties: command("door").properties,
    };
    let greeting = Greeting {
        will: Some(Box::new(will)),
        ..Greeting::user("ann", "secret")
    };
    let (_, connack) = TestClient::try_greet(node.address, "heir", greeting).await;
    assert_eq!(connack.reason, ReasonCode::ImplementationSpecificError);

    assert!(!verdict(&mut backend, command("door")).await.is_error());
    backend.hears_nothing().await;
    let properties = device.next().await.properties;
    assert!(properties.is_none_or(|it| it.user_properties.is_empty()));
    let event = backend.next().await;
    let (name, id) = event.properties.unwrap().user_properties.remove(0);
    assert_eq!(event.topic.unwrap().as_str(), "$events/receipts/hall%2F7");
    let receipt: Value = serde_json::from_slice(&event.payload).unwrap();
    assert_eq!(
        json!([&*name, &*id]),
        json!(["magpie-receipt-for", receipt["id"]])
    );
    let facts = json!([receipt["topic"], receipt["client"], receipt["user"]]);
    assert_eq!(facts, json!(["door", "hall/7", "ann"]));
}

#[tokio::test]
async fn the_notice_follows_all_retained_messages_also_through_a_narrow_window() {
    const COUNT: usize = 300;
    let node = TestNode::start().await;
    let mut writer = TestClient::connect(node.address, "writer").await;
    for number in 0..COUNT {
        writer.put(retained(&format!("state/{number}"), QOS1)).await;
    }
    let greeting = Greeting {
        receive_maximum: NonZeroU16::new(1),
        change: |connect| {
            let want = (
                Text::from_static("magpie-want"),
                Text::from_static("caught-up"),
            );
            connect
                .properties
                .as_mut()
                .unwrap()
                .user_properties
                .push(want);
        },
        ..Greeting::default()
    };
    let (mut reader, _) = TestClient::greet(node.address, "reader", greeting).await;
    for (filter, count) in [("state/+", COUNT), ("nothing/+", 0), ("state/7", 1)] {
        reader.subscribe(filter, QOS1).await;
        assert_eq!(reader.next_payloads(count).await, vec!["value"; count]);
        let notice: Value = serde_json::from_str(&text(&reader.next().await)).unwrap();
        assert_eq!(notice, json!({"kind": "retained", "filters": [filter]}));
    }
    reader.hears_nothing().await;
}

#[tokio::test]
async fn only_a_client_that_asks_gets_a_notice() {
    let node = TestNode::start().await;
    let mut reader = TestClient::connect(node.address, "reader").await;
    reader.subscribe("#", QOS1).await;
    reader.hears_nothing().await;
    let mut forged = retained("$caught-up", QOS1);
    forged.packet_id = PacketId::new(1);
    assert_eq!(
        verdict(&mut reader, forged).await,
        ReasonCode::NotAuthorized
    );
    let options = SubscriptionOptions::default();
    reader.say_subscribe(&["$caught-up"], options).await;
    assert_eq!(reader.next().await.topic.unwrap().as_str(), "$caught-up");
}

#[tokio::test]
async fn a_notice_that_is_too_large_for_its_client_omits_the_filters() {
    let node = TestNode::start().await;
    let greeting = Greeting {
        change: |connect| {
            let properties = connect.properties.as_mut().unwrap();
            properties.maximum_packet_size = std::num::NonZeroU32::new(200);
        },
        ..Greeting::default()
    };
    let (mut reader, _) = TestClient::greet(node.address, "reader", greeting).await;
    let filters = ["$caught-up", &"long".repeat(60)];
    reader
        .say_subscribe(&filters, SubscriptionOptions::default())
        .await;
    assert_eq!(text(&reader.next().await), r#"{"kind":"retained"}"#);
}
