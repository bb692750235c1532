//! The record by which a partition reports evicted messages to the partitions that store sessions.

use bytes::{BufMut, Bytes, BytesMut};
use magpie_codec::TopicName;

use super::kind;
use crate::wire::{put_list, put_text, read_list, read_topic, read_u16, read_u64};
use crate::{DecodeError, PartitionId, Position};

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

impl LostTopic {
    pub(crate) fn encode(&self, out: &mut BytesMut) {
        put_text(out, self.topic.as_str());
        out.put_u64_le(self.first.0);
        out.put_u64_le(self.last.0);
        out.put_u64_le(self.messages);
    }

    pub(crate) fn decode(buf: &mut Bytes) -> Result<Self, DecodeError> {
        Ok(Self {
            topic: read_topic(buf, "topic name")?,
            first: Position(read_u64(buf, "position")?),
            last: Position(read_u64(buf, "position")?),
            messages: read_u64(buf, "messages")?,
        })
    }
}

pub(crate) fn put_lost_topics(out: &mut BytesMut, topics: &[LostTopic]) {
    put_list(out, topics, |out, topic| topic.encode(out));
}

pub(crate) fn read_lost_topics(buf: &mut Bytes) -> Result<Vec<LostTopic>, DecodeError> {
    read_list(buf, "lost topics", LostTopic::decode)
}

pub(super) fn encode(partition: PartitionId, topics: &[LostTopic], out: &mut BytesMut) {
    out.put_u8(kind::REPORT_LOST);
    out.put_u16_le(partition.0);
    put_lost_topics(out, topics);
}

pub(super) fn decode(buf: &mut Bytes) -> Result<(PartitionId, Vec<LostTopic>), DecodeError> {
    let partition = PartitionId(read_u16(buf, "partition")?);
    Ok((partition, read_lost_topics(buf)?))
}
