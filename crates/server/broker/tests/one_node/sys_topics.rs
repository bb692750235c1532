//! `$SYS/`.

use std::collections::HashMap;

use magpie_codec::{Packet, Publish, QoS, ReasonCode, TopicName, Will};

use crate::access::user;
use crate::client::{Greeting, TestClient, message, text};
use crate::node::TestNode;

/// [MQTT-4.7.2-1], [MQTT-4.7.2-1 v3.1.1]: only to who asks for it by name.
#[tokio::test]
async fn who_subscribes_is_told_soon_and_who_subscribes_to_everything_is_not() {
    let node = TestNode::start().await;
    let mut everything = TestClient::connect(node.address, "everything").await;
    everything.subscribe("#", QoS::AtMostOnce).await;
    let mut watcher = TestClient::connect(node.address, "watcher").await;
    watcher.subscribe("$SYS/#", QoS::AtLeastOnce).await;
    let mut told = HashMap::new();
    while !told.contains_key("$SYS/broker/nodes/count") {
        let publish = watcher.next().await;
        assert!(!publish.retain);
        assert_eq!(publish.qos, QoS::AtMostOnce);
        let topic = publish.topic.clone().unwrap();
        told.insert(topic.as_str().to_owned(), text(&publish));
    }
    assert!(told["$SYS/broker/version"].starts_with("magpie "));
    assert!(told["$SYS/broker/uptime"].ends_with(" seconds"));
    assert_eq!(told["$SYS/broker/nodes/count"], "1");
    everything.hears_nothing().await;
}

#[tokio::test]
async fn no_client_speaks_for_the_nodes() {
    let node = TestNode::start().await;
    let mut liar = TestClient::connect(node.address, "liar").await;
    refuses(&mut liar, "$SYS/broker/uptime").await;
}

/// A message to this topic is refused.
async fn refuses(client: &mut TestClient, topic: &str) {
    client.send_publish(topic, QoS::AtLeastOnce, "1").await;
    let Packet::PubAck(ack) = client.receive().await else {
        panic!("no PUBACK")
    };
    assert_eq!(ack.reason, ReasonCode::NotAuthorized, "{topic}");
}

fn state_of(topic: &'static str) -> Option<Box<Will>> {
    Some(Box::new(Will {
        topic: TopicName::from_static(topic),
        payload: "0".into(),
        qos: QoS::AtLeastOnce,
        retain: true,
        delay_interval_s: 0,
        properties: None,
    }))
}

/// As the bridges of Mosquitto do by default.
#[tokio::test]
async fn a_bridge_tells_of_its_own_state_and_of_nothing_else() {
    let node = TestNode::start().await;
    let own = "$SYS/broker/connection/edge/state";
    let mut watcher = TestClient::connect(node.address, "watcher").await;
    watcher
        .subscribe("$SYS/broker/connection/#", QoS::AtLeastOnce)
        .await;
    let greeting = |topic| Greeting {
        will: state_of(topic),
        ..Greeting::default()
    };
    let (mut bridge, _) = TestClient::greet(node.address, "edge", greeting(own)).await;
    let connected = Publish {
        retain: true,
        ..message(own, QoS::AtLeastOnce, "1")
    };
    bridge.put(connected).await;
    assert_eq!(text(&watcher.next().await), "1");
    let mut late = TestClient::connect(node.address, "late").await;
    late.subscribe("$SYS/broker/connection/+/state", QoS::AtLeastOnce)
        .await;
    let told = late.next().await;
    assert_eq!((text(&told).as_str(), told.retain), ("1", true));

    // Nobody else is told of by it, whatever its will says.
    let (mut liar, _) = TestClient::greet(node.address, "liar", greeting(own)).await;
    refuses(&mut liar, own).await;
    drop(liar);

    // Neither does it speak for others, nor others for it.
    refuses(&mut bridge, "$SYS/broker/connection/other/state").await;
    refuses(&mut bridge, "$SYS/broker/uptime").await;
    refuses(&mut late, own).await;
    for topic in ["$SYS/broker/uptime", "$SYS/broker/connection/a/b/state"] {
        let refused = TestClient::try_greet(node.address, "liar", greeting(topic)).await;
        assert_eq!(refused.1.reason, ReasonCode::NotAuthorized, "{topic}");
    }

    drop(bridge);
    let gone = watcher.next().await;
    assert_eq!(
        (gone.topic.unwrap().as_str(), &gone.payload[..]),
        (own, &b"0"[..])
    );
}

/// It does its work, whether or not somebody is to hear of it.
#[tokio::test]
async fn a_bridge_without_a_right_to_tell_of_its_state_is_let_in() {
    let node = TestNode::start().await;
    let own = "$SYS/broker/connection/edge/state";
    node.set_user("ann", user("ann")).await;
    node.allow("#").await;
    node.allow_subscribing("$SYS/#").await;
    let ann = Greeting::user("ann", "ann");
    let (mut watcher, _) = TestClient::greet(node.address, "watcher", ann.clone()).await;
    watcher
        .subscribe("$SYS/broker/connection/#", QoS::AtLeastOnce)
        .await;
    let greeting = Greeting {
        will: state_of(own),
        ..ann
    };
    let (mut bridge, _) = TestClient::greet(node.address, "edge", greeting).await;
    refuses(&mut bridge, own).await;
    bridge.publish("a", QoS::AtLeastOnce, "x").await;
    drop(bridge);
    watcher.hears_nothing().await;
}
