//! Checks that the decoders read the bytes of released versions, and reject those of later ones.

use std::sync::Arc;

use bytes::{Bytes, BytesMut};
use magpie_access::{Ban, BanTarget, Change};
use magpie_codec::{
    Message, MessageProperties, PacketId, PayloadFormat, QoS, RetainHandling, SubscriptionOptions,
    Text, TopicFilter, TopicName, Will,
};
use proptest::prelude::*;

use crate::control::{ControlCommand, ControlState, Member, MemberState, RouteChange, Settings};
use crate::partition::{
    Append, Assignment, GroupAssignments, Loss, PartitionAnswer, PartitionCommand, PartitionLimits,
    PartitionState,
};
use crate::{
    Binding, ClientId, CloseKind, ClusterId, Cursor, Dedup, Epoch, Extensions, Incarnation,
    Inflight, JoinId, Laggard, LostTopic, NodeId, NodeIncarnation, PartitionId, Position, Publish,
    Record, SessionProgress, ShareGroupId, ShareSession, Stage, StateMachine, StoredSubscription,
    StoredWill, Version,
};

mod attach;
mod fourth;
mod history;
mod json;
mod layouts;
mod order;
mod replays;
mod second;
mod sinks;
mod third;
mod topic_memberships;

/// The bytes that release 0.1.0 writes, one item per line: `record`, `partition` or `control`, and the bytes in hexadecimal.
const FIRST: &str = include_str!("0.1.0.txt");

fn phone() -> ClientId {
    ClientId(Text::from_static("phone"))
}

const STREAM: NodeIncarnation = NodeIncarnation {
    node: NodeId(7),
    incarnation: Incarnation {
        counter: 3,
        nonce: u64::MAX,
    },
};
const EPOCH: Epoch = Epoch(0x1_0009);
const JOIN_ID: JoinId = JoinId(Position(0x1_0000));
const PLACE: (PartitionId, Position) = (PartitionId(3), Position(0x9_0003));

fn packet_id(number: u16) -> PacketId {
    PacketId::new(number).expect("not zero")
}

fn properties() -> Box<MessageProperties> {
    Box::new(MessageProperties {
        payload_format: Some(PayloadFormat::Utf8),
        expiry_interval_s: Some(60),
        content_type: Some(Text::from_static("text/plain")),
        response_topic: Some(TopicName::from_static("chat/u/1")),
        correlation_data: Some(Bytes::from_static(&[1, 2, 3])),
        user_properties: vec![(Text::from_static("a"), Text::from_static("1"))],
        amendment: None,
        scheduled: None,
        wants_receipts: false,
    })
}

fn publish(qos: QoS, is_rich: bool) -> Record {
    Record::Publish(Publish {
        client: phone(),
        epoch: EPOCH,
        qos,
        retain: is_rich,
        reach: if is_rich {
            crate::Reach::RetainedOnly
        } else {
            crate::Reach::Subscribers
        },
        published_ms: 1_700_000_000_123,
        dedup: is_rich.then(|| Dedup {
            session: EPOCH,
            packet_id: packet_id(77),
        }),
        key: None,
        owner: None,
        message: Arc::new(Message {
            topic: TopicName::from_static("chat/g/42"),
            payload: Bytes::from_static(b"hello"),
            properties: is_rich.then(properties),
            stamp: None,
            sender: None,
        }),
        original: None,
        condition: None,
        is_exempt: false,
        extensions: Extensions::NONE,
    })
}

