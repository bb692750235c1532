//! The record by which a partition reports evicted messages to the partitions that store sessions.

use magpie_codec::TopicName;

use crate::Position;
use crate::wire::layout;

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

layout! { struct LostTopic { topic, first, last, messages } }
