//! A persistent session's replay continues on other nodes, while messages are published.

#[expect(dead_code, reason = "shared with the broker's tests")]
#[path = "../../../../server/broker/tests/one_node/client.rs"]
mod client;

use std::collections::{HashMap, HashSet};
use std::net::SocketAddr;
use std::ops::Range;
use std::time::Instant;

use client::{Greeting, TestClient, text};
use magpie_client::Client;
use magpie_codec::{Ack, Packet, PacketId, ProtocolVersion, QoS, ReasonCode};
use magpie_tests::{Cluster, Node, PATIENCE};

const TOPICS: [&str; 2] = ["chat/a", "chat/b"];

/// Receives at QoS 2, and remembers packet ids across connections as a client library does.
#[derive(Default)]
struct Reader {
    unreleased: HashSet<PacketId>,
    next: HashMap<String, usize>,
    count: usize,
}

impl Reader {
    async fn receive(&mut self, client: &mut TestClient, upto: usize) {
        while self.count < upto {
            match client.receive().await {
                Packet::Publish(publish) => {
                    let id = publish.packet_id.unwrap();
                    if self.unreleased.insert(id) {
                        let next = self
                            .next
                            .entry(publish.topic.as_ref().unwrap().to_string())
                            .or_default();
                        assert_eq!(
                            text(&publish),
                            next.to_string(),
                            "after {} messages",
                            self.count
                        );
                        (*next, self.count) = (*next + 1, self.count + 1);
                    }
                    client
                        .send(&Packet::PubRec(Ack::new(id, ReasonCode::Success)))
                        .await;
                }
                Packet::PubRel(ack) => {
                    self.unreleased.remove(&ack.packet_id);
                    client
                        .send(&Packet::PubComp(Ack::new(
                            ack.packet_id,
                            ReasonCode::Success,
                        )))
                        .await;
                }
                other => panic!("{other:?}"),
            }
        }
    }
}

async fn write(writer: &Client, numbers: Range<usize>) {
    for some in numbers.collect::<Vec<_>>().chunks(20) {
        let mut pending = Vec::new();
        for number in some {
            for topic in TOPICS {
                let queued =
                    writer.publish_queued(topic, number.to_string(), QoS::ExactlyOnce, false, None);
                pending.push(queued.await.unwrap());
            }
        }
        for it in pending {
            it.outcome().await.unwrap();
        }
    }
}

/// Retries while the partitions elect new leaders.
async fn connect(node: &Node) -> TestClient {
    let address = SocketAddr::from(([127, 0, 0, 1], node.port));
    let started = Instant::now();
    loop {
        let greeting = Greeting {
            change: |connect| connect.keep_alive_s = 0,
            ..Greeting::durable()
        };
        let (client, connack) = TestClient::try_greet(address, "phone", greeting).await;
        if connack.reason == ReasonCode::Success {
            return client;
        }
        assert!(started.elapsed() < PATIENCE, "{connack:?}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_replay_continues_exactly_after_a_takeover_and_after_its_node_is_killed() {
    let mut cluster = Cluster::new(&[("partitions", "2")]).started();
    let [one, two, three] = &mut cluster.nodes;
    one.http
        .expect("PUT /history-rules/chat%2F%23", r#"{"for_s": 3600}"#, 200);
    let writer = one.client(ProtocolVersion::V5).await;
    write(&writer, 0..1200).await;
    let mut reader = Reader::default();
    let reading = async {
        let mut first = connect(one).await;
        first.subscribe("$from/all/chat/#", QoS::ExactlyOnce).await;
        reader.receive(&mut first, 400).await;
        let mut second = connect(two).await;
        reader.receive(&mut second, 1500).await;
        second
    };
    let (_second, ()) = tokio::join!(reading, write(&writer, 1200..1400));
    two.kill();
    let mut third = connect(three).await;
    tokio::join!(reader.receive(&mut third, 3200), write(&writer, 1400..1600));
    assert_eq!(TOPICS.map(|topic| reader.next[topic]), [1600; 2]);
}