/// At least one of each kind, with and without its optional fields.
fn records() -> Vec<Record> {
    let inflight = |stage, share| Inflight {
        packet_id: packet_id(5),
        partition: PLACE.0,
        position: PLACE.1,
        qos: QoS::ExactlyOnce,
        stage,
        share,
        copy: 0,
    };
    let cursors = vec![Cursor {
        partition: PLACE.0,
        floor: Position(7),
        done: vec![PLACE.1],
    }];
    let last = SessionProgress {
        cursors: cursors.clone(),
        inflight: vec![
            inflight(Stage::Published, None),
            inflight(Stage::Released, Some(JOIN_ID)),
            inflight(Stage::Done, Some(JOIN_ID)),
        ],
    };
    let will = StoredWill {
        certificates: None,
        will: Will {
            topic: TopicName::from_static("gone/phone"),
            payload: Bytes::from_static(b"bye"),
            qos: QoS::AtLeastOnce,
            retain: true,
            delay_interval_s: 30,
            properties: Some(properties()),
        },
        publish_ms: 17,
        permit: None,
        client_key: None,
        is_exempt: false,
    };
    let attach = |is_rich: bool| Record::Attach {
        client: phone(),
        clean_start: is_rich,
        session_expiry_s: 3600,
        will: is_rich.then(|| Box::new(will.clone())),
        owner: is_rich.then(|| Text::from_static("ann")),
        replaces_foreign: false,
        replaces: None,
    };
    let detach = |close_kind, is_rich: bool| Record::Detach {
        client: phone(),
        epoch: EPOCH,
        close_kind,
        session_expiry_s: is_rich.then_some(0),
        last: is_rich.then(|| Box::new(last.clone())),
    };
    let subscription = |id: Option<u32>, retain_handling| StoredSubscription {
        filter: TopicFilter::from_static("chat/+/#"),
        options: SubscriptionOptions {
            qos: QoS::AtLeastOnce,
            no_local: id.is_some(),
            retain_as_published: id.is_some(),
            retain_handling,
            in_order: false,
        },
        id,
        since: vec![PLACE],
        basis: crate::Basis::Own,
    };
    let share = || TopicFilter::from_static("$share/g/chat/#");
    let member = || ShareSession {
        client: phone(),
        session: EPOCH,
        epoch: EPOCH,
    };
    vec![
        publish(QoS::AtLeastOnce, false),
        publish(QoS::ExactlyOnce, true),
        attach(false),
        attach(true),
        detach(CloseKind::Clean, false),
        detach(CloseKind::Unclean, true),
        detach(CloseKind::Unused, false),
        Record::Subscribe {
            client: phone(),
            epoch: EPOCH,
            subscriptions: vec![
                subscription(None, RetainHandling::Send),
                subscription(Some(268_435_455), RetainHandling::DoNotSend),
            ],
        },
        Record::Unsubscribe {
            client: phone(),
            epoch: EPOCH,
            filters: vec![share()],
            inflight: vec![inflight(Stage::Published, None)],
        },
        Record::Bind {
            client: phone(),
            epoch: EPOCH,
            bindings: [None, Some(JOIN_ID)]
                .map(|share| Binding {
                    packet_id: packet_id(5),
                    partition: PLACE.0,
                    position: PLACE.1,
                    share,
                    copy: 0,
                })
                .to_vec(),
        },
        Record::Received {
            client: phone(),
            epoch: EPOCH,
            packet_ids: vec![packet_id(5)],
        },
        Record::Progress {
            floors: vec![PLACE],
            laggards: vec![Laggard {
                client: phone(),
                epoch: EPOCH,
                progress: cursors,
            }],
            joined: vec![(phone(), EPOCH)],
        },
        Record::Release {
            client: phone(),
            session: EPOCH,
            packet_id: None,
        },
        Record::Release {
            client: phone(),
            session: EPOCH,
            packet_id: Some(packet_id(9)),
        },
        Record::Fence {
            client: phone(),
            epoch: EPOCH,
            against: STREAM,
        },
        Record::Unfence {
            client: phone(),
            epoch: EPOCH,
        },
        Record::FenceStream { stream: STREAM },
        Record::ReportLost {
            partition: PLACE.0,
            topics: vec![LostTopic {
                topic: TopicName::from_static("chat/g/42"),
                first: Position(7),
                last: PLACE.1,
                messages: 3,
            }],
        },
        Record::SettleShare {
            client: phone(),
            epoch: EPOCH,
            deliveries: vec![(PLACE.0, JOIN_ID, PLACE.1)],
        },
        Record::JoinShare {
            filter: share(),
            member: 5,
            qos: QoS::ExactlyOnce,
            session: Some(member()),
            in_order: false,
        },
        Record::LeaveShare {
            filter: share(),
            member: 5,
            session: None,
            sent: None,
        },
        Record::LeaveShare {
            filter: share(),
            member: 5,
            session: Some(member()),
            sent: Some(vec![(JOIN_ID, PLACE.1)]),
        },
        Record::DetachShare {
            member: 5,
            sent: Some(vec![(JOIN_ID, PLACE.1)]),
        },
        Record::ShareDone {
            done: vec![(JOIN_ID, vec![PLACE.1])],
        },
    ]
}

