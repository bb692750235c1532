//! Real processes are killed or frozen. The simulation checks what is delivered under such faults.

use std::time::Duration;

use magpie_client::Client;
use magpie_codec::{ProtocolVersion, QoS, Text, TopicName, Will};
use magpie_tests::{Cluster, Node, PATIENCE, Settings, within};
use tokio::time::{sleep, timeout};

/// While one node is gone the other two have only each other: neither is to close its clients when a slow machine holds up the other.
const PATIENT: Settings<'_> = &[
    ("cluster.quorum_lost_after", "6s"),
    ("cluster.down_after", "30s"),
];
/// Each node then leads several partitions, which fail over at once.
const PARTITIONS: (&str, &str) = ("partitions", "8");

/// Nobody waits for the lease of a process that is gone: here it lasts longer than the test.
#[tokio::test(flavor = "multi_thread")]
async fn a_leader_that_was_killed_is_followed_at_once() {
    let mut cluster = Cluster::new(&[PARTITIONS, ("cluster.election_timeout", "60s")]).started();
    let client = cluster.nodes[0].client(ProtocolVersion::V5).await;
    cluster.nodes[1].kill();
    // Enough topics for every partition, a third of which it led.
    for topic in 0..64 {
        let topic = format!("followed/{topic}");
        let published = client.publish(topic.as_str(), "", QoS::AtLeastOnce, false, None);
        timeout(PATIENCE, published)
            .await
            .expect("a new leader")
            .unwrap();
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_subscribe_gives_up_on_a_frozen_node_and_that_is_counted() {
    let cluster = Cluster::new(PATIENT).started();
    let node = &cluster.nodes[0];
    let has_none_failed = || {
        node.http
            .metric("magpie_retained_waits_failed_total")
            .unwrap()
            == 0
    };
    let mut client = node.client(ProtocolVersion::V5).await;
    let retained = client.publish("state", "on", QoS::AtLeastOnce, true, None);
    retained.await.unwrap();
    client.subscribe("other", QoS::AtMostOnce).await.unwrap();
    assert!(has_none_failed());

    cluster.nodes[2].freeze();
    client.subscribe("state", QoS::AtMostOnce).await.unwrap();
    let got = timeout(PATIENCE, client.next()).await.unwrap().unwrap();
    assert_eq!((&got.payload[..], got.retain), (&b"on"[..], true));
    assert!(!has_none_failed());
}

/// The attach commits after the client has stopped waiting for CONNACK: first alone, then right before the client's next attempt.
#[tokio::test(flavor = "multi_thread")]
async fn an_abandoned_connect_leaves_no_will() {
    let cluster = Cluster::new(PATIENT).started();
    let (node, others) = cluster.nodes.split_first().unwrap();
    let mut reader = node.client(ProtocolVersion::V5).await;
    reader.subscribe("status", QoS::AtLeastOnce).await.unwrap();
    let mut options = node.options(ProtocolVersion::V5);
    options.client_id = Text::from_static("phone");
    let mut with_will = options.clone();
    with_will.will = Some(Will {
        topic: TopicName::from_static("status"),
        payload: "offline".into(),
        qos: QoS::AtLeastOnce,
        retain: false,
        delay_interval_s: 0,
        properties: None,
    });

    others.iter().for_each(Node::freeze);
    let abandoned = timeout(Duration::from_secs(2), Client::connect(with_will.clone())).await;
    assert!(abandoned.is_err());
    others.iter().for_each(Node::thaw);
    let closed = "magpie_connections_closed_total{cause=\"lost\"} 1";
    within(PATIENCE, closed, || node.http.metrics().contains(closed));

    // A will would precede this message.
    let phone = Client::connect(options.clone()).await.unwrap();
    let online = phone.publish("status", "online", QoS::AtLeastOnce, false, None);
    online.await.unwrap();
    let first = timeout(PATIENCE, reader.next()).await.unwrap().unwrap();
    assert_eq!(first.payload, "online");

    with_will.client_id = Text::from_static("tablet");
    options.client_id = Text::from_static("tablet");
    others.iter().for_each(Node::freeze);
    let abandoned = timeout(Duration::from_millis(1500), Client::connect(with_will)).await;
    assert!(abandoned.is_err());
    let thawing = async {
        sleep(Duration::from_millis(1500)).await;
        others.iter().for_each(Node::thaw);
    };
    let (tablet, ()) = tokio::join!(Client::connect(options), thawing);
    let tablet = tablet.unwrap();
    let online = tablet.publish("status", "online", QoS::AtLeastOnce, false, None);
    online.await.unwrap();
    let second = timeout(PATIENCE, reader.next()).await.unwrap().unwrap();
    assert_eq!(second.payload, "online");
}

/// Without a quorum, the recorded state of the dead nodes stays `up`.
#[test]
fn a_node_without_a_quorum_shows_the_others_as_unreachable() {
    let mut cluster = Cluster::new(&[]).started();
    cluster.nodes[1..].iter_mut().for_each(Node::kill);
    let node = &cluster.nodes[0];
    within(PATIENCE, "readiness fails", || !node.http.is_ready());
    let expected = [
        "magpie_members_unreachable 2",
        "magpie_members{state=\"up\"} 3",
        "magpie_raft_has_quorum{group=\"control\"} 0",
    ];
    within(PATIENCE, "the node reports what it cannot reach", || {
        let metrics = node.http.metrics();
        expected.iter().all(|line| metrics.contains(line))
    });
    let nodes = node.prints("ctl nodes");
    assert_eq!(nodes.matches("unreachable").count(), 2, "{nodes}");
    let status = node.prints("ctl status");
    assert!(status.contains("1 nodes up, 2 unreachable"), "{status}");
}
