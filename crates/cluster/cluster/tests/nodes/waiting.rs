//! Messages that wait for sessions: read back by topic, trimmed and kept, over whole nodes in one process.

use std::sync::Arc;
use std::time::{Duration, Instant};

use bytes::Bytes;
use magpie_cluster::{Attach, Cluster, Config, Detach, Fetch, Submission, Submitted};
use magpie_codec::{Message, QoS, SubscriptionOptions, Text, TopicFilter, TopicName};
use magpie_state::{
    ClientId, Cursor, EncodedRecords, Epoch, Extensions, Laggard, PartitionId, Position,
    PublishHead, Reach, Record, StoredSubscription,
};
use tokio::sync::oneshot;
use tokio::time::timeout;

use crate::node::{Node, PATIENCE, calm, nodes_without_tails as nodes, restart, until};

/// Publishes messages to one topic each, in batches, and waits until they are committed.
async fn publish(node: &Node, messages: &[(String, String)]) {
    let client = ClientId(Text::from_static("publisher"));
    for batch in messages.chunks(200) {
        let mut waiting = Vec::new();
        let mut by_partition = std::collections::BTreeMap::<PartitionId, EncodedRecords>::new();
        for (topic, payload) in batch {
            let message = Message {
                topic: TopicName::try_from(topic.as_str()).unwrap(),
                payload: Bytes::copy_from_slice(payload.as_bytes()),
                properties: None,
                stamp: None,
                sender: None,
            };
            let head = PublishHead {
                client: &client,
                epoch: Epoch(1),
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
            };
            let records = by_partition
                .entry(node.cluster.partition_of(&message.topic))
                .or_default();
            records.push_publish(&head, &message);
        }
        for (partition, records) in by_partition {
            let (done, outcome) = oneshot::channel();
            let submission = Submission {
                records,
                client: client.clone(),
                done: Box::new(move |outcome| drop(done.send(outcome))),
            };
            node.cluster.submit(partition, submission).await.unwrap();
            waiting.push(outcome);
        }
        for outcome in waiting {
            let outcome = timeout(PATIENCE, outcome).await.expect("in time").unwrap();
            assert!(matches!(outcome, Submitted::Committed(_)), "{outcome:?}");
        }
    }
}

/// All payloads that wait for a filter, in each partition's order.
async fn fetch_all(cluster: &Cluster, filter: &str, bytes_max: usize) -> Vec<String> {
    let filter = TopicFilter::try_from(filter).unwrap();
    let partitions: Vec<PartitionId> = if filter.is_exact() {
        let topic = TopicName::try_from(filter.as_str()).unwrap();
        vec![cluster.partition_of(&topic)]
    } else {
        (0..cluster.partitions()).map(PartitionId).collect()
    };
    let mut payloads = Vec::new();
    for partition in partitions {
        let mut fetch = Fetch {
            filters: vec![filter.clone()],
            after: Position::START,
            bytes_max,
        };
        loop {
            let fetched = cluster.queued.fetch(partition, &fetch).await.unwrap();
            let is_last = fetched.items.is_empty();
            assert!(fetched.items.is_sorted_by_key(|item| item.position));
            for item in fetched.items {
                assert!(filter.matches(&item.message.topic));
                assert!(item.position > fetch.after && item.position <= fetched.upto);
                payloads.push(String::from_utf8(item.message.payload.to_vec()).unwrap());
            }
            fetch.after = fetched.upto;
            if is_last {
                break;
            }
        }
    }
    payloads
}

fn numbered(count: usize, topics: usize) -> Vec<(String, String)> {
    (0..count)
        .map(|number| (format!("chat/{}/in", number % topics), number.to_string()))
        .collect()
}

