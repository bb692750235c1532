//! Clients that do not keep up.

use std::num::NonZeroU16;
use std::time::Duration;

use bytes::Bytes;
use magpie_codec::{Packet, QoS, ReasonCode};

use crate::client::{Greeting, TestClient, text};
use crate::node::TestNode;

const QOS1: QoS = QoS::AtLeastOnce;

async fn node() -> TestNode {
    TestNode::start_with(|config| config.mailbox.messages_max = 50).await
}

/// Its messages wait in the log, not in memory, whatever topics they are of.
#[tokio::test]
async fn a_slow_session_that_is_kept_loses_nothing() {
    let node = node().await;
    let narrow = Greeting {
        receive_maximum: NonZeroU16::new(3),
        ..Greeting::durable()
    };
    let (mut slow, _) = TestClient::greet(node.address, "slow", narrow).await;
    slow.subscribe("news/#", QOS1).await;
    let mut writer = TestClient::connect(node.address, "writer").await;
    let mut most = 0;
    for number in 0..1500 {
        let topic = format!("news/{}", number % 5);
        writer.publish(&topic, QOS1, number.to_string()).await;
        let clients = node.node.clients();
        let waiting = clients.iter().find(|it| &*it.client.0 == "slow").unwrap();
        most = most.max(waiting.waiting);
        if number % 100 == 0 {
            // It reads a little, so that it catches up now and then.
            slow.next().await;
        }
    }
    assert!(most <= 50, "{most}");
    let mut came = vec![Vec::new(); 5];
    for _ in 15..1500 {
        let publish = slow.next().await;
        let topic = publish.topic.as_ref().unwrap().as_str();
        let of: usize = topic[5..].parse().unwrap();
        came[of].push(text(&publish).parse::<u32>().unwrap());
    }
    for (of, came) in came.iter().enumerate() {
        assert!(came.is_sorted(), "topic {of}: {came:?}");
    }
    slow.hears_nothing().await;
    writer.publish("news/0", QOS1, "live").await;
    assert_eq!(text(&slow.next().await), "live");
}

/// It reads the log as others do.
#[tokio::test]
async fn a_slow_session_that_ends_with_its_connection_loses_nothing() {
    let node = node().await;
    let narrow = Greeting {
        receive_maximum: NonZeroU16::new(3),
        ..Greeting::default()
    };
    let (mut slow, _) = TestClient::greet(node.address, "slow", narrow).await;
    slow.subscribe("news/+", QOS1).await;
    let mut writer = TestClient::connect(node.address, "writer").await;
    let mut publish = async |topic: &str, numbers: std::ops::Range<u32>| {
        for number in numbers {
            writer.publish(topic, QOS1, number.to_string()).await;
        }
    };
    publish("news/a", 0..400).await;
    // Subscribed while it is behind: nothing comes from before.
    publish("late", 0..1).await;
    slow.subscribe("late", QOS1).await;
    publish("late", 1..3).await;
    publish("news/b", 0..400).await;
    let mut came = [("late", 1), ("news/a", 0), ("news/b", 0)];
    for _ in 0..802 {
        let publish = slow.next().await;
        let topic = publish.topic.as_ref().unwrap().as_str();
        let (_, next) = came.iter_mut().find(|(it, _)| *it == topic).unwrap();
        assert_eq!(text(&publish), next.to_string(), "{topic}");
        *next += 1;
    }
    slow.hears_nothing().await;
    publish("news/a", 400..401).await;
    assert_eq!(text(&slow.next().await), "400");
}

#[tokio::test]
async fn what_waits_comes_also_if_the_client_asks_for_qos_0_from_now_on() {
    const MESSAGES: usize = 400;
    let node = node().await;
    let mut phone = TestClient::begin(node.address, "phone").await;
    phone.subscribe("news", QOS1).await;
    drop(phone);
    node.gone("phone").await;
    let mut writer = TestClient::connect(node.address, "writer").await;
    for number in 0..MESSAGES {
        // More than is read at once.
        writer.publish("news", QOS1, format!("{number:8000}")).await;
    }
    let mut phone = TestClient::resume(node.address, "phone").await;
    phone.subscribe("news", QoS::AtMostOnce).await;
    writer.publish("news", QOS1, "new").await;
    let mut came = phone.next_payloads(MESSAGES + 1).await;
    came.retain(|payload| payload != "new");
    let came = came
        .iter()
        .map(|payload| payload.trim().parse::<usize>().unwrap());
    assert!(came.eq(0..MESSAGES));
    phone.hears_nothing().await;
}

