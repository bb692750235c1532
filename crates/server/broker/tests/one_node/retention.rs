//! What limits by age and bytes take from sessions that are away, and how that is counted.

use std::time::Duration;

use magpie_codec::{Packet, QoS, Text};
use magpie_state::ClientId;

use crate::client::{TestClient, text};
use crate::node::TestNode;

const QOS1: QoS = QoS::AtLeastOnce;

/// In another partition than `news`.
const RARE: &str = "weather";

/// What waits is out of the log soon.
pub(crate) fn hasty(cluster: &mut magpie_cluster::Config) {
    cluster.settings.get_mut().log_retain = Duration::from_millis(800);
    cluster.settings.get_mut().log_retain_bytes.0 = 64 << 20;
    cluster.partitions = 2;
}

fn of_1_kib(number: usize) -> String {
    format!("{number:04}{}", "x".repeat(1000))
}

impl TestNode {
    /// Begins a session that subscribes and goes away.
    pub(crate) async fn put_to_sleep(&self, id: &str, filters: &[&str]) {
        let mut client = TestClient::begin(self.address, id).await;
        for filter in filters {
            client.subscribe(filter, QOS1).await;
        }
        drop(client);
        self.gone(id).await;
    }

    async fn lost(&self, id: &str) -> u64 {
        let client = ClientId(Text::try_from(id.to_owned()).unwrap());
        let session = self.cluster.inspector.session(&client).await.unwrap();
        session.unwrap().lost
    }

    /// Waits until limits have taken so many messages from a session.
    pub(crate) async fn lost_at_least(&self, id: &str, messages: u64) -> u64 {
        for _ in 0..100 {
            let lost = self.lost(id).await;
            if lost >= messages {
                return lost;
            }
            tokio::time::sleep(Duration::from_millis(300)).await;
        }
        panic!("{} of {messages} lost", self.lost(id).await);
    }
}

#[tokio::test]
async fn beyond_the_room_of_a_partition_the_oldest_go_and_their_sessions_are_told() {
    let node = TestNode::start_limited(
        |cluster| {
            hasty(cluster);
            // 62 of them, and not 63.
            cluster.settings.get_mut().message_hold_bytes.0 = 65_000;
        },
        |_| {},
    )
    .await;
    node.put_to_sleep("phone", &["news"]).await;
    node.put_to_sleep("other", &[RARE]).await;
    let mut writer = TestClient::connect(node.address, "writer").await;
    writer.publish(RARE, QOS1, "kept").await;
    for number in 0..160 {
        writer.publish("news", QOS1, of_1_kib(number)).await;
    }
    let lost = node.lost_at_least("phone", 98).await;
    let mut phone = TestClient::resume(node.address, "phone").await;
    let expected: Vec<_> = (usize::try_from(lost).unwrap()..160)
        .map(of_1_kib)
        .collect();
    assert_eq!(phone.next_payloads(expected.len()).await, expected);
    phone.hears_nothing().await;
    let is_there = node.cluster.partition_of(&RARE.try_into().unwrap())
        == node.cluster.partition_of(&"news".try_into().unwrap());
    assert!(!is_there, "in another partition nothing goes");
    let mut other = TestClient::resume(node.address, "other").await;
    assert_eq!(text(&other.next().await), "kept");
    assert_eq!(node.lost("other").await, 0);
}

#[tokio::test]
async fn what_nobody_waits_for_takes_no_room_from_what_waits() {
    let node = TestNode::start_limited(
        |cluster| {
            hasty(cluster);
            cluster.partitions = 1;
            cluster.settings.get_mut().message_hold_bytes.0 = 64 << 10;
        },
        |_| {},
    )
    .await;
    node.put_to_sleep("phone", &["inbox"]).await;
    let mut writer = TestClient::connect(node.address, "writer").await;
    writer.publish("inbox", QOS1, "waits").await;
    for _ in 0..10 {
        writer.publish("other", QOS1, vec![b'x'; 100_000]).await;
    }
    tokio::time::sleep(Duration::from_secs(2)).await;
    assert_eq!(node.lost("phone").await, 0);
    let mut phone = TestClient::resume(node.address, "phone").await;
    assert_eq!(text(&phone.next().await), "waits");
}