fn of_topic(messages: &[(String, String)], topic: &str) -> Vec<String> {
    let of_topic = messages.iter().filter(|(of, _)| of == topic);
    of_topic.map(|(_, payload)| payload.clone()).collect()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn every_node_reads_what_waits_whether_or_not_it_has_a_replica() {
    // Four nodes, three replicas: each partition is missing on one.
    let nodes = nodes(4, calm).await;
    let messages = numbered(3000, 17);
    publish(&nodes[0], &messages).await;
    let mut all: Vec<String> = messages
        .iter()
        .map(|(_, payload)| payload.clone())
        .collect();
    all.sort_unstable();
    for node in &nodes {
        for topic in 0..17 {
            let topic = format!("chat/{topic}/in");
            // A replica may lag behind what is committed.
            let expected = of_topic(&messages, &topic);
            let deadline = Instant::now() + PATIENCE;
            loop {
                let got = fetch_all(&node.cluster, &topic, 700).await;
                if got == expected {
                    break;
                }
                assert!(
                    expected.starts_with(&got) && Instant::now() < deadline,
                    "{topic}"
                );
            }
        }
        let mut got = fetch_all(&node.cluster, "chat/+/in", 1 << 20).await;
        got.sort_unstable();
        assert!(got == all);
        assert_eq!(
            fetch_all(&node.cluster, "other/#", 1 << 20).await,
            Vec::<String>::new()
        );
    }
    for node in &nodes {
        node.cluster.stop().await;
    }
}

/// `cargo test --release -p magpie-cluster --test nodes -- --ignored --nocapture`
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "prints figures"]
async fn figures_of_reading_back() {
    for from_disk in [false, true] {
        let mut node = nodes(1, |config| config.partitions = 8).await.remove(0);
        let (sessions, each) = (200, 500);
        let payload = "x".repeat(200);
        let messages: Vec<(String, String)> = (0..sessions * each)
            .map(|number| {
                (
                    format!("chat/user/{}/in", number % sessions),
                    payload.clone(),
                )
            })
            .collect();
        publish(&node, &messages).await;
        if from_disk {
            node = restart(node).await;
        }
        for (what, filter, bytes_max) in [
            ("exact", "chat/user/{}/in", 64 << 10),
            ("wildcard", "chat/user/{}/#", 64 << 10),
            ("exact, 16 KiB at once", "chat/user/{}/in", 16 << 10),
        ] {
            let start = Instant::now();
            let cluster = Arc::new(node.cluster.clone());
            let readers = (0..sessions).map(|session| {
                let cluster = Arc::clone(&cluster);
                let filter = filter.replace("{}", &session.to_string());
                tokio::spawn(async move { fetch_all(&cluster, &filter, bytes_max).await.len() })
            });
            let got: Vec<usize> = futures::future::join_all(readers)
                .await
                .into_iter()
                .map(|got| got.unwrap())
                .collect();
            assert!(got.iter().all(|got| *got == each), "{got:?}");
            let elapsed = start.elapsed();
            let rate = (sessions * each) as f64 / elapsed.as_secs_f64();
            println!("from disk: {from_disk}, {what}: {rate:.0} messages/s ({elapsed:?})");
        }
        node.cluster.stop().await;
    }
}

/// A persistent session, which the test handles as a broker would.
struct Session {
    client: ClientId,
    epoch: Epoch,
}

impl Session {
    async fn attach(cluster: &Cluster, id: &str) -> Self {
        let client = ClientId(Text::try_from(id).unwrap());
        let attach = Attach {
            client: client.clone(),
            clean_start: false,
            session_expiry_s: u32::MAX,
            will: None,
            owner: None,
            replaces_foreign: false,
            user_sessions_max: None,
        };
        let attached = cluster.sessions.attach(attach).await.unwrap();
        Self {
            client,
            epoch: attached.epoch,
        }
    }

    /// From now on: what the cluster of one has applied is what a subscription must not see.
    async fn subscribe(&self, cluster: &Cluster, filter: &str) {
        let filter = TopicFilter::try_from(filter).unwrap();
        let mut since = Vec::new();
        for partition in (0..cluster.partitions()).map(PartitionId) {
            since.push((partition, applied(cluster, partition).await));
        }
        if filter.is_exact() {
            let topic = TopicName::try_from(filter.as_str()).unwrap();
            let of = cluster.partition_of(&topic);
            since.retain(|(partition, _)| *partition == of);
        }
        let subscription = StoredSubscription {
            filter,
            options: SubscriptionOptions {
                qos: QoS::AtLeastOnce,
                ..SubscriptionOptions::default()
            },
            id: None,
            since,
            basis: magpie_state::Basis::Own,
        };
        let record = Record::Subscribe {
            client: self.client.clone(),
            epoch: self.epoch,
            subscriptions: vec![subscription],
        };
        assert!(cluster.sessions.commit(&self.client, record).await.unwrap());
    }

