//! Finds the messages of a batch that sessions may queue or the archive may copy, and turns the
//! former into rows for a snapshot.

use bytes::{Buf as _, Bytes};
use magpie_codec::{QoS, Text, TopicName};

use super::kept::Kept;
use crate::partition::batches::skipped::{Skip, Skipped};
use crate::partition::{PartitionCommand, PartitionState, table};
use crate::record::{Skimmed, skim};
use crate::wire::read_u8;
use crate::{
    DecodeError, LogExcerpt, Position, Reach, Record, RecordSummary, RecordTable, published_ms,
};

/// A message in a batch that is not rejected, a duplicate, or only to be retained.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Queueable {
    /// The ordinal of its record in the batch, from 0.
    pub ordinal: u32,
    /// The offset of the record in the encoded command.
    pub offset: u32,
    /// The length of the record.
    pub bytes: u32,
    /// The QoS of the PUBLISH. Only [`archivable`] lists messages of QoS 0.
    pub qos: QoS,
    /// The topic, as a slice of the command.
    pub topic: TopicName,
    /// The party that the message counts for.
    pub sender: Sender,
}

/// The publisher of a message, by a name that is a slice of the command.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub enum Sender {
    /// A user name.
    User(Bytes),
    /// The client id of a publisher without a user name; empty for the HTTP API.
    Client(Bytes),
}

impl PartitionState {
    /// The table of kept messages. A row's value is the encoded record.
    pub const MESSAGES: RecordTable = RecordTable {
        prefix: table::KEPT,
        summary,
    };

    /// The key of the row that holds the message at `position`, if it is kept.
    pub fn message_row(position: Position) -> Vec<u8> {
        Self::MESSAGES.key(position)
    }

    /// The position in the key of a message row; `None` for any other key.
    pub fn message_of_row(key: &[u8]) -> Option<Position> {
        Self::MESSAGES.position(key)
    }
}

fn summary(record: &Bytes) -> RecordSummary {
    let topic = match skim(record) {
        Some(skimmed) => record.slice(skimmed.topic),
        None => match Record::decode(&mut record.clone()) {
            Ok(Record::Publish(it)) => Bytes::copy_from_slice(it.message.topic.as_str().as_bytes()),
            _ => Bytes::new(),
        },
    };
    RecordSummary {
        topic,
        published_ms: published_ms(record).unwrap_or(0),
    }
}

/// Lists the messages of a command that sessions may queue, in order. `skip` is the state's [`Skip`] for the command's index.
pub fn queueable(
    command: &Bytes,
    append: &crate::partition::Append,
    skip: Skip<'_>,
) -> Vec<Queueable> {
    select(command, append, skip, Reach::is_queueable)
}

/// As [`queueable`], with the QoS 0 messages that a [series](crate::partition::SeriesSpec::takes) may take.
pub fn archivable(
    command: &Bytes,
    append: &crate::partition::Append,
    skip: Skip<'_>,
) -> Vec<Queueable> {
    select(command, append, skip, |reach, _| {
        reach != Reach::RetainedOnly
    })
}

/// As [`queueable`], for a reader that needs only topics. It passes each topic once for its consecutive messages, with their ordinals and QoS.
///
/// Several tasks read a command at once, so each slice of it is an update of a contended reference count. This takes one for each burst.
pub fn for_each_burst(
    append: &crate::partition::Append,
    skipped: &[u32],
    mut visit: impl FnMut(&TopicName, &[(u32, QoS)]),
) {
    let (mut rest, mut burst) = (append.records.clone(), Vec::new());
    let mut topic: Option<TopicName> = None;
    for ordinal in 0..append.count {
        let is_next = |it: &Skimmed| {
            let last = topic.as_ref().map(|it| it.as_str().as_bytes());
            it.reach.is_queueable(it.qos) && last == Some(&rest[it.topic.clone()])
        };
        let (other, qos) = match skim(&rest).filter(is_next) {
            Some(skimmed) => {
                rest.advance(skimmed.bytes);
                (None, skimmed.qos)
            }
            None => match next_message(&mut rest, Reach::is_queueable) {
                Ok(Some((topic, qos, _))) => (Some(topic), qos),
                Ok(None) => continue,
                Err(_) => break,
            },
        };
        if let Some(ended) = other.and_then(|it| topic.replace(it)) {
            visit(&ended, &burst);
            burst.clear();
        }
        if !skipped.contains(&ordinal) {
            burst.push((ordinal, qos));
        }
    }
    if let Some(topic) = topic {
        visit(&topic, &burst);
    }
}

