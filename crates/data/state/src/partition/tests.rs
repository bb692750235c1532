#![expect(clippy::unwrap_used, reason = "tests")]

mod amendments;
mod certificates;
mod cohorts;
mod connections;
mod copies;
mod deliveries;
mod digest;
mod directory;
mod earlier;
mod erasure_record;
mod erasures;
mod events;
mod fair_shares;
mod history;
mod kept;
mod keys;
mod last_seen;
mod lifecycle;
mod limits;
mod loss_flags;
mod membership_texts;
mod memory;
mod model;
mod needs;
mod push;
mod qos0;
mod received;
mod refused;
mod replays;
mod restore;
mod retained;
mod retained_order;
mod scheduled;
mod shares;
mod sinks;
mod split;
mod streams;
mod subscriptions;
mod topic_memberships;
mod wills;

use std::collections::{BTreeMap, HashMap};
use std::sync::Arc;

use bytes::BytesMut;
use magpie_codec::{
    Message, PacketId, QoS, SubscriptionOptions, Text, TopicFilter, TopicName, Will,
};

use super::*;
use crate::RowValue;
use crate::{
    Cursor, Dedup, Extensions, Incarnation, Laggard, NodeId, Publish, Reach, Record,
    StoredSubscription, StoredWill,
};

const A1: NodeIncarnation = stream(1, 1);
const A2: NodeIncarnation = stream(1, 2);
const B1: NodeIncarnation = stream(2, 1);
/// The number of partitions. The first is the one under test.
const PARTITIONS: u16 = 2;
const HERE: PartitionId = PartitionId(0);
const THERE: PartitionId = PartitionId(1);

const fn stream(node: u64, counter: u64) -> NodeIncarnation {
    NodeIncarnation {
        node: NodeId(node),
        incarnation: Incarnation {
            counter,
            nonce: node * 100 + counter,
        },
    }
}

fn client(id: &'static str) -> ClientId {
    ClientId(Text::from_static(id))
}

fn filter(filter: &'static str) -> TopicFilter {
    TopicFilter::from_static(filter)
}

fn topic(topic: &'static str) -> TopicName {
    TopicName::from_static(topic)
}

fn packet_id(number: u16) -> PacketId {
    PacketId::new(number).unwrap()
}

fn message(to: &'static str, id: &'static str, epoch: Epoch) -> Publish {
    Publish {
        client: client(id),
        epoch,
        qos: QoS::AtLeastOnce,
        retain: false,
        reach: Reach::Subscribers,
        published_ms: 1,
        dedup: None,
        key: None,
        owner: None,
        message: Arc::new(Message {
            topic: topic(to),
            payload: Bytes::from_static(b"x"),
            properties: None,
            stamp: None,
            sender: None,
        }),
        original: None,
        condition: None,
        is_exempt: false,
        extensions: Extensions::NONE,
    }
}

fn publish(id: &'static str, epoch: Epoch) -> Record {
    Record::Publish(message("chat/42", id, epoch))
}

fn detach(id: &'static str, epoch: Epoch, is_clean: bool) -> Record {
    Record::Detach {
        client: client(id),
        epoch,
        close_kind: if is_clean {
            crate::CloseKind::Clean
        } else {
            crate::CloseKind::Unclean
        },
        session_expiry_s: None,
        last: None,
    }
}

fn subscription(
    of: &'static str,
    qos: QoS,
    since: &[(PartitionId, Position)],
) -> StoredSubscription {
    StoredSubscription {
        filter: filter(of),
        options: SubscriptionOptions {
            qos,
            ..SubscriptionOptions::default()
        },
        id: None,
        since: since.to_vec(),
        basis: crate::Basis::Own,
    }
}

fn subscribe(id: &'static str, epoch: Epoch, subscription: StoredSubscription) -> Record {
    Record::Subscribe {
        client: client(id),
        epoch,
        subscriptions: vec![subscription],
    }
}

/// A replica and its log index. After every command, it checks that the changed rows add up to a complete checkpoint, and that a replica
/// loaded from the rows behaves the same.
#[derive(Default)]
struct Replica {
    state: PartitionState,
    index: u64,
    sent: HashMap<NodeIncarnation, u64>,
    checkpoint: BTreeMap<Vec<u8>, RowValue>,
    /// Whether the test writes the checkpoints itself.
    defers_checkpoints: bool,
}

impl Replica {
    fn configured() -> Self {
        let mut replica = Self::default();
        replica.apply(&PartitionCommand::Configure {
            partition: HERE,
            partitions: PARTITIONS,
        });
        replica
    }

