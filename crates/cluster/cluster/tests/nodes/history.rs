//! History on whole nodes: every replica has every acknowledged message, also after trims, restarts and damage.

use std::os::unix::fs::MetadataExt as _;
use std::path::PathBuf;
use std::time::Duration;

use magpie_cluster::{HistoryPage, HistorySelection, Submission};
use magpie_codec::{Text, TopicFilter};
use magpie_failpoint::wall_ms;
use magpie_state::{EncodedRecords, Epoch, HistoryChange, PartitionId, PublishHead};
use tokio::sync::oneshot;

use crate::node::{
    Node, PATIENCE, assert_committed, calm, client, head, message, nodes_with, restart, until,
};

const PARTITION: PartitionId = PartitionId(0);

/// Nodes that trim their logs, and so flush their history, several times a second.
pub(crate) async fn nodes(count: usize) -> Vec<Node> {
    nodes_with(count, |config| {
        calm(config);
        (config.partitions, config.settings.get_mut().log_retain) = (1, Duration::from_millis(200));
        config.settings.get_mut().log_hold = Duration::ZERO;
    })
    .await
}

pub(crate) async fn set_rule(node: &Node, filter: &str, retention_s: u64, bytes_max: u64) {
    let change = HistoryChange::Set {
        filter: filter.to_owned(),
        retention_s,
        bytes_max,
        now_ms: wall_ms(),
        edit_within_s: 0,
        announces_erasures: false,
        has_chats: false,
        stores_qos0: false,
        user_bytes_per_day: 0,
        restrictions: magpie_state::Restrictions::default(),
    };
    node.cluster.history.change(change).await.unwrap();
}

pub(crate) async fn publish(node: &Node, topic: &str, payloads: &[String]) {
    publish_at(node, topic, payloads, wall_ms()).await;
}

async fn publish_at(node: &Node, topic: &str, payloads: &[String], published_ms: u64) {
    let (publisher, mut records) = (client("publisher"), EncodedRecords::default());
    let head = PublishHead {
        published_ms,
        ..head(&publisher, Epoch(1))
    };
    for payload in payloads {
        let mut message = message(topic, payload);
        message.sender = Some(Text::from_static("ann"));
        records.push_publish(&head, &message);
    }
    let (done, outcome) = oneshot::channel();
    let submission = Submission {
        records,
        client: publisher.clone(),
        done: Box::new(move |outcome| drop(done.send(outcome))),
    };
    node.cluster.submit(PARTITION, submission).await.unwrap();
    assert_committed(&outcome.await.unwrap());
}

pub(crate) fn numbered(numbers: std::ops::Range<u32>) -> Vec<String> {
    numbers.map(|number| format!("{number:0200}")).collect()
}

/// All payloads, read in pages of seven.
async fn read(node: &Node, filter: &str, is_newest_first: bool) -> Vec<String> {
    let mut selection = [HistorySelection {
        is_newest_first,
        ..HistorySelection::new(TopicFilter::try_from(filter).unwrap(), 7)
    }];
    let mut payloads = Vec::new();
    loop {
        let page = node
            .cluster
            .history
            .read(PARTITION, &selection)
            .await
            .unwrap()
            .remove(0);
        for item in page.messages {
            assert_eq!(item.message.sender.as_deref(), Some("ann"));
            payloads.push(String::from_utf8(item.message.payload.to_vec()).unwrap());
        }
        selection[0].after = page.next;
        if selection[0].after.is_none() {
            return payloads;
        }
    }
}

/// The first page of a filter.
async fn page(node: &Node, filter: &'static str) -> HistoryPage {
    let all = [HistorySelection::new(
        TopicFilter::from_static(filter),
        1000,
    )];
    let pages = node.cluster.history.read(PARTITION, &all).await;
    pages.unwrap().remove(0)
}

/// The history files that hold messages.
pub(crate) fn files(node: &Node) -> Vec<PathBuf> {
    let files = std::fs::read_dir(node.config.data_dir.join("history/0"));
    let paths = files.into_iter().flatten().map(|file| file.unwrap().path());
    let holds_messages = |path: &PathBuf| {
        path.extension().is_some_and(|it| it == "run")
            && path.metadata().is_ok_and(|it| it.len() > 200)
    };
    paths.filter(holds_messages).collect()
}

fn has_on_disk(node: &Node, payloads: &[String]) -> bool {
    let bytes: Vec<u8> = files(node)
        .iter()
        .flat_map(|path| std::fs::read(path).unwrap_or_default())
        .collect();
    let text = String::from_utf8_lossy(&bytes);
    payloads.iter().all(|payload| text.contains(payload))
}

