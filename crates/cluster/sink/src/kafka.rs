//! Produces records to a Kafka topic with `acks=all`.
//!
//! | module | job |
//! |---|---|
//! | `target` | validates the destination |
//! | `record`, `partitioner` | turn messages into record batches, and choose their partitions |
//! | `brokers` | finds each partition's leader, and keeps one connection to each broker |
//! | `connection`, `response`, `sasl` | speak the protocol |
//! | `failure` | classifies Kafka's error codes |

mod brokers;
mod connection;
mod failure;
mod partitioner;
mod record;
mod response;
mod sasl;
mod target;

use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

use futures::future::join_all;
use kafka_protocol::ResponseError;
use kafka_protocol::records::Record;

use self::brokers::{Brokers, Leaders};
pub(crate) use self::record::record;
pub(crate) use self::target::Target;
use crate::link::Defect;
use crate::outcome::{Accepted, within};
use crate::{Compression, Destination, Event, Failure, Invalid};
use magpie_clock::Clock;

/// Kafka limits a record batch to 1 MiB by default, and Event Hubs a whole request. Only a single record makes a larger request than this.
const REQUEST_BYTES: usize = 512 << 10;
/// Event Hubs closes the connection on a request above 1,046,528 bytes. This leaves 1 KiB for the framing.
const SUSPECT_BYTES: usize = 1_045_504;
/// Escaping its user properties makes a record at most seven times as large as its message.
const SUSPECT_MESSAGE_BYTES_MIN: usize = SUSPECT_BYTES / 8;

/// A Kafka topic as a receiver.
pub(crate) struct Producer {
    brokers: Brokers,
    compression: Compression,
}

/// The records of one attempt for one Kafka partition.
struct Queue {
    partition: i32,
    /// Those that Kafka has not accepted yet, each with the index of its event.
    records: VecDeque<(usize, Record)>,
    /// Why it has not accepted the first. No later one is sent.
    failure: Option<Failure>,
}

impl Producer {
    pub(crate) fn new(
        target: Target,
        destination: &Destination,
        clock: &Clock,
    ) -> Result<Self, Invalid> {
        Ok(Self {
            brokers: Brokers::new(target, destination, clock)?,
            compression: destination.compression,
        })
    }

    /// Writes to all brokers at once. All events of an MQTT topic go to one partition, in their order.
    pub(crate) async fn send(
        &self,
        events: &[&Event],
        accepted: &mut Accepted,
        timeout: Duration,
    ) -> Result<(), Failure> {
        let leaders = self.brokers.leaders(timeout).await?;
        let mut by_partition = BTreeMap::<usize, VecDeque<_>>::new();
        for (at, event) in events.iter().enumerate() {
            by_partition
                .entry(partition_of(event, &leaders))
                .or_default()
                .push_back((at, record(event)));
        }
        let mut by_leader = BTreeMap::<_, Vec<Queue>>::new();
        for (partition, records) in by_partition {
            let leader = leaders.addresses[partition].as_deref();
            by_leader.entry(leader).or_default().push(Queue {
                partition: i32::try_from(partition).expect("Kafka has counted them in 32 bits"),
                records,
                failure: None,
            });
        }
        let writes = by_leader.iter_mut().map(|(leader, queues)| async move {
            if let Err(failure) = self.write(*leader, queues, timeout).await {
                for queue in queues.iter_mut().filter(|it| it.is_open()) {
                    queue.failure = Some(failure.clone());
                }
            }
        });
        join_all(writes).await;

        let queues: Vec<_> = by_leader.into_values().flatten().collect();
        accepted.extend(events.iter().map(|it| it.id));
        for (at, _) in queues.iter().flat_map(|it| &it.records) {
            accepted.remove(&events[*at].id);
        }
        let failures = queues
            .into_iter()
            .filter_map(|it| Some((it.records.front()?.0, it.failure?)));
        let Some((_, failure)) = failures.min_by_key(|it| it.0) else {
            return Ok(());
        };
        leaders.invalidate();
        Err(failure)
    }

