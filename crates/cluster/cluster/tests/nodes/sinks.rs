//! Sinks on whole nodes: every acknowledged message reaches the receiver, in order per topic, and its backlog leaves the disk.

use std::collections::HashSet;
use std::ops::Range;
use std::time::Duration;

use magpie_cluster::{NewSink, SinkError, SinkStatus, SinkUpdate, Submission};
use magpie_codec::{MessageProperties, Text};
use magpie_failpoint::wall_ms;
use magpie_state::{
    EncodedRecords, Epoch, Erasure, HistoryChange, PartitionId, PublishHead, SINK_BYTES_MIN,
    SinkPause, SinkStart,
};
use tokio::sync::oneshot;

use crate::node::receiver::Receiver;
use crate::node::{
    Node, PATIENCE, assert_committed, client, head, message, nodes_with, restart, until,
};

/// Nodes that trim their logs, and so write their backlogs into files, several times a second.
async fn nodes(count: usize, partitions: u16) -> Vec<Node> {
    nodes_with(count, |config| {
        (config.partitions, config.settings.get_mut().log_retain) =
            (partitions, Duration::from_millis(200));
        config.settings.get_mut().log_hold = Duration::ZERO;
    })
    .await
}

fn sink(name: &str, filters: &[&str], receiver: &Receiver, batch: Option<u32>) -> NewSink {
    NewSink {
        name: name.to_owned(),
        filters: filters.iter().map(|it| (*it).to_owned()).collect(),
        destination: receiver.destination(batch),
        bytes_max: None,
        dead_letter_topic: None,
        dead_letter_bytes: None,
        start: SinkStart::Now,
        stores_qos0: false,
    }
}

fn numbered(topic: &str, numbers: Range<u32>) -> Vec<String> {
    numbers.map(|it| format!("{topic} {it:0200}")).collect()
}

async fn publish(node: &Node, topic: &str, numbers: Range<u32>) {
    publish_with(node, topic, &numbered(topic, numbers), None).await;
}

async fn publish_with(
    node: &Node,
    topic: &str,
    payloads: &[String],
    expiry_interval_s: Option<u32>,
) {
    let (publisher, mut records) = (client("publisher"), EncodedRecords::default());
    let head = PublishHead {
        published_ms: wall_ms(),
        ..head(&publisher, Epoch(1))
    };
    let mut message = message(topic, "");
    message.sender = Some(Text::from_static("ann"));
    message.properties = expiry_interval_s.map(|_| {
        Box::new(MessageProperties {
            expiry_interval_s,
            ..MessageProperties::default()
        })
    });
    for payload in payloads {
        message.payload = payload.clone().into();
        records.push_publish(&head, &message);
    }
    let (done, outcome) = oneshot::channel();
    let submission = Submission {
        records,
        client: publisher.clone(),
        done: Box::new(move |outcome| drop(done.send(outcome))),
    };
    let partition = node.cluster.partition_of(&message.topic);
    node.cluster.submit(partition, submission).await.unwrap();
    assert_committed(&outcome.await.unwrap());
}

/// Waits for a complete status of the oldest sink that meets a condition.
async fn status(node: &Node, what: &str, holds: impl Fn(&SinkStatus) -> bool) -> SinkStatus {
    let deadline = tokio::time::Instant::now() + PATIENCE;
    loop {
        match node.cluster.sinks.status().await.into_iter().next() {
            Some(first) if first.is_complete && holds(&first) => return first,
            other => assert!(tokio::time::Instant::now() < deadline, "{what}: {other:?}"),
        }
        tokio::time::sleep(Duration::from_millis(50)).await;
    }
}

async fn drained(node: &Node) -> SinkStatus {
    let is_drained = |it: &SinkStatus| it.lag_messages == 0 && !it.is_reading_history;
    status(node, "the backlog is delivered", is_drained).await
}

/// The first deliveries of a topic.
fn firsts(receiver: &Receiver, topic: &str) -> Vec<String> {
    let (mut payloads, mut seen) = (receiver.payloads(), HashSet::new());
    payloads.retain(|it| it.split(' ').next() == Some(topic) && seen.insert(it.clone()));
    payloads
}

/// Whether a file of the first partition holds messages.
fn has_files(node: &Node) -> bool {
    let files = std::fs::read_dir(node.config.data_dir.join("history/0"));
    let mut files = files.into_iter().flatten().flatten();
    files.any(|file| file.metadata().is_ok_and(|it| it.len() > 200))
}

