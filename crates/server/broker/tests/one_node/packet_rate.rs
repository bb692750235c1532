//! With `publish_bytes_count = "packet"`, everything that a client can store counts for its rate.

use magpie_broker::BytesCount;
use magpie_codec::{MessageProperties, Packet, QoS, ReasonCode, Text, Will};

use crate::access::user;
use crate::client::{Greeting, TestClient, message};
use crate::node::TestNode;

/// The budget of several minutes.
fn padding() -> String {
    "x".repeat(50_000)
}

fn padded_properties() -> Box<MessageProperties> {
    Box::new(MessageProperties {
        user_properties: vec![(Text::from_static("a"), padding().try_into().unwrap())],
        ..MessageProperties::default()
    })
}

async fn start(count: BytesCount) -> TestNode {
    TestNode::start_with(|config| {
        config.session.publish_bytes_rate.0 = 200;
        config.session.publish_bytes_count = count;
    })
    .await
}

/// A CONNACK from a client ends its connection. A PINGREQ overtakes it only while it is throttled.
async fn is_throttled(mut client: TestClient) -> bool {
    client.send_bytes(&[0x20, 2, 0, 0, 0xc0, 0]).await;
    client.try_receive().await == Some(Packet::PingResp)
}

#[tokio::test]
async fn properties_and_filters_count_only_as_part_of_whole_packets() {
    for count in [BytesCount::Payload, BytesCount::Packet] {
        let node = start(count).await;
        let mut publisher = TestClient::connect(node.address, "publisher").await;
        let mut publish = message("a", QoS::AtLeastOnce, "");
        publish.properties = Some(padded_properties());
        publisher.put(publish).await;
        let mut subscriber = TestClient::connect(node.address, "subscriber").await;
        subscriber.subscribe(&padding(), QoS::AtLeastOnce).await;
        let mut leaver = TestClient::connect(node.address, "leaver").await;
        leaver.unsubscribe(&padding()).await;
        for client in [publisher, subscriber, leaver] {
            assert_eq!(is_throttled(client).await, count == BytesCount::Packet);
        }
    }
}

#[tokio::test]
async fn a_will_spends_the_budget_for_connects_of_its_user_alone() {
    for (count, expected) in [
        (BytesCount::Payload, ReasonCode::Success),
        (BytesCount::Packet, ReasonCode::ConnectionRateExceeded),
    ] {
        let node = start(count).await;
        for name in ["ann", "ben"] {
            node.set_user(name, user(name)).await;
        }
        let connect = async |name, id| {
            let mut greeting = Greeting::user(name, name);
            greeting.will = Some(Box::new(Will {
                topic: "a".try_into().unwrap(),
                payload: "".into(),
                qos: QoS::AtLeastOnce,
                retain: false,
                delay_interval_s: 0,
                properties: Some(padded_properties()),
            }));
            TestClient::try_greet(node.address, id, greeting)
                .await
                .1
                .reason
        };
        assert_eq!(connect("ann", "first").await, ReasonCode::Success);
        assert_eq!(connect("ann", "second").await, expected);
        assert_eq!(connect("ben", "third").await, ReasonCode::Success);
    }
}
