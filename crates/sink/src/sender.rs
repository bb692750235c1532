//! One destination on one node.

use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use crate::http::Webhook;
use crate::kafka::Producer;
use crate::mqtt::Bridge;
use crate::protocol::Protocol;
use crate::{Destination, Invalid, Link};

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
    batch_max: usize,
    timeout: Duration,
}

#[derive(Clone)]
pub(crate) enum Client {
    Http(Arc<Webhook>),
    Kafka(Arc<Producer>),
    Mqtt(Arc<Bridge>),
}

impl Sender {
    /// Validates the destination, and connects at the first use. With TLS and no CA of its own, it reads the system's CA certificates from disk.
    /// `cluster` is the name by which bridges know this cluster.
    ///
    /// # Errors
    /// As [`Destination::validate`], or the system has no CA certificates.
    pub fn new(sink_name: &str, cluster: &str, destination: &Destination) -> Result<Self, Invalid> {
        let (client, batch_default) = match destination.parse()? {
            Protocol::Http(target) => {
                let webhook = Webhook::new(sink_name, target, destination)?;
                (Client::Http(Arc::new(webhook)), 1)
            }
            Protocol::Kafka(target) => {
                let producer = Producer::new(target, destination)?;
                (Client::Kafka(Arc::new(producer)), BATCH_DEFAULT)
            }
            Protocol::Mqtt(target) => {
                let bridge = Bridge::new(sink_name, cluster, target, destination)?;
                (Client::Mqtt(Arc::new(bridge)), BATCH_DEFAULT)
            }
        };
        Ok(Self {
            client,
            batch_max: destination.batch.unwrap_or(batch_default) as usize,
            timeout: Duration::from_millis(destination.effective_timeout_ms().into()),
        })
    }

    /// The most events that one [`send`](Link::send) should carry.
    #[must_use]
    pub const fn batch_max(&self) -> usize {
        self.batch_max
    }

    /// The link for the messages of one of the cluster's partitions.
    #[must_use]
    pub fn link(&self, partition: u16) -> Link {
        Link::new(self.client.clone(), partition, self.timeout)
    }

    /// Checks the destination without delivering a message. An HTTP receiver gets an empty batch, Kafka is asked for the topic and a leader, and
    /// an MQTT broker gets a CONNECT.
    ///
    /// # Errors
    /// A description of the problem, for the operator.
    pub async fn probe(&self) -> Result<(), String> {
        let timeout = self.timeout.min(PROBE_TIMEOUT_MAX);
        let result = match &self.client {
            Client::Http(webhook) => Box::pin(webhook.probe(timeout)).await,
            Client::Kafka(producer) => Box::pin(producer.probe(timeout)).await,
            Client::Mqtt(bridge) => Box::pin(bridge.probe(timeout)).await,
        };
        result.map_err(|failure| failure.reason)
    }
}

impl fmt::Debug for Sender {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Sender").finish_non_exhaustive()
    }
}