    /// Reports that the session has read all messages that are queued for these filters.
    async fn finish_reading(&self, cluster: &Cluster, filters: [&'static str; 2]) {
        let mut progress = Vec::new();
        for partition in (0..cluster.partitions()).map(PartitionId) {
            let fetch = Fetch {
                filters: filters.map(TopicFilter::from_static).into(),
                after: applied(cluster, partition).await,
                bytes_max: 30_000,
            };
            let rest = cluster.queued.fetch(partition, &fetch).await.unwrap();
            assert_eq!((rest.lost, rest.items.len()), (0, 0));
            progress.push(Cursor {
                partition,
                floor: fetch.after,
                done: Vec::new(),
            });
        }
        let laggard = Laggard {
            client: self.client.clone(),
            epoch: self.epoch,
            progress,
        };
        let record = Record::Progress {
            floors: Vec::new(),
            laggards: vec![laggard],
            joined: Vec::new(),
        };
        let partition = cluster.session_partition(&self.client);
        cluster
            .sessions
            .report_progress(partition, record)
            .await
            .unwrap();
    }

    fn end(&self, cluster: &Cluster) {
        cluster.sessions.detach(Detach {
            client: self.client.clone(),
            epoch: self.epoch,
            close_kind: magpie_state::CloseKind::Clean,
            session_expiry_s: Some(0),
            last: None,
            last_seen_ms: None,
        });
    }
}

/// Where the only replica of a partition stands.
async fn applied(cluster: &Cluster, partition: PartitionId) -> Position {
    let fetch = Fetch {
        filters: vec![TopicFilter::from_static("no/such/topic")],
        after: Position::START,
        bytes_max: 0,
    };
    cluster.queued.fetch(partition, &fetch).await.unwrap().upto
}

/// Trims and purges as fast as it can.
fn hasty(config: &mut Config) {
    config.settings.get_mut().log_retain = Duration::from_millis(100);
    config.settings.get_mut().log_hold = Duration::ZERO;
    config.settings.get_mut().log_retain_bytes.0 = 4096;
}

fn big(number: usize, topic: String) -> (String, String) {
    (topic, format!("{number} {}", "x".repeat(3000)))
}

/// Waits until all that is left of a topic that nobody needs are some of its last messages.
async fn trimmed(cluster: &Cluster, topic: &str, at_most: usize) {
    let is_trimmed = async || fetch_all(cluster, topic, 1 << 20).await.len() <= at_most;
    until(&format!("{topic} is trimmed"), is_trimmed).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn kept_messages_go_when_their_session_has_read_them() {
    let node = nodes(1, hasty).await.remove(0);
    let filters = ["chat/1/in", "chat/+/urgent"];
    let away = Session::attach(&node.cluster, "away").await;
    for filter in filters {
        away.subscribe(&node.cluster, filter).await;
    }
    let messages: Vec<(String, String)> = (0..3000)
        .map(|number| match number % 30 {
            0 => big(number, String::from("chat/9/urgent")),
            _ => big(number, format!("chat/{}/in", number % 7)),
        })
        .collect();
    publish(&node, &messages).await;
    // The marks of the log are coarse: what was written last stays until more comes.
    tokio::time::sleep(Duration::from_millis(1500)).await;
    publish(&node, &numbered(70, 7)).await;
    for topic in [0, 2, 3, 4, 5, 6] {
        trimmed(&node.cluster, &format!("chat/{topic}/in"), 100).await;
    }
    let mine = of_topic(&messages, "chat/1/in");
    let urgent = of_topic(&messages, "chat/9/urgent");
    let got = fetch_all(&node.cluster, "chat/1/in", 100_000).await;
    assert!(got.starts_with(&mine), "{} of {}", got.len(), mine.len());
    assert!(fetch_all(&node.cluster, "chat/+/urgent", 100_000).await == urgent);
    // It comes back, reads, and then nobody needs them.
    let back = Session::attach(&node.cluster, "away").await;
    back.finish_reading(&node.cluster, filters).await;
    trimmed(&node.cluster, "chat/1/in", 10).await;
    trimmed(&node.cluster, "chat/9/urgent", 0).await;
    node.cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn kept_messages_go_while_others_are_kept_in_every_round() {
    let node = nodes(1, |config| {
        config.partitions = 1;
        config.settings.get_mut().log_retain = Duration::from_secs(4);
        // Each round finds a part of the log to trim.
        config.settings.get_mut().log_retain_bytes.0 = 4096;
    });
    let node = node.await.remove(0);
    let ends = Session::attach(&node.cluster, "ends").await;
    ends.subscribe(&node.cluster, "ends").await;
    let stays = Session::attach(&node.cluster, "stays").await;
    stays.subscribe(&node.cluster, "stays").await;
    publish(&node, &[big(0, "ends".into()), big(0, "unread".into())]).await;
    let steady = async {
        let messages: Vec<_> = (0..30).map(|number| big(number, "stays".into())).collect();
        loop {
            publish(&node, &messages).await;
            tokio::time::sleep(Duration::from_millis(50)).await;
        }
    };
    let forgotten = async {
        trimmed(&node.cluster, "unread", 0).await;
        // The round that kept the message has also asked about it again by then.
        tokio::time::sleep(Duration::from_secs(2)).await;
        assert_eq!(fetch_all(&node.cluster, "ends", 1 << 20).await.len(), 1);
        ends.end(&node.cluster);
        trimmed(&node.cluster, "ends", 0).await;
    };
    tokio::select! {
        () = forgotten => {}
        () = steady => {}
    }
    node.cluster.stop().await;
}
