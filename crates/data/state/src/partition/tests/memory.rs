//! The ceiling of memory. Every test of this crate also compares the estimate with that of a reloaded replica.

use super::*;
use crate::{
    Condition, MembershipChange, MembershipLimits, MembershipOptions, MembershipStart, Permit,
    PublishKey, ScheduleLimits, ScheduleRecord, ScheduleSize, TopicMembershipRecord,
    VisibleHistory,
};

const SHARE_BYTES: u64 = 20_000;
const HEAVY: &str = "heavy";
const LIGHT: &str = "light";

fn set_share(replica: &mut Replica, bytes: u64) {
    replica.apply(&PartitionCommand::SetLimits(PartitionLimits {
        memory: Some(MemoryShare::equal(bytes)),
        ..PartitionLimits::default()
    }));
}

fn from(user: &'static str, to: &str, bytes: usize) -> Publish {
    let mut publish = message("x", "phone", Epoch(1));
    let message = Arc::make_mut(&mut publish.message);
    message.topic = to.try_into().unwrap();
    message.sender = Some(Text::from_static(user));
    message.payload = vec![0; bytes].into();
    publish
}

fn retained(user: &'static str, to: &str, bytes: usize) -> Record {
    Record::Publish(Publish {
        retain: true,
        ..from(user, to, bytes)
    })
}

fn keyed(user: &'static str, key: &str) -> Record {
    let mut publish = from(user, "chat/1", 1);
    publish.key = Some(PublishKey::new(
        &publish.client,
        key,
        false,
        &publish.message,
    ));
    Record::Publish(publish)
}

fn attach(user: &'static str, id: &str, session_expiry_s: u32, will_bytes: usize) -> Record {
    let will = StoredWill {
        certificates: None,
        will: Will {
            topic: topic("will"),
            payload: vec![0; will_bytes].into(),
            qos: QoS::AtLeastOnce,
            retain: false,
            delay_interval_s: 0,
            properties: None,
        },
        publish_ms: 0,
        permit: None,
        client_key: None,
        is_exempt: false,
    };
    Record::Attach {
        client: ClientId(id.try_into().unwrap()),
        clean_start: false,
        session_expiry_s,
        will: (will_bytes > 0).then(|| Box::new(will)),
        owner: Some(Text::from_static(user)),
        replaces_foreign: false,
        replaces: None,
    }
}

fn membership(replica: &Replica, user: &'static str, of: &str, joins: bool) -> Record {
    Record::TopicMembership(Box::new(TopicMembershipRecord::Change {
        change: MembershipChange {
            user: Text::from_static(user),
            filter: of.try_into().unwrap(),
            options: joins.then_some(MembershipOptions {
                qos: QoS::AtLeastOnce,
                may_publish: false,
                history: VisibleHistory::Joined,
                receipts: false,
            }),
        },
        start: MembershipStart {
            at_ms: 5,
            since: vec![(HERE, Position::START)].into(),
        },
        based_on: replica.index,
        registered: None,
        limits: MembershipLimits {
            user_max: u64::MAX,
            partition_max: u64::MAX,
        },
    }))
}

fn scheduled(publish: Publish) -> Record {
    let unlimited = ScheduleSize {
        messages: u64::MAX,
        bytes: u64::MAX,
    };
    let limits = ScheduleLimits {
        all: unlimited,
        user: unlimited,
    };
    ScheduleRecord::Add {
        due_ms: 9,
        permit: Permit::Client,
        limits,
        publish,
    }
    .into()
}

/// The `number`th record of a kind by which a user makes the state grow. Its session is `user`.
fn growth(replica: &Replica, kind: usize, user: &'static str, number: usize) -> Record {
    let name = format!("{user}/{number:0100}");
    let (epoch, _) = replica.state.sessions().attachment(&client(user)).unwrap();
    match kind {
        0 => retained(user, &name, 100),
        1 => scheduled(from(user, &name, 100)),
        2 => keyed(user, &name),
        3 => attach(user, &name, 60, 0),
        4 => membership(replica, user, &name, true),
        _ => {
            let mut new = subscription("x", QoS::AtLeastOnce, &[(HERE, Position::START)]);
            new.filter = name.try_into().unwrap();
            subscribe(user, epoch, new)
        }
    }
}

