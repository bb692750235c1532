//! Shared subscriptions whose members stall, or move to another node.

use std::collections::BTreeSet;
use std::num::NonZeroU16;
use std::slice;
use std::time::{Duration, Instant};

use futures::future::select_all;
use magpie_client::{Acknowledge, Client, Incoming};
use magpie_codec::{ProtocolVersion, QoS, Text};
use magpie_tests::{Cluster, Node, PATIENCE, within};
use tokio::time::{sleep, timeout};

use super::probes::{next, reached};

/// CONNACK waits this long at most for the other nodes to apply a session's routes.
const ROUTES_WITHIN: Duration = Duration::from_millis(200);

/// A member with a Receive Maximum of 1, which the test acknowledges by hand.
async fn manual_member(node: &Node, id: &str, filter: &str, qos: QoS) -> Client {
    let mut options = node.options(ProtocolVersion::V5);
    options.client_id = Text::try_from(id).unwrap();
    options.acknowledge = Acknowledge::ByHand;
    options.properties.receive_maximum = NonZeroU16::new(1);
    let member = Client::connect(options).await.unwrap();
    member.subscribe(filter, qos).await.unwrap();
    member
}

async fn members(nodes: &[Node], filter: &str, qos: QoS) -> Vec<Client> {
    let mut members = Vec::new();
    for node in nodes {
        let member = node.client(ProtocolVersion::V5).await;
        member.subscribe(filter, qos).await.unwrap();
        members.push(member);
    }
    members
}

async fn publish(writer: &Client, topic: &str, number: usize, qos: QoS) {
    let published = writer.publish(topic, number.to_string(), qos, false, None);
    published.await.unwrap();
}

/// The next message of any of these members.
async fn receive(members: &mut [Client]) -> Incoming {
    let any = select_all(members.iter_mut().map(|member| Box::pin(next(member))));
    timeout(PATIENCE, any).await.expect("a message arrives").0
}

