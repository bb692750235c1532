//! Backups of whole nodes. The tests poll the coordinator themselves, so that they can hold it at a chosen step.

use std::future::poll_fn;
use std::os::unix::fs::FileExt as _;
use std::task::Poll;
use std::time::Duration;

use bytes::Bytes;
use futures::future::BoxFuture;
use magpie_backup::{Contents, Error, Reader};
use magpie_cluster::BackupError;
use magpie_state::{Epoch, PublishHead};
use tokio::sync::mpsc;
use tokio::time::timeout;

use crate::history::{self, numbered, publish, set_rule};
use crate::node::sessions::{
    attach, detach, detached, key_led_by, separate_nodes, stop, submit, with_will,
};
use crate::node::{
    Node, PATIENCE, assert_committed, client, delivered, head, nodes, restart, subscribe, until,
};

/// A backup that advances only while the test polls it.
struct Running {
    coordinator: BoxFuture<'static, Result<(), BackupError>>,
    output: mpsc::Receiver<Bytes>,
}

impl Running {
    async fn start(node: &Node) -> Self {
        let (sender, output) = mpsc::channel(10_000);
        let coordinator = node.cluster.backups.begin().await.unwrap().run(sender);
        Self {
            coordinator,
            output,
        }
    }

    /// Advances until a node has pinned a checkpoint. The outboxes are paused then, and no row has been read.
    async fn until_pinned(&mut self, node: &Node) {
        let pinned = poll_fn(|context| {
            if node.cluster.backups.status().pinned > 0 {
                return Poll::Ready(());
            }
            assert!(self.coordinator.as_mut().poll(context).is_pending());
            Poll::Pending
        });
        timeout(PATIENCE, pinned).await.expect("pinned in time");
    }

    /// Runs to the end, and reads the output as `magpie inspect` does.
    async fn finish(mut self) -> Result<Contents, Error> {
        let outcome = timeout(PATIENCE, self.coordinator).await.unwrap();
        let mut file = Vec::new();
        while let Some(chunk) = self.output.recv().await {
            file.extend_from_slice(&chunk);
        }
        let contents = Reader::open(&file[..]).and_then(|mut it| Contents::of_backup(&mut it));
        assert_eq!(outcome.is_ok(), contents.is_ok(), "{outcome:?}");
        contents
    }
}

/// Stores twelve sessions and retained messages, spread over the partitions.
async fn fill(node: &Node, prefix: &str) {
    let publisher = client("publisher");
    let head = PublishHead {
        retain: true,
        ..head(&publisher, Epoch(1))
    };
    for number in 0..12 {
        let name = format!("{prefix}{number}");
        node.cluster
            .sessions
            .attach(attach(&name, 3600))
            .await
            .unwrap();
        assert_committed(&submit(node, &name, "x", &head).await.await.unwrap());
    }
}

#[track_caller]
fn assert_holds(contents: &Contents, count: usize) {
    let found = (
        contents.sessions,
        contents.retained_messages,
        contents.messages,
    );
    assert_eq!(found, (count, count, count));
}

fn outbox_batches(nodes: &[Node]) -> usize {
    let groups = nodes.iter().flat_map(|node| node.cluster.status().groups);
    groups.filter_map(|group| Some(group.holds?.outbox)).sum()
}