fn select(
    command: &Bytes,
    append: &crate::partition::Append,
    skip: Skip<'_>,
    is_wanted: impl Fn(Reach, QoS) -> bool,
) -> Vec<Queueable> {
    let skipped = match skip {
        Skip::Whole => return Vec::new(),
        Skip::Nothing => &[][..],
        Skip::Records(ordinals) => ordinals,
    };
    let mut selected = Vec::new();
    let mut rest = append.records.clone();
    for ordinal in 0..append.count {
        let before = rest.len();
        let Ok(next) = next_message(&mut rest, &is_wanted) else {
            break;
        };
        let Some((topic, qos, sender)) = next.filter(|_| !skipped.contains(&ordinal)) else {
            continue;
        };
        let length = |bytes| u32::try_from(bytes).expect("a command is far below 4 GiB");
        selected.push(Queueable {
            ordinal,
            // The records are the last field of the command.
            offset: length(command.len() - before),
            bytes: length(before - rest.len()),
            qos,
            topic,
            sender,
        });
    }
    selected
}

/// Consumes the next record of `rest`. Returns its topic, QoS and sender if it is a wanted message.
pub(super) fn next_message(
    rest: &mut Bytes,
    is_wanted: impl Fn(Reach, QoS) -> bool,
) -> Result<Option<(TopicName, QoS, Sender)>, DecodeError> {
    if let Some(skimmed) = skim(rest) {
        if !is_wanted(skimmed.reach, skimmed.qos) {
            rest.advance(skimmed.bytes);
            return Ok(None);
        }
        let topic = Text::try_from(rest.slice(skimmed.topic)).ok();
        let topic = topic.and_then(|topic| TopicName::try_from(topic).ok());
        let sender = match skimmed.sender {
            Some(user) => Sender::User(rest.slice(user)),
            None => Sender::Client(rest.slice(skimmed.client)),
        };
        rest.advance(skimmed.bytes);
        return match topic {
            Some(topic) => Ok(Some((topic, skimmed.qos, sender))),
            None => Err(DecodeError::new("topic name", "not a topic name")),
        };
    }
    match Record::decode(rest)? {
        Record::Publish(publish) if is_wanted(publish.reach, publish.qos) => {
            let sender = match publish.user() {
                Some(user) => Sender::User(user.as_bytes().clone()),
                None => Sender::Client(publish.client.0.as_bytes().clone()),
            };
            Ok(Some((publish.message.topic.clone(), publish.qos, sender)))
        }
        _ => Ok(None),
    }
}

/// Selects the rows that a snapshot carries in addition to its checkpoint: the untrimmed messages of the log that sessions may queue.
#[derive(Debug, Default)]
pub struct LogMessages {
    kept: Kept,
    skipped: Skipped,
}

impl LogExcerpt for LogMessages {
    fn observe(&mut self, key: &[u8], value: &Bytes) -> Result<(), DecodeError> {
        let mut key = Bytes::copy_from_slice(key);
        match read_u8(&mut key, "table of a row")? {
            table::TRIMMED => self.kept.load_trimmed(value),
            table::SKIPPED => self.skipped.load(key, value.clone()),
            _ => Ok(()),
        }
    }

    fn first_index(&self) -> Option<u64> {
        Some(self.kept.trimmed() + 1)
    }

