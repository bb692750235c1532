//! What a client sends takes effect in the order in which it came, whether it waits for answers or not.

use std::sync::atomic::{AtomicU16, Ordering};
use std::time::Duration;

use bytes::BytesMut;
use magpie_codec::{
    Disconnect, Packet, PacketId, ProtocolVersion, Publish, QoS, ReasonCode, Subscribe,
    SubscriptionOptions, TopicFilter, Unsubscribe, encode,
};

use crate::ALL_QOS;
use crate::client::{Greeting, TestClient, message, text};
use crate::node::TestNode;

/// Packets that leave in one write.
#[derive(Default)]
pub(crate) struct Segment {
    bytes: BytesMut,
}

/// Apart from those that a client gives itself, and never used twice: nobody here releases a packet id.
static NEXT_ID: AtomicU16 = AtomicU16::new(20_000);

impl Segment {
    fn push(&mut self, packet: &Packet) {
        encode(ProtocolVersion::V5, packet, None, &mut self.bytes).unwrap();
    }

    pub(crate) fn subscribe(mut self, filter: &str, qos: QoS) -> Self {
        let options = SubscriptionOptions {
            qos,
            ..SubscriptionOptions::default()
        };
        let subscribe = Subscribe {
            packet_id: packet_id(),
            subscription_id: None,
            user_properties: Vec::new(),
            filters: vec![(TopicFilter::try_from(filter.to_owned()).unwrap(), options)],
        };
        self.push(&Packet::Subscribe(subscribe));
        self
    }

    pub(crate) fn unsubscribe(mut self, filter: &str) -> Self {
        let unsubscribe = Unsubscribe {
            packet_id: packet_id(),
            user_properties: Vec::new(),
            filters: vec![TopicFilter::try_from(filter.to_owned()).unwrap()],
        };
        self.push(&Packet::Unsubscribe(unsubscribe));
        self
    }

    pub(crate) fn publish(self, topic: &str, qos: QoS, payload: &str) -> Self {
        self.put(message(topic, qos, payload.to_owned()))
    }

    pub(crate) fn put(mut self, publish: Publish) -> Self {
        let packet_id = (publish.qos != QoS::AtMostOnce).then(packet_id);
        self.push(&Packet::Publish(Publish {
            packet_id,
            ..publish
        }));
        self
    }

    pub(crate) fn packet(mut self, packet: &Packet) -> Self {
        self.push(packet);
        self
    }

    pub(crate) async fn send(self, client: &mut TestClient) {
        client.send_bytes(&self.bytes).await;
    }
}

fn packet_id() -> PacketId {
    PacketId::new(NEXT_ID.fetch_add(1, Ordering::Relaxed)).unwrap()
}

/// What the client gets, up to this message.
async fn payloads_until(client: &mut TestClient, last: &str) -> Vec<String> {
    let mut payloads = Vec::new();
    while payloads.last().map(String::as_str) != Some(last) {
        match client.receive().await {
            Packet::Publish(publish) => payloads.push(text(&publish)),
            Packet::PubAck(_) | Packet::PubRec(_) | Packet::SubAck(_) | Packet::UnsubAck(_) => {}
            other => panic!("not expected: {other:?}"),
        }
    }
    payloads
}

#[tokio::test]
async fn a_client_gets_what_it_publishes_right_behind_its_subscribe() {
    let node = TestNode::start().await;
    for (name, greeting) in [
        ("brief", Greeting::default()),
        ("lasting", Greeting::durable()),
    ] {
        let (mut client, _) = TestClient::greet(node.address, name, greeting).await;
        for round in 0..10 {
            for sent in ALL_QOS {
                let topic = format!("{name}/{round}/{sent:?}");
                let segment = Segment::default().subscribe(&topic, QoS::AtLeastOnce);
                let segment = segment.publish(&topic, sent, &topic);
                segment.send(&mut client).await;
                assert_eq!(payloads_until(&mut client, &topic).await, [topic]);
            }
        }
    }
}

#[tokio::test]
async fn each_message_is_on_its_side_of_subscribe_and_unsubscribe() {
    let node = TestNode::start().await;
    for (name, greeting) in [
        ("brief", Greeting::default()),
        ("lasting", Greeting::durable()),
    ] {
        let (mut client, _) = TestClient::greet(node.address, name, greeting).await;
        for round in 0..10 {
            for qos in ALL_QOS {
                let topic = format!("{name}/{round}/{qos:?}");
                let payload = |payload: &str| format!("{payload} of {topic}");
                let segment = Segment::default()
                    .publish(&topic, qos, "before")
                    .subscribe(&topic, qos)
                    .publish(&topic, qos, &payload("first"))
                    .publish(&topic, qos, &payload("second"))
                    .unsubscribe(&topic)
                    .publish(&topic, qos, "between")
                    .subscribe(&format!("{name}/{round}/+"), qos)
                    .publish(&topic, qos, &payload("third"))
                    .unsubscribe(&format!("{name}/{round}/+"))
                    .publish(&topic, qos, "after");
                segment.send(&mut client).await;
                let payloads = payloads_until(&mut client, &payload("third")).await;
                assert_eq!(payloads, ["first", "second", "third"].map(payload));
            }
        }
        let quiet = Duration::from_millis(300);
        while let Ok(packet) = tokio::time::timeout(quiet, client.receive()).await {
            assert!(!matches!(packet, Packet::Publish(_)), "{packet:?}");
        }
    }
}