    /// A configured replica in this data format.
    fn of_version(to: Version) -> Self {
        let mut replica = Self::configured();
        replica.apply(&PartitionCommand::RaiseVersion { to });
        replica
    }

    fn append(&mut self, stream: NodeIncarnation, seq: u64, records: &[Record]) -> AppendAnswer {
        let mut bytes = BytesMut::new();
        records.iter().for_each(|record| record.encode(&mut bytes));
        let append = Append {
            stream,
            seq,
            has_control: records.iter().any(Record::must_read),
            count: records.len() as u32,
            records: bytes.freeze(),
        };
        match self.apply(&PartitionCommand::Append(append)) {
            PartitionAnswer::Append(answer) => answer,
            other => panic!("{other:?}"),
        }
    }

    /// Appends the next batch of a stream, which must be applied.
    fn send(&mut self, stream: NodeIncarnation, records: &[Record]) -> Outcome {
        let seq = self.sent.entry(stream).or_default();
        *seq += 1;
        let seq = *seq;
        match self.append(stream, seq, records) {
            AppendAnswer::Accepted(outcome) => outcome,
            other => panic!("{other:?}"),
        }
    }

    fn apply(&mut self, command: &PartitionCommand) -> PartitionAnswer {
        self.index += 1;
        let mut twin = self.reloaded();
        let command = command.encode();
        let answer = self.state.apply(self.index, &command);
        assert_eq!(
            PartitionAnswer::decode(answer.encode()).as_ref(),
            Ok(&answer),
            "answers survive the way back"
        );
        assert_eq!(twin.apply(self.index, &command), answer);
        assert!(
            command.is_unique(),
            "the state keeps a slice of the command, which pins its whole buffer"
        );
        let rows = sorted(self.state.rows());
        assert_eq!(sorted(twin.rows()), rows);
        let estimates = |it: &PartitionState| [it.memory(), it.memory_by(&MemoryWeights::CURRENT)];
        assert_eq!(estimates(&self.reloaded()), estimates(&self.state));
        for partition in [HERE, THERE] {
            for name in ["a", "a/b", "b", "chat/42"] {
                let needed =
                    |state: &PartitionState| state.sessions().needed_above(partition, &topic(name));
                assert_eq!(needed(&twin), needed(&self.state), "{name}");
                let summary = FilterSummary::of(self.state.sessions());
                let is_asked = summary.may_match(&HashedTopic::new(&topic(name)));
                assert!(is_asked || needed(&self.state).is_none(), "{name}");
            }
        }
        if !self.defers_checkpoints {
            self.write_checkpoint();
        }
        answer
    }

    /// Returns the changed rows, after checking that they complete the checkpoint.
    fn write_checkpoint(&mut self) -> Vec<Row> {
        let rows = sorted(self.state.rows());
        self.check_shards(&rows);
        let changed = self.state.take_changed();
        for Row { key, value } in changed.clone() {
            match value {
                Some(value) => self.checkpoint.insert(key, value),
                None => self.checkpoint.remove(&key),
            };
        }
        // The pages of the record of erasures are only in the checkpoint.
        let in_memory = |rows: &BTreeMap<Vec<u8>, RowValue>| {
            Vec::from_iter(
                rows.clone()
                    .into_iter()
                    .filter(|it| !it.0.starts_with(PartitionState::ERASURE_PAGES)),
            )
        };
        assert_eq!(
            in_memory(&self.checkpoint),
            in_memory(&rows),
            "changed rows add up"
        );
        changed
    }

    /// The shards have all sharded rows, and the splices lead to them from the checkpoint.
    fn check_shards(&mut self, rows: &BTreeMap<Vec<u8>, RowValue>) {
        for (key, edit) in self.state.take_edits() {
            if let (Some(splices), Some(new)) = (edit.splices, rows.get(&key)) {
                let mut value = self.checkpoint[&key].clone().bytes().unwrap();
                for it in splices {
                    value.splice(it.offset..it.offset + it.removed, it.inserted);
                }
                assert_eq!(RowValue::from(value), *new);
            }
        }
        let shard_of = TopicMemberships::SHARDED.shard_of;
        let sharded = Vec::from_iter(rows.iter().filter_map(|it| Some((shard_of(it.0)?, it))));
        for shard in Shard::all() {
            let expected = sharded.iter().filter(|it| it.0 == shard).map(|it| it.1);
            assert!(expected.eq(&sorted(self.state.rows_of_shard(shard))));
        }
    }