fn batch(records: &[Record]) -> Append {
    let mut bytes = BytesMut::new();
    records.iter().for_each(|record| record.encode(&mut bytes));
    Append {
        stream: STREAM,
        seq: 1,
        has_control: records.iter().any(Record::must_read),
        count: u32::try_from(records.len()).expect("few"),
        records: bytes.freeze(),
    }
}

fn partition_commands() -> Vec<PartitionCommand> {
    let lost = || {
        vec![LostTopic {
            topic: TopicName::from_static("chat/g/42"),
            first: Position(7),
            last: PLACE.1,
            messages: 3,
        }]
    };
    vec![
        PartitionCommand::Append(batch(&[publish(QoS::AtLeastOnce, false)])),
        PartitionCommand::Append(batch(&records())),
        PartitionCommand::EndStream { stream: STREAM },
        PartitionCommand::ForgetSkipped { below: 9 },
        PartitionCommand::Configure {
            partition: PLACE.0,
            partitions: 8,
        },
        PartitionCommand::SetLimits(PartitionLimits {
            sessions_max: 1,
            retained_max: 2,
            retained_bytes_max: 3,
            outbox_bytes_max: u64::MAX,
            keys_max: u64::MAX,
            ..PartitionLimits::default()
        }),
        PartitionCommand::DropQueued {
            losses: [None, Some(EPOCH)]
                .map(|epoch| Loss {
                    client: phone(),
                    session: EPOCH,
                    epoch,
                    upto: vec![PLACE],
                    messages: 3,
                })
                .to_vec(),
        },
        PartitionCommand::Tick { elapsed_ms: 1000 },
        PartitionCommand::OutboxDone {
            target: PLACE.0,
            upto: 4,
        },
        PartitionCommand::Trim {
            upto: 9,
            keep: vec![PLACE.1],
        },
        PartitionCommand::EvictUpTo {
            upto: PLACE.1,
            lost: lost(),
        },
        PartitionCommand::Evict {
            positions: vec![PLACE.1],
            lost: lost(),
        },
        PartitionCommand::ForgetKept {
            positions: vec![PLACE.1],
        },
        PartitionCommand::Assign {
            assignments: vec![GroupAssignments {
                group: ShareGroupId(PLACE.1),
                upto: PLACE.1,
                assignments: vec![Assignment {
                    position: PLACE.1,
                    member: JOIN_ID,
                    qos: QoS::AtLeastOnce,
                }],
            }],
        },
        PartitionCommand::DropMembers {
            join_ids: vec![(JOIN_ID, EPOCH)],
        },
    ]
}

fn control_commands() -> Vec<ControlCommand> {
    let member = Member {
        id: STREAM.node,
        incarnation: STREAM.incarnation,
        name: String::from("a"),
        cluster_addr: String::from("a:7883"),
        http_addr: String::from("a:9883"),
        mqtt_addr: String::from("a:1883"),
        state: MemberState::Up,
    };
    vec![
        ControlCommand::Form {
            cluster: ClusterId(u128::MAX - 1),
            settings: Settings {
                direct_filters: vec![String::from("fast/#")],
                ..Settings::default()
            },
            members: vec![member.clone()],
            version: Version::FIRST,
        },
        ControlCommand::Join {
            member: member.clone(),
            replaces: None,
            newest: Version::FIRST,
        },
        ControlCommand::Join {
            member: member.clone(),
            replaces: Some(NodeId(9)),
            newest: Version::FIRST,
        },
        ControlCommand::Announce {
            member,
            previous: STREAM.incarnation,
        },
        ControlCommand::MarkDown {
            node: STREAM.node,
            incarnation: STREAM.incarnation,
        },
        ControlCommand::Remove { node: STREAM.node },
        ControlCommand::SetReplicas {
            partition: PLACE.0,
            replicas: vec![STREAM.node],
        },
        ControlCommand::MarkFounded {
            partitions: vec![PLACE.0],
        },
        ControlCommand::Routes {
            node: STREAM.node,
            incarnation: STREAM.incarnation,
            changes: vec![RouteChange {
                filter: TopicFilter::from_static("a/+"),
                members: 1,
            }],
        },
        ControlCommand::SetDirect {
            filters: vec![String::from("fast/#")],
        },
        ControlCommand::Access(Change::RemoveUser {
            name: String::from("ann"),
        }),
        ControlCommand::Access(Change::AddBan {
            target: BanTarget::User(String::from("ann")),
            ban: Ban {
                reason: String::from("spam"),
                until_ms: None,
            },
            now_ms: 17,
        }),
    ]
}

