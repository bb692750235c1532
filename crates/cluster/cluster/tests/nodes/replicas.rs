//! Tests of a leader's tasks, and of a node with a blank replica.

use std::sync::Arc;

use magpie_archive::ReplicaArchives;
use magpie_cluster::{Fetch, ShareMember, group_of};
use magpie_codec::{QoS, TopicFilter, TopicName};
use magpie_control::Archives as _;
use magpie_raft::{Config, GroupParts, RaftGroup, Registry};
use magpie_state::{PartitionId, Position};
use magpie_storage::{Log, MemoryStore, Options, PayloadDir, RealDisk};
use tokio::sync::{mpsc, oneshot};
use tokio::time::timeout;
use tokio_util::sync::CancellationToken;

use crate::node::sessions::attach;
use crate::node::{Node, PATIENCE, assert_committed, client, delivered, nodes, publish, subscribe};

/// A leader's task. It reports a channel that closes when the task is dropped.
async fn report(started: mpsc::Sender<oneshot::Sender<()>>) {
    let (task, alive) = oneshot::channel();
    started.try_send(task).unwrap();
    alive.await.unwrap();
}

#[tokio::test]
async fn the_task_of_a_leader_ends_with_its_replica_and_at_stop() {
    let node = crate::node::nodes_with(1, |it| it.partitions = 1)
        .await
        .remove(0);
    let groups = &node.cluster.partitions.groups;
    let lead = async |stop| {
        let (started, mut tasks) = mpsc::channel(1);
        groups.lead(&stop, started, |started, _, _| report(started));
        timeout(PATIENCE, tasks.recv()).await.unwrap().unwrap()
    };
    let stop = CancellationToken::new();
    let mut stopped = lead(stop.clone()).await;
    let mut running = lead(CancellationToken::new()).await;
    stop.cancel();
    timeout(PATIENCE, stopped.closed()).await.unwrap();
    assert!(!running.is_closed());
    node.cluster.stop().await;
    timeout(PATIENCE, running.closed()).await.unwrap();
}

/// Puts a blank replica in the place of the one that a node has. No leader finds it, so it stays blank.
async fn make_blank(node: &Node, partition: PartitionId) -> tempfile::TempDir {
    let inner = &node.cluster;
    let disk = tempfile::tempdir().unwrap();
    let (log, _) = Log::open(disk.path(), Options::default(), RealDisk).unwrap();
    let blank = GroupParts {
        group: group_of(partition),
        node: node.cluster.node_id(),
        log,
        stores: magpie_raft::Stores {
            rows: Arc::new(MemoryStore::default()),
            payloads: PayloadDir::new(disk.path().join("payloads"), RealDisk),
        },
        channels: inner.partitions.channels.clone(),
        registry: Registry::default(),
        config: Config::default(),
        format: inner.control.format().clone(),
        observer: inner.feeds.restart(partition, &inner.partitions.groups),
        hold: Arc::new(u64::MAX.into()),
    };
    let (blank, access) = RaftGroup::start(blank).await.unwrap();
    let replaced = inner.partitions.groups.partition(partition).unwrap();
    let history =
        magpie_history::StoreFiles::open("absent".into(), &magpie_history::Cache::default())
            .unwrap();
    let archives = ReplicaArchives(inner.partitions.clone());
    let archive = archives.start(blank.clone(), access, history);
    inner.partitions.groups.insert(
        partition,
        blank,
        access,
        archive,
        &magpie_cluster::Config::default(),
    );
    replaced.stop().await;
    disk
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn clients_of_a_node_with_a_blank_replica_are_served_by_the_leader() {
    let mut nodes = nodes(3, &[]).await;
    let topic = TopicName::from_static("jobs/1");
    let partition = nodes[0].cluster.partition_of(&topic);
    for node in &nodes {
        let caught_up = node.cluster.partitions.groups.has_current(partition);
        timeout(PATIENCE, caught_up).await.unwrap();
    }
    let follower = nodes.iter().position(|node| !node.leads(partition));
    let mut reader = nodes.remove(follower.unwrap());
    let disk = make_blank(&reader, partition).await;

    subscribe(&reader, "jobs/+").await;
    let workers = TopicFilter::from_static("$share/workers/jobs/+");
    let qos = QoS::AtLeastOnce;
    let joined = reader
        .cluster
        .shares
        .join(&workers, ShareMember(1), qos, None, false);
    timeout(PATIENCE, joined).await.unwrap().unwrap();
    let expected = ["a", "b", "c"];
    for payload in expected {
        assert_committed(&publish(&nodes[0], "jobs/1", payload).await);
    }

    assert_eq!(delivered(&mut reader, expected.len()).await, expected);
    let fetch = Fetch {
        filters: vec![TopicFilter::from_static("jobs/+")],
        after: Position::START,
        bytes_max: 1 << 20,
    };
    let fetched = reader
        .cluster
        .queued
        .fetch(partition, &fetch)
        .await
        .unwrap();
    assert_eq!(fetched.items.len(), expected.len());

    let client = (0..)
        .map(|number| client(&format!("phone-{number}")))
        .find(|client| reader.cluster.session_partition(client) == partition)
        .unwrap();
    nodes[0]
        .cluster
        .sessions
        .attach(attach(&client.0, 3600))
        .await
        .unwrap();
    let sessions = reader.cluster.inspector.sessions(None, 10).await.unwrap();
    assert_eq!(sessions[0].client, client);
    // As whoever asks for no position in particular.
    let takeover = &reader.cluster.sessions.takeover;
    assert!(takeover.look_up(&client, 0).await.unwrap().is_some());

    let assigned = timeout(PATIENCE, reader.assigned.recv()).await;
    let (_, assigned) = assigned.expect("dealt in time").unwrap();
    assert_eq!(assigned.message.unwrap().message.payload, expected[0]);

    assert!(
        reader
            .cluster
            .partitions
            .groups
            .current(partition)
            .is_none()
    );
    for node in nodes.iter().chain([&reader]) {
        node.cluster.stop().await;
    }
    drop(disk);
}