/// [MQTT-3.3.1-9]
#[tokio::test]
async fn a_retained_message_is_there_for_the_subscribe_behind_it() {
    let node = TestNode::start().await;
    let mut client = TestClient::connect(node.address, "client").await;
    for round in 0..30 {
        let topic = format!("state/{round}");
        let retained = |payload: &str| Publish {
            retain: true,
            ..message(&topic, QoS::AtLeastOnce, payload.to_owned())
        };
        let segment = Segment::default()
            .put(retained("old"))
            .put(retained("new"))
            .subscribe(&topic, QoS::AtMostOnce)
            .put(retained("newest"));
        segment.send(&mut client).await;
        let mut received = Vec::new();
        while received.len() < 2 {
            if let Packet::Publish(publish) = client.receive().await {
                received.push((text(&publish), publish.retain));
            }
        }
        let expected = [("new".to_owned(), true), ("newest".to_owned(), false)];
        assert_eq!(received, expected);
    }
}

#[tokio::test]
async fn more_than_is_held_behind_a_subscribe_is_taken_too() {
    let node = TestNode::start().await;
    let mut client = TestClient::connect(node.address, "client").await;
    let mut segment = Segment::default();
    let payload = |number: usize| format!("{number:04}").repeat(800);
    for number in 0..200 {
        if number % 50 == 0 {
            let filter = if number == 0 { "large" } else { "other" };
            segment = segment.subscribe(filter, QoS::AtMostOnce);
        }
        segment = segment.publish("large", QoS::AtLeastOnce, &payload(number));
    }
    segment.send(&mut client).await;
    let payloads = payloads_until(&mut client, &payload(199)).await;
    assert!(payloads.into_iter().eq((0..200).map(payload)));
}

/// [MQTT-3.8.4-1], [MQTT-3.10.4-4]
#[tokio::test]
async fn what_was_received_before_the_end_is_done() {
    let node = TestNode::start().await;
    let goodbye = Packet::Disconnect(Disconnect::default());
    for round in 0..20 {
        let name = format!("client{round}");
        let (mut client, _) = TestClient::greet(node.address, &name, Greeting::durable()).await;
        client.subscribe("old", QoS::AtLeastOnce).await;
        let mut segment = Segment::default()
            .subscribe("new", QoS::AtLeastOnce)
            .unsubscribe("old")
            .publish("new", QoS::AtLeastOnce, &name);
        if round % 2 == 0 {
            segment = segment.packet(&goodbye);
        }
        segment.send(&mut client).await;
        drop(client);
        // At once: it finds what its client has done before.
        let mut client = TestClient::resume(node.address, &name).await;
        assert_eq!(text(&client.next().await), name);
        assert_eq!(
            client.unsubscribe("old").await,
            ReasonCode::NoSubscriptionExisted
        );
        assert_eq!(client.unsubscribe("new").await, ReasonCode::Success);
    }
}

#[tokio::test]
async fn a_session_that_goes_on_is_subscribed_when_its_client_is_told() {
    let node = TestNode::start().await;
    let mut writer = TestClient::connect(node.address, "writer").await;
    let filters: Vec<String> = (0..50).map(|number| format!("{number}/+")).collect();
    let mut client = TestClient::begin(node.address, "client").await;
    for filter in &filters {
        client.subscribe(filter, QoS::AtMostOnce).await;
    }
    for filter in &filters[..20] {
        client.disconnect(ReasonCode::Success, None).await;
        client = TestClient::resume(node.address, "client").await;
        writer.publish("49/x", QoS::AtMostOnce, "theirs").await;
        assert_eq!(text(&client.next().await), "theirs");
        client.publish("48/x", QoS::AtMostOnce, "own").await;
        assert_eq!(text(&client.next().await), "own");
        // [MQTT-3.10.4-5]
        let reason = client.unsubscribe(filter).await;
        assert_eq!(reason, ReasonCode::Success);
    }
}

#[tokio::test]
async fn consecutive_subscribes_share_a_round_and_keep_their_order() {
    let node = TestNode::start().await;
    let mut client = TestClient::begin(node.address, "client").await;
    let topics: Vec<_> = (0..100).map(|number| format!("state/{number}")).collect();
    let retained: Vec<_> = topics.iter().step_by(11).cloned().collect();
    for topic in retained.iter().rev() {
        let mut publish = message(topic, QoS::AtLeastOnce, topic.clone());
        publish.retain = true;
        client.put(publish).await;
    }
    let mut segment = Segment::default();
    for (number, topic) in topics.iter().enumerate() {
        segment = segment.subscribe(topic, ALL_QOS[number % 3]);
    }
    segment.send(&mut client).await;
    let mut ids = Vec::new();
    for number in 0..topics.len() {
        let Packet::SubAck(ack) = client.receive().await else {
            panic!("a message has overtaken SUBACK {number}");
        };
        assert_eq!(ack.reasons, [ReasonCode::granted(ALL_QOS[number % 3])]);
        ids.push(ack.packet_id);
    }
    assert!(ids.is_sorted());
    assert_eq!(client.next_payloads(retained.len()).await, retained);
    assert_eq!(node.node.totals().table_writes, 1);
}

#[tokio::test]
async fn the_last_of_many_pipelined_changes_to_a_filter_wins() {
    let node = TestNode::start().await;
    let mut client = TestClient::begin(node.address, "client").await;
    let mut segment = Segment::default();
    for number in 0..320 {
        segment = segment.subscribe(&format!("a/{number}"), QoS::AtMostOnce);
        if number >= 300 {
            segment = segment.unsubscribe(&format!("a/{number}"));
        }
    }
    let segment = segment
        .subscribe("b", QoS::AtMostOnce)
        .subscribe("b", QoS::AtLeastOnce)
        .publish("b", QoS::AtLeastOnce, "queued");
    segment.send(&mut client).await;
    payloads_until(&mut client, "queued").await;
    drop(client);
    let mut client = TestClient::resume(node.address, "client").await;
    assert_eq!(text(&client.next().await), "queued");
    assert_eq!(node.node.totals().subscriptions, 301);
}
