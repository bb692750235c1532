//! Retained messages of QoS 0, which are delivered before they are stored.

use magpie_codec::{Packet, QoS, ReasonCode, SubscriptionOptions};

use crate::client::{TestClient, message, text};
use crate::node::TestNode;
use crate::order::Segment;
use crate::retained::{retained, subscribed};

const QOS0: QoS = QoS::AtMostOnce;
const QOS1: QoS = QoS::AtLeastOnce;

/// Of a flood at QoS 0, the newest of each topic is what is kept, at the cost of a few records; and nothing of it overtakes what the client
/// publishes later.
#[tokio::test]
async fn a_flood_costs_a_few_records_and_its_last_message_is_kept() {
    const MESSAGES: usize = 4000;
    let node = TestNode::start().await;
    let written = || node.cluster.status().log.written_bytes;
    let before = written();
    let mut writer = TestClient::connect(node.address, "writer").await;
    let payload = "x".repeat(500);
    for number in 1..=MESSAGES {
        for topic in ["flood/a", "flood/b"] {
            let publish = retained(topic, QOS0, &format!("{number} {payload}"));
            writer.put(publish).await;
        }
    }
    writer.put(retained("flood/b", QOS1, "after it")).await;
    writer.disconnect(ReasonCode::Success, None).await;
    node.gone("writer").await;
    let mut reader = TestClient::connect(node.address, "reader").await;
    reader.subscribe("flood/#", QOS1).await;
    let mut kept = [text(&reader.next().await), text(&reader.next().await)];
    kept.sort();
    assert_eq!(kept[0], format!("{MESSAGES} {payload}"));
    assert_eq!(kept[1], "after it");
    let bytes = written() - before;
    let sent = (2 * MESSAGES * payload.len()) as u64;
    assert!(bytes < sent / 2, "{bytes} bytes of log for {sent} bytes");
}

/// As with every broker of one process: what a client set, or has heard of, is there for whoever subscribes next.
#[tokio::test]
async fn one_that_nobody_waits_for_is_there_for_who_subscribes_next() {
    let node = TestNode::start().await;
    let mut writer = TestClient::connect(node.address, "writer").await;
    let mut live = subscribed(&node, "a/#", QOS0).await;
    let mut late = TestClient::connect(node.address, "late").await;
    let marker = || message("a/b", QOS1, "marker");
    for round in 0..50 {
        for (sent, filter) in [(QOS0, "a/b"), (QOS1, "+/b"), (QOS0, "a/+")] {
            let payload = format!("{round} {sent:?} {filter}");
            writer.put(retained("a/b", sent, "older")).await;
            writer.put(retained("a/b", sent, &payload)).await;
            writer.subscribe(filter, QOS1).await;
            let publish = writer.next().await;
            assert_eq!((text(&publish), publish.retain), (payload, true));
            writer.unsubscribe(filter).await;

            let payload = format!("{round} {sent:?} {filter} live");
            writer.put(retained("a/b", QOS0, &payload)).await;
            while text(&live.next().await) != payload {}
            late.subscribe(filter, QOS1).await;
            let publish = late.next().await;
            assert_eq!((text(&publish), publish.retain), (payload, true));
            late.unsubscribe(filter).await;
        }
        writer.put(retained("a/b", QOS0, "")).await;
        while !live.next().await.payload.is_empty() {}
        late.subscribe("a/b", QOS1).await;
        late.put(marker()).await;
        let publish = late.next().await;
        assert_eq!((text(&publish).as_str(), publish.retain), ("marker", false));
        late.unsubscribe("a/b").await;
    }
}

