//! The bytes that data format 4 adds.

use super::*;
use crate::Erasure;
use crate::partition::{OpenRound, PushCursor, PushStep};

/// As [`FIRST`], followed by the rows that have a new layout.
const FOURTH: &str = include_str!("../4.txt");

const fn erase(erasure: Erasure) -> Record {
    Record::Erase { erasure, at_ms: 7 }
}

fn commands() -> Vec<PartitionCommand> {
    let Record::Publish(mut signed) = publish(QoS::ExactlyOnce, true) else {
        unreachable!("a publish");
    };
    Arc::make_mut(&mut signed.message).sender = Some(Text::from_static("ann"));
    let records = [
        Record::Publish(signed),
        Record::PauseShare {
            member: 5,
            sent: vec![(JOIN_ID, PLACE.1)],
        },
        Record::ResumeShare { member: 5 },
        Record::SetExpiry {
            client: phone(),
            epoch: EPOCH,
            session_expiry_s: 60,
        },
        Record::ShareTooLarge {
            member: 5,
            join_id: JOIN_ID,
            position: PLACE.1,
            packet_bytes_max: 200,
        },
        Record::EraseRetained {
            topic: TopicName::from_static("chat/g/42"),
            owner: Text::from_static("ann"),
        },
        erase(Erasure::Message(TopicName::from_static("a"), PLACE.1)),
        erase(Erasure::Topic(TopicName::from_static("a"))),
        erase(Erasure::Sender(Text::from_static("ann"))),
        erase(Erasure::Leftovers { is_urgent: true }),
        Record::Bind {
            client: phone(),
            epoch: EPOCH,
            bindings: vec![Binding {
                packet_id: PacketId::MIN,
                partition: PLACE.0,
                position: PLACE.1,
                share: None,
                copy: 58,
            }],
        },
        Record::Unsubscribe {
            client: phone(),
            epoch: EPOCH,
            filters: Vec::new(),
            inflight: vec![Inflight {
                packet_id: PacketId::MIN,
                partition: PLACE.0,
                position: PLACE.1,
                qos: QoS::AtLeastOnce,
                stage: Stage::Published,
                share: None,
                copy: 57,
            }],
        },
        Record::ClientSeen {
            client: phone(),
            at_ms: 1_700_000_000_123,
        },
        Record::NodeAlive {
            at_ms: 1_700_000_000_123,
        },
        Record::MarkDeleted { client: phone() },
    ];
    let batches = records.map(|record| PartitionCommand::Append(batch(&[record])));
    let expire = PartitionCommand::ExpireRetained {
        now_ms: 1_700_000_000_123,
    };
    let cursor = |round| PushCursor {
        after: PLACE.1,
        round,
    };
    let push = PartitionCommand::Push(Box::new(PushStep {
        from: Some(cursor(None)),
        to: Some(cursor(Some(OpenRound {
            upto: Position(0xa_ffff),
            topic: TopicName::from_static("chat/g/42"),
            client: phone(),
        }))),
        events: vec![Bytes::from_static(b"{}")],
    }));
    let erasures = [
        PartitionCommand::ReleaseErasures { upto: PLACE.1 },
        PartitionCommand::ForgetErasures { upto: PLACE.1 },
    ];
    batches
        .into_iter()
        .chain(erasures)
        .chain([expire, push])
        .collect()
}