#[tokio::test]
async fn limits_of_topics_take_what_is_old_or_too_much_of_those_alone() {
    let rule = |filter: &str, age, bytes: Option<u64>| magpie_cluster::RetentionRule {
        filter: filter.to_owned(),
        age,
        bytes: bytes.map(bytesize::ByteSize),
    };
    let node = TestNode::start_limited(
        |cluster| {
            hasty(cluster);
            cluster.settings.get_mut().retention = vec![
                rule("short/+", Some(Duration::from_secs(2)), None),
                rule("big", None, Some(32 << 10)),
            ];
        },
        |_| {},
    )
    .await;
    node.put_to_sleep("phone", &["short/#", "big", "chat"])
        .await;
    let mut writer = TestClient::connect(node.address, "writer").await;
    for number in 0..100 {
        for topic in ["short/1", "big", "chat"] {
            writer.publish(topic, QOS1, of_1_kib(number)).await;
        }
    }
    // All that are old, and about 70 of those that are many.
    node.lost_at_least("phone", 100 + 68).await;
    tokio::time::sleep(Duration::from_secs(2)).await;
    let lost = node.lost("phone").await;
    writer.publish("short/1", QOS1, "new").await;
    let mut phone = TestClient::resume(node.address, "phone").await;
    let mut came = std::collections::BTreeMap::<String, Vec<String>>::new();
    for _ in 0..301 - lost {
        let publish = phone.next().await;
        let topic = publish.topic.as_ref().unwrap().to_string();
        came.entry(topic).or_default().push(text(&publish));
    }
    phone.hears_nothing().await;
    let all: Vec<_> = (0..100).map(of_1_kib).collect();
    assert_eq!(came["chat"], all);
    assert_eq!(came["short/1"], ["new"]);
    assert!(all.ends_with(&came["big"]) && came["big"].len() >= 28);
}

#[tokio::test]
async fn what_one_limit_has_taken_is_no_longer_too_much_for_the_next() {
    let rule = |filter: &str| magpie_cluster::RetentionRule {
        filter: filter.to_owned(),
        age: None,
        bytes: Some(bytesize::ByteSize::kib(32)),
    };
    let node = TestNode::start_limited(
        |cluster| {
            hasty(cluster);
            cluster.partitions = 1;
            cluster.settings.get_mut().retention = vec![rule("big/#"), rule("big/+")];
        },
        |_| {},
    )
    .await;
    node.put_to_sleep("phone", &["big/1"]).await;
    let mut writer = TestClient::connect(node.address, "writer").await;
    for number in 0..100 {
        writer.publish("big/1", QOS1, of_1_kib(number)).await;
    }
    // 31 fit, and a removal leaves 29.
    node.lost_at_least("phone", 69).await;
    tokio::time::sleep(Duration::from_millis(500)).await;
    let mut phone = TestClient::resume(node.address, "phone").await;
    let came = phone.next_payloads(29).await;
    let first: usize = came[0][..4].parse().unwrap();
    assert!((69..=71).contains(&first), "{first}");
    assert_eq!(came, (first..first + 29).map(of_1_kib).collect::<Vec<_>>());
}

#[tokio::test]
async fn what_is_too_old_for_the_cluster_goes() {
    let node = TestNode::start_limited(
        |cluster| {
            hasty(cluster);
            cluster.settings.get_mut().message_hold_age = Duration::from_secs(2);
        },
        |_| {},
    )
    .await;
    node.put_to_sleep("phone", &["a/#"]).await;
    let mut writer = TestClient::connect(node.address, "writer").await;
    for number in 0..50 {
        writer.publish(&format!("a/{number}"), QOS1, "old").await;
    }
    node.lost_at_least("phone", 50).await;
    writer.publish("a/b", QOS1, "new").await;
    let mut phone = TestClient::resume(node.address, "phone").await;
    assert_eq!(text(&phone.next().await), "new");
    phone.hears_nothing().await;
    assert_eq!(node.lost("phone").await, 50);
}

