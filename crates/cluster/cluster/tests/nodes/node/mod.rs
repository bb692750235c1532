//! Whole nodes in one process, each with a test for a broker.
#![allow(dead_code, reason = "no test uses all of it")]

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use magpie_cluster::{
    AssignedMessage, Cluster, Config, Event, Handover, Readiness, Submission, Submitted, Tailed,
};
use magpie_codec::{Message, QoS, Text, TopicFilter, TopicName};
use magpie_state::{ClientId, EncodedRecords, Epoch, Extensions, PartitionId, PublishHead, Reach};
use magpie_tests::{eventually, free_ports, scratch_dir};
use tokio::sync::{mpsc, oneshot};
use tokio::time::timeout;

pub(crate) mod receiver;
pub(crate) mod sessions;

pub(crate) const PATIENCE: Duration = Duration::from_secs(120);

/// No node confirms that it has updated the connections of this user.
pub(crate) const STUCK_USER: &str = "stuck";
/// The delivery of a direct message with this payload never ends.
pub(crate) const STUCK_MESSAGE: &str = "stuck";

/// A node whose broker is this test.
pub(crate) struct Node {
    pub(crate) cluster: Cluster,
    pub(crate) config: Config,
    /// Payloads from all tails.
    pub(crate) delivered: mpsc::Receiver<String>,
    /// Whoever holds it stops each tail behind the next message that it delivers.
    pub(crate) tails: Arc<tokio::sync::Mutex<()>>,
    /// What share groups dealt to members here.
    pub(crate) assigned: mpsc::Receiver<(PartitionId, AssignedMessage)>,
    pub(crate) direct: mpsc::Receiver<String>,
    pub(crate) superseded: mpsc::Receiver<(ClientId, Epoch, oneshot::Sender<Option<Handover>>)>,
    /// The answer to whether a client has a newer connection here. Holding it delays the answer, as a closing connection does.
    pub(crate) has_newer: Arc<tokio::sync::Mutex<bool>>,
    dir: Arc<tempfile::TempDir>,
    takes_tails: bool,
    /// Its own, so that a restart leaves nothing of the old life behind.
    pub(crate) runtime: Option<tokio::runtime::Runtime>,
}

impl Node {
    /// Nothing of the node goes on for so long, as if its process were stopped; its connections stay open. Returns when that has begun.
    pub(crate) async fn freeze(&self, pause: Duration) {
        let runtime = self.runtime.as_ref().unwrap();
        let (begin, begun) = oneshot::channel();
        // It has one worker.
        runtime.spawn(async move {
            let _ = begin.send(());
            std::thread::sleep(pause);
        });
        timeout(PATIENCE, begun)
            .await
            .expect("frozen in time")
            .unwrap();
    }

    /// Like [`freeze`](Self::freeze), until the result is dropped.
    pub(crate) async fn stall(&self) -> std::sync::mpsc::SyncSender<()> {
        let (begin, begun) = oneshot::channel();
        let (thaw, thawed) = std::sync::mpsc::sync_channel(1);
        self.runtime.as_ref().unwrap().spawn(async move {
            let _ = begin.send(());
            let _ = thawed.recv();
        });
        timeout(PATIENCE, begun).await.unwrap().unwrap();
        thaw
    }

    /// Whether this node leads the partition.
    pub(crate) fn leads(&self, partition: PartitionId) -> bool {
        let groups = self.cluster.status().groups;
        groups
            .iter()
            .any(|group| group.group == partition.to_string() && group.leading)
    }
}

impl Drop for Node {
    fn drop(&mut self) {
        if let Some(runtime) = self.runtime.take() {
            runtime.shutdown_background();
        }
    }
}

pub(crate) async fn nodes(count: usize, direct_filters: &[&str]) -> Vec<Node> {
    let filters = direct_filters.iter();
    let direct_filters: Vec<_> = filters.map(|filter| (*filter).to_owned()).collect();
    nodes_with(count, |config| {
        config.direct_filters.clone_from(&direct_filters);
    })
    .await
}

/// Timeouts for tests without faults, so that a busy machine causes no election.
pub(crate) fn calm(config: &mut Config) {
    config.settings.get_mut().heartbeat = Some(Duration::from_secs(1));
    config.derive_timeouts();
}

/// Nodes with other settings than the tests' usual ones.
pub(crate) async fn nodes_with(count: usize, change: impl Fn(&mut Config)) -> Vec<Node> {
    form(count, change, true).await
}

