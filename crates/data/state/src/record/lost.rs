//! The records that report lost queued messages to the partitions that store sessions.

use magpie_codec::TopicName;

use crate::wire::layout;
use crate::{ClientId, Epoch, PartitionId, Position, Record};

/// Sets or clears the [loss flag](crate::partition::StoredSession::has_loss) of sessions. A record
/// that sets it is committed before the messages are removed. Since data format 9.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum LossRecord {
    /// Flags the sessions for which any of these messages is queued.
    Topics {
        /// The partition that is about to evict the messages.
        partition: PartitionId,
        /// The messages, with one entry per topic.
        topics: Vec<LostTopic>,
    },
    /// Flags every session that reads from a partition. This record may arrive after the eviction,
    /// when a cursor has already passed the gap, so it ignores the cursors.
    Partition {
        /// The partition that evicts messages without waiting for this record.
        partition: PartitionId,
        /// Subscriptions that began at this position or later lose nothing.
        upto: Position,
    },
    /// Flags one session.
    Session {
        /// The Client Identifier of the session.
        client: ClientId,
        /// The epoch of the attach that created the session.
        session: Epoch,
    },
    /// Flags a session between its attach and its CONNACK, which reports the loss.
    Resuming {
        /// The Client Identifier of the session.
        client: ClientId,
        /// The epoch of the connection.
        epoch: Epoch,
    },
    /// Clears the flag, unless the session has lost more since this connection's report. It also
    /// takes effect after the connection has ended.
    Confirm {
        /// The Client Identifier of the session.
        client: ClientId,
        /// The epoch of the connection.
        epoch: Epoch,
        /// CONNACK could not report the loss, so the flag stays if session events are off.
        needs_event: bool,
    },
}

/// The messages of one topic that a limit evicts in one step.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct LostTopic {
    /// Topic of the messages.
    pub topic: TopicName,
    /// The position of the oldest.
    pub first: Position,
    /// The position of the newest. Some messages in between may remain, or may have been removed earlier.
    pub last: Position,
    /// Number of messages removed.
    pub messages: u64,
}

impl From<LossRecord> for Record {
    fn from(record: LossRecord) -> Self {
        Self::Loss(Box::new(record))
    }
}

layout! {
    enum LossRecord {
        1 => Topics { partition, topics } since LOSS_FLAGS,
        2 => Partition { partition, upto } since LOSS_FLAGS,
        3 => Session { client, session } since LOSS_FLAGS,
        4 => Resuming { client, epoch } since LOSS_FLAGS,
        5 => Confirm { client, epoch, needs_event } since LOSS_FLAGS,
    }
}
layout! { struct LostTopic { topic, first, last, messages } }