const KINDS: usize = 6;

/// Whether the record is accepted. Only the ceiling may refuse it.
fn accepts(replica: &mut Replica, record: Record) -> bool {
    let outcome = replica.send(A1, &[record]);
    let is_refused = outcome.rejected == [(0, Rejection::MemoryFull)];
    assert_eq!(
        outcome.skipped().len(),
        usize::from(is_refused),
        "{outcome:?}"
    );
    !is_refused
}

fn with_sessions() -> Replica {
    let mut replica = Replica::of_version(Version::MEMORY_CEILING);
    for user in [HEAVY, LIGHT] {
        assert!(accepts(&mut replica, attach(user, user, 60, 0)));
    }
    replica
}

/// A replica whose state is far above its share, as after an upgrade.
fn overfull() -> Replica {
    let mut replica = with_sessions();
    assert!(accepts(
        &mut replica,
        retained(HEAVY, "big", 2 * SHARE_BYTES as usize)
    ));
    replica
}

#[test]
fn each_kind_stops_at_the_ceiling_and_a_light_user_at_the_reserve() {
    for kind in 0..KINDS {
        let mut replica = with_sessions();
        set_share(&mut replica, SHARE_BYTES);
        assert!(accepts(&mut replica, retained(HEAVY, "big", 12_000)));
        for (user, limit) in [(HEAVY, SHARE_BYTES), (LIGHT, SHARE_BYTES * 21 / 20)] {
            let mut number = 0;
            while {
                let record = growth(&replica, kind, user, number);
                accepts(&mut replica, record)
            } {
                number += 1;
                assert!(number < 100, "kind {kind} has no ceiling");
            }
            // The records that a join sends are not weighed before it.
            let memory = replica.state.memory();
            assert!(
                number > 0 && memory.total() - memory.pending <= limit,
                "{kind} {user}: {memory:?}"
            );
            assert!(memory.total() > limit - 800, "{kind} {user}: {memory:?}");
        }
    }
}

#[test]
fn a_disk_that_is_short_refuses_all_growth_with_or_without_a_share_of_memory() {
    for memory in [None, Some(MemoryShare::equal(1 << 30))] {
        let mut replica = with_sessions();
        assert!(accepts(&mut replica, retained(LIGHT, "status", 6)));
        let set_short = |replica: &mut Replica, is_disk_short| {
            replica.apply(&PartitionCommand::SetLimits(PartitionLimits {
                memory,
                is_disk_short,
                ..PartitionLimits::default()
            }));
        };

        set_short(&mut replica, true);
        for kind in 0..KINDS {
            let record = growth(&replica, kind, LIGHT, 0);
            assert_eq!(
                replica.send(A1, &[record]).rejected,
                [(0, Rejection::DiskFull)],
                "{kind}"
            );
        }
        for record in [
            attach(LIGHT, LIGHT, 60, 100),
            attach(LIGHT, "clean", 0, 100),
            retained(LIGHT, "status", 7),
            retained(LIGHT, "status", 0),
        ] {
            assert!(accepts(&mut replica, record));
        }

        set_short(&mut replica, false);
        for kind in 0..KINDS {
            let record = growth(&replica, kind, LIGHT, 0);
            assert!(accepts(&mut replica, record));
        }
    }
}

