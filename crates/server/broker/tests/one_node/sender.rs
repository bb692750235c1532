//! The verified sender: `magpie-want: sender` in CONNECT, and `magpie-sender` in deliveries.

use std::num::NonZeroU32;

use bytes::Bytes;
use magpie_codec::{
    Connect, MessageProperties, Publish, QoS, ReasonCode, SENDER_PROPERTY, Text, TopicName, Will,
};

use crate::ALL_QOS;
use crate::access::user;
use crate::client::{Greeting, TestClient, message};
use crate::node::TestNode;

fn pair(name: &'static str, value: &'static str) -> (Text, Text) {
    (Text::from_static(name), Text::from_static(value))
}

fn want_sender(connect: &mut Connect) {
    connect.properties.as_mut().unwrap().user_properties = vec![pair("magpie-want", "sender")];
}

/// Properties that claim another sender.
fn forged() -> Option<Box<MessageProperties>> {
    Some(Box::new(MessageProperties {
        user_properties: vec![pair(SENDER_PROPERTY, "ceo"), pair("mood", "fine")],
        ..MessageProperties::default()
    }))
}

fn forgery(topic: &str, qos: QoS) -> Publish {
    Publish {
        properties: forged(),
        ..message(topic, qos, "x")
    }
}

async fn received(reader: &mut TestClient) -> Vec<(Text, Text)> {
    let properties = reader.next().await.properties;
    properties.map_or_else(Vec::new, |it| it.user_properties)
}

fn from_ann() -> [(Text, Text); 2] {
    [pair(SENDER_PROPERTY, "ann"), pair("mood", "fine")]
}

/// A node with the user ann, who is connected.
async fn with_ann() -> (TestNode, TestClient) {
    let node = TestNode::start_with(|config| config.listener.allow_anonymous = Some(true)).await;
    node.set_user("ann", user("ann")).await;
    node.allow("#").await;
    let (ann, _) = TestClient::greet(node.address, "phone", Greeting::user("ann", "ann")).await;
    (node, ann)
}

async fn reader(node: &TestNode, change: fn(&mut Connect)) -> TestClient {
    let greeting = Greeting {
        change,
        ..Greeting::durable()
    };
    let (reader, connack) = TestClient::greet(node.address, "reader", greeting).await;
    let granted = connack.properties.unwrap().user_properties;
    assert_eq!(granted, [pair("magpie-want", "sender")]);
    reader
}

#[tokio::test]
async fn only_a_client_that_asks_gets_the_sender_in_place_of_the_publishers_claim() {
    let (node, mut ann) = with_ann().await;
    let mut asking = reader(&node, want_sender).await;
    let mut other = TestClient::connect(node.address, "other").await;
    let mut anonymous = TestClient::connect(node.address, "anonymous").await;
    asking.subscribe("#", QoS::ExactlyOnce).await;
    other.subscribe("#", QoS::ExactlyOnce).await;
    for topic in ["chat", "direct/typing"] {
        for qos in ALL_QOS {
            ann.put(forgery(topic, qos)).await;
            assert_eq!(received(&mut asking).await, from_ann(), "{topic} {qos:?}");
            assert_eq!(other.next().await.properties, forged());
            anonymous.put(forgery(topic, qos)).await;
            assert_eq!(received(&mut asking).await, [pair("mood", "fine")]);
            assert_eq!(other.next().await.properties, forged());
        }
    }
}

#[tokio::test]
async fn queued_shared_and_retained_messages_keep_their_sender() {
    let (node, mut ann) = with_ann().await;
    let mut asking = reader(&node, want_sender).await;
    asking.subscribe("queued", QoS::AtLeastOnce).await;
    asking.subscribe("$share/g/job", QoS::AtLeastOnce).await;
    asking.disconnect(ReasonCode::Success, None).await;
    node.gone("reader").await;
    for topic in ["queued", "job"] {
        ann.publish(topic, QoS::AtLeastOnce, "x").await;
    }
    let mut asking = reader(&node, want_sender).await;
    for _ in 0..2 {
        assert_eq!(received(&mut asking).await, [pair(SENDER_PROPERTY, "ann")]);
    }
    for qos in ALL_QOS {
        let topic = format!("status/{}", qos as u8);
        let retained = Publish {
            retain: true,
            ..forgery(&topic, qos)
        };
        ann.put(retained).await;
        ann.publish("barrier", QoS::AtLeastOnce, "x").await;
        asking.subscribe(&topic, QoS::AtLeastOnce).await;
        assert_eq!(received(&mut asking).await, from_ann(), "{qos:?}");
        let (topic, owner) = (
            TopicName::try_from(topic).unwrap(),
            Text::from_static("ann"),
        );
        assert!(node.cluster.retained.erase(&topic, &owner).await.unwrap());
    }
}

#[tokio::test]
async fn a_will_has_the_sender_of_its_connection() {
    let (node, _ann) = with_ann().await;
    let mut asking = reader(&node, want_sender).await;
    asking.subscribe("will", QoS::AtLeastOnce).await;
    for qos in ALL_QOS {
        let will = Will {
            topic: TopicName::from_static("will"),
            payload: Bytes::from_static(b"gone"),
            qos,
            retain: false,
            delay_interval_s: 0,
            properties: forged(),
        };
        let greeting = Greeting {
            will: Some(Box::new(will)),
            ..Greeting::user("ann", "ann")
        };
        drop(TestClient::greet(node.address, "tablet", greeting).await);
        assert_eq!(received(&mut asking).await, from_ann(), "{qos:?}");
    }
}

#[tokio::test]
async fn a_message_that_only_fits_without_its_sender_names_none() {
    let (node, mut ann) = with_ann().await;
    let mut asking = reader(&node, |connect| {
        want_sender(connect);
        connect.properties.as_mut().unwrap().maximum_packet_size = NonZeroU32::new(200);
    })
    .await;
    asking.subscribe("a", QoS::AtLeastOnce).await;
    let large = Publish {
        payload: Bytes::from(vec![0; 170]),
        ..forgery("a", QoS::AtLeastOnce)
    };
    ann.put(large).await;
    assert_eq!(received(&mut asking).await, [pair("mood", "fine")]);
}