#[tokio::test]
async fn a_damaged_file_is_replaced_from_another_replica() {
    let nodes = nodes(3).await;
    set_rule(&nodes[0], "chat/#", 3600, 1 << 30).await;
    publish(&nodes[0], "chat/1", &numbered(0..300)).await;
    until("a flush", async || {
        has_on_disk(&nodes[1], &numbered(0..300))
    })
    .await;
    let path = files(&nodes[1]).remove(0);
    let mut bytes = std::fs::read(&path).unwrap();
    bytes[1000..3000].fill(b'x');
    std::fs::write(&path, bytes).unwrap();
    assert!(!has_on_disk(&nodes[1], &numbered(0..300)));
    assert_eq!(read(&nodes[1], "chat/1", false).await, numbered(0..300));
    until("the repair", async || {
        has_on_disk(&nodes[1], &numbered(0..300))
    })
    .await;
}

#[tokio::test]
async fn the_node_with_the_only_copy_of_some_history_is_removed_only_by_force() {
    let mut nodes = nodes_with(3, |config| {
        (config.partitions, config.settings.get_mut().log_retain) = (1, Duration::from_millis(200));
        config.settings.get_mut().log_hold = Duration::ZERO;
        config.down_after = Duration::from_secs(3);
    })
    .await;
    set_rule(&nodes[0], "chat/#", 3600, 1 << 30).await;
    publish(&nodes[0], "chat/1", &numbered(0..300)).await;
    for node in &nodes {
        until("a flush", async || has_on_disk(node, &numbered(0..300))).await;
    }
    let stopped = nodes.remove(2);
    let gone = stopped.cluster.node_id();
    stopped.cluster.stop().await;
    let cluster = &nodes[0].cluster;
    until("the node is down", async || {
        let status = cluster.status();
        status.members.iter().any(|it| it.state == "down") && status.not_ready.is_empty()
    })
    .await;
    for path in nodes.iter().flat_map(files) {
        let mut bytes = std::fs::read(&path).unwrap();
        bytes[1000..3000].fill(b'x');
        std::fs::write(&path, bytes).unwrap();
    }
    // This read tries both replicas, which makes them find the damage.
    let all = [HistorySelection::new(TopicFilter::from_static("#"), 1000)];
    assert!(cluster.history.read(PARTITION, &all).await.is_err());
    let refusal = cluster
        .removal
        .remove_member(gone, false, false)
        .await
        .unwrap_err();
    assert!(refusal.to_string().contains("only copy"), "{refusal}");

    cluster
        .removal
        .remove_member(gone, true, false)
        .await
        .unwrap();
    until("the intact part is readable", async || {
        cluster.history.read(PARTITION, &all).await.is_ok()
    })
    .await;
    let saved = read(&nodes[0], "chat/1", false).await;
    assert!(!saved.is_empty() && saved.len() < 300, "{}", saved.len());
    assert!(numbered(0..300).ends_with(&saved));
    for node in &nodes {
        assert!(page(node, "chat/1").await.crosses_gap);
    }
}

#[tokio::test]
async fn the_intact_blocks_of_a_damaged_file_survive_on_whichever_replica_it_is() {
    let mut nodes = nodes(3).await;
    set_rule(&nodes[0], "chat/#", 3600, 1 << 30).await;
    publish(&nodes[0], "chat/1", &numbered(0..300)).await;
    for node in &nodes {
        until("a flush", async || has_on_disk(node, &numbered(0..300))).await;
    }
    // The log no longer has the messages then.
    nodes[0].cluster.erasures.flush(PATIENCE).await.unwrap();
    let leads = |node: &Node| {
        node.cluster
            .status()
            .groups
            .iter()
            .any(|it| it.leading && it.group != "control")
    };
    nodes.sort_by_key(leads);
    for node in &nodes {
        node.cluster.stop().await;
    }
    nodes[1..]
        .iter()
        .flat_map(files)
        .for_each(|it| std::fs::remove_file(it).unwrap());
    for path in files(&nodes[0])
        .iter()
        .filter(|it| it.metadata().unwrap().len() > 3000)
    {
        let mut bytes = std::fs::read(path).unwrap();
        bytes[1000..3000].fill(b'x');
        std::fs::write(path, bytes).unwrap();
    }
    let nodes = futures::future::join_all(nodes.into_iter().map(restart)).await;
    let all = [HistorySelection::new(TopicFilter::from_static("#"), 1000)];
    for node in &nodes {
        until("the loss is settled", async || {
            node.cluster.history.read(PARTITION, &all).await.is_ok()
        })
        .await;
        let saved = read(node, "chat/1", false).await;
        assert!((1..300).contains(&saved.len()), "{}", saved.len());
    }
}

/// Restarts a node as if it had never completed a scrub, like a new replica.
async fn restart_unscrubbed(node: Node) -> Node {
    let dir = node.config.data_dir.join("history/0");
    until("the scrub is recorded", async || {
        let mut all = std::fs::read_dir(&dir).unwrap().flatten();
        let mark = all.find(|it| it.file_name().to_string_lossy().starts_with("erased-"));
        mark.is_some_and(|it| std::fs::remove_file(it.path()).is_ok())
    })
    .await;
    restart(node).await
}

