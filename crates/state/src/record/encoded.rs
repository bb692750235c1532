//! Records that are encoded for a stream.

use bytes::{Bytes, BytesMut};
use magpie_codec::Message;

use super::{PublishHead, Record, encode_publish};
use crate::Version;

/// Concatenated records. It notes while encoding what the stream must know about them, so the stream decodes nothing.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct EncodedRecords {
    bytes: BytesMut,
    count: u32,
    must_read: bool,
    version: Version,
}

impl EncodedRecords {
    /// Encodes `records` in order.
    #[must_use]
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
        encode_publish(head, message, &mut self.bytes);
        self.note(1, head.must_read(message), head.version(message));
    }

    /// Appends a copy of `other`.
    pub fn append(&mut self, other: &Self) {
        self.bytes.extend_from_slice(&other.bytes);
        self.note(other.count, other.must_read, other.version);
    }

    fn note(&mut self, count: u32, must_read: bool, version: Version) {
        self.count = self.count.saturating_add(count);
        self.must_read |= must_read;
        self.version = self.version.max(version);
    }

    /// The encoded size, in bytes.
    #[must_use]
    pub fn size(&self) -> usize {
        self.bytes.len()
    }

    /// The oldest data format that has all the records.
    #[must_use]
    pub const fn version(&self) -> Version {
        self.version
    }

    /// The number of records.
    #[must_use]
    pub const fn count(&self) -> u32 {
        self.count
    }

    /// Whether the partition [must read](Record::must_read) any of them.
    #[must_use]
    pub const fn must_read(&self) -> bool {
        self.must_read
    }

    /// The concatenated records.
    #[must_use]
    pub fn into_bytes(self) -> Bytes {
        self.bytes.freeze()
    }
}