/// Checks that the commands are written as the lines of `pinned`, and read back.
fn check_pinned(commands: Vec<PartitionCommand>, pinned: &str) {
    let mut lines = Vec::new();
    for command in commands {
        let bytes = command.encode();
        assert_eq!(PartitionCommand::decode(&bytes), Ok(command));
        lines.push(hex("partition", &bytes));
    }
    if std::env::var_os("MAGPIE_PRINT").is_some() {
        lines.iter().for_each(|line| println!("{line}"));
    }
    assert_eq!(lines, pinned.lines().collect::<Vec<_>>());
}

/// Checks that each of the commands alone raises a new partition to `version`.
fn check_raise(commands: Vec<PartitionCommand>, version: Version) {
    for command in commands {
        let mut state = PartitionState::default();
        state.apply(1, &command.encode());
        assert_eq!(state.version(), version, "{command:?}");
    }
}

fn hex(kind: &str, bytes: &[u8]) -> String {
    use std::fmt::Write as _;
    let mut line = format!("{kind} ");
    for byte in bytes {
        write!(line, "{byte:02x}").expect("writing to a String cannot fail");
    }
    line
}

fn of_record(record: &Record) -> Bytes {
    let mut bytes = BytesMut::new();
    record.encode(&mut bytes);
    bytes.freeze()
}

/// To print the file: `MAGPIE_PRINT=1 cargo test -p magpie-state what_0_1_0`. Its lines must never change: each later data format has a file of its
/// own.
#[test]
fn what_0_1_0_writes_is_read_and_written_as_ever() {
    let mut lines = Vec::new();
    for record in records() {
        let bytes = of_record(&record);
        let mut buf = bytes.clone();
        assert_eq!(Record::decode(&mut buf), Ok(record));
        assert!(buf.is_empty());
        lines.push(hex("record", &bytes));
    }
    for command in partition_commands() {
        let bytes = command.encode();
        assert_eq!(PartitionCommand::decode(&bytes), Ok(command));
        lines.push(hex("partition", &bytes));
    }
    for command in control_commands() {
        let bytes = command.encode();
        assert_eq!(ControlCommand::decode(&bytes), Ok(command));
        lines.push(hex("control", &bytes));
    }
    if std::env::var_os("MAGPIE_PRINT").is_some() {
        lines.iter().for_each(|line| println!("{line}"));
    }
    assert_eq!(lines, FIRST.lines().collect::<Vec<_>>());
}

/// The answer of an empty partition to a command.
fn apply(command: &Bytes) -> PartitionAnswer {
    PartitionState::default().apply(1, command)
}

fn is_unreadable(command: &Bytes) -> bool {
    PartitionState::unreadable(&apply(command)).is_some()
}

#[test]
fn a_record_of_the_next_version_stops_the_replica_whatever_is_around_it() {
    let known = of_record(&records()[2]);
    for kind in (0..=u8::MAX).filter(|kind| !matches!(kind, 1..=17 | 20..=25 | 40..=42)) {
        let mut records = BytesMut::from(&known[..]);
        records.extend_from_slice(&[kind, 0, 0]);
        records.extend_from_slice(&known);
        let append = Append {
            count: 3,
            has_control: true,
            records: records.freeze(),
            ..batch(&[])
        };
        assert!(append.check().is_err(), "kind {kind}");
        assert!(is_unreadable(&PartitionCommand::Append(append).encode()));
    }
}

