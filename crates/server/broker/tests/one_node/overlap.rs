//! Overlapping subscriptions with Subscription Identifiers get one copy each.

use std::num::NonZeroU16;

use magpie_codec::{Ack, Packet, Publish, QoS, ReasonCode, SubscriptionOptions};

use crate::client::{Greeting, TestClient};
use crate::node::TestNode;

const QOS0: QoS = QoS::AtMostOnce;
const QOS1: QoS = QoS::AtLeastOnce;
const QOS2: QoS = QoS::ExactlyOnce;

async fn subscribe(client: &mut TestClient, subscriptions: &[(&str, QoS, Option<u32>)]) {
    for &(filter, qos, id) in subscriptions {
        let options = SubscriptionOptions {
            qos,
            ..SubscriptionOptions::default()
        };
        client.say_subscribe_as(&[filter], options, id).await;
    }
}

fn seen(publish: &Publish) -> (Vec<u32>, QoS) {
    (publish.subscription_ids.to_vec(), publish.qos)
}

/// Returns once the node has processed the client's acknowledgements and closed its connection.
async fn disconnect(node: &TestNode, client: TestClient, id: &str) {
    client.disconnect(ReasonCode::Success, None).await;
    node.gone(id).await;
}

/// [MQTT-3.3.4-5]
#[tokio::test]
async fn each_copy_has_the_qos_of_its_subscription_and_fits_the_window() {
    let node = TestNode::start().await;
    node.raised().await;
    let mut writer = TestClient::connect(node.address, "writer").await;
    for greeting in [Greeting::default(), Greeting::durable()] {
        let one_at_a_time = Greeting {
            receive_maximum: NonZeroU16::new(1),
            ..greeting
        };
        let (mut client, _) = TestClient::greet(node.address, "flow", one_at_a_time).await;
        let subscriptions = [
            ("in/#", QOS0, Some(1)),
            ("in/+", QOS1, Some(2)),
            ("in/button", QOS2, Some(3)),
            ("+/button", QOS1, Some(3)),
            ("#", QOS1, None),
        ];
        subscribe(&mut client, &subscriptions).await;
        writer.publish("in/button", QOS2, "pressed").await;
        assert_eq!(seen(&client.next().await), (vec![1], QOS0));
        let first = client.next_unacknowledged().await;
        assert_eq!(seen(&first), (vec![], QOS1));
        client.send(&Packet::PingReq).await;
        assert_eq!(
            client.receive().await,
            Packet::PingResp,
            "the window is full"
        );
        let ack = Ack::new(first.packet_id.unwrap(), ReasonCode::Success);
        client.send(&Packet::PubAck(ack)).await;
        for expected in [(vec![2], QOS1), (vec![3], QOS2)] {
            let copy = client.next().await;
            assert_eq!((seen(&copy), copy.dup), (expected, false));
        }
        client.hears_nothing().await;
        disconnect(&node, client, "flow").await;
    }
}

#[tokio::test]
async fn only_the_unacknowledged_copy_is_redelivered_and_it_is_unchanged() {
    let node = TestNode::start().await;
    node.raised().await;
    let mut writer = TestClient::connect(node.address, "writer").await;
    for (id, qos) in [("one", QOS1), ("two", QOS2)] {
        let wide = format!("{id}/#");
        let mut client = TestClient::begin(node.address, id).await;
        subscribe(&mut client, &[(id, qos, Some(1)), (&wide, qos, Some(2))]).await;
        writer.publish(id, qos, "x").await;
        let first = client.next_unacknowledged().await;
        assert_eq!(seen(&client.next().await), (vec![2], qos));
        subscribe(&mut client, &[(id, QOS0, Some(9))]).await;
        disconnect(&node, client, id).await;

        let mut client = TestClient::resume(node.address, id).await;
        let again = client.next().await;
        assert_eq!(seen(&again), (vec![1], qos));
        assert_eq!((again.packet_id, again.dup), (first.packet_id, true));
        client.hears_nothing().await;
        disconnect(&node, client, id).await;
        let mut client = TestClient::resume(node.address, id).await;
        client.hears_nothing().await;
    }
}

#[tokio::test]
async fn a_redelivery_does_not_take_the_identifier_of_a_later_subscribe() {
    let node = TestNode::start().await;
    node.raised().await;
    let mut writer = TestClient::connect(node.address, "writer").await;
    for (id, filter, qos, identifier) in [
        ("plain", "plain", QOS1, Some(1)),
        ("none", "none", QOS1, None),
        ("shared", "$share/g/shared", QOS2, Some(1)),
    ] {
        let mut client = TestClient::begin(node.address, id).await;
        subscribe(&mut client, &[(filter, qos, identifier)]).await;
        writer.publish(id, qos, "x").await;
        let first = client.next_unacknowledged().await;
        subscribe(&mut client, &[(filter, qos, Some(2))]).await;
        disconnect(&node, client, id).await;
        let mut client = TestClient::resume(node.address, id).await;
        assert_eq!(seen(&client.next().await), seen(&first), "{id}");
    }
}

/// [MQTT-3.3.4-4]
#[tokio::test]
async fn a_setting_restores_one_copy_with_all_identifiers() {
    let node = TestNode::start_with(|config| config.session.copy_per_subscription_id = false).await;
    let mut client = TestClient::connect(node.address, "flow").await;
    subscribe(
        &mut client,
        &[("in/#", QOS0, Some(1)), ("in/a", QOS1, Some(2))],
    )
    .await;
    client.publish("in/a", QOS1, "x").await;
    let (mut ids, qos) = seen(&client.next().await);
    ids.sort_unstable();
    assert_eq!((ids, qos), (vec![1, 2], QOS1));
    client.hears_nothing().await;
}
