//! The flag that reports lost queued messages: what sets it, and what clears it.

use super::events::emitted;
use super::*;
use crate::{LossRecord, LostTopic, ShareSession};

const fn at(index: u64) -> Position {
    Position::at(index, 0)
}

fn lost(name: &'static str, first: u64, last: u64) -> LostTopic {
    LostTopic {
        topic: topic(name),
        first: at(first),
        last: at(last),
        messages: 2,
    }
}

/// Creates an offline session that has subscribed at `since`, and has read up to `floor`.
fn add_session(replica: &mut Replica, id: &'static str, of: &'static str, since: u64, floor: u64) {
    let epoch = replica.connect(A1, id, true, 60, None).epoch;
    let to = subscription(of, QoS::AtLeastOnce, &[(HERE, at(since))]);
    let cursor = Cursor {
        partition: HERE,
        floor: at(floor),
        done: Vec::new(),
    };
    let progress = Record::Progress {
        floors: Vec::new(),
        laggards: vec![Laggard {
            client: client(id),
            epoch,
            progress: vec![cursor],
        }],
        joined: Vec::new(),
    };
    replica.send(
        A1,
        &[subscribe(id, epoch, to), progress, detach(id, epoch, true)],
    );
}

fn with_phone(version: Version) -> Replica {
    let mut replica = Replica::of_version(version);
    add_session(&mut replica, "phone", "a", 1, 1);
    replica
}

fn drop_queued(replica: &mut Replica, messages: u64) {
    let session = replica.session("phone").unwrap();
    let loss = Loss {
        client: client("phone"),
        session: session.session,
        epoch: session.attached.map(|it| it.0),
        upto: vec![(HERE, at(5))],
        messages,
    };
    replica.apply(&PartitionCommand::DropQueued { losses: vec![loss] });
}

fn resume(replica: &mut Replica) -> Epoch {
    replica.connect(A1, "phone", false, 60, None).epoch
}

fn confirm(replica: &mut Replica, epoch: Epoch, needs_event: bool) {
    let record = LossRecord::Confirm {
        client: client("phone"),
        epoch,
        needs_event,
    };
    replica.send(A1, &[record.into()]);
}

fn has_loss(replica: &Replica, id: &'static str) -> bool {
    let session = replica.session(id).unwrap();
    assert_eq!(StoredSession::decode(session.encode()).unwrap(), session);
    session.has_loss
}

/// Applies a command, and then what it has sent to this partition.
fn apply_with_outbox(replica: &mut Replica, command: &PartitionCommand) {
    replica.apply(command);
    let own = replica.sent_out().into_iter().filter(|it| it.0 == HERE);
    let records = Vec::from_iter(own.map(|it| it.1));
    replica.send(NodeIncarnation::outbox(HERE), &records);
}

#[test]
fn the_limit_of_a_session_flags_it_from_format_9_on() {
    for (version, messages, expected) in [(8, 3, false), (9, 0, false), (9, 3, true)] {
        let mut replica = with_phone(Version(version));
        drop_queued(&mut replica, messages);
        assert_eq!(has_loss(&replica, "phone"), expected);
    }
}

#[test]
fn only_a_connection_that_has_reported_the_newest_loss_clears_the_flag() {
    let mut replica = with_phone(Version::LOSS_FLAGS);
    drop_queued(&mut replica, 1);
    let first = resume(&mut replica);
    drop_queued(&mut replica, 1);
    confirm(&mut replica, first, false);
    assert!(has_loss(&replica, "phone"));
    let second = resume(&mut replica);
    confirm(&mut replica, first, false);
    assert!(has_loss(&replica, "phone"));
    replica.send(A1, &[detach("phone", second, true)]);
    assert!(has_loss(&replica, "phone"), "the CONNACK may be lost");
    resume(&mut replica);
    confirm(&mut replica, second, false);
    assert!(!has_loss(&replica, "phone"));
}

