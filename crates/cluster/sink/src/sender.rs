//! One destination on one node.

use std::fmt;
use std::num::NonZeroU32;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;

use crate::http::Webhook;
use crate::kafka::Producer;
use crate::link::{Precedents, Route};
use crate::mqtt::{Bridge, Session};
use crate::pace::Pace;
use crate::protocol::Protocol;
use crate::{Destination, Invalid, Link, Shape};
use magpie_clock::Clock;

/// A caller ends a batch when its messages reach this size.
pub const BATCH_BYTES: usize = 1 << 20;
/// An operator waits for the probe.
const PROBE_TIMEOUT_MAX: Duration = Duration::from_secs(10);
/// For Kafka and MQTT, whose receivers do not see where a batch ends.
const BATCH_DEFAULT: u32 = 1000;

/// The settings and the shared connections of one node for one destination. Cheap to clone.
#[derive(Clone)]
pub struct Sender {
    client: Client,
    shape: Arc<Shape>,
    batch_max: usize,
    timeout: Duration,
    rate: Option<NonZeroU32>,
    precedents: Arc<Precedents>,
    clock: Clock,
}

/// The sink that a sender works for.
#[derive(Debug, Clone)]
pub struct Origin {
    /// Its name.
    pub sink: String,
    /// The name by which bridges know its cluster.
    pub cluster: String,
    /// The number of partitions in that cluster, each of which has a link.
    pub partitions: u16,
    /// The time of that cluster.
    pub clock: Clock,
    /// Whether mixed comparisons, and values that JSON lacks, fail. That needs a data format which
    /// keeps the resulting dead letters.
    pub is_strict: bool,
}

#[derive(Clone)]
enum Client {
    Http(Arc<Webhook>),
    Kafka(Arc<Producer>, Arc<Mutex<Pace>>),
    Mqtt(Arc<Bridge>),
}

impl Sender {
    /// Validates the destination, and connects at the first use. With TLS and no CA of its own, it reads the system's CA certificates from disk.
    ///
    /// # Errors
    /// As [`Destination::validate`], or the system has no CA certificates.
    pub fn new(origin: &Origin, destination: &Destination) -> Result<Self, Invalid> {
        let (client, batch_default) = match destination.parse()? {
            Protocol::Http(target) => {
                let webhook = Webhook::new(&origin.sink, target, destination, &origin.clock)?;
                (Client::Http(Arc::new(webhook)), 1)
            }
            Protocol::Kafka(target) => {
                let producer = Producer::new(target, destination, &origin.clock)?;
                let pace = Mutex::new(Pace::new(destination.rate, 1));
                (
                    Client::Kafka(Arc::new(producer), Arc::new(pace)),
                    BATCH_DEFAULT,
                )
            }
            Protocol::Mqtt(target) => {
                let bridge = Bridge::new(origin, target, destination)?;
                (Client::Mqtt(Arc::new(bridge)), BATCH_DEFAULT)
            }
        };
        Ok(Self {
            client,
            shape: Arc::new(Shape::compile(destination, origin.is_strict)?),
            batch_max: destination.batch.unwrap_or(batch_default) as usize,
            timeout: Duration::from_millis(destination.effective_timeout_ms().into()),
            rate: destination.rate,
            precedents: Arc::default(),
            clock: origin.clock.clone(),
        })
    }

    /// The most events that one [`send`](Link::send) should carry.
    pub const fn batch_max(&self) -> usize {
        self.batch_max
    }

    /// The sink's condition and template, which the caller applies before it sends an event.
    pub fn shape(&self) -> &Shape {
        &self.shape
    }

    /// The link for the messages of one of the cluster's partitions.
    pub fn link(&self, partition: u16) -> Link {
        let route = match self.client.clone() {
            Client::Http(webhook) => Route::Http(webhook, Mutex::new(Pace::new(self.rate, 1))),
            Client::Kafka(producer, pace) => Route::Kafka(producer, pace),
            Client::Mqtt(bridge) => {
                Route::Mqtt(Box::new(Session::new(bridge, partition, self.rate)))
            }
        };
        Link::new(
            route,
            self.timeout,
            Arc::clone(&self.precedents),
            self.clock.clone(),
        )
    }

    /// Learns Kafka's brokers before the first message is due, by when the servers of the URL may be down.
    pub async fn prepare(&self) {
        if let Client::Kafka(producer, _) = &self.client {
            Box::pin(producer.discover(self.timeout)).await;
        }
    }

    /// Whether it is known to be a bridge with MQTT 3.1.1 to its own cluster, whose messages would match the sink's `filters` again.
    pub async fn loops(&self, filters: &[String]) -> bool {
        match &self.client {
            Client::Mqtt(bridge) => Box::pin(bridge.loops(filters, PROBE_TIMEOUT_MAX / 2)).await,
            Client::Http(_) | Client::Kafka(..) => false,
        }
    }

    /// Checks the destination without delivering a message. An HTTP receiver gets an empty batch, Kafka is asked for the topic and a leader, and
    /// an MQTT broker gets two connections. Returns a warning if the answer proves nothing.
    ///
    /// # Errors
    /// A description of the problem, for the operator.
    pub async fn probe(&self) -> Result<Option<String>, String> {
        let timeout = self.timeout.min(PROBE_TIMEOUT_MAX);
        let result = match &self.client {
            Client::Http(webhook) => Box::pin(webhook.probe(timeout)).await,
            Client::Kafka(producer, _) => Box::pin(producer.probe(timeout)).await.map(|()| None),
            Client::Mqtt(bridge) => Box::pin(bridge.probe(timeout)).await.map(|()| None),
        };
        result.map_err(|failure| failure.reason)
    }
}

impl fmt::Debug for Sender {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Sender").finish_non_exhaustive()
    }
}
