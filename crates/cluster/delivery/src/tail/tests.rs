//! Readers of a replica whose log is purged, on a real log, a tail whose leader becomes unresponsive, and which entries a tail waits for.
#![expect(clippy::unwrap_used, reason = "tests")]

use std::sync::Arc;
use std::time::{Duration, Instant};

use bytes::Bytes;
use magpie_codec::{MessageProperties, QoS};
use magpie_raft::Observer as _;
use magpie_state::partition::{Append, AppendAnswer, PartitionAnswer, PartitionCommand};
use magpie_state::{
    EncodedRecords, Incarnation, NodeId, NodeIncarnation, PartitionId, Position, Record,
};

use super::feed::{Fed, Feed};
use super::interest::Interest;
use super::reader::{Read, Reader};
use super::{Source, Tail, entry};
use crate::kit::replicas::{self, Replicas, publish};
use crate::kit::silent_leader::SilentLeader;

fn message() -> Record {
    let payload = Bytes::from(vec![b'x'; 100_000]);
    Record::Publish(publish("publisher", "chat/1", QoS::AtLeastOnce, payload))
}

fn tick() -> Bytes {
    PartitionCommand::Tick { elapsed_ms: 1 }.encode()
}

/// A replica whose log begins behind all of these messages, and a feed that has those from `fed_from` on, but not what came before.
fn purged(feed: &Feed, before: u64, fed: u64) -> (Replicas, u64, u64) {
    let mut replicas = Replicas::formed();
    let access = replicas.first().access;
    feed.started(access);
    let mut first_fed = 0;
    let mut last = 0;
    for number in 0..before + fed {
        let (index, answer) = replicas.append(&[message()]);
        let AppendAnswer::Accepted(_) = &answer else {
            panic!("{answer:?}");
        };
        if number == before {
            first_fed = index;
        }
        if number >= before {
            let log = replicas.first().group.read_log(access, index..index + 1, 1);
            let command = replicas.first().block_on(log).unwrap().commands.remove(0).1;
            feed.applied(index, &command, &PartitionAnswer::Append(answer));
        }
        last = index;
    }
    let first = replicas.first();
    let trim = PartitionCommand::Trim {
        upto: last,
        keep: Vec::new(),
    };
    first.propose(&trim);
    first.block_on(first.group.checkpoint());
    let deadline = Instant::now() + replicas::SOON;
    while first.group.log_range().start <= first_fed {
        assert!(Instant::now() < deadline, "not purged");
        std::thread::sleep(Duration::from_millis(5));
    }
    (replicas, first_fed, last)
}

#[test]
fn only_what_neither_log_nor_memory_has_is_a_gap() {
    let feed = Arc::new(Feed::default());
    let (replicas, first_fed, last) = purged(&feed, 10, 10);
    let first = replicas.first();
    let mut reader = Reader::new(first.group.clone(), Arc::clone(&feed), 2);
    let Read::Gap { upto } = first.block_on(reader.next()) else {
        panic!("no gap");
    };
    assert_eq!(upto, first_fed - 1);
    reader.pass_over(upto);
    let Read::Entries { entries, .. } = first.block_on(reader.next()) else {
        panic!("no entries");
    };
    let got: Vec<u64> = entries.iter().map(|entry| entry.index).collect();
    assert_eq!(got, (first_fed..=last).collect::<Vec<_>>());
}

/// Before the first messages of a partition, memory lacks nothing, whatever came before them.
#[test]
fn what_is_no_message_is_no_gap_either() {
    let feed = Feed::default();
    for index in [3, 4, 6] {
        feed.applied(index, &tick(), &PartitionAnswer::Done);
    }
    let Fed::Entries { entries, upto } = feed.read(5, 6, 1 << 20) else {
        panic!("behind");
    };
    assert_eq!((entries.len(), upto), (0, 6));
    assert!(
        matches!(feed.read(2, 6, 1 << 20), Fed::Behind { complete_from: 3 }),
        "it was not there by then"
    );
}

