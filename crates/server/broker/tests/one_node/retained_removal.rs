//! Retained messages that are removed without a PUBLISH: by their expiry, or with their user's data.

use magpie_cluster::Attach;
use magpie_codec::{
    MessageProperties, Packet, PacketId, Publish, QoS, ReasonCode, Text, TopicName,
};
use magpie_state::ClientId;

use crate::client::{TestClient, message, text};
use crate::node::TestNode;

fn retained(topic: &str, expiry_interval_s: Option<u32>) -> Publish {
    let properties = MessageProperties {
        expiry_interval_s,
        ..MessageProperties::default()
    };
    Publish {
        retain: true,
        properties: Some(Box::new(properties)),
        ..message(topic, QoS::AtLeastOnce, "x")
    }
}

async fn try_retain(writer: &mut TestClient, topic: &str) -> ReasonCode {
    let publish = Publish {
        packet_id: PacketId::new(60_009),
        ..retained(topic, None)
    };
    writer.send(&Packet::Publish(publish)).await;
    match writer.receive().await {
        Packet::PubAck(ack) => ack.reason,
        other => panic!("{other:?}"),
    }
}

#[tokio::test]
async fn an_expired_message_frees_its_place() {
    let limit = |cluster: &mut magpie_cluster::Config| {
        (cluster.partitions, cluster.settings.get_mut().retained_max) = (1, 2)
    };
    let node = TestNode::start_limited(limit, |_| {}).await;
    node.limited().await;
    let mut writer = TestClient::connect(node.address, "writer").await;
    writer.put(retained("long", Some(3600))).await;
    writer.put(retained("short", Some(1))).await;
    let mut tries = 0;
    while try_retain(&mut writer, "new").await != ReasonCode::Success {
        tries += 1;
        assert!(tries < 600, "the expired message is still stored");
        tokio::time::sleep(std::time::Duration::from_millis(100)).await;
    }
    assert_eq!(
        try_retain(&mut writer, "more").await,
        ReasonCode::QuotaExceeded
    );
}

/// Between the search for a user's data and its removal, another client has taken the topic and the client id.
#[tokio::test]
async fn erasing_a_user_spares_the_data_of_others() {
    let node = TestNode::start().await;
    let mut other = TestClient::connect(node.address, "other").await;
    other.put(retained("a", None)).await;
    let (topic, ann) = (TopicName::from_static("a"), Text::from_static("ann"));
    assert!(!node.cluster.retained.erase(&topic, &ann).await.unwrap());
    other.subscribe("a", QoS::AtLeastOnce).await;
    assert_eq!(text(&other.next().await), "x");

    let client = ClientId(Text::from_static("phone"));
    let attach = Attach {
        client: client.clone(),
        clean_start: true,
        session_expiry_s: 60,
        will: None,
        owner: Some(Text::from_static("ben")),
        replaces_foreign: false,
        user_sessions_max: None,
    };
    node.cluster.sessions.attach(attach).await.unwrap();
    assert!(
        !node
            .cluster
            .inspector
            .end_session(&client, Some("ann"))
            .await
            .unwrap()
    );
    assert!(
        node.cluster
            .inspector
            .end_session(&client, Some("ben"))
            .await
            .unwrap()
    );
}
