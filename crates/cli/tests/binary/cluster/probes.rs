//! Finding out when messages of QoS 0 reach a subscriber.

use std::time::Duration;

use magpie_client::{Client, Incoming};
use magpie_codec::{ProtocolVersion, QoS};
use magpie_tests::{Node, PATIENCE};
use tokio::time::timeout;

/// What messages of [`reached`] begin with.
const PROBE: &str = "probe";

/// QoS 0 promises nothing until the nodes know of a subscription: publishes on each node until each of these has heard of it.
pub(super) async fn reached(nodes: &[Node], topics: &[&str], subscribers: &mut [Client]) {
    for (number, node) in nodes.iter().enumerate() {
        let publisher = node.client(ProtocolVersion::V5).await;
        for topic in topics {
            let probe = format!("{PROBE} of {number} for {topic}");
            for subscriber in &mut *subscribers {
                let heard = hear(&publisher, topic, &probe, subscriber);
                timeout(PATIENCE, heard).await.expect("the route is known");
            }
        }
    }
}

async fn hear(publisher: &Client, topic: &str, probe: &str, subscriber: &mut Client) {
    loop {
        let sent = publisher.publish(topic, probe.to_owned(), QoS::AtMostOnce, false, None);
        sent.await.unwrap();
        while let Ok(message) = timeout(Duration::from_millis(200), subscriber.next()).await {
            if message.unwrap().payload == probe {
                return;
            }
        }
    }
}

fn is_probe(message: &Incoming) -> bool {
    message.payload.starts_with(PROBE.as_bytes())
}

/// The next message that is no probe.
pub(super) async fn next(client: &mut Client) -> Incoming {
    loop {
        let message = client.next().await.unwrap();
        if !is_probe(&message) {
            return message;
        }
    }
}
