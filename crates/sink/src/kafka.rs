//! Produces records to a Kafka topic with `acks=all`.
//!
//! The library speaks the protocol, TLS and SASL. This module adds the partitioner and the timeouts, and turns off the library's retries: after a
//! failure it discards all connections and metadata, and the caller's next attempt starts from the bootstrap servers.

mod failure;
mod partitioner;
mod record;
mod target;

use std::collections::BTreeMap;
use std::mem;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use futures::future::{join_all, select_ok};
use rskafka::BackoffConfig;
use rskafka::client::error::Error;
use rskafka::client::partition::{Compression, PartitionClient, UnknownTopicHandling};
use rskafka::client::{Client, ClientBuilder, Credentials, SaslConfig};
use rskafka::record::Record;
use rustls::ClientConfig;
use tokio::sync::{Mutex, OnceCell};
use tokio::time::{Instant, timeout_at};

pub(crate) use self::record::record;
pub(crate) use self::target::Target;
use crate::{Destination, Event, Invalid, Mechanism, Outcome, Sasl, trust};

/// Connections are replaced at this age, which finds new partitions and precedes Kafka's idle timeout of ten minutes.
const CONNECTIONS_AGE_MAX: Duration = Duration::from_secs(300);
/// Kafka limits a whole record batch, by default to 1 MiB. Only a single record makes a larger batch than this.
const RECORD_BATCH_BYTES: usize = 512 << 10;
/// A guess at the framing of a record and its headers.
const RECORD_OVERHEAD_BYTES: usize = 32;
/// The largest response, which is the metadata of all topics.
const RESPONSE_BYTES_MAX: usize = 32 << 20;

/// A Kafka topic as a receiver.
pub(crate) struct Producer {
    target: Target,
    tls: Option<Arc<ClientConfig>>,
    sasl: Option<Sasl>,
    /// The lock is held while connecting, so that concurrent sends share one attempt.
    connections: Mutex<Option<Arc<Connections>>>,
}

/// One connection for metadata, and one for each partition that was written to.
struct Connections {
    client: Client,
    topic: String,
    partitions: Vec<(i32, OnceCell<PartitionClient>)>,
    opened: Instant,
    has_failed: AtomicBool,
}

impl Producer {
    pub(crate) fn new(target: Target, destination: &Destination) -> Result<Self, Invalid> {
        let roots = destination
            .uses_tls()
            .then(|| trust::roots(destination.ca.as_deref()));
        Ok(Self {
            target,
            tls: roots.transpose()?.map(trust::client_config).map(Arc::new),
            sasl: destination.sasl.clone(),
            connections: Mutex::new(None),
        })
    }

    pub(crate) async fn send(&self, events: &[Event], timeout: Duration) -> Outcome {
        self.attempt(Some(events), timeout).await
    }

    /// Finds the topic and connects to the leader of its first partition, whose advertised address may be unreachable.
    pub(crate) async fn probe(&self, timeout: Duration) -> Outcome {
        self.attempt(None, timeout).await
    }

    async fn attempt(&self, events: Option<&[Event]>, timeout: Duration) -> Outcome {
        let deadline = Instant::now() + timeout;
        let connections = match timeout_at(deadline, self.connections()).await {
            Ok(Ok(connections)) => connections,
            Ok(Err(outcome)) => return outcome,
            Err(_) => return Outcome::timed_out(timeout),
        };
        let work = async {
            match events {
                Some(events) => connections.produce(events).await,
                None => connections.leader(0).await.map(drop),
            }
        };
        let outcome = match timeout_at(deadline, work).await {
            Ok(Ok(())) => Outcome::Delivered,
            Ok(Err(error)) => failure::outcome(&error),
            Err(_) => Outcome::timed_out(timeout),
        };
        if matches!(outcome, Outcome::Retry { .. } | Outcome::Pause { .. }) {
            connections.has_failed.store(true, Ordering::Relaxed);
        }
        outcome
    }

    async fn connections(&self) -> Result<Arc<Connections>, Outcome> {
        let mut current = self.connections.lock().await;
        let connections = match current.take().filter(|it| it.is_usable()) {
            Some(connections) => connections,
            None => {
                // The library would try the servers in turn, and wait for ever for one that stalls.
                let servers = self.target.servers.iter();
                let attempts = servers.map(|server| Box::pin(self.connect(server)));
                Arc::new(select_ok(attempts).await?.0)
            }
        };
        Ok(Arc::clone(current.insert(connections)))
    }