#[tokio::test]
async fn first_deliveries_are_complete_and_in_order_across_outages_and_leader_changes() {
    const TOPICS: [&str; 3] = ["chat/b", "chat/a", "chat/c"];
    let (mut nodes, receiver) = (nodes(3, 1).await, Receiver::start().await);
    publish(&nodes[0], "chat/a", 900..901).await;
    let new = sink("db", &["chat/#", "+/a"], &receiver, Some(40));
    nodes[1].cluster.sinks.add(new).await.unwrap();
    receiver.answer(Some(503));
    for round in 0..4 {
        for topic in TOPICS {
            publish(&nodes[2], topic, round * 100..round * 100 + 100).await;
        }
        publish(&nodes[0], "other", 0..1).await;
    }
    until("the log is trimmed", async || nodes.iter().all(has_files)).await;
    let down = status(&nodes[2], "a retry", |it| it.is_failing).await;
    assert_eq!((down.lag_messages, down.delivered), (1200, 0));
    assert!(
        down.lag_ms > 0 && down.backlog_bytes > 1200 * 200,
        "{down:?}"
    );
    assert!(down.last_error.unwrap().1.contains("503"));

    // The leader stalls inside a window, and sends again after it was deposed.
    receiver.answer(None);
    let held = receiver.responses.lock().await;
    // Its size depends on how often the outage has halved the batch.
    until("a request", async || !receiver.payloads().is_empty()).await;
    let accepted = receiver.payloads().len();
    // After this time, the leader commits its cursor before the next request.
    tokio::time::sleep(Duration::from_millis(250)).await;
    drop(held);
    let held = receiver.responses.lock().await;
    until("the next", async || receiver.payloads().len() > accepted).await;
    let leader = async |nodes: &[Node], except: usize| {
        let mut found = None;
        until("a leader", async || {
            found = (0..3).find(|at| *at != except && nodes[*at].leads(PartitionId(0)));
            found.is_some()
        })
        .await;
        found.unwrap()
    };
    let first = leader(&nodes, 3).await;
    nodes[first].freeze(Duration::from_secs(5)).await;
    drop(held);
    let second = leader(&nodes, first).await;
    for topic in TOPICS {
        publish(&nodes[second], topic, 400..450).await;
    }
    let restarted = restart(nodes.remove(second)).await;
    nodes.push(restarted);

    let done = drained(&nodes[2]).await;
    assert_eq!(
        (done.delivered, done.backlog_bytes, done.is_failing),
        (1350, 0, false)
    );
    for topic in TOPICS {
        assert_eq!(firsts(&receiver, topic), numbered(topic, 0..450));
    }
    assert_eq!(firsts(&receiver, "other"), [""; 0]);
    until("the files are deleted", async || {
        !nodes.iter().any(has_files)
    })
    .await;
}

#[tokio::test]
async fn a_sink_that_has_caught_up_sends_each_message_once_and_then_commits_nothing() {
    let (nodes, receiver) = (nodes_with(1, |_| {}).await, Receiver::start().await);
    let node = &nodes[0];
    let new = sink("db", &["#", "a/#"], &receiver, Some(7));
    node.cluster.sinks.add(new).await.unwrap();
    let topics = ["a", "b", "c", "d"];
    for topic in topics {
        publish(node, topic, 0..30).await;
    }
    drained(node).await;
    node.cluster.sinks.pause("db").await.unwrap();
    publish(node, "a", 30..40).await;
    publish_with(node, "a", &["expires".to_owned()], Some(1)).await;
    tokio::time::sleep(Duration::from_millis(1100)).await;
    assert_eq!(receiver.payloads().len(), 120);
    node.cluster.sinks.resume("db").await.unwrap();
    assert_eq!(drained(node).await.delivered, 130);
    assert_eq!(receiver.payloads().len(), 130);
    assert_eq!(firsts(&receiver, "a"), numbered("a", 0..40));

    let log_ends = || Vec::from_iter(node.cluster.status().groups.iter().map(|it| it.last_log));
    until("the logs stop growing", async || {
        let before = log_ends();
        tokio::time::sleep(Duration::from_secs(3)).await;
        before == log_ends()
    })
    .await;
}

#[tokio::test]
async fn the_last_delivered_message_leaves_the_backlog() {
    let (nodes, receiver) = (nodes(1, 1).await, Receiver::start().await);
    let node = &nodes[0];
    let new = sink("db", &["#"], &receiver, None);
    node.cluster.sinks.add(new).await.unwrap();
    let held = receiver.responses.lock().await;
    publish(node, "a", 0..1).await;
    until("the log is trimmed", async || has_files(node)).await;
    drop(held);
    until("the files are deleted", async || !has_files(node)).await;
    assert_eq!(receiver.payloads(), numbered("a", 0..1));
}