#[tokio::test]
async fn a_new_replica_keeps_its_history_if_it_restarts_before_its_first_scrub() {
    let node = nodes(1).await.remove(0);
    let left = node.cluster.erasures.flush(PATIENCE).await.unwrap();
    assert!(left.is_empty(), "{left:?}");
    let node = restart_unscrubbed(node).await;
    set_rule(&node, "chat/#", 3600, 1 << 30).await;
    publish(&node, "chat/1", &numbered(0..20)).await;
    until("a flush", async || has_on_disk(&node, &numbered(0..20))).await;
    let run = std::fs::File::open(&files(&node)[0]).unwrap();

    let node = restart_unscrubbed(node).await;
    assert_eq!(read(&node, "chat/1", false).await, numbered(0..20));
    // The log may still have the messages, so the read alone proves nothing.
    assert_eq!(run.metadata().unwrap().nlink(), 1, "the file was deleted");
}

#[tokio::test]
async fn history_beyond_its_age_or_budget_leaves_the_disk() {
    let nodes = nodes(1).await;
    let node = &nodes[0];
    set_rule(node, "brief/#", 1, 1 << 30).await;
    set_rule(node, "small/#", 3600, 30_000).await;
    publish(node, "brief/1", &numbered(1000..1010)).await;
    for numbers in [0..100, 100..200] {
        publish(node, "small/1", &numbered(numbers.clone())).await;
        until("a flush", async || {
            has_on_disk(node, &numbered(numbers.clone()))
        })
        .await;
    }
    until("only the newest run is left", async || {
        files(node).len() == 1
    })
    .await;
    assert_eq!(read(node, "#", false).await, numbered(100..200));
}

#[tokio::test]
async fn a_new_rule_is_complete_after_the_last_message_that_it_missed() {
    let node = nodes_with(1, |config| config.partitions = 1)
        .await
        .remove(0);
    // As if these had been published between the rule's creation and its arrival in the partition.
    let missed_ms = wall_ms() + 3_600_000;
    publish_at(&node, "chat/1", &numbered(0..1), missed_ms).await;
    publish_at(&node, "other", &numbered(1..2), missed_ms + 5).await;
    set_rule(&node, "chat/#", 3600, 1 << 30).await;
    assert_eq!(page(&node, "chat/1").await.floor.unwrap().1, missed_ms + 1);

    // The time outlives the log.
    node.cluster.erasures.flush(PATIENCE).await.unwrap();
    let node = restart(node).await;
    assert_eq!(page(&node, "chat/1").await.floor.unwrap().1, missed_ms + 1);
    let usage = node.cluster.history.usage().await.unwrap();
    assert_eq!(usage[0].complete_from_ms, missed_ms + 1);
}

#[tokio::test]
async fn a_lower_budget_drops_history_for_good_and_up_to_its_last_message() {
    let node = &nodes(1).await[0];
    set_rule(node, "chat/#", 3600, 1 << 30).await;
    let dropped_ms = wall_ms() + 5;
    publish_at(node, "chat/1", &numbered(0..100), dropped_ms).await;
    let last = page(node, "chat/1").await.messages[99].position;
    until("a flush", async || has_on_disk(node, &numbered(0..100))).await;
    set_rule(node, "chat/#", 3600, 4096).await;
    set_rule(node, "chat/#", 3600, 1 << 30).await;
    let page = page(node, "chat/1").await;
    assert_eq!((page.count, page.floor), (0, Some((last, dropped_ms + 1))));
}

#[tokio::test]
async fn expired_messages_leave_the_disk_and_do_not_return_with_a_longer_period() {
    let node = nodes_with(1, |config| config.partitions = 1)
        .await
        .remove(0);
    let ago = |hours: u64| wall_ms() - hours * 3_600_000;
    set_rule(&node, "chat/#", 10 * 3600, 1 << 30).await;
    set_rule(&node, "chat/kept", 10 * 3600, 1 << 30).await;
    publish_at(&node, "chat/kept", &numbered(90..91), ago(6)).await;
    publish_at(&node, "chat/1", &numbered(0..20), ago(5)).await;
    publish_at(&node, "chat/1", &numbered(20..30), ago(3)).await;
    // One file has all of these, and does not expire as a whole.
    node.cluster.erasures.flush(PATIENCE).await.unwrap();
    assert!(has_on_disk(&node, &numbered(0..30)));

    set_rule(&node, "chat/#", 4 * 3600, 1 << 30).await;
    node.cluster.erasures.flush(PATIENCE).await.unwrap();
    assert!(
        numbered(0..20)
            .chunks(1)
            .all(|one| !has_on_disk(&node, one))
    );
    set_rule(&node, "chat/#", 10 * 3600, 1 << 30).await;
    assert_eq!(read(&node, "chat/1", false).await, numbered(20..30));
    assert_eq!(read(&node, "chat/kept", true).await, numbered(90..91));

    // These expire while the short period is in force.
    set_rule(&node, "chat/#", 3600, 1 << 30).await;
    publish_at(&node, "chat/1", &numbered(30..40), ago(2)).await;
    publish(&node, "chat/1", &numbered(40..50)).await;
    set_rule(&node, "chat/#", 10 * 3600, 1 << 30).await;
    assert_eq!(read(&node, "chat/1", false).await, numbered(40..50));
}
