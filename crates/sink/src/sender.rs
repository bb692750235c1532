//! Sends batches to one destination, each within a timeout.

use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use crate::destination::Protocol;
use crate::http::Webhook;
use crate::kafka::Producer;
use crate::{Destination, Event, Invalid, Outcome};

/// A caller ends a batch when its messages reach this size.
pub const BATCH_BYTES: usize = 1 << 20;
/// An operator waits for the probe.
const PROBE_TIMEOUT_MAX: Duration = Duration::from_secs(10);
const KAFKA_BATCH_DEFAULT: u32 = 1000;

/// The connections of one node to one destination. Clones share them.
#[derive(Clone)]
pub struct Sender {
    client: Arc<Client>,
    batch_max: usize,
    timeout: Duration,
}

enum Client {
    Http(Box<Webhook>),
    Kafka(Box<Producer>),
}

impl Sender {
    /// Validates the destination, and connects at the first use. With TLS and no CA of its own, it reads the system's CA certificates from disk.
    ///
    /// # Errors
    /// As [`Destination::validate`], or the system has no CA certificates.
    pub fn new(sink_name: &str, destination: &Destination) -> Result<Self, Invalid> {
        let (client, batch_default) = match destination.parse()? {
            Protocol::Http(target) => {
                let webhook = Webhook::new(sink_name, target, destination)?;
                (Client::Http(Box::new(webhook)), 1)
            }
            Protocol::Kafka(target) => {
                let producer = Producer::new(target, destination)?;
                (Client::Kafka(Box::new(producer)), KAFKA_BATCH_DEFAULT)
            }
        };
        Ok(Self {
            client: Arc::new(client),
            batch_max: destination.batch.unwrap_or(batch_default) as usize,
            timeout: Duration::from_millis(destination.effective_timeout_ms().into()),
        })
    }

    /// The most events that one [`send`](Self::send) should carry.
    #[must_use]
    pub const fn batch_max(&self) -> usize {
        self.batch_max
    }

    /// Makes one attempt to deliver the events in their order, within the destination's timeout. The future may be dropped at any time.
    ///
    /// Concurrent calls are not ordered, so the caller sends the next events of a topic only after this batch was delivered.
    pub async fn send(&self, events: &[Event]) -> Outcome {
        if events.is_empty() {
            return Outcome::Delivered;
        }
        match &*self.client {
            Client::Http(webhook) => Box::pin(webhook.send(events, self.timeout)).await,
            Client::Kafka(producer) => Box::pin(producer.send(events, self.timeout)).await,
        }
    }

    /// Checks the destination without delivering a message. An HTTP receiver gets an empty batch; Kafka is asked for the topic and a leader.
    ///
    /// # Errors
    /// A description of the problem, for the operator.
    pub async fn probe(&self) -> Result<(), String> {
        let timeout = self.timeout.min(PROBE_TIMEOUT_MAX);
        let outcome = match &*self.client {
            Client::Http(webhook) => Box::pin(webhook.probe(timeout)).await,
            Client::Kafka(producer) => Box::pin(producer.probe(timeout)).await,
        };
        outcome.into_result()
    }
}

impl fmt::Debug for Sender {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Sender").finish_non_exhaustive()
    }
}
