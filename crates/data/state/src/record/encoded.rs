//! Records that are encoded for a stream.

use bytes::{Bytes, BytesMut};
use magpie_codec::Message;

use super::publish::put_until_payload;
use super::{PublishHead, Record, encode_publish};
use crate::Version;

/// A payload of at least this size is referenced instead of copied. It is at least half of the read
/// buffer that it keeps alive.
const SHARED_BYTES_MIN: usize = 32 << 10;

/// Concatenated records. It notes while encoding what the stream must know about them, so the stream decodes nothing.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct EncodedRecords {
    /// Large payloads and the bytes between them. They precede `bytes`.
    parts: Vec<Bytes>,
    parts_bytes: usize,
    bytes: BytesMut,
    count: u32,
    must_read: bool,
    version: Version,
}

impl EncodedRecords {
    /// Encodes `records` in order.
    pub fn of(records: &[Record]) -> Self {
        let mut this = Self::default();
        for record in records {
            this.push(record);
        }
        this
    }

    /// Appends a record.
    pub fn push(&mut self, record: &Record) {
        record.encode(&mut self.bytes);
        self.note(1, record.must_read(), record.version());
    }

    /// Appends a [`Record::Publish`] from borrowed parts. The publish path calls this for every message.
    pub fn push_publish(&mut self, head: &PublishHead<'_>, message: &Message) {
        if message.payload.len() < SHARED_BYTES_MIN {
            encode_publish(head, message, &mut self.bytes);
        } else {
            put_until_payload(head, message, &mut self.bytes);
            self.push_part(&message.payload);
        }
        self.note(1, head.must_read(message), head.version(message));
    }

    /// Appends a copy of `other`.
    pub fn append(&mut self, other: &Self) {
        for part in &other.parts {
            self.push_part(part);
        }
        self.bytes.extend_from_slice(&other.bytes);
        self.note(other.count, other.must_read, other.version);
    }

    fn push_part(&mut self, part: &Bytes) {
        self.parts_bytes += self.bytes.len() + part.len();
        if !self.bytes.is_empty() {
            self.parts.push(self.bytes.split().freeze());
        }
        self.parts.push(part.clone());
    }

    fn note(&mut self, count: u32, must_read: bool, version: Version) {
        self.count = self.count.saturating_add(count);
        self.must_read |= must_read;
        self.version = self.version.max(version);
    }

    /// The encoded size, in bytes.
    pub fn size(&self) -> usize {
        self.parts_bytes + self.bytes.len()
    }

    /// The oldest data format that has all the records.
    pub const fn version(&self) -> Version {
        self.version
    }

    /// The number of records.
    pub const fn count(&self) -> u32 {
        self.count
    }

    /// Whether the partition [must read](Record::must_read) any of them.
    pub const fn must_read(&self) -> bool {
        self.must_read
    }

    /// Whether each record clears a retained message or deletes a message. This decodes them.
    pub fn are_removals(&self) -> bool {
        // Only a large payload makes a part.
        if !self.parts.is_empty() {
            return false;
        }
        let mut rest = Bytes::copy_from_slice(&self.bytes);
        (0..self.count).all(|_| match Record::decode(&mut rest) {
            Ok(Record::Publish(it)) => {
                it.is_delete() || (it.retain && it.message.payload.is_empty())
            }
            _ => false,
        })
    }

    /// The bytes of the records, without a copy. A record can span several parts.
    pub fn into_parts(self) -> impl Iterator<Item = Bytes> {
        let last = Some(self.bytes.freeze()).filter(|it| !it.is_empty());
        self.parts.into_iter().chain(last)
    }

    /// The concatenated records.
    pub fn into_bytes(self) -> Bytes {
        Vec::from_iter(self.into_parts()).concat().into()
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use magpie_codec::TopicName;
    use proptest::collection::vec;
    use proptest::prelude::*;

    use super::*;
    use crate::Publish;
    use crate::partition::{Append, PartitionCommand};

    #[test]
    fn one_message_with_content_makes_a_batch_more_than_removals() {
        let are_removals = |messages: &[(usize, bool)]| {
            let mut records = EncodedRecords::default();
            for &(size, retain) in messages {
                let message = Message::new(TopicName::from_static("t"), Bytes::from(vec![7; size]));
                let publish = Publish::from_broker(Arc::new(message));
                let head = PublishHead {
                    retain,
                    ..publish.head()
                };
                records.push_publish(&head, &publish.message);
            }
            records.are_removals()
        };
        let clear = (0, true);
        assert!(are_removals(&[clear, clear]));
        for other in [(0, false), (1, true), (SHARED_BYTES_MIN, true)] {
            assert!(!are_removals(&[clear, other]) && !are_removals(&[other, clear]));
        }
    }

    proptest! {
        #[test]
        fn large_payloads_are_copied_only_into_the_command_which_is_the_same_as_before(
            steps in vec((prop_oneof![0..100_usize, 32_760..32_780_usize], any::<bool>()), 0..6),
        ) {
            let mut records = EncodedRecords::default();
            let mut plain = BytesMut::new();
            let mut large = Vec::new();
            for (size, is_appended) in steps {
                let payload = Bytes::from(vec![size as u8; size]);
                large.extend((size >= SHARED_BYTES_MIN).then_some(payload.as_ptr()));
                let message = Message::new(TopicName::from_static("t"), payload);
                let publish = Publish::from_broker(Arc::new(message));
                publish.encode(&mut plain);
                if is_appended {
                    let mut other = EncodedRecords::default();
                    other.push_publish(&publish.head(), &publish.message);
                    records.append(&other);
                } else {
                    records.push_publish(&publish.head(), &publish.message);
                }
            }
            prop_assert_eq!(records.size(), plain.len());
            let expected = Append {
                stream: Default::default(),
                seq: 1,
                has_control: false,
                count: records.count(),
                records: plain.freeze(),
            };
            let parts: Vec<_> = records.into_parts().collect();
            let shared = parts.iter().map(|it| it.as_ptr()).filter(|it| large.contains(it));
            prop_assert_eq!(shared.count(), large.len());
            let mut append = Append { records: Bytes::new(), ..expected.clone() };
            let command = append.encode_with(&parts);
            prop_assert!(append == expected);
            prop_assert!(command == PartitionCommand::Append(expected).encode());
        }
    }
}
