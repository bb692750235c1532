//! Where publisher and subscriber are connected makes no difference.

use bytes::Bytes;
use magpie_client::{Client, Incoming};
use magpie_codec::{ProtocolVersion, QoS};
use magpie_tests::{Cluster, PATIENCE, Settings};
use tokio::time::timeout;

use super::probes::{next, reached};

const VERSIONS: [ProtocolVersion; 2] = [ProtocolVersion::V3_1_1, ProtocolVersion::V5];
const QOS: [QoS; 3] = [QoS::AtMostOnce, QoS::AtLeastOnce, QoS::ExactlyOnce];

/// The bursts of the stored plans are too short to fill the window of a stream.
#[tokio::test(flavor = "multi_thread")]
async fn a_thousand_pipelined_arrive_in_order() {
    let cluster = Cluster::shared();
    for version in VERSIONS {
        for qos in QOS {
            let mut subscriber = cluster.nodes[2].client(version).await;
            let topic = format!("order/{version:?}/{qos:?}");
            subscriber.subscribe(topic.as_str(), qos).await.unwrap();
            if qos == QoS::AtMostOnce {
                let subscriber = std::slice::from_mut(&mut subscriber);
                reached(&cluster.nodes[..1], &[&topic], subscriber).await;
            }
            let publisher = cluster.nodes[0].client(version).await;
            let mut pending = Vec::new();
            for number in 0..1000 {
                let sent =
                    publisher.publish_queued(topic.as_str(), number.to_string(), qos, false, None);
                pending.push(sent.await.unwrap());
            }
            for sent in pending {
                assert!(!sent.outcome().await.unwrap().is_error());
            }
            let got: Vec<String> = take(&mut subscriber, 1000).await.iter().map(text).collect();
            let expected: Vec<String> = (0..1000).map(|number| number.to_string()).collect();
            assert_eq!(got, expected, "{topic}");
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn large_payloads_arrive_whole() {
    let cluster = Cluster::shared();
    let payload: Bytes = (0..250_000_u32)
        .map(|number| number.wrapping_mul(2_654_435_761).to_be_bytes()[0])
        .collect();
    let mut subscribers = Vec::new();
    for node in &cluster.nodes {
        let client = node.client(ProtocolVersion::V5).await;
        client.subscribe("large/#", QoS::ExactlyOnce).await.unwrap();
        subscribers.push(client);
    }
    let topics = ["large/0", "large/1", "large/2"];
    reached(&cluster.nodes, &topics, &mut subscribers).await;
    for (number, node) in cluster.nodes.iter().enumerate() {
        let publisher = node.client(ProtocolVersion::V5).await;
        for qos in QOS {
            publisher
                .publish(format!("large/{number}"), payload.clone(), qos, false, None)
                .await
                .unwrap();
        }
        for subscriber in &mut subscribers {
            for message in take(subscriber, 3).await {
                assert!(
                    message.payload == payload,
                    "the payload of {} changed",
                    message.topic
                );
            }
        }
    }
}

/// A message of QoS 0 is delivered before any disk has it, and before every node has it. Whoever heard of a retained one finds it all the same, on
/// every node: once, with RETAIN, and without an older one.
#[tokio::test(flavor = "multi_thread")]
async fn a_retained_message_that_somebody_heard_of_is_there_on_every_node() {
    /// No SUBSCRIBE is to give up waiting on a slow machine.
    const PATIENT: Settings<'_> = &[
        ("cluster.heartbeat", "1s"),
        ("cluster.quorum_lost_after", "20s"),
        ("cluster.down_after", "60s"),
        ("partitions", "4"),
    ];
    // Not shared: its ballast would hold up the others.
    let cluster = Cluster::new(PATIENT).started();
    let (mut writers, mut listeners, mut sinks) = (Vec::new(), Vec::new(), Vec::new());
    for (number, node) in cluster.nodes.iter().enumerate() {
        writers.push(node.client(ProtocolVersion::V5).await);
        let listener = node.client(ProtocolVersion::V5).await;
        let subscribed = listener.subscribe("state/#", QoS::AtMostOnce).await;
        subscribed.unwrap();
        listeners.push(listener);
        let sink = node.client(ProtocolVersion::V5).await;
        let subscribed = sink.subscribe(format!("ballast/{number}"), QoS::AtMostOnce);
        subscribed.await.unwrap();
        sinks.push(sink);
    }
    reached(&cluster.nodes, &["state/probe"], &mut listeners).await;
    for round in 0..36 {
        let topic = format!("state/{}", round % 7);
        let [writer, listener, late] = [0, 1, 2].map(|at| (round + at) % 3);
        let writer = &writers[writer];
        let mut subscriber = cluster.nodes[late].client(ProtocolVersion::V5).await;
        if round % 4 < 2 {
            // The link to the subscriber's node is busy, so the listener's node is ahead of it.
            for _ in 0..8 {
                let (topic, ballast) = (format!("ballast/{late}"), vec![0; 250_000]);
                let sent = writer.publish(topic, ballast, QoS::AtMostOnce, false, None);
                sent.await.unwrap();
            }
        }
        let [older, newer] = ["older", "newer"].map(|age| format!("{round} {age}"));
        for payload in [&older, &newer] {
            let sent = writer.publish(topic.as_str(), payload.clone(), QoS::AtMostOnce, true, None);
            sent.await.unwrap();
        }
        while text(&take(&mut listeners[listener], 1).await[0]) != newer {}

        let filter = [topic.as_str(), "state/#"][round % 2];
        let subscribed = subscriber.subscribe(filter, QoS::AtLeastOnce).await;
        subscribed.unwrap();
        // It takes the same link: nothing of this round comes after it.
        let sent = writer.publish(topic.as_str(), "end", QoS::AtMostOnce, false, None);
        sent.await.unwrap();
        let mut got = Vec::new();
        loop {
            let message = take(&mut subscriber, 1).await.remove(0);
            match text(&message) {
                _ if message.topic.as_str() != topic => {}
                end if end == "end" => break,
                payload => got.push((payload, message.retain)),
            }
        }
        while sinks[late].try_next().is_some() {}
        assert_eq!(got, [(newer, true)], "round {round}");
    }
}

/// So many messages, in the order of their arrival, without probes.
async fn take(client: &mut Client, count: usize) -> Vec<Incoming> {
    let mut taken = Vec::new();
    while taken.len() < count {
        let message = timeout(PATIENCE, next(client)).await;
        taken.push(message.unwrap_or_else(|_| panic!("{} of {count} messages", taken.len())));
    }
    taken
}

fn text(message: &Incoming) -> String {
    String::from_utf8_lossy(&message.payload).into_owned()
}
