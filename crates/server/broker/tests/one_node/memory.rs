//! What clients see at each level of memory use. The test sets the level, whatever the process uses.

use std::num::NonZeroU16;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use magpie_broker::{Memory, MemorySample};
use magpie_codec::{QoS, ReasonCode, SubscriptionOptions};

use crate::access::user;
use crate::client::{Greeting, TestClient};
use crate::node::TestNode;
use crate::until;

const QOS1: QoS = QoS::AtLeastOnce;
const LIMIT_BYTES: u64 = 64 << 20;

struct Rig {
    node: TestNode,
    memory: Memory,
    used_bytes: Arc<AtomicU64>,
}

impl Rig {
    async fn start() -> Self {
        let used_bytes = Arc::new(AtomicU64::new(0));
        let measured = Arc::clone(&used_bytes);
        let meter = move || {
            Some(MemorySample {
                used_bytes: measured.load(Ordering::Relaxed),
                kernel_bytes: 0,
            })
        };
        let memory = Memory::start(LIMIT_BYTES, meter).unwrap();
        let anonymous = |it: &mut magpie_broker::Config| it.listener.allow_anonymous = Some(true);
        let node = TestNode::start_within(memory.clone(), |_| {}, anonymous).await;
        node.set_user("ann", user("secret")).await;
        Self {
            node,
            memory,
            used_bytes,
        }
    }

    async fn use_percent(&self, percent: u64) {
        let bytes = LIMIT_BYTES * percent / 100;
        self.used_bytes.store(bytes, Ordering::Relaxed);
        let is_sampled = || self.memory.usage().unwrap().sample.used_bytes == bytes;
        until("a sample", is_sampled).await;
    }

    async fn connack(&self, greeting: Greeting) -> ReasonCode {
        let (_, connack) = TestClient::try_greet(self.node.address, "new", greeting).await;
        connack.reason
    }
}

fn large(number: u8) -> Vec<u8> {
    vec![number; 200_000]
}

#[tokio::test]
async fn a_node_whose_state_fills_its_memory_still_accepts_and_delivers() {
    let rig = Rig::start().await;
    let address = rig.node.address;
    let mut phone = TestClient::begin(address, "phone").await;
    phone.subscribe("news", QOS1).await;
    drop(phone);
    rig.node.gone("phone").await;
    rig.use_percent(99).await;
    let mut writer = TestClient::connect(address, "writer").await;
    for number in 0..12 {
        writer.publish("news", QOS1, large(number)).await;
    }
    let mut phone = TestClient::resume(address, "phone").await;
    writer.publish("news", QOS1, large(12)).await;
    for number in 0..=12 {
        assert!(phone.next().await.payload == large(number), "{number}");
    }
}

#[tokio::test]
async fn only_the_heavy_users_stalled_connection_is_closed_and_it_loses_nothing() {
    let rig = Rig::start().await;
    let address = rig.node.address;
    let wide = Greeting {
        receive_maximum: NonZeroU16::new(100),
        ..Greeting::durable()
    };
    let (mut heavy, _) = TestClient::greet(address, "heavy", wide).await;
    heavy.subscribe("news/#", QOS1).await;
    let (mut light, _) = TestClient::greet(address, "light", Greeting::user("ann", "secret")).await;
    light.subscribe("news/0", QOS1).await;
    let mut writer = TestClient::connect(address, "writer").await;
    for number in 0..15 {
        let topic = if number == 0 { "news/0" } else { "news/1" };
        writer.publish(topic, QOS1, large(number)).await;
        heavy.next_unacknowledged().await;
    }
    light.next_unacknowledged().await;
    rig.use_percent(91).await;
    assert_eq!(heavy.closed_with().await, ReasonCode::QuotaExceeded);
    let mut heavy = TestClient::resume(address, "heavy").await;
    let mut numbers = Vec::new();
    for _ in 0..15 {
        numbers.push(heavy.next().await.payload[0]);
    }
    numbers.sort_unstable();
    assert_eq!(numbers, Vec::from_iter(0..15));
    light.publish("still/here", QOS1, "yes").await;
}

#[tokio::test]
async fn the_user_who_fills_the_memory_gets_no_more_until_it_is_free() {
    let rig = Rig::start().await;
    let filters = Vec::from_iter((0..40).map(|it| format!("{it}/{}", "a".repeat(60_000))));
    let mut hoarder = TestClient::connect(rig.node.address, "hoarder").await;
    for filter in &filters {
        hoarder.subscribe(filter, QoS::AtMostOnce).await;
    }
    rig.use_percent(86).await;
    let is_counted = || rig.memory.usage().unwrap().connection_bytes > LIMIT_BYTES / 8;
    until("a census", is_counted).await;
    let is_refused = async || rig.connack(Greeting::default()).await == ReasonCode::QuotaExceeded;
    magpie_tests::eventually(std::time::Duration::from_secs(10), "a refusal", is_refused).await;
    let ann = Greeting::user("ann", "secret");
    let (mut ann, _) = TestClient::greet(rig.node.address, "ann", ann).await;
    ann.subscribe("new", QoS::AtMostOnce).await;
    let options = SubscriptionOptions::default();
    let suback = hoarder.say_subscribe(&["new"], options).await;
    assert_eq!(suback.reasons, [ReasonCode::QuotaExceeded]);
    hoarder.subscribe(&filters[0], QoS::AtMostOnce).await;

    rig.use_percent(84).await;
    hoarder.subscribe("new", QoS::AtMostOnce).await;
    assert_eq!(rig.connack(Greeting::default()).await, ReasonCode::Success);
}

#[tokio::test]
async fn many_connections_are_refused_near_the_limit() {
    let rig = Rig::start().await;
    let mut idle = Vec::new();
    for _ in 0..210 {
        idle.push(TestClient::open(rig.node.address).await);
    }
    rig.use_percent(92).await;
    assert_eq!(rig.connack(Greeting::default()).await, ReasonCode::Success);
    rig.use_percent(94).await;
    let refused = rig.connack(Greeting::default()).await;
    assert_eq!(refused, ReasonCode::ServerBusy);
}