/// Nodes whose broker reads no tail, so that any number of messages can be published.
pub(crate) async fn nodes_without_tails(count: usize, change: impl Fn(&mut Config)) -> Vec<Node> {
    form(count, change, false).await
}

async fn form(count: usize, change: impl Fn(&mut Config), takes_tails: bool) -> Vec<Node> {
    let _ = tracing_subscriber::fmt()
        .with_env_filter(tracing_subscriber::EnvFilter::from_default_env())
        .with_test_writer()
        .try_init();
    let addresses: Vec<String> = (0..count)
        .map(|_| format!("127.0.0.1:{}", free_ports(1)))
        .collect();
    let started = addresses.iter().enumerate().map(|(number, address)| {
        let dir = scratch_dir();
        let mut config = Config {
            data_dir: dir.path().to_owned(),
            node_name: format!("node-{number}"),
            cluster_listen: address.clone(),
            cluster_advertise: address.clone(),
            seeds: if count > 1 {
                addresses.clone()
            } else {
                Vec::new()
            },
            cluster_secret: Some("secret".to_owned()),
            partitions: 3,
            ..Config::default()
        };
        config.settings.get_mut().route_linger = Duration::from_millis(200);
        if count == 1 {
            calm(&mut config);
        }
        change(&mut config);
        start(Arc::new(dir), config, takes_tails)
    });
    futures::future::join_all(started).await
}

/// Starts a node on a runtime of its own, and waits until it is ready.
async fn start(dir: Arc<tempfile::TempDir>, config: Config, takes_tails: bool) -> Node {
    let runtime = tokio::runtime::Builder::new_multi_thread()
        .worker_threads(1)
        .enable_all()
        .build()
        .unwrap();
    let node = runtime.spawn(async move {
        let (cluster, events) = Cluster::start(config.clone()).await.unwrap();
        run_broker(cluster, events, dir, config, takes_tails).await
    });
    let mut node = node.await.unwrap();
    node.runtime = Some(runtime);
    let mut readiness = node.cluster.health.readiness();
    let ready = readiness.wait_for(|readiness| *readiness == Readiness::Ready);
    timeout(PATIENCE, ready)
        .await
        .expect("ready in time")
        .unwrap();
    node
}

async fn run_broker(
    cluster: Cluster,
    events: magpie_cluster::Events,
    dir: Arc<tempfile::TempDir>,
    config: Config,
    takes_tails: bool,
) -> Node {
    timeout(PATIENCE, cluster.formed())
        .await
        .expect("formed in time");
    let (deliver, delivered) = mpsc::channel(100_000);
    let tails = Arc::new(tokio::sync::Mutex::new(()));
    let partitions = if takes_tails { cluster.partitions() } else { 0 };
    for partition in 0..partitions {
        let (mut tail, deliver) = (
            cluster.subscriptions.take_tail(PartitionId(partition)),
            deliver.clone(),
        );
        let tails = Arc::clone(&tails);
        tokio::spawn(async move {
            while let Some(tailed) = tail.next().await {
                let batch = match tailed {
                    Tailed::Batch(batch) => batch,
                    Tailed::Lost(lost) => {
                        tail.done(lost.upto);
                        continue;
                    }
                };
                for item in batch.items {
                    let payload = String::from_utf8(item.message.payload.to_vec()).unwrap();
                    let _ = deliver.send(payload).await;
                }
                drop(tails.lock().await);
                tail.done(batch.index);
            }
        });
    }
    let (assignment, assigned) = mpsc::channel(100_000);
    for partition in (0..partitions).map(PartitionId) {
        let (mut tail, assignment) = (cluster.shares.assignments(partition), assignment.clone());
        tokio::spawn(async move {
            while let Some((messages, _)) = tail.next().await {
                for message in messages {
                    let _ = assignment.send((partition, message)).await;
                }
            }
        });
    }
    let (direct_in, direct) = mpsc::channel(100_000);
    let (supersede, superseded) = mpsc::channel(16);
    let has_newer = Arc::new(tokio::sync::Mutex::new(false));
    for mut queue in events {
        let direct_in = direct_in.clone();
        let supersede = supersede.clone();
        let answer = Arc::clone(&has_newer);
        tokio::spawn(async move {
            while let Some(event) = queue.recv().await {
                match event {
                    Event::Direct { messages, taken } => {
                        for message in messages {
                            let payload =
                                String::from_utf8(message.message.payload.to_vec()).unwrap();
                            let _ = direct_in.send(payload).await;
                            if message.message.payload == STUCK_MESSAGE {
                                std::future::pending::<()>().await;
                            }
                        }
                        let _ = taken.send(());
                    }
                    Event::Supersede {
                        client,
                        epoch,
                        gone,
                    } => {
                        let _ = supersede.send((client, epoch, gone)).await;
                    }
                    Event::Leaving { left, .. } => {
                        let answer = Arc::clone(&answer);
                        tokio::spawn(async move { left.send(*answer.lock().await) });
                    }
                    Event::MembershipsChanged { users, updated } => {
                        if users.iter().all(|user| &**user != STUCK_USER) {
                            let _ = updated.send(());
                        }
                    }
                    Event::MarkersChanged(_)
                    | Event::ChatActivity(_)
                    | Event::ChatActivityLost
                    | Event::Presence { .. }
                    | Event::CloseAll { .. } => {}
                }
            }
        });
    }
    Node {
        cluster,
        delivered,
        tails,
        assigned,
        direct,
        superseded,
        has_newer,
        dir,
        takes_tails,
        config,
        runtime: None,
    }
}