#[tokio::test]
async fn a_sink_over_its_budget_keeps_its_backlog_and_counts_what_it_misses() {
    let (nodes, receiver) = (nodes(1, 3).await, Receiver::start().await);
    let node = &nodes[0];
    receiver.answer(Some(503));
    let new = NewSink {
        bytes_max: Some(SINK_BYTES_MIN),
        ..sink("db", &["a"], &receiver, Some(100))
    };
    node.cluster.sinks.add(new).await.unwrap();
    // One partition may use the whole budget.
    publish(node, "a", 0..250).await;
    tokio::time::sleep(Duration::from_millis(2500)).await;
    assert!(!node.cluster.sinks.all()[0].is_suspended);
    publish(node, "a", 250..400).await;
    status(node, "the suspension", |it| it.sink.is_suspended).await;
    // This returns when the partitions know of the suspension.
    let nothing = SinkUpdate::default();
    node.cluster.sinks.update("db", nothing).await.unwrap();
    publish(node, "a", 400..430).await;
    let suspended = status(node, "a report", |_| true).await;
    assert_eq!((suspended.lag_messages, suspended.missed), (400, 30));

    receiver.answer(None);
    node.cluster.sinks.resume("db").await.unwrap();
    drained(node).await;
    publish(node, "a", 430..440).await;
    let resumed = drained(node).await;
    assert_eq!((resumed.sink.is_suspended, resumed.missed), (false, 30));
    let expected = [numbered("a", 0..400), numbered("a", 430..440)].concat();
    assert_eq!(receiver.payloads(), expected);
}

#[tokio::test]
async fn a_resumed_sink_over_its_budget_is_suspended_by_growth_and_not_by_a_new_leader() {
    let (mut nodes, receiver) = (nodes(1, 3).await, Receiver::start().await);
    let node = nodes.remove(0);
    receiver.answer(Some(503));
    let new = NewSink {
        bytes_max: Some(SINK_BYTES_MIN),
        ..sink("db", &["a"], &receiver, Some(100))
    };
    node.cluster.sinks.add(new).await.unwrap();
    publish(&node, "a", 0..400).await;
    status(&node, "the suspension", |it| it.sink.is_suspended).await;
    node.cluster.sinks.resume("db").await.unwrap();

    let node = restart(node).await;
    status(&node, "the backlog", |it| it.lag_messages == 400).await;
    tokio::time::sleep(Duration::from_millis(2500)).await;
    assert!(!node.cluster.sinks.all()[0].is_suspended);
    until("the next suspension", async || {
        publish(&node, "a", 400..401).await;
        node.cluster.sinks.all()[0].is_suspended
    })
    .await;
}

#[tokio::test]
async fn a_rejected_message_becomes_one_dead_letter_which_causes_no_other() {
    let nodes = nodes(1, 3).await;
    let node = &nodes[0];
    let (receiver, archive) = (Receiver::start().await, Receiver::start().await);
    archive.answer(Some(200));
    let dead_letters = "$events/dead-letters/#";
    for new in [
        sink("db", &["a", dead_letters], &receiver, Some(64)),
        sink("strict", &[dead_letters], &receiver, None),
        sink("archive", &[dead_letters], &archive, None),
    ] {
        node.cluster.sinks.add(new).await.unwrap();
    }
    let mut payloads = numbered("a", 0..100);
    payloads.insert(37, "poison".to_owned());
    publish_with(node, "a", &payloads, None).await;
    let counts = async || {
        let sinks = node.cluster.sinks.status().await;
        Vec::from_iter(
            sinks
                .iter()
                .map(|it| (it.delivered, it.dead_letters, it.lag_messages)),
        )
    };
    until("every sink is done", async || {
        counts().await == [(100, 1, 0), (0, 1, 0), (1, 0, 0)]
    })
    .await;
    assert_eq!(receiver.payloads(), numbered("a", 0..100));

    // A second dead letter would precede the next one.
    publish_with(node, "a", &["more poison".to_owned()], None).await;
    until("every sink is done", async || {
        counts().await == [(100, 2, 0), (0, 2, 0), (2, 0, 0)]
    })
    .await;
    assert_eq!(archive.payloads(), ["poison", "more poison"]);
    let letter = archive.events().remove(0).to_string().replace('\\', "");
    for part in [
        "$events/dead-letters/db",
        r#""magpie-original-topic","a""#,
        "magpie-original-id",
        "422",
        r#""ann""#,
    ] {
        assert!(letter.contains(part), "{letter} lacks {part}");
    }
}