    async fn connect(&self, server: &str) -> Result<Connections, Outcome> {
        let no_retries = BackoffConfig {
            deadline: Some(Duration::ZERO),
            ..BackoffConfig::default()
        };
        let mut builder = ClientBuilder::new(vec![server.to_owned()])
            .client_id("magpie")
            .max_message_size(RESPONSE_BYTES_MAX)
            .backoff_config(no_retries);
        if let Some(tls) = &self.tls {
            builder = builder.tls_config(Arc::clone(tls));
        }
        if let Some(sasl) = &self.sasl {
            builder = builder.sasl_config(sasl_config(sasl));
        }
        let failed = |error| failure::outcome(&error);
        let client = builder.build().await.map_err(failed)?;
        let topics = client.list_topics().await.map_err(failed)?;
        let name = &self.target.topic;
        let topic = topics.into_iter().find(|topic| topic.name == *name);
        // A server that has just started may not know the topic yet, so this does not pause the sink.
        let Some(topic) = topic.filter(|topic| !topic.partitions.is_empty()) else {
            return Err(Outcome::retry(&format!(
                "Kafka has no topic {name}; create it, or allow the sink's user to write it"
            )));
        };
        let partitions = topic.partitions.into_iter();
        Ok(Connections {
            client,
            topic: topic.name,
            partitions: partitions.map(|id| (id, OnceCell::new())).collect(),
            opened: Instant::now(),
            has_failed: AtomicBool::new(false),
        })
    }
}

impl Connections {
    fn is_usable(&self) -> bool {
        !self.has_failed.load(Ordering::Relaxed) && self.opened.elapsed() < CONNECTIONS_AGE_MAX
    }

    /// Writes to all partitions at once. All events of an MQTT topic go to one partition, in their order.
    async fn produce(&self, events: &[Event]) -> Result<(), Error> {
        let mut by_partition = BTreeMap::<usize, Vec<&Event>>::new();
        for event in events {
            let key = event.message.topic.as_str().as_bytes();
            let at = partitioner::partition(key, self.partitions.len());
            by_partition.entry(at).or_default().push(event);
        }
        let mut writes = Vec::with_capacity(by_partition.len());
        for (at, events) in by_partition {
            writes.push(self.produce_to(at, events));
        }
        join_all(writes).await.into_iter().collect()
    }

    async fn produce_to(&self, at: usize, events: Vec<&Event>) -> Result<(), Error> {
        let leader = self.leader(at).await?;
        for batch in record_batches(&events) {
            leader.produce(batch, Compression::NoCompression).await?;
        }
        Ok(())
    }

    async fn leader(&self, at: usize) -> Result<&PartitionClient, Error> {
        let (id, leader) = &self.partitions[at];
        let topic = self.topic.clone();
        let connect = self
            .client
            .partition_client(topic, *id, UnknownTopicHandling::Error);
        leader.get_or_try_init(|| Box::pin(connect)).await
    }
}

fn record_batches(events: &[&Event]) -> Vec<Vec<Record>> {
    let (mut batches, mut batch, mut batch_bytes) = (Vec::new(), Vec::new(), 0);
    for event in events {
        let record = record(event);
        let bytes = record.approximate_size() + RECORD_OVERHEAD_BYTES;
        if !batch.is_empty() && batch_bytes + bytes > RECORD_BATCH_BYTES {
            batches.push(mem::take(&mut batch));
            batch_bytes = 0;
        }
        batch.push(record);
        batch_bytes += bytes;
    }
    batches.push(batch);
    batches
}

fn sasl_config(sasl: &Sasl) -> SaslConfig {
    let credentials = Credentials::new(sasl.username.clone(), sasl.password.clone());
    match sasl.mechanism {
        Mechanism::Plain => SaslConfig::Plain(credentials),
        Mechanism::ScramSha256 => SaslConfig::ScramSha256(credentials),
        Mechanism::ScramSha512 => SaslConfig::ScramSha512(credentials),
    }
}