    fn rows(&self, index: u64, command: &Bytes) -> Vec<(Vec<u8>, Bytes)> {
        let Ok(PartitionCommand::Append(append)) = PartitionCommand::decode(command) else {
            return Vec::new();
        };
        let queueable = queueable(command, &append, self.skipped.at(index)).into_iter();
        let row = |message: Queueable| {
            let position = Position::at(index, message.ordinal);
            let (start, end) = (message.offset, message.offset + message.bytes);
            let record = command.slice(start as usize..end as usize);
            (PartitionState::message_row(position), record)
        };
        queueable.map(row).collect()
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use bytes::BytesMut;
    use magpie_codec::{Message, MessageProperties, PacketId};

    use super::*;
    use crate::partition::Append;
    use crate::{ClientId, Dedup, Epoch, Extensions, NodeIncarnation, Publish};

    fn publish(topic: &'static str, change: impl FnOnce(&mut Publish)) -> Record {
        let mut publish = Publish {
            client: ClientId(Text::from_static("phone")),
            epoch: Epoch(1),
            qos: QoS::AtLeastOnce,
            retain: false,
            reach: Reach::Subscribers,
            published_ms: 1,
            dedup: None,
            key: None,
            owner: None,
            message: Arc::new(Message {
                topic: TopicName::from_static(topic),
                payload: Bytes::from_static(b"payload"),
                properties: None,
                stamp: None,
                sender: None,
            }),
            original: None,
            condition: None,
            is_exempt: false,
            extensions: Extensions::NONE,
        };
        change(&mut publish);
        Record::Publish(publish)
    }

    #[test]
    fn queueable_messages_are_found_with_their_byte_ranges() {
        let dedup = Dedup {
            session: Epoch(3),
            packet_id: PacketId::new(7).expect("not zero"),
        };
        let records = [
            publish("a", |_| ()),
            Record::Unfence {
                client: ClientId(Text::from_static("phone")),
                epoch: Epoch(1),
            },
            publish("b", |publish| publish.qos = QoS::AtMostOnce),
            publish("c/d", |publish| {
                publish.dedup = Some(dedup);
                Arc::make_mut(&mut publish.message).sender = Some(Text::from_static("ann"));
            }),
            publish("e", |publish| publish.reach = Reach::RetainedOnly),
            publish("f", |publish| {
                let mut message = (*publish.message).clone();
                message.properties = Some(Box::new(MessageProperties {
                    content_type: Some(Text::from_static("text")),
                    ..MessageProperties::default()
                }));
                publish.message = Arc::new(message);
            }),
            publish("g", |_| ()),
        ];
        let mut bytes = BytesMut::new();
        records.iter().for_each(|record| record.encode(&mut bytes));
        let append = Append {
            stream: NodeIncarnation::default(),
            seq: 1,
            has_control: true,
            count: 7,
            records: bytes.freeze(),
        };
        let command = PartitionCommand::Append(append.clone()).encode();
        let found = queueable(&command, &append, Skip::Records(&[6]));
        let topics: Vec<(u32, &str)> = found
            .iter()
            .map(|message| (message.ordinal, message.topic.as_str()))
            .collect();
        assert_eq!(topics, [(0, "a"), (3, "c/d"), (5, "f")]);
        for message in found {
            let (start, end) = (message.offset, message.offset + message.bytes);
            let mut record = command.slice(start as usize..end as usize);
            assert_eq!(append.record_bytes(message.ordinal), Some(record.clone()));
            let record = Record::decode(&mut record);
            assert_eq!(record.as_ref(), Ok(&records[message.ordinal as usize]));
        }
        assert_eq!(append.record_bytes(7), None);
    }

    #[test]
    fn bursts_have_the_same_messages_as_the_list() {
        let kinds = [
            publish("a", |_| ()),
            publish("b", |publish| publish.qos = QoS::ExactlyOnce),
            publish("a", |publish| publish.qos = QoS::AtMostOnce),
            publish("a", |publish| publish.reach = Reach::RetainedOnly),
            Record::NodeAlive { at_ms: 1 },
        ];
        for case in 0..kinds.len().pow(4) {
            let mut bytes = BytesMut::new();
            (0..4)
                .for_each(|at| kinds[case / kinds.len().pow(at) % kinds.len()].encode(&mut bytes));
            let append = Append {
                stream: NodeIncarnation::default(),
                seq: 1,
                has_control: true,
                count: 4,
                records: bytes.freeze(),
            };
            let (skipped, mut found) = ([case as u32 % 7], Vec::new());
            for_each_burst(&append, &skipped, |topic, burst| {
                found.extend(burst.iter().map(|it| (topic.clone(), *it)));
            });
            let listed = queueable(&append.records, &append, Skip::Records(&skipped)).into_iter();
            assert_eq!(
                found,
                Vec::from_iter(listed.map(|it| (it.topic, (it.ordinal, it.qos))))
            );
        }
    }

    #[test]
    fn a_whole_record_is_skimmed_with_any_properties_of_a_client() {
        let text = Text::from_static;
        for fields in 0..512_usize {
            let has = |bit: u32| fields & (1 << bit) != 0;
            let properties = MessageProperties {
                payload_format: has(0).then_some(magpie_codec::PayloadFormat::new(has(1))),
                expiry_interval_s: has(1).then_some(60),
                content_type: has(2).then(|| text("text")),
                response_topic: has(3).then(|| TopicName::from_static("reply")),
                correlation_data: has(4).then(|| Bytes::from_static(b"request")),
                user_properties: vec![(text("name"), text("")); (fields >> 5) & 3],
                amendment: None,
                scheduled: has(7).then_some(5),
                wants_receipts: false,
            };
            let mut bytes = BytesMut::new();
            let record = publish("a/b", |it| {
                let message = Arc::make_mut(&mut it.message);
                message.sender = has(8).then(|| text("ann"));
                message.properties = (fields & 0xff != 0).then(|| Box::new(properties));
            });
            record.encode(&mut bytes);
            let length = bytes.len();
            assert!((0..length).all(|end| skim(&bytes[..end]).is_none()));
            record.encode(&mut bytes);
            let found = skim(&bytes).map(|it| (it.bytes, &bytes[it.topic], it.sender.is_some()));
            assert_eq!(found, (!has(7)).then_some((length, &b"a/b"[..], has(8))));
        }
    }
}
