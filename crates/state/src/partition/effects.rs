//! Turns the effects that a command has on other partitions into outbox batches.

use bytes::{BufMut, Bytes, BytesMut};

use super::outbox::UNROUTED;
use super::sessions::Effect;
use super::{PartitionState, table};
use crate::wire::read_u16;
use crate::{DecodeError, LostTopic, PartitionId, Record, partition_of};

impl PartitionState {
    /// Moves the effects of the entry `index` into the outbox and the pending events, and seals the outbox's batches.
    pub(super) fn send_effects(&mut self, index: u64) {
        for effect in self.sessions.take_effects() {
            match effect {
                Effect::Publish(record) => self.send(&record),
                Effect::Release { client, session } => {
                    let release = Record::Release {
                        client,
                        session,
                        packet_id: None,
                    };
                    let mut record = BytesMut::new();
                    release.encode(&mut record);
                    self.send(&record);
                }
                Effect::Disowned(owner) => self.send_sessions(&owner, false, index),
                Effect::Presence { client, event } => {
                    self.events.note(client, event, &mut self.changed);
                }
                Effect::Waits { client, user } => {
                    self.events.note_waiting(client, user, &mut self.changed);
                }
            }
        }
        self.outbox.seal(&mut self.changed);
    }

    /// Reports the messages that a limit evicted to all partitions, which count the loss for their sessions.
    pub(super) fn report_lost(&mut self, topics: Vec<LostTopic>) {
        // The report only feeds counters, so it is dropped if the outbox is full. Once in the outbox, a record must be sent.
        let Some((partition, partitions)) = self.configured.filter(|_| !topics.is_empty()) else {
            return;
        };
        let mut record = BytesMut::new();
        Record::ReportLost { partition, topics }.encode(&mut record);
        let bytes = record.len() as u64 * u64::from(partitions);
        if self.outbox.bytes().saturating_add(bytes) <= self.limits.outbox_bytes_max {
            self.send(&record);
        }
    }

    /// Puts a record into the outbox. A publish goes to the partition of its topic, and any other record to every partition.
    pub(super) fn send(&mut self, record: &[u8]) {
        let Some((_, partitions)) = self.configured else {
            return self.outbox.put(UNROUTED, record, None, &mut self.changed);
        };
        if let Ok(Record::Publish(publish)) = Record::decode(&mut Bytes::copy_from_slice(record)) {
            let target = partition_of(publish.message.topic.as_str(), partitions);
            let publisher = Some(&publish.client);
            return self
                .outbox
                .put(target, record, publisher, &mut self.changed);
        }
        for target in 0..partitions {
            self.outbox
                .put(PartitionId(target), record, None, &mut self.changed);
        }
    }

    /// Puts a record into the outbox for one partition.
    pub(super) fn put_record(&mut self, target: PartitionId, record: &Record) {
        let mut bytes = BytesMut::new();
        record.encode(&mut bytes);
        let publisher = match record {
            Record::Publish(publish) => Some(&publish.client),
            _ => None,
        };
        self.outbox
            .put(target, &bytes, publisher, &mut self.changed);
    }

    /// Sets this partition's id and the number of partitions, once. Routes the records that entered the outbox before that.
    pub(super) fn configure(&mut self, partition: PartitionId, partitions: u16) {
        if self.configured.is_some() {
            return;
        }
        self.configured = Some((partition, partitions));
        self.changed.insert(vec![table::CONFIGURED]);
        for record in self.outbox.take_unrouted(&mut self.changed) {
            self.send(&record);
        }
    }

    pub(super) fn configured_value(&self) -> Option<Vec<u8>> {
        let (partition, partitions) = self.configured?;
        let mut out = Vec::with_capacity(4);
        out.put_u16_le(partition.0);
        out.put_u16_le(partitions);
        Some(out)
    }

    pub(super) fn load_configured(&mut self, mut value: Bytes) -> Result<(), DecodeError> {
        let partition = PartitionId(read_u16(&mut value, "partition")?);
        self.configured = Some((partition, read_u16(&mut value, "partitions")?));
        Ok(())
    }
}