#[test]
fn the_event_of_a_loss_survives_later_events() {
    let mut replica = with_phone(Version::LOSS_FLAGS);
    drop_queued(&mut replica, 1);
    let epoch = resume(&mut replica);
    confirm(&mut replica, epoch, true);
    assert!(has_loss(&replica, "phone"), "events are off");

    replica.apply(&PartitionCommand::SetEvents { is_on: true });
    let epoch = resume(&mut replica);
    confirm(&mut replica, epoch, true);
    assert!(!has_loss(&replica, "phone"));
    let epoch = resume(&mut replica);
    replica.send(A1, &[detach("phone", epoch, true)]);
    let expected = r#"{"events":[{"client":"phone","event":"connected","messages_lost":true},{"client":"phone","event":"disconnected","reason":"by client"}]}"#;
    assert_eq!(emitted(&mut replica), [expected]);

    let epoch = resume(&mut replica);
    let expected = r#"{"events":[{"client":"phone","event":"connected"}]}"#;
    assert_eq!(emitted(&mut replica), [expected]);
    let client = client("phone");
    replica.send(A1, &[LossRecord::Resuming { client, epoch }.into()]);
    let expected = r#"{"events":[{"client":"phone","event":"connected","messages_lost":true}]}"#;
    assert_eq!(emitted(&mut replica), [expected]);
}

const READERS: [&str; 5] = ["behind", "wildcard", "done", "late", "other"];

fn with_readers() -> Replica {
    let mut replica = Replica::of_version(Version::LOSS_FLAGS);
    add_session(&mut replica, "behind", "a", 1, 8);
    add_session(&mut replica, "wildcard", "#", 1, 1);
    add_session(&mut replica, "done", "a", 1, 9);
    add_session(&mut replica, "late", "a", 9, 9);
    add_session(&mut replica, "other", "b", 1, 1);
    replica
}

#[test]
fn an_eviction_flags_the_sessions_that_need_its_messages_even_with_a_full_outbox() {
    let mut replica = with_readers();
    replica.apply(&PartitionCommand::SetLimits(PartitionLimits {
        outbox_bytes_max: 0,
        ..PartitionLimits::default()
    }));
    let topics = vec![lost("a", 3, 9)];
    apply_with_outbox(&mut replica, &PartitionCommand::FlagLoss { topics });
    let flags = READERS.map(|id| has_loss(&replica, id));
    assert_eq!(flags, [true, true, false, false, false]);
}

#[test]
fn a_late_report_also_flags_the_sessions_that_have_passed_the_gap() {
    let mut replica = with_readers();
    let command = PartitionCommand::FlagReaders {
        targets: vec![HERE],
        upto: at(9),
    };
    apply_with_outbox(&mut replica, &command);
    let flags = READERS.map(|id| has_loss(&replica, id));
    assert_eq!(flags, [true, true, true, false, true]);
}

#[test]
fn a_restore_flags_the_sessions_that_may_need_a_missing_message() {
    let mut states = [with_readers().state, PartitionState::default()];
    Restore::flag_losses(&mut states, HERE, at(9));
    let restore = Restore {
        index: 1 << 44,
        resume_sessions: true,
    };
    restore.apply(&mut states);
    let split = Split::new(PARTITIONS, 2 * PARTITIONS).unwrap();
    let states = split.apply(states.into());
    let flags = READERS.map(|id| {
        let session = states.iter().find_map(|it| it.sessions().get(&client(id)));
        session.unwrap().has_loss
    });
    assert_eq!(flags, [true, true, false, false, true]);
}

#[test]
fn an_eviction_flags_the_members_of_a_group_that_needs_its_messages() {
    let mut replica = Replica::of_version(Version::LOSS_FLAGS);
    let join = Record::JoinShare {
        filter: filter("$share/g/a"),
        member: 1,
        qos: QoS::AtLeastOnce,
        session: Some(ShareSession {
            client: client("worker"),
            session: Epoch(7),
            epoch: Epoch(7),
        }),
        in_order: false,
    };
    replica.send(A1, &[join]);
    let joined = replica.index;
    let record = Record::from(LossRecord::Session {
        client: client("worker"),
        session: Epoch(7),
    });
    let expected = (crate::partition_of("worker", PARTITIONS), record);
    for (name, last, is_flagged) in [("a", joined, false), ("b", 99, false), ("a", 99, true)] {
        let topics = vec![lost(name, 1, last)];
        replica.apply(&PartitionCommand::FlagLoss { topics });
        assert_eq!(replica.sent_out().contains(&expected), is_flagged);
    }
}