#[test]
fn unknown_flags_are_not_passed_over() {
    // The flags of an attach, a detach and a release. A publish has no free flag in its first byte.
    let flags_at = |record: &Record| match record {
        Record::Attach { .. } => Some(1 + 2 + 5),
        Record::Detach { .. } => Some(1 + 2 + 5 + 8),
        Record::Release { .. } => Some(1 + 2 + 5 + 8),
        _ => None,
    };
    for record in records() {
        let Some(at) = flags_at(&record) else {
            continue;
        };
        let mut bytes = BytesMut::from(&of_record(&record)[..]);
        bytes[at] |= 0b1000_0000;
        let append = Append {
            count: 1,
            has_control: true,
            records: bytes.freeze(),
            ..batch(&[])
        };
        assert!(append.check().is_err(), "{record:?}");
        assert!(is_unreadable(&PartitionCommand::Append(append).encode()));
    }
}

#[test]
fn an_unknown_control_command_stops_the_replica() {
    let mut state = ControlState::default();
    for text in [
        r#"{"Rename":{"node":7}}"#,
        r#"{"Remove":{"node":7,"softly":true}}"#,
        r#"{"Place":{"partition":3,"replicas":[7],"witness":{"node":8}}}"#,
        r#""Rest""#,
    ] {
        let command = Bytes::from([&[1], text.as_bytes()].concat());
        let answer = state.apply(1, &command);
        assert!(ControlState::unreadable(&answer).is_some(), "{text}");
    }
    let answer = state.apply(1, &Bytes::from_static(&[3, 0]));
    assert!(ControlState::unreadable(&answer).is_some());
    // An unknown field in a nested object is rejected too.
    for command in control_commands() {
        let text = String::from_utf8_lossy(&command.encode()).into_owned();
        if let Some(at) = text.rfind('}').and_then(|end| text[..end].rfind('}')) {
            let next = format!("{},\"new\":1{}", &text[..at], &text[at..]).replace("{,", "{");
            let next = Bytes::from(next);
            assert!(ControlCommand::decode(&next).is_err(), "{text}");
        }
    }
}

proptest! {
    /// A later version may add a kind of command, or append bytes to a known one.
    #[test]
    fn commands_of_the_next_version_are_told_from_known_ones(
        kind in prop_oneof![12..=19_u8, 128..=u8::MAX],
        more in prop::collection::vec(any::<u8>(), 1..40),
    ) {
        let command = Bytes::from([&[kind], &more[..]].concat());
        prop_assert!(is_unreadable(&command));
        for command in partition_commands() {
            let bytes = [&command.encode()[..], &more].concat();
            // A batch that is not read when it is applied ends where its command does.
            let is_read = match &command {
                PartitionCommand::Append(append) => append.has_control,
                // Data format 2 appends a fifth limit, and format 8 a share of memory.
                PartitionCommand::SetLimits(_) => ![8, 40].contains(&more.len()),
                _ => true,
            };
            prop_assert_eq!(is_unreadable(&Bytes::from(bytes)), is_read);
        }
    }

    #[test]
    fn no_bytes_make_a_decoder_panic(bytes in prop::collection::vec(any::<u8>(), 0..200)) {
        let bytes = Bytes::from(bytes);
        let _ = Record::decode(&mut bytes.clone());
        let _ = PartitionCommand::decode(&bytes);
        let _ = ControlCommand::decode(&bytes);
    }
}

#[test]
fn the_version_of_a_partition_is_part_of_its_state() {
    let mut state = PartitionState::default();
    assert_eq!(state.version(), Version::FIRST);
    assert!(state.rows().is_empty());
    let raise = |to| PartitionCommand::RaiseVersion { to: Version(to) }.encode();
    state.apply(1, &raise(3));
    state.apply(2, &raise(2));
    assert_eq!(state.version(), Version(3), "it never sinks");
    let mut other = PartitionState::default();
    for row in state.take_changed() {
        assert_eq!(other.load(row), Ok(()));
    }
    assert_eq!(other.version(), Version(3));
    assert_eq!(other.rows(), state.rows());
}
