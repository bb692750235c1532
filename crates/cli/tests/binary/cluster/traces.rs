//! `ctl trace` and its route: what happens on three nodes, in one answer.

use std::io::Read as _;
use std::net::TcpStream;

use magpie_client::{Client, Options};
use magpie_codec::{ProtocolVersion, QoS, Text};
use magpie_tests::{Cluster, Node, PATIENCE};
use serde_json::Value;
use tokio::time::timeout;

/// A trace that has begun on all nodes.
struct Tracing {
    stream: TcpStream,
    text: String,
}

impl Tracing {
    fn begin(node: &Node, query: &str) -> Self {
        let stream = node.http.begin(&format!("GET /trace?{query}"), 200);
        stream.set_read_timeout(Some(PATIENCE)).unwrap();
        Self {
            stream,
            text: String::new(),
        }
    }

    fn read(&mut self) {
        let mut buffer = [0; 4096];
        let read = self.stream.read(&mut buffer).unwrap();
        assert!(read > 0, "ended: {}", self.text);
        self.text
            .push_str(&String::from_utf8_lossy(&buffer[..read]));
    }

    /// Reads until this was told.
    fn until(&mut self, event: &str) {
        while !self.events().iter().any(|it| it == event) {
            self.read();
        }
    }

    /// Node, client, event, packet and topic of each line.
    fn events(&self) -> Vec<String> {
        // The last line may be a part of one.
        let whole = self.text.rsplit_once('\n').map_or("", |(whole, _)| whole);
        let lines = whole.lines().filter(|line| line.starts_with('{'));
        let lines = lines.map(|line| serde_json::from_str::<Value>(line).unwrap());
        let fields = ["node", "client", "event", "packet", "topic"];
        lines
            .map(|line| {
                let texts = fields.iter().filter_map(|name| line[name].as_str());
                texts.collect::<Vec<_>>().join(" ")
            })
            .collect()
    }
}

fn options(node: &Node, id: &str) -> Options {
    let mut options = node.options(ProtocolVersion::V5);
    options.client_id = Text::try_from(id).unwrap();
    options
}

#[tokio::test(flavor = "multi_thread")]
async fn a_message_is_followed_from_node_to_node() {
    let cluster = Cluster::shared();
    let [first, second, third] = &cluster.nodes;
    let mut by_topic = Tracing::begin(third, "topic=chat/%2B&seconds=60");
    let mut by_client = Tracing::begin(second, "client=ann&payload=true&seconds=60");
    let mut reader = Client::connect(options(first, "ben")).await.unwrap();
    let filters = reader.subscribe("chat/#", QoS::AtLeastOnce).await;
    filters.unwrap();
    let writer = Client::connect(options(second, "ann")).await.unwrap();
    for topic in ["chat/1", "other/1"] {
        let said = writer.publish(topic, "secret words", QoS::AtLeastOnce, false, None);
        said.await.unwrap();
    }
    // It acknowledges what it takes.
    let taken = timeout(PATIENCE, reader.next()).await;
    taken.expect("delivered in time").unwrap();
    by_topic.until("node1 ben received PUBACK");
    let mut events = by_topic.events();
    events.sort();
    assert_eq!(
        events,
        [
            "node1 ben received PUBACK",
            "node1 ben received SUBSCRIBE",
            "node1 ben sent PUBLISH chat/1",
            "node1 ben sent SUBACK",
            "node2 ann received PUBLISH chat/1",
            "node2 ann sent PUBACK",
        ]
    );
    assert!(!by_topic.text.contains("secret"), "nobody asked for it");
    drop(writer);
    by_client.until("node2 ann closed");
    assert!(by_client.text.contains("secret words"));
    let events = by_client.events();
    assert_eq!(events[0], "node2 ann received CONNECT");
    assert!(events.contains(&String::from("node2 ann received PUBLISH other/1")));
    assert!(events.iter().all(|event| event.starts_with("node2 ann")));
    assert_eq!(
        third.prints("ctl --json trace --client nobody --for 1s"),
        ""
    );
    let told = third.try_ctl("trace --topic a/#/b", "").unwrap_err();
    assert!(told.contains("last level"), "{told}");
}
