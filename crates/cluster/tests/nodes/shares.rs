//! Share groups whose members are on several nodes, come, go, and die.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use futures::future::join_all;
use magpie_cluster::{AssignedMessage, ShareMember};
use magpie_codec::{QoS, TopicFilter};
use magpie_state::{Epoch, PartitionId, Record, ShareSession};
use parking_lot::Mutex;
use tokio::time::timeout;

use crate::node::{Node, PATIENCE, assert_committed, client, nodes, nodes_with, publish};

const JOBS: &str = "$share/workers/jobs/+";

async fn join(node: &Node, member: u64, session: Option<ShareSession>) {
    join_group(node, member, session, false).await;
}

async fn join_group(node: &Node, member: u64, session: Option<ShareSession>, in_order: bool) {
    let qos = QoS::ExactlyOnce;
    let filter = TopicFilter::from_static(JOBS);
    let member = ShareMember(member);
    let joined = node
        .cluster
        .join_share(&filter, member, qos, session, in_order);
    joined.await.unwrap();
}

fn session(id: &str, epoch: u64) -> Option<ShareSession> {
    Some(ShareSession {
        client: client(id),
        session: Epoch(1),
        epoch: Epoch(epoch),
    })
}

async fn publish_jobs(node: &Node, numbers: std::ops::Range<u32>) {
    let jobs = numbers.map(async |number| {
        let topic = format!("jobs/{}", number % 7);
        assert_committed(&publish(node, &topic, &number.to_string()).await);
    });
    join_all(jobs).await;
}

/// What was dealt to a member of a node next.
async fn assigned(node: &mut Node) -> (PartitionId, AssignedMessage) {
    let assigned = timeout(PATIENCE, node.assigned.recv()).await;
    assigned.expect("dealt in time").unwrap()
}

fn payload(message: &AssignedMessage) -> u32 {
    let item = message.message.as_ref().unwrap();
    std::str::from_utf8(&item.message.payload)
        .unwrap()
        .parse()
        .unwrap()
}

async fn done(node: &Node, partition: PartitionId, message: &AssignedMessage) {
    let done = vec![(message.assigned.join_id, vec![message.assigned.position])];
    let record = [Record::ShareDone { done }];
    node.cluster
        .commit_shares(partition, &record)
        .await
        .unwrap();
}