#[tokio::test(start_paused = true)]
async fn a_silent_leader_is_given_up_as_source_when_another_is_elected() {
    let partition = PartitionId(0);
    let leader = SilentLeader::of(partition);
    let partitions = leader.partitions.clone();
    let feeds = super::feed::Feeds::new(&partitions.config);
    let passed = Default::default();
    let interest = Interest::new(partition.0 + 1);
    let mut tail = Tail::new(partition, partitions, feeds, interest, passed);
    leader.replace_during(tail.find_source()).await;
    assert!(matches!(tail.source, Source::None));
}

#[test]
fn the_messages_at_any_positions_are_those_of_the_whole_entry() {
    let plain = |topic| publish("publisher", topic, QoS::AtLeastOnce, Bytes::new());
    let mut with_properties = plain("properties");
    Arc::make_mut(&mut with_properties.message).properties = Some(Box::new(MessageProperties {
        expiry_interval_s: Some(5),
        ..MessageProperties::default()
    }));
    let records = EncodedRecords::of(&[
        Record::Publish(plain("first")),
        Record::Publish(with_properties),
        Record::ResumeShare { member: 1 },
        Record::Publish(plain("refused")),
        Record::Publish(plain("next")),
        Record::Publish(plain("last")),
    ]);
    let count = records.count();
    let command = PartitionCommand::Append(Append {
        stream: NodeIncarnation::default(),
        seq: 1,
        has_control: true,
        count,
        records: records.into_bytes(),
    });
    let entry = entry::Entry {
        index: 9,
        command: command.encode(),
        refused: entry::Refused(vec![3]),
        ordinals: None,
    };
    let all = entry::items(PartitionId(0), &entry);
    assert_eq!(all.len(), 4);
    for subset in 0..1_u32 << count {
        let ordinals = (0..count).filter(|ordinal| subset & (1 << ordinal) != 0);
        let wanted = Vec::from_iter(ordinals.map(|ordinal| Position::at(9, ordinal)));
        let mut found = Vec::new();
        entry::items_at(PartitionId(0), &entry, &wanted, &mut found);
        let expected = all.iter().filter(|it| wanted.contains(&it.position));
        assert_eq!(
            Vec::from_iter(found.iter().map(|it| (it.position, &it.message))),
            Vec::from_iter(expected.map(|it| (it.position, &it.message)))
        );
    }
}

#[test]
fn only_subscribers_wait_for_a_few_messages_of_a_node_that_change_no_state() {
    let node = NodeIncarnation {
        node: NodeId(1),
        incarnation: Incarnation {
            counter: 1,
            nonce: 1,
        },
    };
    let is_awaited = |stream, topics: &[&str], retain| {
        let record = |topic: &&str| {
            let mut publish = publish("publisher", topic, QoS::AtLeastOnce, Bytes::new());
            publish.retain = retain;
            Record::Publish(publish)
        };
        let records = EncodedRecords::of(&Vec::from_iter(topics.iter().map(record)));
        let command = PartitionCommand::Append(Append {
            stream,
            seq: 1,
            has_control: records.must_read(),
            count: records.count(),
            records: records.into_bytes(),
        });
        entry::is_awaited(&command.encode(), |topic| topic.as_str() == "subscribed")
    };
    assert!(!is_awaited(node, &["a", "b"], false));
    assert!(is_awaited(node, &["a", "subscribed"], false));
    assert!(is_awaited(node, &["a"], true));
    assert!(is_awaited(node, &["a"; 5], false));
    assert!(is_awaited(
        NodeIncarnation::outbox(PartitionId(0)),
        &["a"],
        false
    ));
    assert!(entry::is_awaited(&tick(), |_| false));
    let completion = PartitionCommand::Append(Append {
        stream: node,
        seq: 1,
        has_control: true,
        count: 1,
        records: EncodedRecords::of(&[Record::ShareDone { done: Vec::new() }]).into_bytes(),
    });
    assert!(!entry::is_awaited(&completion.encode(), |_| false));
}