#[test]
fn a_state_above_its_ceiling_keeps_working_and_recovers() {
    let mut replica = overfull();
    let known = growth(&replica, 5, HEAVY, 0);
    let join = membership(&replica, HEAVY, "chat/1", true);
    for record in [
        known,
        join,
        keyed(HEAVY, "first"),
        retained(HEAVY, "small", 9),
    ] {
        assert!(accepts(&mut replica, record));
    }
    let due = Publish {
        retain: true,
        ..from(HEAVY, "due", 9)
    };
    assert!(accepts(&mut replica, scheduled(due.clone())));
    let condition = Some(Condition::Scheduled(Position::at(replica.index, 0)));
    set_share(&mut replica, SHARE_BYTES);
    for kind in 0..KINDS {
        let record = growth(&replica, kind, LIGHT, 1);
        assert!(!accepts(&mut replica, record), "{kind}");
    }
    assert!(!accepts(&mut replica, attach(HEAVY, "clean", 0, 3000)));
    assert!(!accepts(&mut replica, retained(HEAVY, "small", 20)));
    let join_share = Record::JoinShare {
        filter: filter("$share/workers/jobs"),
        member: 1,
        qos: QoS::AtLeastOnce,
        session: None,
        in_order: false,
    };
    assert!(!accepts(&mut replica, join_share.clone()));

    assert!(accepts(&mut replica, attach(HEAVY, "clean", 0, 1000)));
    assert!(
        accepts(&mut replica, attach(HEAVY, HEAVY, 60, 0)),
        "a resumed session"
    );
    let repeated = growth(&replica, 5, HEAVY, 0);
    let leave = membership(&replica, HEAVY, "chat/1", false);
    let due = Record::Publish(Publish { condition, ..due });
    for record in [
        repeated,
        leave,
        due,
        retained(HEAVY, "small", 9),
        Record::Publish(from(HEAVY, "a", 9)),
    ] {
        assert!(accepts(&mut replica, record));
    }
    assert_eq!(
        replica.state.retained().count(),
        3,
        "the due message is retained"
    );
    assert_eq!(replica.send(A1, &[keyed(HEAVY, "first")]).duplicates, [0]);

    assert!(accepts(&mut replica, retained(HEAVY, "big", 0)));
    assert!(accepts(&mut replica, join_share));
    for kind in 0..KINDS {
        let record = growth(&replica, kind, HEAVY, 1);
        assert!(accepts(&mut replica, record), "{kind}");
    }
}

fn retained_size(replica: &Replica, of: &'static str) -> Option<usize> {
    let found = replica.state.retained().matching(&filter(of), None, 1);
    found.first().map(|it| it.publish.message.payload.len())
}

/// A replica with the retained messages `status` and `big`, at the ceiling or at the limit on bytes.
fn full(is_ceiling: bool) -> Replica {
    let mut replica = Replica::of_version(Version::RETAINED_AT_LIMITS);
    let records = [retained(HEAVY, "status", 6), retained(HEAVY, "big", 12_000)];
    replica.send(A1, &records);
    let state = &replica.state;
    let mut limits = PartitionLimits::default();
    if is_ceiling {
        limits.memory = Some(MemoryShare::equal(state.memory().total()));
    } else {
        limits.retained_bytes_max = state.retained().bytes();
    }
    replica.apply(&PartitionCommand::SetLimits(limits));
    replica
}

#[test]
fn a_retained_write_that_cannot_be_refused_replaces_or_removes_the_old_message() {
    let will = (NodeIncarnation::outbox(THERE), QoS::AtLeastOnce);
    for (stream, qos) in [will, (A1, QoS::AtMostOnce)] {
        for is_ceiling in [true, false] {
            let mut replica = full(is_ceiling);
            let mut write = |bytes| {
                let publish = Publish {
                    qos,
                    retain: true,
                    ..from(HEAVY, "status", bytes)
                };
                assert!(replica.send(stream, &[Record::Publish(publish)]).is_empty());
                retained_size(&replica, "status")
            };
            assert_eq!(write(7), Some(7));
            assert_eq!(write(1000), None);
        }
    }
}