/// It is delivered at once, but goes to its partition only behind what its client published before it.
#[tokio::test]
async fn one_behind_a_message_that_waits_for_room_is_there_for_who_subscribes_next() {
    // One submission at a time.
    let node = TestNode::start_limited(|cluster| cluster.queue_bytes = 1, |_| {}).await;
    let mut live = subscribed(&node, "a", QOS0).await;
    let mut late = TestClient::connect(node.address, "late").await;
    let mut writer = TestClient::connect(node.address, "writer").await;
    let mut others = Vec::new();
    for number in 0..16 {
        others.push(TestClient::connect(node.address, &format!("other-{number}")).await);
    }
    for round in 0..5 {
        for other in &mut others {
            other.send_publish("a", QOS1, "fills the queue").await;
        }
        let burst = Segment::default().publish("a", QOS1, "waits");
        let burst = burst.put(retained("a", QOS0, &round.to_string()));
        burst.send(&mut writer).await;
        while text(&live.next().await) != round.to_string() {}
        late.subscribe("a", QOS0).await;
        late.put(message("a", QOS0, "end")).await;
        let mut copies = Vec::new();
        loop {
            match late.next().await {
                copy if copy.retain => copies.push(text(&copy)),
                end if text(&end) == "end" => break,
                _ => {}
            }
        }
        assert_eq!(copies, [round.to_string()]);
        late.unsubscribe("a").await;
        assert!(matches!(writer.receive().await, Packet::PubAck(_)));
    }
}

/// A client that hands messages on by Subscription Identifier finds the one of its newest subscription, though the message itself, which it
/// published just before, is on its way to it for an older one.
#[tokio::test]
async fn one_that_is_on_its_way_comes_for_the_new_subscription_too() {
    let node = TestNode::start().await;
    let mut client = TestClient::connect(node.address, "client").await;
    client.subscribe("a/#", QOS0).await;
    for round in 0..50 {
        let payload = round.to_string();
        client.put(retained("a/b", QOS0, &payload)).await;
        let suback = client
            .say_subscribe_as(&["a/+"], SubscriptionOptions::default(), Some(7))
            .await;
        assert_eq!(suback.reasons, [ReasonCode::Success]);
        loop {
            let publish = client.next().await;
            assert_eq!(text(&publish), payload);
            if publish.subscription_ids[..] == [7] {
                break;
            }
        }
        client.unsubscribe("a/+").await;
    }
}

/// Two clients set a topic in turn, each when it has heard of the other's: the last one stays.
#[tokio::test]
async fn the_last_of_several_clients_stays() {
    let node = TestNode::start().await;
    let mut clients = Vec::new();
    for id in ["one", "two"] {
        let mut client = TestClient::connect(node.address, id).await;
        client.subscribe("a", QOS0).await;
        clients.push(client);
    }
    for round in 0..50 {
        for (turn, qos) in [QOS0, QOS0, QOS1, QOS0, QOS1].into_iter().enumerate() {
            let payload = format!("{round} {turn}");
            // So that something is on its way.
            clients[turn % 2].put(retained("a", QOS0, "before")).await;
            clients[turn % 2].put(retained("a", qos, &payload)).await;
            for client in &mut clients {
                while text(&client.next().await) != payload {}
            }
        }
        let mut late = TestClient::connect(node.address, "late").await;
        late.subscribe("a", QOS0).await;
        assert_eq!(text(&late.next().await), format!("{round} 4"));
    }
}

#[tokio::test]
async fn one_that_replaces_an_unsent_retained_message_reaches_the_resumed_session() {
    let node = TestNode::start().await;
    let mut writer = TestClient::connect(node.address, "writer").await;
    writer.put(retained("a", QOS1, "first")).await;
    let mut reader = TestClient::begin(node.address, "reader").await;
    // SUBSCRIBE to `a` at QoS 1, and DISCONNECT.
    reader
        .send_bytes(b"\x82\x07\0\x01\0\0\x01a\x01\xe0\0")
        .await;
    node.gone("reader").await;
    writer.put(retained("a", QOS0, "second")).await;
    // A SUBSCRIBE waits until it is stored.
    writer.subscribe("a", QOS0).await;
    let publish = TestClient::resume(node.address, "reader")
        .await
        .next()
        .await;
    assert_eq!((text(&publish).as_str(), publish.retain), ("second", true));
}
