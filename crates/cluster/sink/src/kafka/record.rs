//! Turns messages into Kafka records: the topic is the key, the payload is the value, and everything else is in headers.

use std::collections::BTreeMap;
use std::io::{self, Write as _};

use bytes::{BufMut as _, Bytes, BytesMut};
use flate2::write::GzEncoder;
use kafka_protocol::protocol::StrBytes;
use kafka_protocol::records::{
    self, Record, RecordBatchEncoder, RecordEncodeOptions, TimestampType,
};
use lz4_flex::frame::{BlockSize, FrameEncoder, FrameInfo};
use magpie_codec::{AmendmentKind, ID_PROPERTY, MessageProperties, SENDER_PROPERTY, TIME_PROPERTY};

use crate::event::{user_properties, user_properties_json};
use crate::{Compression, Event};

const CONTENT_TYPE: &str = "content-type";
/// Upper bounds of the framing of a record, and of a header.
const RECORD_FRAMING_BYTES: usize = 32;
const HEADER_FRAMING_BYTES: usize = 8;

pub(crate) fn record(event: &Event) -> Record {
    let message = &*event.message;
    let mut headers = Headers::default();
    headers.set(ID_PROPERTY, event.id.to_string());
    headers.set(TIME_PROPERTY, event.published_ms.to_string());
    headers.set("magpie-qos", (event.qos as u8).to_string());
    if event.retain {
        headers.set("magpie-retain", "true");
    }
    if let Some(sender) = &message.sender {
        headers.set(SENDER_PROPERTY, sender.as_str());
    }
    for kind in [AmendmentKind::Edit, AmendmentKind::Delete] {
        if let Some(id) = message.amended_id(kind) {
            headers.set(kind.property(), id.as_str());
        }
    }
    if let Some(client_id) = &event.client_id {
        headers.set("magpie-client-id", client_id.as_str());
    }
    if let Some(properties) = &message.properties {
        headers.set_properties(properties);
    }
    let headers = headers.0.into_iter();
    Record {
        key: Some(Bytes::copy_from_slice(message.topic.as_str().as_bytes())),
        // A null value would be a tombstone.
        value: Some(message.payload.clone()),
        headers: headers
            .map(|(name, value)| (StrBytes::from_string(name), Some(value.into())))
            .collect(),
        timestamp: event.published_ms.try_into().unwrap_or_default(),
        timestamp_type: TimestampType::Creation,
        offset: 0,
        sequence: records::NO_SEQUENCE,
        // The producer is not idempotent, so a timeout, a lost connection or
        // `NOT_ENOUGH_REPLICAS_AFTER_APPEND` can repeat records.
        producer_id: records::NO_PRODUCER_ID,
        producer_epoch: records::NO_PRODUCER_EPOCH,
        partition_leader_epoch: records::NO_PARTITION_LEADER_EPOCH,
        transactional: false,
        control: false,
        delete_horizon: false,
    }
}

/// The size of a record before compression, rounded up.
pub(super) fn bytes(record: &Record) -> usize {
    let length = |bytes: &Option<Bytes>| bytes.as_ref().map_or(0, Bytes::len);
    let headers = record.headers.iter();
    let headers = headers.map(|(name, value)| HEADER_FRAMING_BYTES + name.len() + length(value));
    RECORD_FRAMING_BYTES + length(&record.key) + length(&record.value) + headers.sum::<usize>()
}

/// Encodes one record batch.
pub(super) fn batch<'a>(
    records: impl Iterator<Item = &'a mut Record>,
    compression: Compression,
) -> Bytes {
    // The encoder begins another batch wherever offsets and sequence numbers do not rise together.
    let number = |(at, record): (i32, &'a mut Record)| {
        (record.offset, record.sequence) = (at.into(), records::NO_SEQUENCE + at);
        &*record
    };
    let records: Vec<_> = (0..).zip(records).map(number).collect();
    let options = RecordEncodeOptions {
        version: 2,
        compression: match compression {
            Compression::None => records::Compression::None,
            Compression::Gzip => records::Compression::Gzip,
            Compression::Lz4 => records::Compression::Lz4,
        },
    };
    let compressor =
        |plain: &mut BytesMut, out: &mut BytesMut, _| Ok(compress(plain, compression, out)?);
    let mut out = BytesMut::new();
    RecordBatchEncoder::encode_with_custom_compression(
        &mut out,
        records.iter().copied(),
        &options,
        Some(compressor),
    )
    .expect("MQTT's limits are within Kafka's");
    out.freeze()
}

fn compress(plain: &[u8], compression: Compression, out: &mut BytesMut) -> io::Result<()> {
    match compression {
        Compression::None => out.writer().write_all(plain),
        Compression::Gzip => {
            let mut encoder = GzEncoder::new(out.writer(), flate2::Compression::fast());
            encoder.write_all(plain)?;
            encoder.try_finish()
        }
        Compression::Lz4 => {
            let info = FrameInfo::new().block_size(BlockSize::Max64KB);
            let mut encoder = FrameEncoder::with_frame_info(info, out.writer());
            encoder.write_all(plain)?;
            Ok(encoder.try_finish()?)
        }
    }
}

#[derive(Default)]
struct Headers(BTreeMap<String, Vec<u8>>);

impl Headers {
    fn set(&mut self, name: &str, value: impl Into<Vec<u8>>) {
        self.0.insert(name.to_owned(), value.into());
    }

    fn set_properties(&mut self, properties: &MessageProperties) {
        if let Some(content_type) = &properties.content_type {
            self.set(CONTENT_TYPE, content_type.as_str());
        }
        if let Some(topic) = &properties.response_topic {
            self.set("magpie-response-topic", topic.as_str());
        }
        if let Some(data) = &properties.correlation_data {
            self.set("magpie-correlation-data", data.to_vec());
        }
        if let Some(seconds) = properties.expiry_interval_s {
            self.set("magpie-expiry-interval", seconds.to_string());
        }
        // A publisher must not forge the broker's headers, and the library allows each name once.
        let mut is_complete = true;
        for [name, value] in user_properties(properties) {
            if is_reserved(name) || self.0.contains_key(name) {
                is_complete = false;
            } else {
                self.set(name, value);
            }
        }
        if !is_complete {
            let pairs = user_properties_json(properties);
            self.set("magpie-user-properties", pairs);
        }
    }
}

fn is_reserved(name: &str) -> bool {
    let prefix = name.get(.."magpie-".len());
    prefix.is_some_and(|prefix| prefix.eq_ignore_ascii_case("magpie-"))
}
