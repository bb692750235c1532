//! Streams, tails and links over whole nodes in one process, through the handle that the broker uses.

use std::sync::Arc;
use std::time::Duration;

use magpie_cluster::{Direct, DirectOutcome, RetainedWrite, Submission, Submitted};
use magpie_codec::{QoS, TopicFilter, TopicName};
use magpie_state::{EncodedRecords, Epoch, PublishHead, Reach};
use tokio::sync::oneshot;
use tokio::time::timeout;

use crate::node::sessions::{key_led_by, separate_nodes, stop, submit};
use crate::node::{
    Node, PATIENCE, STUCK_MESSAGE, assert_committed, calm, client, delivered, head, message, nodes,
    nodes_with, publish, restart, subscribe,
};

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn what_commits_above_a_barrier_is_offered_however_late_the_leader_knows_the_filter() {
    let mut nodes = separate_nodes(PATIENCE).await;
    let known = key_led_by(&nodes[1], "known/");
    let new = key_led_by(&nodes[1], "new/");
    subscribe(&nodes[0], &known).await;
    let tails = Arc::clone(&nodes[0].tails);
    let held = tails.lock().await;
    assert_committed(&publish(&nodes[1], &known, "held").await);
    assert_eq!(delivered(&mut nodes[0], 1).await, ["held"]);

    let filter = TopicFilter::try_from(new.as_str()).unwrap();
    let watch = nodes[0].cluster.subscriptions.watch([&filter]);
    let partitions = nodes[0].cluster.partitions_of(&filter);
    let publishing = async {
        let mut published = Vec::new();
        for number in 0..20 {
            let payload = number.to_string();
            let Submitted::Committed(committed) = publish(&nodes[1], &new, &payload).await else {
                panic!("not committed");
            };
            published.push((committed.first.unwrap().index(), payload));
        }
        drop(held);
        published
    };
    let (passed, published) = tokio::join!(
        nodes[0].cluster.subscriptions.passed(&partitions, watch),
        publishing
    );
    let upto = passed[0].expect("the leader answers");
    assert_committed(&publish(&nodes[1], &new, "last").await);
    let above = published.into_iter().filter(|(index, _)| *index > upto);
    let mut expected: Vec<String> = above.map(|(_, payload)| payload).collect();
    expected.push("last".to_owned());
    let mut got = Vec::new();
    while got.last().is_none_or(|last| last != "last") {
        got.extend(delivered(&mut nodes[0], 1).await);
    }
    assert!(
        got.ends_with(&expected),
        "{got:?} lacks some of {expected:?}"
    );
    stop(&nodes).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn direct_messages_reach_the_nodes_that_have_subscribers() {
    let mut nodes = nodes_with(3, |config| {
        calm(config);
        config.direct_filters = vec!["telemetry/#".to_owned()];
    })
    .await;
    assert!(
        nodes[0]
            .cluster
            .direct
            .is_direct(&TopicName::from_static("telemetry/1"))
    );
    assert!(
        !nodes[0]
            .cluster
            .direct
            .is_direct(&TopicName::from_static("chat/1"))
    );
    subscribe(&nodes[1], "telemetry/#").await;
    forward_until_received(&nodes[0], Vec::new()).await;
    let count = 500;
    let mut outcomes = Vec::new();
    for number in 0..count {
        let (done, outcome) = oneshot::channel();
        let direct = Direct {
            publisher: client("sensor"),
            qos: QoS::AtLeastOnce,
            retain: false,
            published_ms: 1,
            message: Arc::new(message("telemetry/1", &number.to_string())),
            plain: true,
            shares: Vec::new(),
        };
        nodes[0].cluster.direct.forward(
            vec![direct],
            Some(Box::new(move |outcome| {
                let _ = done.send(outcome);
            })),
        );
        outcomes.push(outcome);
    }
    for outcome in outcomes {
        assert_eq!(
            timeout(PATIENCE, outcome).await.unwrap().unwrap(),
            DirectOutcome::Received
        );
    }
    for number in 0..count {
        let received = timeout(PATIENCE, nodes[1].direct.recv()).await.unwrap();
        assert_eq!(received.unwrap(), number.to_string());
    }
    assert!(
        nodes[2].direct.try_recv().is_err(),
        "nobody subscribed there"
    );
    for node in &nodes {
        node.cluster.stop().await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_messages_of_one_node_do_not_wait_for_those_of_another() {
    let mut nodes = nodes_with(3, calm).await;
    subscribe(&nodes[2], "telemetry/#").await;
    for (from, payload) in [(0, STUCK_MESSAGE), (1, "next")] {
        forward_until_received(&nodes[from], Vec::new()).await;
        let direct = Direct {
            publisher: client("sensor"),
            qos: QoS::AtMostOnce,
            retain: false,
            published_ms: 1,
            message: Arc::new(message("telemetry/1", payload)),
            plain: true,
            shares: Vec::new(),
        };
        nodes[from].cluster.direct.forward(vec![direct], None);
        let received = timeout(PATIENCE, nodes[2].direct.recv()).await.unwrap();
        assert_eq!(received.unwrap(), payload);
    }
    for node in &nodes {
        node.cluster.stop().await;
    }
}

/// Repeats messages until they are acknowledged, like a client. A node acknowledges none while the control group's leader changes.
async fn forward_until_received(node: &Node, messages: Vec<Direct>) {
    let confirmed = async {
        // On a busy machine, a SUBSCRIBE stops waiting for its route.
        let topic = TopicName::from_static("telemetry/1");
        while !node.cluster.direct.routes_of(&topic).is_forwarded {
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
        loop {
            let (done, outcome) = oneshot::channel();
            let done = Box::new(move |outcome| {
                let _ = done.send(outcome);
            });
            node.cluster.direct.forward(messages.clone(), Some(done));
            if outcome.await.unwrap() == DirectOutcome::Received {
                return;
            }
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
    };
    timeout(PATIENCE, confirmed).await.unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_link_goes_on_when_the_other_node_has_started_anew() {
    let mut nodes = nodes(3, &["telemetry/#"]).await;
    for life in 0..2 {
        subscribe(&nodes[1], "telemetry/#").await;
        for number in 0..10 {
            let payload = format!("{life}-{number}");
            let direct = Direct {
                publisher: client("sensor"),
                qos: QoS::AtLeastOnce,
                retain: false,
                published_ms: 1,
                message: Arc::new(message("telemetry/1", &payload)),
                plain: true,
                shares: Vec::new(),
            };
            forward_until_received(&nodes[0], vec![direct]).await;
            let received = timeout(PATIENCE, nodes[1].direct.recv()).await.unwrap();
            assert_eq!(received.unwrap(), payload);
        }
        if life == 0 {
            let restarted = restart(nodes.remove(1)).await;
            nodes.insert(1, restarted);
        }
    }
    for node in &nodes {
        node.cluster.stop().await;
    }
}

/// A message that its client waits for replaces one that nobody waits for, while the queue of their partition is full.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_newest_retained_message_stays_when_both_wait_for_room() {
    let nodes = nodes_with(3, |config| {
        config.replication_factor = 1;
        config.queue_bytes = 64 << 10;
    })
    .await;
    let publisher = client("publisher");
    let record = |topic: &str, payload: &str, qos| {
        let head = PublishHead {
            qos,
            retain: true,
            reach: if qos == QoS::AtMostOnce {
                Reach::RetainedOnly
            } else {
                Reach::Subscribers
            },
            ..head(&publisher, Epoch(1))
        };
        let mut record = EncodedRecords::default();
        record.push_publish(&head, &message(topic, payload));
        record
    };
    for round in 0..4 {
        let key = key_led_by(&nodes[2], &format!("state/{round}/"));
        let topic = TopicName::try_from(key.as_str()).unwrap();
        let partition = nodes[0].cluster.partition_of(&topic);
        let old = RetainedWrite {
            client: publisher.clone(),
            partition,
            topic: topic.clone(),
            stamp: None,
            record: record(&key, "old", QoS::AtMostOnce),
            will: None,
        };
        let (done, outcome) = oneshot::channel();
        let new = Submission {
            records: record(&key, "new", QoS::AtLeastOnce),
            client: publisher.clone(),
            done: Box::new(|outcome| drop(done.send(outcome))),
        };
        nodes[2].freeze(Duration::from_millis(300)).await;
        let all_room = "x".repeat(64 << 10);
        let first = submit(&nodes[0], &key, &all_room, &head(&publisher, Epoch(1))).await;
        let cluster = nodes[0].cluster.clone();
        // On the node's own runtime, as the broker does.
        let submitting = nodes[0].runtime.as_ref().unwrap().spawn(async move {
            drop(cluster.retained.retain([old]));
            cluster.retained.retain_behind(partition, &topic);
            cluster.submit(partition, new).await.unwrap();
            cluster.retained.retained_by(vec![partition]).await;
        });
        submitting.await.unwrap();
        assert_committed(&first.await.unwrap());
        assert_committed(&outcome.await.unwrap());
        let filter = TopicFilter::try_from(key).unwrap();
        let retained = nodes[2]
            .cluster
            .retained
            .page(partition, &filter, 1, None)
            .await;
        let retained = retained.unwrap().items;
        assert_eq!(&retained[0].item.message.payload[..], b"new", "{round}");
    }
    stop(&nodes).await;
}