#[tokio::test]
async fn who_is_too_slow_for_the_log_is_closed() {
    let keep_nothing = |config: &mut magpie_cluster::Config| {
        config.settings.get_mut().log_retain_bytes.0 = 0;
        config.settings.get_mut().log_retain = Duration::from_millis(100);
    };
    let small = |config: &mut magpie_broker::Config| config.mailbox.messages_max = 50;
    let node = TestNode::start_limited(keep_nothing, small).await;
    let silent = Greeting {
        change: |connect| connect.keep_alive_s = 0,
        ..Greeting::default()
    };
    let (mut slow, _) = TestClient::greet(node.address, "slow", silent).await;
    slow.subscribe("news", QOS1).await;
    let mut writer = TestClient::connect(node.address, "writer").await;
    let partition = magpie_state::partition_of("news", node.cluster.partitions());
    let all = magpie_cluster::Fetch {
        filters: vec!["news".to_owned().try_into().unwrap()],
        after: magpie_state::Position::START,
        bytes_max: 1,
    };
    let mut number = 0;
    loop {
        writer.publish("news", QOS1, number.to_string()).await;
        number += 1;
        let left = node.cluster.queued.fetch(partition, &all).await.unwrap();
        let first = left.items.first();
        let first = first.map(|item| str::from_utf8(&item.message.payload).unwrap());
        // Behind the window (256) and the mailbox (50).
        if number > 400 && first.is_none_or(|first| first.parse::<u32>().unwrap() > 400) {
            break;
        }
    }
    assert_eq!(slow.closed_with().await, ReasonCode::QuotaExceeded);
}

/// As many as a hundred publishers may have under way at a time, and more: they are small, and so is what they take of memory.
#[tokio::test]
async fn many_small_messages_wait_for_a_session_that_ends_with_its_connection() {
    const BURST: usize = 200;
    const COUNT: usize = 75 * BURST;
    let node = TestNode::start().await;
    let mut slow = TestClient::connect(node.address, "slow").await;
    slow.subscribe("news", QOS1).await;
    let mut writer = TestClient::connect(node.address, "writer").await;
    for first in (0..COUNT).step_by(BURST) {
        for number in first..first + BURST {
            writer.send_publish("news", QOS1, number.to_string()).await;
        }
        for _ in 0..BURST {
            assert!(matches!(writer.receive().await, Packet::PubAck(_)));
        }
    }
    for number in 0..COUNT {
        assert_eq!(text(&slow.next().await), number.to_string());
    }
}

#[tokio::test]
async fn a_client_that_defers_its_acknowledgements_gets_the_whole_window() {
    let node = TestNode::start().await;
    let mut worker = TestClient::connect(node.address, "worker").await;
    worker.subscribe("jobs", QOS1).await;
    let mut writer = TestClient::connect(node.address, "writer").await;
    for _ in 0..100 {
        writer.publish("jobs", QOS1, vec![0; 2000]).await;
    }
    for _ in 0..100 {
        assert_eq!(worker.next_unacknowledged().await.payload.len(), 2000);
    }
}

/// Large messages: what waits is read as the client takes it.
#[tokio::test]
async fn what_waits_for_a_session_does_not_come_into_memory_at_once() {
    let node = TestNode::start_with(|config| {
        config.mailbox.bytes_max = bytesize::ByteSize::mib(1);
        config.connection.write_buffer = bytesize::ByteSize::kib(64);
    })
    .await;
    let mut phone = TestClient::begin(node.address, "phone").await;
    phone.subscribe("big", QOS1).await;
    drop(phone);
    node.gone("phone").await;
    let mut writer = TestClient::connect(node.address, "writer").await;
    let payload = |number: u8| Bytes::from(vec![number; 100_000]);
    for number in 0..100 {
        writer.publish("big", QOS1, payload(number)).await;
    }
    let mut phone = TestClient::resume(node.address, "phone").await;
    for number in 0..100 {
        let waiting = node.node.totals();
        assert_eq!(waiting.clients, 2);
        assert_eq!(phone.next().await.payload, payload(number));
    }
    phone.hears_nothing().await;
}