#[tokio::test]
async fn a_refused_sink_continues_by_itself() {
    let nodes = nodes(1, 1).await;
    let (node, receiver) = (&nodes[0], Receiver::start().await);
    node.cluster
        .sinks
        .add(sink("db", &["#"], &receiver, None))
        .await
        .unwrap();
    receiver.answer(Some(404));
    publish(node, "a", 0..10).await;
    let refused = status(node, "the refusal", |it| it.is_refused).await;
    assert!(
        refused.sink.pause.is_none() && refused.is_failing,
        "{refused:?}"
    );
    receiver.answer(None);
    assert!(!drained(node).await.is_refused);
    assert_eq!(receiver.payloads(), numbered("a", 0..10));
}

#[tokio::test]
async fn retry_after_holds_back_all_partitions() {
    let nodes = nodes(1, 4).await;
    let (node, receiver, other) = (&nodes[0], Receiver::start().await, Receiver::start().await);
    for (name, receiver) in [("db", &receiver), ("other", &other)] {
        node.cluster
            .sinks
            .add(sink(name, &["#"], receiver, None))
            .await
            .unwrap();
    }
    receiver.answer(Some(429));
    publish(node, "a", 0..1).await;
    status(node, "the failure", |it| it.is_failing).await;
    for topic in 0..20 {
        publish(node, &format!("t/{topic}"), 0..1).await;
    }
    until("the other sink has sent all", async || {
        other.requests() == 21
    })
    .await;
    assert_eq!(receiver.requests(), 1);
}

#[tokio::test]
async fn gone_or_many_rejections_pause_a_sink_without_a_loss() {
    let nodes = nodes(1, 1).await;
    let node = &nodes[0];
    let (old, new) = (Receiver::start().await, Receiver::start().await);
    node.cluster
        .sinks
        .add(sink("db", &["a"], &old, Some(10)))
        .await
        .unwrap();
    for (answer, reason, dead_letters) in [(410, "410", 0), (400, "100 messages in a row", 100)] {
        node.cluster.sinks.pause("db").await.unwrap();
        old.answer(Some(answer));
        publish(node, "a", dead_letters..dead_letters + 100).await;
        node.cluster.sinks.resume("db").await.unwrap();
        let paused = status(node, "the pause", |it| it.sink.pause.is_some()).await;
        let is_explained =
            matches!(&paused.sink.pause, Some(SinkPause::Failed(why)) if why.contains(reason));
        assert!(is_explained, "{paused:?}");
        assert_eq!(
            (paused.dead_letters, paused.lag_messages),
            (dead_letters.into(), 100)
        );
    }
    let update = SinkUpdate {
        destination: Some(new.destination(None)),
        ..SinkUpdate::default()
    };
    node.cluster.sinks.update("db", update).await.unwrap();
    node.cluster.sinks.resume("db").await.unwrap();
    drained(node).await;
    assert_eq!(new.payloads(), numbered("a", 100..200));

    node.cluster.sinks.pause("db").await.unwrap();
    publish(node, "a", 0..10).await;
    until("a flush", async || has_files(node)).await;
    node.cluster.sinks.remove("db").await.unwrap();
    until("the files are deleted", async || !has_files(node)).await;
    let again = node.cluster.sinks.remove("db").await;
    assert!(matches!(again, Err(SinkError::NotFound)), "{again:?}");
}

