//! A connection that is idle for long enough to free its memory, and to get a coarse timer.

use std::time::Duration;

use magpie_codec::{Ack, Packet, PacketId, Publish, QoS, ReasonCode};

use crate::client::{Greeting, TestClient, message};
use crate::node::TestNode;

#[tokio::test]
async fn a_packet_id_is_released_after_an_idle_time() {
    let node = TestNode::start().await;
    let mut reader = TestClient::connect(node.address, "reader").await;
    reader.subscribe("a", QoS::AtLeastOnce).await;
    let mut phone = TestClient::begin(node.address, "phone").await;
    let ack = || Ack::new(PacketId::MIN, ReasonCode::Success);
    // Unless the partition releases the id, it takes the second message for a retry of the first.
    for idle_s in [7, 0] {
        let publish = Publish {
            packet_id: Some(PacketId::MIN),
            ..message("a", QoS::ExactlyOnce, "same")
        };
        phone.send(&Packet::Publish(publish)).await;
        assert!(matches!(phone.receive().await, Packet::PubRec(_)));
        tokio::time::sleep(Duration::from_secs(idle_s)).await;
        phone.send(&Packet::PubRel(ack())).await;
        assert_eq!(phone.receive().await, Packet::PubComp(ack()));
    }
    assert_eq!(reader.next_payloads(2).await, ["same", "same"]);
}

/// [MQTT-3.1.2-22]
#[tokio::test]
async fn a_long_keep_alive_ends() {
    let node = TestNode::start().await;
    let greeting = Greeting {
        change: |connect| connect.keep_alive_s = 12,
        ..Greeting::default()
    };
    let (mut silent, _) = TestClient::greet(node.address, "silent", greeting).await;
    assert_eq!(silent.closed_with().await, ReasonCode::KeepAliveTimeout);
}