/// Each of 400 inboxes gets a message, all at once, and one session waits for them: far more topics than one command tells of.
async fn inboxes_are_filled(limit: impl FnOnce(&mut magpie_cluster::Config)) -> TestNode {
    let limits = |cluster: &mut magpie_cluster::Config| {
        hasty(cluster);
        limit(cluster);
    };
    let node = TestNode::start_limited(limits, |_| {}).await;
    node.put_to_sleep("archive", &["inbox/#"]).await;
    let mut writer = TestClient::connect(node.address, "writer").await;
    for first in (0..400).step_by(50) {
        for number in first..first + 50 {
            let inbox = format!("inbox/{number}");
            writer.send_publish(&inbox, QOS1, of_1_kib(number)).await;
        }
        for _ in 0..50 {
            assert!(matches!(writer.receive_answer().await, Packet::PubAck(_)));
        }
    }
    node
}

#[tokio::test]
async fn what_is_too_old_is_counted_however_many_topics_it_has() {
    let node = inboxes_are_filled(|cluster| {
        cluster.settings.get_mut().message_hold_age = Duration::from_secs(2)
    })
    .await;
    assert_eq!(node.lost_at_least("archive", 400).await, 400);
    let mut archive = TestClient::resume(node.address, "archive").await;
    archive.hears_nothing().await;
}

#[tokio::test]
async fn what_has_no_room_is_counted_however_many_topics_it_has() {
    let node = inboxes_are_filled(|cluster| {
        cluster.partitions = 1;
        cluster.settings.get_mut().message_hold_bytes.0 = 64 << 10;
    })
    .await;
    // There is room for 62 at most. The last steps of the removal may still be under way.
    node.lost_at_least("archive", 400 - 62).await;
    tokio::time::sleep(Duration::from_secs(2)).await;
    let lost = usize::try_from(node.lost("archive").await).unwrap();
    let newest: Vec<_> = (lost..400).map(of_1_kib).collect();
    assert!(!newest.is_empty(), "{lost} are counted");
    let mut archive = TestClient::resume(node.address, "archive").await;
    assert_eq!(archive.next_payloads(newest.len()).await, newest);
    archive.hears_nothing().await;
}

/// A partition with space for 62 messages, and a backend that is offline.
async fn with_offline_backend() -> (TestNode, TestClient) {
    let limits = |cluster: &mut magpie_cluster::Config| {
        hasty(cluster);
        cluster.partitions = 1;
        cluster.settings.get_mut().message_hold_bytes.0 = 65_000;
    };
    let node = TestNode::start_limited(limits, |_| {}).await;
    node.put_to_sleep("worker", &["$share/workers/jobs"]).await;
    node.put_to_sleep("phone", &["quiet", "flood"]).await;
    let mut writer = TestClient::connect(node.address, "writer").await;
    writer.publish("quiet", QOS1, "oldest").await;
    (node, writer)
}

#[tokio::test]
async fn a_client_loses_its_heaviest_topic_before_a_heavier_backend_loses() {
    let (node, mut writer) = with_offline_backend().await;
    for (topic, count) in [("jobs", 36), ("flood", 30)] {
        for number in 0..count {
            writer.publish(topic, QOS1, of_1_kib(number)).await;
        }
    }
    node.lost_at_least("phone", 4).await;
    let mut phone = TestClient::resume(node.address, "phone").await;
    assert_eq!(text(&phone.next().await), "oldest");
    let mut worker = TestClient::resume(node.address, "worker").await;
    let jobs = Vec::from_iter((0..36).map(of_1_kib));
    assert_eq!(worker.next_payloads(jobs.len()).await, jobs);
}

#[tokio::test]
async fn an_abandoned_backend_does_not_displace_light_clients() {
    let (node, mut writer) = with_offline_backend().await;
    node.put_to_sleep("witness", &["jobs"]).await;
    for number in 0..70 {
        writer.publish("jobs", QOS1, of_1_kib(number)).await;
    }
    node.lost_at_least("witness", 4).await;
    let mut phone = TestClient::resume(node.address, "phone").await;
    assert_eq!(text(&phone.next().await), "oldest");
}