#[tokio::test]
async fn a_sink_from_history_continues_with_new_messages_without_a_gap_or_a_duplicate() {
    let nodes = nodes(1, 3).await;
    let node = &nodes[0];
    let (all, recent) = (Receiver::start().await, Receiver::start().await);
    let from = |name, receiver: &Receiver, from_ms| NewSink {
        start: SinkStart::History { from_ms },
        ..sink(name, &["chat/+"], receiver, Some(500))
    };
    let refused = node.cluster.sinks.add(from("all", &all, 0)).await;
    assert!(
        matches!(refused, Err(SinkError::Invalid { field: "from", .. })),
        "{refused:?}"
    );
    for filter in ["#", "chat/a"] {
        let change = HistoryChange::Set {
            filter: filter.to_owned(),
            retention_s: 3600,
            bytes_max: 1 << 30,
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
    for round in 0..3 {
        publish(node, "chat/a", round * 800..round * 800 + 800).await;
    }
    publish(node, "chat/a/deeper", 0..5).await;
    tokio::time::sleep(Duration::from_millis(5)).await;
    let from_ms = wall_ms();
    publish(node, "chat/b", 0..10).await;
    all.answer(Some(503));
    for new in [from("all", &all, 0), from("recent", &recent, from_ms)] {
        node.cluster.sinks.add(new).await.unwrap();
    }
    publish(node, "chat/a", 2400..2410).await;
    assert!(
        status(node, "a retry", |it| it.is_failing)
            .await
            .is_reading_history
    );
    all.answer(None);
    drained(node).await;
    assert_eq!(firsts(&all, "chat/a"), numbered("chat/a", 0..2410));
    assert_eq!(firsts(&all, "chat/b"), numbered("chat/b", 0..10));
    assert_eq!(all.payloads().len(), 2420);
    until("the recent messages", async || {
        recent.payloads().len() >= 20
    })
    .await;
    assert_eq!(firsts(&recent, "chat/a"), numbered("chat/a", 2400..2410));
}

#[tokio::test]
async fn an_erased_message_is_not_sent_even_if_it_was_read_already() {
    let (nodes, receiver) = (nodes(1, 1).await, Receiver::start().await);
    let node = &nodes[0];
    node.cluster
        .sinks
        .add(sink("db", &["#"], &receiver, None))
        .await
        .unwrap();
    node.cluster.sinks.pause("db").await.unwrap();
    for topic in ["a", "b", "c"] {
        publish(node, topic, 0..5).await;
    }
    let erase = |topic| {
        node.cluster
            .erasures
            .erase(Erasure::Topic(message(topic, "").topic))
    };
    erase("b").await.unwrap();
    let held = receiver.responses.lock().await;
    node.cluster.sinks.resume("db").await.unwrap();
    until("the first request", async || receiver.payloads().len() == 1).await;
    erase("c").await.unwrap();
    drop(held);
    drained(node).await;
    assert_eq!(receiver.payloads(), numbered("a", 0..5));
}

#[tokio::test]
async fn an_invalid_sink_is_refused_with_its_field() {
    let nodes = nodes_with(1, |config| {
        config.settings.get_mut().push_filters = vec!["chat/#".into()]
    })
    .await;
    let (cluster, receiver) = (&nodes[0].cluster, Receiver::start().await);
    let valid = sink("db", &["a"], &receiver, None);
    let field_after = |change: fn(&mut NewSink)| {
        let mut new = valid.clone();
        change(&mut new);
        match cluster.sinks.check(&new) {
            Err(SinkError::Invalid { field, .. }) => field,
            other => panic!("{new:?}: {other:?}"),
        }
    };
    assert_eq!(field_after(|it| it.name = "a/b".into()), "name");
    assert_eq!(field_after(|it| it.name = "..".into()), "name");
    assert_eq!(field_after(|it| it.filters.clear()), "filters");
    assert_eq!(
        field_after(|it| it.filters[0] = "$share/g/a".into()),
        "filters"
    );
    assert_eq!(field_after(|it| it.bytes_max = Some(1)), "bytes");
    assert_eq!(field_after(|it| it.destination.url.clear()), "url");
    assert_eq!(
        field_after(|it| it.dead_letter_topic = Some("chat/dead".into())),
        "dead_letter_topic"
    );
    assert_eq!(
        field_after(|it| it.dead_letter_topic = Some("a/#".into())),
        "dead_letter_topic"
    );
    assert_eq!(
        field_after(|it| it.dead_letter_topic = Some("$events/push/0".into())),
        "dead_letter_topic"
    );
    cluster.sinks.add(valid.clone()).await.unwrap();
    assert!(matches!(
        cluster.sinks.add(valid).await,
        Err(SinkError::Exists)
    ));
}

#[tokio::test]
async fn the_rejected_messages_of_one_sender_need_not_pause_a_sink() {
    let nodes = nodes(1, 1).await;
    let node = &nodes[0];
    let receiver = Receiver::start().await;
    let mut sink = sink("db", &["a"], &receiver, None);
    sink.destination.pause_senders = std::num::NonZeroU8::new(2);
    node.cluster.sinks.add(sink).await.unwrap();
    receiver.answer(Some(400));
    publish(node, "a", 0..110).await;
    let status = status(node, "all dead letters", |it| it.dead_letters == 110).await;
    assert_eq!(status.sink.pause, None);
}