    /// Finds the topic, and connects to the leader of its first partition, whose advertised address may be unreachable.
    pub(crate) async fn probe(&self, timeout: Duration) -> Result<(), Failure> {
        let leaders = self.brokers.leaders(timeout).await?;
        let leader = leaders.addresses[0].as_deref().ok_or_else(no_leader)?;
        self.brokers.lease(leader, timeout).await.map(drop)
    }

    pub(crate) async fn discover(&self, timeout: Duration) {
        // The first send reports a failure.
        let _ = self.brokers.leaders(timeout).await;
    }

    /// Keeps those of `others` that go to the same broker as `event`.
    pub(crate) async fn retain_same_broker(
        &self,
        event: &Event,
        others: &mut Vec<&Event>,
        timeout: Duration,
    ) {
        let Ok(leaders) = self.brokers.leaders(timeout).await else {
            return others.clear();
        };
        let broker = |it| &leaders.addresses[partition_of(it, &leaders)];
        others.retain(|it| broker(it) == broker(event));
    }

    /// Sends requests to one broker until each of its queues is empty or has failed.
    async fn write(
        &self,
        leader: Option<&str>,
        queues: &mut [Queue],
        timeout: Duration,
    ) -> Result<(), Failure> {
        let leader = leader.ok_or_else(no_leader)?;
        while queues.iter().any(Queue::is_open) {
            let counts = next_request(queues);
            let mut parts: Vec<_> = queues
                .iter_mut()
                .zip(counts)
                .filter(|it| it.1 > 0)
                .collect();
            let batches = parts.iter_mut().map(|(queue, count)| {
                let records = queue.records.iter_mut().take(*count).map(|it| &mut it.1);
                (queue.partition, record::batch(records, self.compression))
            });
            let batches = batches.collect();
            // The timeout begins after the wait for the connection. A request that is given up may have been written, and is repeated.
            let mut lease = self
                .brokers
                .lease(leader, timeout)
                .await
                .map_err(Failure::before_sending)?;
            let request = lease
                .connection
                .produce(self.brokers.topic(), batches, timeout);
            let produced = within(timeout, request).await?;
            lease.release(produced.throttle);
            for (queue, count) in &mut parts {
                match produced.error_of(queue.partition) {
                    None => drop(queue.records.drain(..*count)),
                    Some(error) => queue.failure = Some(failure::of_records(error, *count)),
                }
            }
        }
        Ok(())
    }
}

impl Queue {
    fn is_open(&self) -> bool {
        self.failure.is_none() && !self.records.is_empty()
    }
}

/// The number of records that the next request takes from each queue.
fn next_request(queues: &[Queue]) -> Vec<usize> {
    let mut bytes = 0;
    let mut fits = |(_, record): &&(usize, Record)| {
        let is_first = bytes == 0;
        bytes += record::bytes(record);
        is_first || bytes <= REQUEST_BYTES
    };
    let count = |queue: &Queue| match queue.is_open() {
        true => queue.records.iter().take_while(&mut fits).count(),
        false => 0,
    };
    queues.iter().map(count).collect()
}

fn partition_of(event: &Event, leaders: &Leaders) -> usize {
    let key = event.message.topic.as_str().as_bytes();
    partitioner::partition(key, leaders.addresses.len())
}

fn no_leader() -> Failure {
    failure::of(ResponseError::LeaderNotAvailable).before_sending()
}

pub(crate) fn defect(event: &Event) -> Option<Defect> {
    let bytes = (event.message.bytes() > SUSPECT_MESSAGE_BYTES_MIN)
        .then(|| record::bytes(&record(event)))?;
    let text = "is larger than the 1,046,528 bytes that Azure Event Hubs allows";
    (bytes > SUSPECT_BYTES).then_some(Defect { text, bytes })
}
