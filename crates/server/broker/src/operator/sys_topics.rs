//! Publishes the statistics of the cluster and its nodes under `$SYS/`.
//!
//! Each node builds these messages for its own subscribers from the load figures that nodes exchange anyway, so they cost no cluster traffic and no
//! disk. They have QoS 0 and are not retained: a new subscriber gets them within a second, and then at each interval.

use std::collections::HashSet;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use magpie_cluster::{Cluster, Load, NodeLoad};
use magpie_codec::{Message, QoS, Text, TopicName};
use magpie_router::CacheLimits;
use magpie_state::ClientId;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

use crate::delivery::clients::Clients;
use crate::delivery::fan_out::{Deliverer, Published};
use crate::delivery::subscribers::Receivers;

/// How often the task checks for new subscribers.
const POLL_EVERY: Duration = Duration::from_secs(1);

/// A few dozen topics for each node.
const CACHE: CacheLimits = CacheLimits {
    entries_max: 4096,
    bytes_max: 1 << 20,
};

/// Publishes until the node stops.
pub(crate) async fn run(
    interval: Duration,
    cluster: Cluster,
    clients: Clients,
    stop: CancellationToken,
) {
    if interval.is_zero() {
        return;
    }
    let mut deliverer = clients.deliverer(CACHE);
    let mut ticks = magpie_task::ticks(POLL_EVERY);
    let mut due_at = Instant::now();
    let mut heard_by = HashSet::new();
    let mut writes = 0;
    while stop.run_until_cancelled(ticks.tick()).await.is_some() {
        let is_due = Instant::now() >= due_at;
        let is_changed = clients.subscribers.writes() != writes;
        if !is_due && !is_changed {
            continue;
        }
        writes = clients.subscribers.writes();
        let messages = messages(&cluster.loads.all());
        let mut audience = HashSet::new();
        for message in &messages {
            add_audience(&mut deliverer, &message.topic, &mut audience);
        }
        if is_due || !audience.is_subset(&heard_by) {
            publish(&mut deliverer, &messages);
        }
        if is_due {
            due_at = magpie_task::deadline(Instant::now(), interval);
        }
        heard_by = audience;
    }
}

/// Adds the subscribers of `topic` to `audience`, by connection number.
fn add_audience(
    deliverer: &mut Deliverer,
    topic: &TopicName,
    audience: &mut HashSet<(TopicName, u64)>,
) {
    // A new subscriber of a topic with very many waits for the next interval.
    if let Receivers::Few(few) = &deliverer.find(topic).receivers {
        let numbers = few.iter().map(|receiver| receiver.handle.number);
        audience.extend(numbers.map(|number| (topic.clone(), number)));
    }
}

fn publish(deliverer: &mut Deliverer, messages: &[Arc<Message>]) {
    let publisher = ClientId(Text::from_static("$SYS"));
    let now_ms = deliverer.clock.later_ms();
    for message in messages {
        let published = Published::new(
            &deliverer.clock,
            &publisher,
            QoS::AtMostOnce,
            false,
            now_ms,
            message,
        );
        deliverer.deliver(published);
    }
    deliverer.flush();
}

/// Builds all messages: cluster totals under Mosquitto's topic names, and the figures of each node.
fn messages(loads: &[NodeLoad]) -> Vec<Arc<Message>> {
    let mut messages = Vec::new();
    let mut emit = |topic: String, value: String| {
        // A node's name may be invalid in a topic even after `as_level`. Its messages are then skipped.
        if let Ok(topic) = TopicName::try_from(topic.as_str()) {
            messages.push(Arc::new(Message::new(topic, Bytes::from(value))));
        }
    };
    let names: Vec<_> = loads.iter().map(|load| as_level(&load.name)).collect();
    emit("$SYS/brokers".to_owned(), names.join(","));
    let total = loads
        .iter()
        .fold(Load::default(), |sum, it| add(sum, it.load));
    describe("$SYS/broker", &total, &mut emit);
    let clients = total.clients + total.sessions_waiting;
    emit("$SYS/broker/clients/total".to_owned(), clients.to_string());
    emit(
        "$SYS/broker/nodes/count".to_owned(),
        loads.len().to_string(),
    );
    for (name, NodeLoad { load, .. }) in names.iter().zip(loads) {
        describe(&format!("$SYS/brokers/{name}"), load, &mut emit);
    }
    messages
}

fn describe(prefix: &str, load: &Load, emit: &mut impl FnMut(String, String)) {
    let mut emit = |topic: &str, value: String| emit(format!("{prefix}/{topic}"), value);
    emit("version", format!("magpie {}", env!("CARGO_PKG_VERSION")));
    emit("uptime", format!("{} seconds", load.uptime_s));
    let values = [
        ("clients/connected", load.clients),
        ("clients/disconnected", load.sessions_waiting),
        ("subscriptions/count", load.subscriptions),
        ("retained messages/count", load.retained),
        ("publish/messages/received", load.messages_received),
        ("publish/messages/sent", load.messages_sent),
        ("publish/messages/dropped", load.messages_dropped),
        ("publish/bytes/received", load.bytes_received),
        ("publish/bytes/sent", load.bytes_sent),
    ];
    for (topic, value) in values {
        emit(topic, value.to_string());
    }
}

fn add(sum: Load, load: Load) -> Load {
    Load {
        // The cluster's uptime is that of its longest-running node.
        uptime_s: sum.uptime_s.max(load.uptime_s),
        clients: sum.clients + load.clients,
        subscriptions: sum.subscriptions + load.subscriptions,
        messages_received: sum.messages_received + load.messages_received,
        bytes_received: sum.bytes_received + load.bytes_received,
        messages_sent: sum.messages_sent + load.messages_sent,
        bytes_sent: sum.bytes_sent + load.bytes_sent,
        messages_dropped: sum.messages_dropped + load.messages_dropped,
        sessions_waiting: sum.sessions_waiting + load.sessions_waiting,
        retained: sum.retained + load.retained,
    }
}

/// A node's name as one level of a topic.
fn as_level(name: &str) -> String {
    name.replace(['/', '+', '#', ','], "_")
}

#[cfg(test)]
mod tests {
    use magpie_state::NodeId;

    use super::*;

    fn load_of(name: &str, clients: u64) -> NodeLoad {
        NodeLoad {
            node: NodeId(1),
            name: name.to_owned(),
            is_this: true,
            load: Load {
                clients,
                sessions_waiting: 1,
                ..Load::default()
            },
        }
    }

    fn value<'a>(messages: &'a [Arc<Message>], topic: &str) -> Option<&'a [u8]> {
        let message = messages.iter().find(|it| it.topic.as_str() == topic)?;
        Some(&message.payload)
    }

    #[test]
    fn nodes_are_told_apart_and_added_up() {
        let messages = messages(&[load_of("a/b", 3), load_of("c", 4)]);
        let value = |topic| value(&messages, topic);
        assert_eq!(value("$SYS/brokers"), Some(&b"a_b,c"[..]));
        assert_eq!(value("$SYS/brokers/a_b/clients/connected"), Some(&b"3"[..]));
        assert_eq!(value("$SYS/brokers/c/clients/connected"), Some(&b"4"[..]));
        assert_eq!(value("$SYS/broker/clients/connected"), Some(&b"7"[..]));
        assert_eq!(value("$SYS/broker/clients/total"), Some(&b"9"[..]));
        assert_eq!(value("$SYS/broker/nodes/count"), Some(&b"2"[..]));
    }
}