#[test]
fn slight_growth_ends_at_half_of_the_reserve_and_a_refusal_keeps_the_old_message() {
    for is_ceiling in [true, false] {
        let mut replica = full(is_ceiling);
        for (bytes, stored) in [(156, 156), (306, 306), (456, 306)] {
            replica.send(A1, &[retained(HEAVY, "status", bytes)]);
            assert_eq!(retained_size(&replica, "status"), Some(stored));
        }
        replica.send(A1, &[retained(LIGHT, "light", 9)]);
        assert_eq!(retained_size(&replica, "light"), Some(9));
    }
}

#[test]
fn a_retained_write_that_frees_memory_passes_every_limit() {
    let mut replica = full(true);
    replica.send(A1, &[keyed(LIGHT, "1")]);
    replica.apply(&PartitionCommand::SetLimits(PartitionLimits {
        memory: Some(MemoryShare::equal(100)),
        retained_bytes_max: 1,
        keys_max: 1,
        ..PartitionLimits::default()
    }));
    let mut same_size = Publish {
        retain: true,
        ..from(HEAVY, "status", 6)
    };
    same_size.extensions.retained_stamp = Some(1);
    same_size.original = Some(1);
    same_size.dedup = Some(Dedup {
        session: Epoch(1),
        packet_id: packet_id(1),
    });
    assert!(accepts(&mut replica, Record::Publish(same_size)));
    assert!(!accepts(&mut replica, retained(HEAVY, "status", 7)));

    let with_key = |bytes| {
        let mut publish = from(HEAVY, "big", bytes);
        publish.retain = true;
        publish.key = Some(PublishKey::new(
            &publish.client,
            "2",
            true,
            &publish.message,
        ));
        Record::Publish(publish)
    };
    assert_eq!(replica.send(A1, &[with_key(11_999)]).full, [0]);
    assert!(accepts(&mut replica, with_key(100)));
    assert_eq!(retained_size(&replica, "big"), Some(100));
    assert_eq!(replica.send(A1, &[with_key(100)]).duplicates, [0]);
}

#[test]
fn only_a_new_session_is_refused_for_its_memberships() {
    let mut replica = overfull();
    set_share(&mut replica, SHARE_BYTES);
    for is_resumed in [false, true] {
        if is_resumed {
            assert!(accepts(&mut replica, attach(HEAVY, HEAVY, 60, 0)));
        }
        let synchronize = TopicMembershipRecord::Synchronize {
            client: client(HEAVY),
            epoch: replica
                .state
                .sessions()
                .attachment(&client(HEAVY))
                .unwrap()
                .0,
            revision: Position::START,
            memberships: vec![(filter("chat/1"), QoS::AtLeastOnce)],
            covered: Vec::new(),
            since: vec![(HERE, Position::START), (THERE, Position::START)],
        };
        let record = Record::TopicMembership(Box::new(synchronize));
        assert_eq!(accepts(&mut replica, record), is_resumed);
        assert_eq!(
            replica.session(HEAVY).unwrap().subscriptions.len(),
            usize::from(is_resumed)
        );
    }
}

#[test]
fn a_session_that_replaces_another_gets_as_many_subscriptions() {
    let mut replica = overfull();
    let synchronize = |replica: &Replica| {
        let (epoch, _) = replica.state.sessions().attachment(&client(HEAVY)).unwrap();
        Record::TopicMembership(Box::new(TopicMembershipRecord::Synchronize {
            client: client(HEAVY),
            epoch,
            revision: Position::START,
            memberships: vec![(filter("chat/1"), QoS::AtLeastOnce)],
            covered: Vec::new(),
            since: vec![(HERE, Position::START), (THERE, Position::START)],
        }))
    };
    for is_full in [false, true, true] {
        let mut clean_start = attach(HEAVY, HEAVY, 60, 0);
        if let Record::Attach { clean_start, .. } = &mut clean_start {
            *clean_start = true;
        }
        assert!(accepts(&mut replica, clean_start));
        for record in [synchronize(&replica), growth(&replica, 5, HEAVY, 0)] {
            assert!(accepts(&mut replica, record), "{is_full}");
        }
        set_share(&mut replica, SHARE_BYTES);
        let further = growth(&replica, 5, HEAVY, 1);
        assert!(!accepts(&mut replica, further));
    }
}

