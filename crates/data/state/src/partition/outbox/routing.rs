//! Decides which partitions receive a record of the outbox.

use std::sync::Arc;

use bytes::{BufMut, Bytes, BytesMut};
use magpie_codec::{Message, TopicName};

use super::{Outbox, UNROUTED};
use crate::partition::{Changed, table};
use crate::wire::read_u16;
use crate::{DecodeError, LostTopic, PartitionId, Publish, Record, partition_of};

impl Outbox {
    pub(in crate::partition) const fn configured(&self) -> Option<(PartitionId, u16)> {
        self.configured
    }

    /// Sets this partition's id and the number of partitions, once. Routes the records that entered the outbox before that.
    pub(in crate::partition) fn configure(
        &mut self,
        partition: PartitionId,
        partitions: u16,
        changed: &mut Changed,
    ) {
        if self.configured.is_some() {
            return;
        }
        self.configured = Some((partition, partitions));
        changed.insert(vec![table::CONFIGURED]);
        for record in self.take_unrouted(changed) {
            self.send_encoded(&record, changed);
        }
    }

    /// Puts a record into the outbox. A publish goes to the partition of its topic, and any other record to every partition.
    pub(in crate::partition) fn send(&mut self, record: &Record, changed: &mut Changed) {
        let mut bytes = BytesMut::new();
        record.encode(&mut bytes);
        self.send_encoded(&bytes, changed);
    }

    pub(in crate::partition) fn send_encoded(&mut self, record: &[u8], changed: &mut Changed) {
        let Some((_, partitions)) = self.configured else {
            return self.put(UNROUTED, record, None, changed);
        };
        let decoded = Record::decode(&mut Bytes::copy_from_slice(record)).ok();
        if let Some(publish) = decoded.as_ref().and_then(Record::publish) {
            let target = partition_of(publish.message.topic.as_str(), partitions);
            let publisher = Some(&publish.client);
            return self.put(target, record, publisher, changed);
        }
        for target in 0..partitions {
            self.put(PartitionId(target), record, None, changed);
        }
    }

    /// Puts a record into the outbox for one partition.
    pub(in crate::partition) fn put_record(
        &mut self,
        target: PartitionId,
        record: &Record,
        changed: &mut Changed,
    ) {
        let mut bytes = BytesMut::new();
        record.encode(&mut bytes);
        let publisher = record.publish().map(|it| &it.client);
        self.put(target, &bytes, publisher, changed);
    }

    /// Puts a message for `$events/KIND/PARTITION` into the outbox.
    pub(in crate::partition) fn send_event(
        &mut self,
        kind: &str,
        partition: PartitionId,
        payload: Bytes,
        changed: &mut Changed,
    ) {
        let topic = TopicName::try_from(format!("$events/{kind}/{partition}"));
        let message = Arc::new(Message {
            topic: topic.expect("no wildcard in it"),
            payload,
            properties: None,
            stamp: None,
            sender: None,
        });
        self.send(&Record::Publish(Publish::from_broker(message)), changed);
    }

    /// Reports the messages that a limit evicted to all partitions, which count the loss for their sessions.
    pub(in crate::partition) fn report_lost(
        &mut self,
        topics: Vec<LostTopic>,
        bytes_max: u64,
        changed: &mut Changed,
    ) {
        // The report only feeds counters, so it is dropped if the outbox is full. Once in the outbox, a record must be sent.
        let Some((partition, partitions)) = self.configured.filter(|_| !topics.is_empty()) else {
            return;
        };
        let mut record = BytesMut::new();
        Record::ReportLost { partition, topics }.encode(&mut record);
        let bytes = record.len() as u64 * u64::from(partitions);
        if self.bytes().saturating_add(bytes) <= bytes_max {
            self.send_encoded(&record, changed);
        }
    }

    pub(in crate::partition) fn configured_value(&self) -> Option<Vec<u8>> {
        let (partition, partitions) = self.configured?;
        let mut out = Vec::with_capacity(4);
        out.put_u16_le(partition.0);
        out.put_u16_le(partitions);
        Some(out)
    }

    pub(in crate::partition) fn load_configured(
        &mut self,
        mut value: Bytes,
    ) -> Result<(), DecodeError> {
        let partition = PartitionId(read_u16(&mut value, "partition")?);
        self.configured = Some((partition, read_u16(&mut value, "partitions")?));
        Ok(())
    }
}
