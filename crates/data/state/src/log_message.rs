//! A published message with its position, as readers of the log see it.

use std::fmt;
use std::sync::Arc;

use magpie_codec::{Message, QoS, Stamp};

use crate::ident::{ClientId, PartitionId, Position};
use crate::record::Publish;

/// One message of the log.
#[derive(Clone)]
pub struct LogMessage {
    /// The position in the partition's log.
    pub position: Position,
    /// The publishing client, for No Local.
    pub publisher: ClientId,
    /// The QoS of the PUBLISH.
    pub qos: QoS,
    /// RETAIN flag of the PUBLISH, for Retain As Published.
    pub retain: bool,
    /// When the message was accepted, in Unix milliseconds. The message expiry counts from it.
    pub published_ms: u64,
    /// Topic, payload and properties, shared by all receivers.
    pub message: Arc<Message>,
}

impl LogMessage {
    /// When the Message Expiry Interval ends, in Unix milliseconds; `None` if the message has none.
    pub fn expires_ms(&self) -> Option<u64> {
        let seconds = self.message.expiry_interval_s()?;
        Some(self.published_ms.saturating_add(u64::from(seconds) * 1000))
    }

    /// Converts a publish record from a partition's log or from its retained messages.
    #[inline]
    pub fn new(partition: PartitionId, position: Position, publish: Publish) -> Self {
        let Publish {
            client,
            qos,
            retain,
            reach,
            published_ms,
            owner,
            extensions,
            mut message,
            ..
        } = publish;
        if owner.is_some() {
            Arc::make_mut(&mut message).sender = owner;
        }
        if extensions.wants_receipts.is_some() {
            let properties = &mut Arc::make_mut(&mut message).properties;
            properties.get_or_insert_default().wants_receipts = true;
        }
        // A message of the direct class has no message id.
        if reach.is_queueable(qos)
            && let Some(message) = Arc::get_mut(&mut message)
        {
            message.stamp = Stamp::new(partition.0, position.0, published_ms);
        }
        Self {
            position,
            publisher: client,
            qos,
            retain,
            published_ms,
            message,
        }
    }
}

impl fmt::Debug for LogMessage {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("LogMessage")
            .field("position", &self.position)
            .finish_non_exhaustive()
    }
}