/// Expects each number below `count` once, in any order.
async fn receive_all(members: &mut [Client], count: usize) {
    let mut missing: BTreeSet<_> = (0..count).map(|it| it.to_string().into_bytes()).collect();
    while !missing.is_empty() {
        let message = receive(members).await;
        assert!(
            missing.remove(&message.payload[..]),
            "unexpected: {message:?}"
        );
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_stalled_member_of_an_ordered_group_keeps_only_the_topic_that_it_has_begun() {
    const FILTER: &str = "$share/g;magpie-order=topic/stalled-ordered/+";
    const BEGUN: &str = "stalled-ordered/begun";
    let (cluster, qos) = (Cluster::shared(), QoS::AtLeastOnce);
    let writer = cluster.nodes[0].client(ProtocolVersion::V5).await;
    let mut stalled = manual_member(&cluster.nodes[0], "ordered", FILTER, qos).await;
    for number in 1000..1005 {
        publish(&writer, BEGUN, number, qos).await;
    }
    let first = receive(slice::from_mut(&mut stalled)).await;
    let mut others = members(&cluster.nodes[1..], FILTER, qos).await;
    for number in 0..200 {
        publish(&writer, &format!("stalled-ordered/{number}"), number, qos).await;
    }
    // This also shows that no message of the begun topic overtakes the unacknowledged one.
    receive_all(&mut others, 200).await;

    for other in others {
        other.disconnect().await.unwrap();
    }
    stalled.acknowledge(&first).await.unwrap();
    for number in 1001..1005 {
        let message = loop {
            // The others' last acknowledgements may not have been sent.
            let message = receive(slice::from_mut(&mut stalled)).await;
            stalled.acknowledge(&message).await.unwrap();
            if message.topic.as_str() == BEGUN {
                break message;
            }
        };
        assert_eq!(message.payload, number.to_string());
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_stalled_member_is_skipped_at_every_qos_until_it_acknowledges() {
    const FILTER: &str = "$share/g/stalled/+";
    let (cluster, qos) = (Cluster::shared(), QoS::ExactlyOnce);
    let writer = cluster.nodes[0].client(ProtocolVersion::V5).await;
    let mut stalled = manual_member(&cluster.nodes[0], "unordered", FILTER, qos).await;
    publish(&writer, "stalled/first", 1000, QoS::AtLeastOnce).await;
    let first = receive(slice::from_mut(&mut stalled)).await;
    let mut others = members(&cluster.nodes[1..], FILTER, qos).await;
    for number in 0..60 {
        let qos = [QoS::AtLeastOnce, QoS::ExactlyOnce][number % 2];
        publish(&writer, &format!("stalled/{number}"), number, qos).await;
    }
    receive_all(&mut others, 60).await;

    // The stalled member is the only one on its node.
    reached(&cluster.nodes, &["stalled/probe"], &mut others).await;
    for node in &cluster.nodes {
        let writer = node.client(ProtocolVersion::V5).await;
        for number in 0..30 {
            publish(&writer, "stalled/direct", number, QoS::AtMostOnce).await;
        }
        receive_all(&mut others, 30).await;
    }

    stalled.acknowledge(&first).await.unwrap();
    let resumed = async {
        loop {
            publish(&writer, "stalled/again", 0, QoS::AtLeastOnce).await;
            tokio::select! {
                message = next(&mut stalled) => break message,
                _ = receive(&mut others) => {}
            }
        }
    };
    let message = timeout(PATIENCE, resumed).await.unwrap();
    assert_eq!(message.topic.as_str(), "stalled/again");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_member_that_acknowledges_nothing_raises_an_alarm() {
    const NAMED: &str = "mute-worker";
    let (cluster, qos) = (Cluster::calm(), QoS::AtLeastOnce);
    let (node, asked) = (&cluster.nodes[1], &cluster.nodes[2]);
    let mut mute = manual_member(node, NAMED, "$share/g/mute", qos).await;
    let _healthy = members(slice::from_ref(node), "$share/h/mute", qos).await;
    publish(&mute, "mute", 0, qos).await;
    let message = receive(slice::from_mut(&mut mute)).await;
    let expect = |count: usize| {
        within(3 * PATIENCE, "the alarms change", || {
            asked.http.get("/alarms").to_string().matches(NAMED).count() == count
        });
        let listed = asked.ctl("alarms").to_string();
        assert_eq!(listed.matches(NAMED).count(), count, "{listed}");
        let metrics = node.http.metrics();
        assert!(metrics.contains(&format!("\nmagpie_share_stalled_members {count}\n")));
    };
    expect(0);
    expect(1);
    mute.acknowledge(&message).await.unwrap();
    expect(0);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_member_that_moves_to_another_node_receives_qos_0_right_after_connack() {
    let cluster = Cluster::shared();
    let connect = async |node: &Node| {
        let mut options = node.options(ProtocolVersion::V5);
        options.client_id = Text::try_from("moving-member").unwrap();
        options.clean_start = false;
        options.properties.session_expiry_interval_s = 600;
        Client::connect(options).await.unwrap()
    };
    let mut writers = Vec::new();
    for node in &cluster.nodes {
        writers.push(node.client(ProtocolVersion::V5).await);
    }
    let mut member = [connect(&cluster.nodes[0]).await];
    member[0]
        .subscribe("$share/g/moving/+", QoS::AtLeastOnce)
        .await
        .unwrap();
    for node in cluster.nodes.iter().cycle().skip(1).take(12) {
        let started = Instant::now();
        // The older connection stays open until it is taken over.
        member = [connect(node).await];
        if started.elapsed() >= ROUTES_WITHIN {
            reached(&cluster.nodes, &["moving/probe"], &mut member).await;
        }
        for number in 0..6 {
            publish(&writers[number % 3], "moving/x", number, QoS::AtMostOnce).await;
        }
        receive_all(&mut member, 6).await;
    }
}

/// The cluster is not shared, because any subscription on the writer's node would clear its cache.
#[tokio::test(flavor = "multi_thread")]
async fn a_publisher_that_has_cached_its_routes_reaches_new_subscribers_on_other_nodes() {
    let (cluster, qos) = (Cluster::calm(), QoS::AtMostOnce);
    let writer = cluster.nodes[0].client(ProtocolVersion::V5).await;
    let mut local = members(&cluster.nodes[..1], "$share/g/cached", qos).await;
    for filter in ["cached", "$share/g/cached"] {
        publish(&writer, "cached", 0, qos).await;
        receive(&mut local).await;
        let mut remote = members(&cluster.nodes[1..2], filter, qos).await;
        let repeat = async {
            loop {
                publish(&writer, "cached", 1, qos).await;
                sleep(Duration::from_millis(20)).await;
            }
        };
        tokio::select! {
            message = receive(&mut remote) => assert_eq!(message.payload, "1"),
            () = repeat => {}
        }
    }
}