async fn part(node: &Node, member: u64) {
    let record = [Record::DetachShare {
        member,
        sent: Some(Vec::new()),
    }];
    for partition in (0..node.cluster.partitions()).map(PartitionId) {
        node.cluster
            .commit_shares(partition, &record)
            .await
            .unwrap();
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn each_message_is_dealt_to_one_member_and_again_when_that_one_goes() {
    let mut nodes = nodes(3, &[]).await;
    for (number, node) in (0..).zip(&nodes) {
        join(node, number, None).await;
    }
    publish_jobs(&nodes[0], 0..90).await;
    let mut got = BTreeMap::new();
    for (number, node) in (0..).zip(&mut nodes) {
        for _ in 0..10 {
            let (partition, message) = assigned(node).await;
            assert_eq!(
                (message.assigned.member, message.assigned.qos),
                (number, QoS::AtLeastOnce)
            );
            assert!(
                got.insert(payload(&message), number).is_none(),
                "dealt once"
            );
            done(node, partition, &message).await;
        }
    }
    // The first leaves in order, the second's node dies: the third gets what they had and were not done with.
    part(&nodes[0], 0).await;
    nodes[1].cluster.stop().await;
    while got.len() < 90 {
        let (partition, message) = assigned(&mut nodes[2]).await;
        got.entry(payload(&message)).or_insert(2);
        done(&nodes[2], partition, &message).await;
    }
    assert_eq!(
        got.into_keys().collect::<Vec<_>>(),
        (0..90).collect::<Vec<_>>()
    );
    for node in [&nodes[0], &nodes[2]] {
        node.cluster.stop().await;
    }
}

/// What was written first of each chat. Whoever writes something again, changes nothing.
type Written = BTreeMap<String, Vec<u32>>;

/// Takes what is dealt to a member, until all is written. Some are slower than others.
async fn write(mut node: Node, written: &Mutex<Written>, total: usize, pause: Duration) -> Node {
    while written.lock().values().map(Vec::len).sum::<usize>() < total {
        let next = timeout(Duration::from_millis(200), node.assigned.recv()).await;
        let Ok(Some((partition, message))) = next else {
            continue;
        };
        let topic = message.message.as_ref().unwrap().message.topic.to_string();
        let number = payload(&message);
        {
            let mut written = written.lock();
            let chat = written.entry(topic.clone()).or_default();
            if !chat.contains(&number) {
                assert_eq!(number as usize, chat.len(), "{topic} is out of order");
                chat.push(number);
            }
        }
        tokio::time::sleep(pause).await;
        done(&node, partition, &message).await;
    }
    node
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn chats_are_written_in_order_though_a_node_dies_that_writes_and_leads() {
    const CHATS: usize = 20;
    const MESSAGES: usize = 10;
    let mut nodes = nodes_with(3, |config| config.share_window = 8).await;
    for (number, node) in (0..).zip(&nodes) {
        // For all of them, whoever asks.
        join_group(node, number, None, number == 1).await;
    }
    for number in 0..MESSAGES {
        let chats = (0..CHATS).map(async |chat| {
            let outcome = publish(&nodes[0], &format!("jobs/{chat}"), &number.to_string()).await;
            assert_committed(&outcome);
        });
        join_all(chats).await;
    }
    let written = Mutex::default();
    let (third, second) = (nodes.pop().unwrap(), nodes.pop().unwrap());
    let first = nodes.pop().unwrap();
    let doomed = second.cluster.clone();
    let total = CHATS * MESSAGES;
    let dying = async {
        let dies_at = total / 3;
        let writing = write(second, &written, dies_at, Duration::from_millis(5));
        // With what it has and has not written.
        let second = writing.await;
        doomed.stop().await;
        second
    };
    let (first, third, _second) = tokio::join!(
        write(first, &written, total, Duration::ZERO),
        write(third, &written, total, Duration::from_millis(10)),
        dying,
    );
    let written = written.into_inner();
    assert_eq!(written.len(), CHATS);
    for node in [&first, &third] {
        node.cluster.stop().await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn messages_wait_for_a_session_and_its_window_bounds_what_it_has() {
    // One without a replica of each partition.
    let mut nodes = nodes_with(4, |config| {
        config.share_window = 5;
        config.log_retain = Duration::from_secs(1);
        config.log_retain_bytes = 1;
    })
    .await;
    join(&nodes[0], 1, session("worker", 1)).await;
    part(&nodes[0], 1).await;
    publish_jobs(&nodes[0], 0..60).await;
    // Long enough for the log to be trimmed.
    tokio::time::sleep(Duration::from_secs(3)).await;
    assert!(nodes[0].assigned.try_recv().is_err(), "nobody is there");
    let mut seen = BTreeSet::new();
    let mut open = Vec::new();
    join(&nodes[3], 7, session("worker", 2)).await;
    let partitions = usize::from(nodes[3].cluster.partitions());
    for _ in 0..5 * partitions {
        let next = assigned(&mut nodes[3]).await;
        assert_eq!(next.1.assigned.member, 7);
        open.push(next);
    }
    let more = timeout(Duration::from_secs(3), nodes[3].assigned.recv()).await;
    assert!(more.is_err(), "a window for each partition");
    while seen.len() < 60 {
        let (partition, message) = match open.pop() {
            Some(next) => next,
            None => assigned(&mut nodes[3]).await,
        };
        assert!(seen.insert(payload(&message)), "dealt once");
        done(&nodes[3], partition, &message).await;
    }
    for node in &nodes {
        node.cluster.stop().await;
    }
}