pub(crate) fn client(id: &str) -> ClientId {
    ClientId(Text::try_from(id).unwrap())
}

pub(crate) fn message(topic: &str, payload: &str) -> Message {
    Message {
        topic: TopicName::try_from(topic).unwrap(),
        payload: Bytes::copy_from_slice(payload.as_bytes()),
        properties: None,
        stamp: None,
        sender: None,
    }
}

pub(crate) const fn head(client: &ClientId, epoch: Epoch) -> PublishHead<'_> {
    PublishHead {
        client,
        epoch,
        qos: QoS::AtLeastOnce,
        retain: false,
        reach: Reach::Subscribers,
        published_ms: 1,
        dedup: None,
        key: None,
        owner: None,
        original: None,
        condition: None,
        is_exempt: false,
        extensions: Extensions::NONE,
    }
}

pub(crate) async fn publish(node: &Node, topic: &str, payload: &str) -> Submitted {
    let message = message(topic, payload);
    let mut records = EncodedRecords::default();
    records.push_publish(&head(&client("publisher"), Epoch(1)), &message);
    let (done, outcome) = oneshot::channel();
    let submission = Submission {
        records,
        client: client("publisher"),
        done: Box::new(move |outcome| drop(done.send(outcome))),
    };
    let partition = node.cluster.partition_of(&message.topic);
    node.cluster.submit(partition, submission).await.unwrap();
    timeout(PATIENCE, outcome)
        .await
        .expect("answered in time")
        .unwrap()
}

/// Everything is in the log, wherever that is.
#[track_caller]
pub(crate) fn assert_committed(outcome: &Submitted) {
    let is_committed =
        matches!(outcome, Submitted::Committed(committed) if committed.exceptions.is_empty());
    assert!(is_committed, "{outcome:?}");
}

pub(crate) async fn delivered(node: &mut Node, count: usize) -> Vec<String> {
    let mut payloads = Vec::new();
    while payloads.len() < count {
        let payload = timeout(PATIENCE, node.delivered.recv())
            .await
            .expect("delivered in time")
            .unwrap();
        payloads.push(payload);
    }
    payloads
}

pub(crate) async fn subscribe(node: &Node, filter: &str) {
    let filter = TopicFilter::try_from(filter).unwrap();
    let watch = node.cluster.subscriptions.watch([&filter]);
    let partitions = node.cluster.partitions_of(&filter);
    let passed = node.cluster.subscriptions.passed(&partitions, watch).await;
    assert!(passed.iter().all(Option::is_some), "{passed:?}");
    node.cluster.subscriptions.routed(watch).await;
}

/// Stops a node and starts it again, with its data, as another life.
pub(crate) async fn restart(mut node: Node) -> Node {
    node.cluster.stop().await;
    let runtime = node.runtime.take().unwrap();
    let starting = start(Arc::clone(&node.dir), node.config.clone(), node.takes_tails);
    drop(node);
    let ended = tokio::task::spawn_blocking(move || runtime.shutdown_timeout(PATIENCE));
    ended.await.unwrap();
    starting.await
}

pub(crate) async fn until(what: &str, holds: impl AsyncFnMut() -> bool) {
    eventually(PATIENCE, what, holds).await;
}
