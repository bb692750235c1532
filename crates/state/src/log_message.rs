//! A published message as its readers see it: with its place in the log.

use std::fmt;
use std::sync::Arc;

use magpie_codec::{Message, QoS, Stamp};

use crate::ident::{ClientId, PartitionId, Position};
use crate::record::Publish;

/// One message of the log.
#[derive(Clone)]
pub struct LogMessage {
    /// Where it is in the partition's log.
    pub position: Position,
    /// Who published, for No Local.
    pub publisher: ClientId,
    /// QoS of the PUBLISH: 0 only if it is read as a retained message.
    pub qos: QoS,
    /// RETAIN flag of the PUBLISH, for Retain As Published.
    pub retain: bool,
    /// Wall clock time of acceptance, milliseconds since 1970, for the message expiry.
    pub published_ms: u64,
    /// Topic, payload and properties, shared by all receivers.
    pub message: Arc<Message>,
}

impl LogMessage {
    /// A message out of a partition's log, or as it is retained there.
    #[inline]
    #[must_use]
    pub fn new(partition: PartitionId, position: Position, publish: Publish) -> Self {
        let Publish {
            client,
            qos,
            retain,
            retain_only,
            published_ms,
            owner,
            mut message,
            ..
        } = publish;
        if owner.is_some() {
            Arc::make_mut(&mut message).sender = owner;
        }
        // What was delivered the direct way has no id.
        if qos > QoS::AtMostOnce
            && !retain_only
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