/// Sends a will through an outbox from the second node's partition to the third's, and waits until the first node receives it.
async fn send_will(nodes: &mut [Node], name: &str) {
    let (id, topic) = (key_led_by(&nodes[1], name), key_led_by(&nodes[2], name));
    subscribe(&nodes[0], &topic).await;
    let request = with_will(attach(&id, 0), &topic, 0);
    let attached = nodes[0].cluster.sessions.attach(request).await.unwrap();
    detached(&nodes[0], detach(&id, &attached, false)).await;
    assert_eq!(delivered(&mut nodes[0], 1).await, [topic]);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_backup_has_what_was_acknowledged_wherever_the_replicas_are() {
    let mut nodes = separate_nodes(Duration::from_secs(10)).await;
    for (round, prefix) in ["a", "b", "c"].into_iter().enumerate() {
        fill(&nodes[0], prefix).await;
        let contents = Running::start(&nodes[round]).await.finish().await;
        assert_holds(&contents.unwrap(), 12 * (round + 1));
        let status = nodes[round].cluster.backups.status();
        assert_eq!(
            (status.pinned, status.spool_bytes, status.last_ms),
            (0, 0, None)
        );
    }

    nodes[0].cluster.backups.record(1234).await.unwrap();
    let restarted = restart(nodes.remove(2)).await;
    assert_eq!(restarted.cluster.backups.status().last_ms, Some(1234));

    // The only replica of a partition is lost.
    let running = Running::start(&nodes[0]).await;
    drop(restarted);
    let failure = running.finish().await.unwrap_err().to_string();
    assert!(failure.contains("has no available replica"), "{failure}");
    stop(&nodes).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_interrupted_backup_releases_its_pause_and_pins() {
    // With this deadline, the pause does not end by itself during the test.
    let mut nodes = separate_nodes(PATIENCE).await;
    let mut running = Running::start(&nodes[0]).await;
    running.until_pinned(&nodes[1]).await;

    // Wills are delivered during the pause, also after the first, and stay in their outbox.
    send_will(&mut nodes, "first").await;
    send_will(&mut nodes, "second").await;
    assert!(outbox_batches(&nodes) >= 2);
    let second = nodes[2].cluster.backups.begin().await;
    assert!(matches!(second, Err(BackupError::Busy(_))));

    drop(running);
    until("the outboxes are emptied", async || {
        outbox_batches(&nodes) == 0
    })
    .await;
    // These rows reach a backup only through new checkpoints, which a pin would block.
    fill(&nodes[0], "a").await;
    let contents = Running::start(&nodes[2]).await.finish().await.unwrap();
    assert_eq!((contents.sessions, contents.retained_messages), (12, 12));

    // The client disconnects.
    let mut running = Running::start(&nodes[0]).await;
    running.until_pinned(&nodes[1]).await;
    drop(running.output);
    let outcome = running.coordinator.await;
    assert!(
        matches!(outcome, Err(BackupError::Abandoned)),
        "{outcome:?}"
    );
    let is_released = |node: &Node| node.cluster.backups.status().pinned == 0;
    until("the pins are released", async || {
        nodes.iter().all(is_released)
    })
    .await;
    stop(&nodes).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_pause_ends_although_the_coordinator_stalls() {
    let mut nodes = separate_nodes(Duration::from_secs(5)).await;
    let mut running = Running::start(&nodes[0]).await;
    running.until_pinned(&nodes[1]).await;
    send_will(&mut nodes, "will").await;
    until("the outboxes are emptied", async || {
        outbox_batches(&nodes) == 0
    })
    .await;
    assert_eq!(nodes[1].cluster.backups.status().pinned, 1);
    running.finish().await.unwrap();
    stop(&nodes).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_backup_starts_again_when_a_source_dies() {
    let mut nodes = nodes(3, &[]).await;
    fill(&nodes[0], "a").await;
    // The coordinator reads the partitions that it leads from the follower with the lowest id.
    let leads = |node: &Node| {
        node.cluster
            .status()
            .groups
            .iter()
            .any(|it| it.leading && it.holds.is_some())
    };
    nodes.sort_by_key(|node| !leads(node));
    nodes[1..].sort_by_key(|node| node.cluster.node_id());
    let mut running = Running::start(&nodes[0]).await;
    running.until_pinned(&nodes[1]).await;
    drop(nodes.remove(1));
    assert_holds(&running.finish().await.unwrap(), 12);
    stop(&nodes).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn history_is_copied_without_a_pin_and_can_be_left_out() {
    const MESSAGES: u32 = 20_000;
    let nodes = history::nodes(3).await;
    set_rule(&nodes[0], "chat/#", 3600, 1 << 30).await;
    for first in (0..MESSAGES).step_by(2000) {
        publish(&nodes[0], "chat/1", &numbered(first..first + 2000)).await;
    }
    // The coordinator's own replica fails within a run, so the backup continues on another one.
    until("a flush", async || !history::files(&nodes[1]).is_empty()).await;
    for path in history::files(&nodes[1]) {
        // A merge may have replaced the file.
        if let Ok(file) = std::fs::OpenOptions::new().write(true).open(path) {
            let middle = file.metadata().unwrap().len() / 2;
            file.write_all_at(b"damage", middle).unwrap();
        }
    }
    // With this capacity, the backup advances only as the test reads it.
    let (sender, mut output) = mpsc::channel(1);
    let coordinator = tokio::spawn(nodes[1].cluster.backups.begin().await.unwrap().run(sender));
    let mut file = Vec::new();
    while !Reader::open(&file[..])
        .and_then(|mut it| it.next_piece())
        .is_ok_and(|it| it.is_some())
    {
        file.extend_from_slice(&output.recv().await.unwrap());
    }
    assert!(!coordinator.is_finished());
    for node in &nodes {
        let status = node.cluster.backups.status();
        assert_eq!((status.pinned, status.spool_bytes), (0, 0));
    }
    // This message is newer than the partition's section.
    publish(&nodes[0], "chat/1", &numbered(0..1)).await;
    while let Some(chunk) = output.recv().await {
        file.extend_from_slice(&chunk);
    }
    coordinator.await.unwrap().unwrap();
    let contents = Contents::of_backup(&mut Reader::open(&file[..]).unwrap()).unwrap();
    assert_eq!(
        (contents.history_rules, contents.history_messages),
        (1, MESSAGES as usize)
    );

    let (sender, output) = mpsc::channel(10_000);
    let coordinator = nodes[0]
        .cluster
        .backups
        .begin()
        .await
        .unwrap()
        .omitting_history(true)
        .run(sender);
    let contents = Running {
        coordinator,
        output,
    }
    .finish()
    .await
    .unwrap();
    assert_eq!((contents.history_rules, contents.history_messages), (1, 0));
    stop(&nodes).await;
}