#[test]
fn a_client_that_releases_no_packet_ids_is_refused() {
    let mut replica = overfull();
    set_share(&mut replica, SHARE_BYTES);
    let exactly_once = |number| {
        Record::Publish(Publish {
            qos: QoS::ExactlyOnce,
            dedup: Some(Dedup {
                session: Epoch(1),
                packet_id: packet_id(number),
            }),
            ..from(HEAVY, "a", 1)
        })
    };
    let outcome = replica.send(A1, &Vec::from_iter((1..=257).map(exactly_once)));
    assert_eq!(outcome.rejected, [(256, Rejection::MemoryFull)]);
    assert_eq!(replica.state.unreleased(&client("phone")).len(), 256);
}

#[test]
fn a_full_index_rejects_only_new_messages() {
    let mut replica = with_sessions();
    assert!(accepts(&mut replica, keyed(HEAVY, "stored")));
    assert!(accepts(&mut replica, scheduled(from(HEAVY, "due", 1))));
    let due = Publish {
        condition: Some(Condition::Scheduled(Position::at(replica.index, 0))),
        ..from(HEAVY, "due", 1)
    };
    let records = [
        Record::Publish(from(HEAVY, "a", 5000)),
        Record::Publish(from(LIGHT, "a", 1)),
        keyed(HEAVY, "stored"),
        keyed(HEAVY, "new"),
        attach(HEAVY, "other", 60, 0),
        Record::Publish(due),
        retained(HEAVY, "a", 0),
        retained(HEAVY, "b", 1),
    ];
    let mut append = Append {
        stream: B1,
        seq: 1,
        has_control: false,
        count: records.len() as u32,
        records: crate::EncodedRecords::of(&records).into_bytes(),
    };
    let refused =
        append.refuse_queueable(|it| *it.sender == Sender::User(LIGHT.into()) || it.is_clearing);
    assert_eq!(refused, 4);
    assert!(
        append.records.len() < 5000,
        "a refused payload fills the log"
    );
    let PartitionAnswer::Append(AppendAnswer::Accepted(outcome)) =
        replica.apply(&PartitionCommand::Append(append))
    else {
        panic!("the batch is the first of its stream");
    };
    assert_eq!(
        outcome.rejected,
        [0, 3, 7].map(|it| (it, Rejection::IndexFull))
    );
    assert_eq!((outcome.duplicates, outcome.attached.len()), (vec![2], 1));
    assert_eq!(replica.state.retained().count(), 0);
    assert!(
        accepts(&mut replica, keyed(HEAVY, "new")),
        "its key is not used up"
    );
}

#[test]
fn committed_weights_count_the_levels_of_a_filter() {
    for memory in [Some(MemoryShare::equal(SHARE_BYTES / 2)), None] {
        let mut replica = with_sessions();
        let (epoch, _) = replica.state.sessions().attachment(&client(HEAVY)).unwrap();
        let deep = |first: &str| {
            let mut new = subscription("x", QoS::AtLeastOnce, &[(HERE, Position::START)]);
            new.filter = format!("{first}{}", "/+".repeat(60)).try_into().unwrap();
            subscribe(HEAVY, epoch, new)
        };
        set_share(&mut replica, SHARE_BYTES / 2);
        assert!(accepts(&mut replica, deep("a")));
        let before = replica.state.memory().total();
        assert_eq!(replica.state.version(), Version::MEMORY_CEILING);

        let limits = PartitionLimits {
            memory,
            weights: MemoryWeights::CURRENT,
            ..PartitionLimits::default()
        };
        replica.apply(&PartitionCommand::SetLimits(limits));
        assert_eq!(replica.state.limits(), limits);
        assert_eq!(replica.state.version(), Version::MEMORY_WEIGHTS);
        assert!(replica.state.memory().total() > before + 60 * 90);
        assert_eq!(accepts(&mut replica, deep("b")), memory.is_none());
    }
}
