//! Stored QoS 0 messages at the boundaries of history. The simulation covers several nodes.

use bytes::BytesMut;
use bytesize::ByteSize;
use magpie_broker::history::PageQuery;
use magpie_cluster::HistorySelection;
use magpie_codec::{Packet, ProtocolVersion, QoS, Text, TopicFilter, TopicName};
use magpie_state::HistoryChange;

use crate::client::{TestClient, message, text};
use crate::memberships::join;
use crate::node::TestNode;

const TOPIC: &str = "meter";
const QOS0: QoS = QoS::AtMostOnce;

async fn keep(node: &TestNode, filter: &str, stores_qos0: bool) {
    let change = HistoryChange::Set {
        filter: filter.to_owned(),
        retention_s: 3600,
        bytes_max: 1 << 30,
        now_ms: magpie_failpoint::wall_ms(),
        edit_within_s: 0,
        announces_erasures: false,
        has_chats: false,
        stores_qos0,
        user_bytes_per_day: 0,
        restrictions: magpie_state::Restrictions::default(),
    };
    node.cluster.history.change(change).await.unwrap();
}

/// A node that stores the topic, and a sensor.
async fn start(change: impl FnOnce(&mut magpie_cluster::Config)) -> (TestNode, TestClient) {
    let node = TestNode::start_limited(change, |_| {}).await;
    keep(&node, TOPIC, true).await;
    let sensor = TestClient::connect(node.address, "sensor").await;
    (node, sensor)
}

/// Sends readings in one write, and returns when the node has read them.
async fn measure(sensor: &mut TestClient, payloads: impl IntoIterator<Item = String>) {
    let mut bytes = BytesMut::new();
    let readings = payloads.into_iter().map(|it| message(TOPIC, QOS0, it));
    for packet in readings.map(Packet::Publish).chain([Packet::PingReq]) {
        magpie_codec::encode(ProtocolVersion::V5, &packet, None, &mut bytes).unwrap();
    }
    sensor.send_bytes(&bytes).await;
    assert!(matches!(sensor.receive_answer().await, Packet::PingResp));
}

/// The number of messages in all pages of a topic, and whether one reports a gap.
async fn read(node: &TestNode, topic: &'static str) -> (usize, bool) {
    let mut query = PageQuery {
        limit: Some(1000),
        ..PageQuery::default()
    };
    let topic = TopicName::from_static(topic);
    let (mut count, mut has_gap) = (0, false);
    loop {
        let page = node.node.history().page(&topic, &query).await.unwrap();
        count += page.messages.len();
        has_gap |= page.gap;
        query.before = page.next;
        if query.before.is_none() {
            return (count, has_gap);
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_replay_has_each_reading_once_although_the_sensor_keeps_publishing() {
    let (node, mut sensor) = start(|_| {}).await;
    let mut count = 0;
    for round in 0..5 {
        let mut reader = TestClient::connect(node.address, &format!("reader{round}")).await;
        let is_subscribed = std::sync::atomic::AtomicBool::new(false);
        measure(&mut sensor, [count.to_string()]).await;
        count += 1;
        let measuring = async {
            while !is_subscribed.load(std::sync::atomic::Ordering::Relaxed) {
                measure(&mut sensor, [count.to_string()]).await;
                count += 1;
            }
        };
        tokio::join!(measuring, async {
            reader.subscribe("$from/all/meter", QoS::AtLeastOnce).await;
            is_subscribed.store(true, std::sync::atomic::Ordering::Relaxed);
        });
        // These follow all readings, whether those come from history or live.
        measure(&mut sensor, [count.to_string()]).await;
        count += 1;
        let end = format!("end{round}");
        sensor.publish(TOPIC, QoS::AtLeastOnce, end.clone()).await;
        let mut readings = Vec::new();
        loop {
            let payload = text(&reader.next().await);
            readings.extend(payload.parse::<usize>());
            if payload == end {
                break;
            }
        }
        readings.sort_unstable();
        assert_eq!(readings, Vec::from_iter(0..count));
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_burst_on_a_small_node_is_stored_whole() {
    let (node, mut sensor) = start(|config| {
        config.memory_max = Some(512 << 20);
        config.partitions = 16;
    })
    .await;
    measure(&mut sensor, (0..5000).map(|it| format!("{it:0100}"))).await;
    assert_eq!(read(&node, TOPIC).await, (5000, false));
}

#[tokio::test(flavor = "multi_thread")]
async fn an_overflow_is_a_gap_in_the_history_of_its_rule_only() {
    let (node, mut sensor) = start(|config| {
        config.settings.get_mut().qos0_buffer_bytes = ByteSize::kib(4);
        config.partitions = 1;
    })
    .await;
    keep(&node, "other", true).await;
    measure(&mut sensor, (0..500).map(|it| it.to_string())).await;
    let (count, has_gap) = read(&node, TOPIC).await;
    assert!((1..500).contains(&count) && has_gap, "{count} {has_gap}");
    assert_eq!(read(&node, "other").await, (0, false));
    let mut reader = TestClient::connect(node.address, "reader").await;
    reader.subscribe("$from/all/meter", QOS0).await;
    assert_eq!(reader.next().await.topic.unwrap().as_str(), "$from/gap");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_page_a_join_and_a_changed_rule_follow_the_buffered_readings() {
    let (node, mut sensor) = start(|_| {}).await;
    measure(&mut sensor, ["page".to_owned()]).await;
    assert_eq!(read(&node, TOPIC).await, (1, false));

    // The first join of a cluster takes longer than a copy waits.
    join(&node, "ben", "other").await;
    measure(&mut sensor, ["join".to_owned()]).await;
    join(&node, "ann", TOPIC).await;
    measure(&mut sensor, ["rule".to_owned()]).await;
    keep(&node, TOPIC, false).await;

    let ann = Text::from_static("ann");
    let membership = node
        .cluster
        .memberships
        .of_user_and_filter(&ann, TOPIC)
        .await;
    let selections = [HistorySelection {
        above: membership.unwrap().unwrap().read(),
        ..HistorySelection::new(TopicFilter::from_static(TOPIC), 10)
    }];
    let partition = node.cluster.partition_of(&TopicName::from_static(TOPIC));
    let pages = node
        .cluster
        .history
        .read(partition, &selections)
        .await
        .unwrap();
    let payloads = pages[0].messages.iter().map(|it| &it.message.payload[..]);
    assert_eq!(Vec::from_iter(payloads), [b"rule"]);
}