    fn attach(&mut self, stream: NodeIncarnation, seq: u64, id: &'static str) -> Attached {
        let record = Record::Attach {
            client: client(id),
            clean_start: true,
            session_expiry_s: 0,
            will: None,
            owner: None,
            replaces_foreign: false,
            replaces: None,
        };
        match self.append(stream, seq, &[record]) {
            AppendAnswer::Accepted(outcome) | AppendAnswer::Duplicate { outcome, .. } => {
                outcome.attached[0].clone()
            }
            other => panic!("{other:?}"),
        }
    }

    fn connect(
        &mut self,
        stream: NodeIncarnation,
        id: &'static str,
        clean_start: bool,
        session_expiry_s: u32,
        will: Option<StoredWill>,
    ) -> Attached {
        let attached = self.try_connect(stream, id, clean_start, session_expiry_s, will);
        attached.expect("no limit is reached")
    }

    fn try_connect(
        &mut self,
        stream: NodeIncarnation,
        id: &'static str,
        clean_start: bool,
        session_expiry_s: u32,
        will: Option<StoredWill>,
    ) -> Option<Attached> {
        self.try_connect_as(stream, id, clean_start, session_expiry_s, will, None)
    }

    fn try_connect_as(
        &mut self,
        stream: NodeIncarnation,
        id: &'static str,
        clean_start: bool,
        session_expiry_s: u32,
        will: Option<StoredWill>,
        owner: Option<&'static str>,
    ) -> Option<Attached> {
        let record = Record::Attach {
            client: client(id),
            clean_start,
            session_expiry_s,
            will: will.map(Box::new),
            owner: owner.map(Text::from_static),
            replaces_foreign: false,
            replaces: None,
        };
        let outcome = self.send(stream, &[record]);
        let is_refused = outcome.refused == [0] || outcome.foreign == [0];
        assert_eq!(outcome.attached.is_empty(), is_refused);
        outcome.attached.first().cloned()
    }

    fn tick(&mut self, elapsed_ms: u32) {
        self.apply(&PartitionCommand::Tick { elapsed_ms });
    }

    /// Advances the clock with one tick per second, as a leader does.
    fn pass_s(&mut self, seconds: u32) {
        (0..seconds).for_each(|_| self.tick(1000));
    }

    fn session(&self, id: &'static str) -> Option<StoredSession> {
        self.state.sessions().get(&client(id))
    }

    /// The records in the outbox, with their targets.
    fn sent_out(&self) -> Vec<(PartitionId, Record)> {
        let batches = self.state.outbox().iter();
        let records = batches.flat_map(|batch| {
            let mut rest = batch.records.clone();
            (0..batch.count)
                .map(move |_| (batch.target, Record::decode(&mut rest).unwrap()))
                .collect::<Vec<_>>()
        });
        records.collect()
    }

    /// Payloads of the messages in the outbox, in order.
    fn wills(&self) -> Vec<Bytes> {
        let publishes = self.sent_out().into_iter().filter_map(|(to, record)| {
            let Record::Publish(publish) = record else {
                return None;
            };
            assert_eq!(
                crate::partition_of(publish.message.topic.as_str(), PARTITIONS),
                to
            );
            Some(publish.message.payload.clone())
        });
        publishes.collect()
    }

    /// The sessions that the outbox releases, each with its number of targets.
    fn released(&self) -> BTreeMap<(ClientId, Epoch), usize> {
        let mut released = BTreeMap::new();
        for (_, record) in self.sent_out() {
            if let Record::Release {
                client,
                session,
                packet_id: None,
            } = record
            {
                *released.entry((client, session)).or_default() += 1;
            }
        }
        released
    }

    /// A copy of the state, loaded from its rows.
    fn reloaded(&self) -> PartitionState {
        let mut rows = self.state.rows().into_iter();
        PartitionState::load_with(|state| rows.try_for_each(|row| state.load(row))).unwrap()
    }
}

fn sorted(rows: Vec<Row>) -> BTreeMap<Vec<u8>, RowValue> {
    rows.into_iter()
        .map(|row| (row.key, row.value.unwrap()))
        .collect()
}

fn will(payload: &'static [u8], delay_interval_s: u32) -> StoredWill {
    StoredWill {
        certificates: None,
        will: Will {
            topic: topic("gone"),
            payload: Bytes::from_static(payload),
            qos: QoS::AtLeastOnce,
            retain: false,
            delay_interval_s,
            properties: None,
        },
        publish_ms: 5,
        permit: None,
        client_key: None,
        is_exempt: false,
    }
}
