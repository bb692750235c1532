//! Sessions and what connections do with them, on nodes whose broker is the test.

use std::time::Duration;

use magpie_cluster::{Attach, Attached, Detach, Handover, Submission, Submitted};
use magpie_codec::{PacketId, QoS, TopicName, Will};
use magpie_state::{
    CloseKind, EncodedRecords, Inflight, PartitionId, Position, PublishHead, Stage, StoredWill,
};
use tokio::sync::oneshot;
use tokio::time::{sleep, timeout};

use super::{Node, PATIENCE, client, message, nodes_with};

pub(crate) fn attach(id: &str, session_expiry_s: u32) -> Attach {
    Attach {
        client: client(id),
        clean_start: false,
        session_expiry_s,
        will: None,
        owner: None,
        replaces_foreign: false,
        user_sessions_max: None,
    }
}

/// With a will to `topic` that says its name.
pub(crate) fn with_will(attach: Attach, topic: &str, delay_interval_s: u32) -> Attach {
    let will = Will {
        topic: TopicName::try_from(topic).unwrap(),
        payload: topic.to_owned().into(),
        qos: QoS::AtLeastOnce,
        retain: false,
        delay_interval_s,
        properties: None,
    };
    Attach {
        will: Some(Box::new(StoredWill {
            certificates: None,
            will,
            publish_ms: 1,
            permit: None,
            client_key: None,
            is_exempt: false,
        })),
        ..attach
    }
}

pub(crate) fn detach(id: &str, attached: &Attached, is_clean: bool) -> Detach {
    Detach {
        client: client(id),
        epoch: attached.epoch,
        close_kind: if is_clean {
            CloseKind::Clean
        } else {
            CloseKind::Unclean
        },
        session_expiry_s: None,
        last: None,
        last_seen_ms: None,
    }
}

pub(crate) fn packet_id(number: u16) -> PacketId {
    PacketId::new(number).unwrap()
}

pub(crate) fn inflight(number: u16, position: Position, qos: QoS, stage: Stage) -> Inflight {
    Inflight {
        packet_id: packet_id(number),
        partition: PartitionId(0),
        position,
        qos,
        stage,
        share: None,
        copy: 0,
    }
}

/// Detaches, and waits until that is so.
pub(crate) async fn detached(node: &Node, request: Detach) {
    let client = request.client.clone();
    node.cluster.sessions.detach(request);
    let gone = async {
        while let Some(session) = node.cluster.inspector.session(&client).await.unwrap() {
            if session.attached.is_none() {
                break;
            }
            sleep(Duration::from_millis(20)).await;
        }
    };
    timeout(PATIENCE, gone).await.expect("detached in time");
}

pub(crate) async fn stop(nodes: &[Node]) {
    for node in nodes {
        node.cluster.stop().await;
    }
}

/// Does something, while a node answers supersessions as a broker that has no such connection any more.
pub(crate) async fn while_gone<T>(node: &mut Node, act: impl Future<Output = T>) -> T {
    while_left(node, None, act).await
}

/// The same, as a broker that has just ended the connection and hands over what it left.
pub(crate) async fn while_left<T>(
    node: &mut Node,
    left: Option<Handover>,
    act: impl Future<Output = T>,
) -> T {
    let mut act = std::pin::pin!(act);
    loop {
        tokio::select! {
            done = &mut act => return done,
            Some((_, _, gone)) = node.superseded.recv() => drop(gone.send(left.clone())),
        }
    }
}

pub(crate) async fn submit(
    node: &Node,
    topic: &str,
    payload: &str,
    head: &PublishHead<'_>,
) -> oneshot::Receiver<Submitted> {
    let message = message(topic, payload);
    let mut records = EncodedRecords::default();
    records.push_publish(head, &message);
    let (done, outcome) = oneshot::channel();
    let submission = Submission {
        records,
        client: head.client.clone(),
        done: Box::new(move |outcome| drop(done.send(outcome))),
    };
    let partition = node.cluster.partition_of(&message.topic);
    node.cluster.submit(partition, submission).await.unwrap();
    outcome
}

/// Three partitions, each with its only replica on another node.
pub(crate) async fn separate_nodes(publish_deadline: Duration) -> Vec<Node> {
    nodes_with(3, |config| {
        config.replication_factor = 1;
        config.publish_deadline = publish_deadline;
        // Nobody that stands still is to be taken for dead.
        config.down_after = Duration::from_secs(30);
    })
    .await
}

/// A key of a partition that is led by `node`.
pub(crate) fn key_led_by(node: &Node, prefix: &str) -> String {
    (0..1000)
        .map(|number| format!("{prefix}{number}"))
        .find(|key| {
            let topic = TopicName::try_from(key.as_str()).unwrap();
            node.leads(node.cluster.partition_of(&topic))
        })
        .expect("each node leads a partition")
}