/// A state with an unreleased QoS 2 message, an attached session with a changed subscription, and a member that has declined a message.
fn state() -> PartitionState {
    let mut state = PartitionState::default();
    state.apply(
        1,
        &PartitionCommand::RaiseVersion { to: Version(4) }.encode(),
    );
    let subscribe = |qos, since| Record::Subscribe {
        client: phone(),
        epoch: Epoch::at(2, 1),
        subscriptions: vec![StoredSubscription {
            filter: TopicFilter::from_static("chat/g/42"),
            options: SubscriptionOptions {
                qos,
                retain_handling: RetainHandling::DoNotSend,
                ..SubscriptionOptions::default()
            },
            id: None,
            since: vec![(PLACE.0, Position(since))],
            basis: crate::Basis::Own,
        }],
    };
    let first = [
        Record::JoinShare {
            filter: TopicFilter::from_static("$share/g/#"),
            member: 5,
            qos: QoS::AtLeastOnce,
            session: None,
            in_order: false,
        },
        Record::Attach {
            client: phone(),
            clean_start: false,
            session_expiry_s: 60,
            will: None,
            owner: None,
            replaces_foreign: false,
            replaces: None,
        },
        subscribe(QoS::AtLeastOnce, 1),
        subscribe(QoS::AtMostOnce, 2),
        publish(QoS::ExactlyOnce, true),
    ];
    let append = |seq, records: &[Record]| {
        PartitionCommand::Append(Append {
            seq,
            ..batch(records)
        })
        .encode()
    };
    state.apply(2, &append(1, &first));
    let (joined, position) = (Position::at(2, 0), Position::at(2, 4));
    let assignments = vec![GroupAssignments {
        group: ShareGroupId(joined),
        upto: position,
        assignments: vec![Assignment {
            position,
            member: JoinId(joined),
            qos: QoS::AtLeastOnce,
        }],
    }];
    state.apply(3, &PartitionCommand::Assign { assignments }.encode());
    let declined = Record::ShareTooLarge {
        member: 5,
        join_id: JoinId(joined),
        position,
        packet_bytes_max: 200,
    };
    state.apply(4, &append(2, &[declined]));
    state
}

/// To print the file: `MAGPIE_PRINT=1 cargo test -p magpie-state what_version_4`.
#[test]
fn what_version_4_writes_is_read_and_written_as_ever() {
    let mut lines = Vec::new();
    for command in commands() {
        let bytes = command.encode();
        assert_eq!(PartitionCommand::decode(&bytes), Ok(command));
        lines.push(hex("partition", &bytes));
    }
    let mut rows = state().rows();
    rows.retain(|row| b"adg".contains(&row.key[0]));
    rows.sort_by(|a, b| a.key.cmp(&b.key));
    for row in rows {
        let value = row
            .value
            .and_then(|value| value.bytes())
            .expect("not a message");
        lines.extend([hex("key", &row.key), hex("value", &value)]);
    }
    if std::env::var_os("MAGPIE_PRINT").is_some() {
        lines.iter().for_each(|line| println!("{line}"));
    }
    assert_eq!(lines, FOURTH.lines().collect::<Vec<_>>());
}

#[test]
fn the_rows_of_erasures_keep_their_layout() {
    let (mut state, upto) = (PartitionState::default(), Position::at(1, 0));
    let records = [erase(Erasure::Topic(TopicName::from_static("a")))];
    state.apply(
        1,
        &PartitionCommand::Append(Append {
            seq: 1,
            ..batch(&records)
        })
        .encode(),
    );
    state.apply(
        2,
        &PartitionCommand::Trim {
            upto: 1,
            keep: Vec::new(),
        }
        .encode(),
    );
    state.apply(3, &PartitionCommand::ReleaseErasures { upto }.encode());
    let rows = state.rows().into_iter().filter(|row| row.key[0] == b'E');
    let lines = rows.filter_map(|row| Some(hex(&hex("key", &row.key), &row.value?.bytes()?)));
    let expected = [
        "key 450000010000000000 070000000000000002010061",
        "key 45 000001000000000003000000000000000000000000000000",
    ];
    assert_eq!(Vec::from_iter(lines), expected);
}

#[test]
fn each_of_them_brings_a_state_to_version_4() {
    for command in commands() {
        let mut state = PartitionState::default();
        state.apply(1, &command.encode());
        assert_eq!(state.version(), Version(4), "{command:?}");
    }
}
