//! The messages that an erasure hides, and when the partition forgets it.

use super::*;
use crate::{Erasure, RecordFate};

fn retained(to: &'static str, sender: Option<&'static str>) -> Record {
    let mut publish = message(to, "phone", Epoch(1));
    publish.retain = true;
    Arc::make_mut(&mut publish.message).sender = sender.map(Text::from_static);
    Record::Publish(publish)
}

/// Returns the erasure's position.
fn erase(replica: &mut Replica, erasure: Erasure) -> Position {
    let outcome = replica.send(A1, &[Record::Erase { erasure, at_ms: 7 }]);
    assert_eq!(outcome.refused, [0; 0]);
    Position::at(replica.index, 0)
}

fn sender(user: &'static str) -> Erasure {
    Erasure::Sender(Text::from_static(user))
}

fn hides(replica: &Replica, to: &str, from: &str, position: Position) -> bool {
    let hides = |state: &PartitionState| {
        state
            .erasures()
            .hides_original(to.as_bytes(), from.as_bytes(), position)
    };
    assert_eq!(hides(&replica.reloaded()), hides(&replica.state));
    hides(&replica.state)
}

fn retained_topics(replica: &Replica) -> Vec<String> {
    let found = replica.state.retained().matching(&filter("#"), None, 100);
    found.iter().map(|it| it.topic.to_string()).collect()
}

#[test]
fn an_erasure_hides_only_the_earlier_messages_that_it_names() {
    let mut replica = Replica::of_version(Version(4));
    let (old, other, future) = (Position::at(1, 0), Position::at(1, 1), Position::at(50, 0));
    erase(&mut replica, Erasure::Leftovers { is_urgent: true });
    erase(&mut replica, sender(""));
    erase(&mut replica, Erasure::Message(topic("a"), future));
    assert!(replica.state.erasures().is_empty());

    erase(&mut replica, Erasure::Message(topic("a"), old));
    let between = Position::end_of(erase(&mut replica, Erasure::Topic(topic("b"))).index());
    erase(&mut replica, sender("ann"));
    for (to, from, position, expected) in [
        ("a", "", old, true),
        ("a", "", other, false),
        ("a", "", future, false),
        ("c", "", old, false),
        ("b", "ben", other, true),
        ("b", "ben", between, false),
        ("b/1", "ben", other, false),
        ("c", "ann", between, true),
        ("c", "ann", future, false),
        ("c", "anna", old, false),
    ] {
        assert_eq!(
            hides(&replica, to, from, position),
            expected,
            "{to} {from} {position}"
        );
    }
    erase(&mut replica, Erasure::Topic(topic("b")));
    assert!(hides(&replica, "b", "ben", between));
}

#[test]
fn an_erasure_removes_the_retained_messages_that_it_names() {
    let mut replica = Replica::of_version(Version(4));
    replica.send(A1, &[retained("a", None)]);
    let replaced = Position::at(replica.index, 0);
    let all = [
        ("a", None),
        ("b", None),
        ("c", Some("ann")),
        ("d", Some("ann")),
        ("e", Some("ben")),
    ];
    replica.send(A1, &all.map(|(to, from)| retained(to, from)));
    let current = Position::at(replica.index, 0);
    erase(&mut replica, Erasure::Message(topic("a"), replaced));
    erase(&mut replica, Erasure::Message(topic("b"), current));
    erase(&mut replica, sender(""));
    assert_eq!(retained_topics(&replica), ["a", "b", "c", "d", "e"]);
    erase(&mut replica, Erasure::Message(topic("a"), current));
    erase(&mut replica, Erasure::Topic(topic("b")));
    erase(&mut replica, sender("ann"));
    assert_eq!(retained_topics(&replica), ["e"]);
}

#[test]
fn an_erasure_is_forgotten_only_after_the_trim_and_its_release() {
    let mut replica = Replica::of_version(Version(4));
    let old = Position::at(1, 0);
    let upto = erase(&mut replica, Erasure::Topic(topic("a")));
    let newest = erase(&mut replica, Erasure::Topic(topic("b")));
    let (release, forget) = (
        PartitionCommand::ReleaseErasures { upto },
        PartitionCommand::ForgetErasures { upto },
    );
    replica.apply(&release);
    replica.apply(&forget);
    assert_eq!(
        replica.state.pending_erasures().progress(),
        ErasureProgress::default()
    );
    replica.apply(&PartitionCommand::Trim {
        upto: upto.index(),
        keep: Vec::new(),
    });
    replica.apply(&release);
    assert_eq!(
        replica.state.pending_erasures().progress().released_at,
        replica.index
    );
    assert!(hides(&replica, "a", "", old));
    replica.apply(&forget);
    assert!(!hides(&replica, "a", "", old) && hides(&replica, "b", "", old));
    assert_eq!(replica.state.pending_erasures().newest(), newest);

    let restore = Restore {
        index: 1 << 44,
        resume_sessions: false,
    };
    restore.apply(std::slice::from_mut(&mut replica.state));
    assert!(
        hides(&replica, "b", "", old),
        "a restore keeps what is pending"
    );
    assert_eq!(
        replica.reloaded().pending_erasures().progress(),
        ErasureProgress::default()
    );
}

#[test]
fn a_full_list_refuses_erasures_but_not_a_flush() {
    let mut state = PartitionState::default();
    let mut erase = |index, erasure: &Erasure| {
        let new = PendingErasure::new(erasure.clone(), 7, None);
        state
            .erasures
            .has_capacity_for(&new, state.version)
            .then(|| {
                state
                    .message_handler()
                    .add_erasure(Position::at(index, 0), new)
            })
            .is_some()
    };
    let long = Erasure::Topic(TopicName::try_from("x".repeat(60_000)).unwrap());
    let fitting = ERASURE_BYTES_MAX / long.bytes();
    let accepted = (1..1000).take_while(|index| erase(*index, &long));
    assert_eq!(accepted.count(), fitting);
    let flush = Erasure::Leftovers { is_urgent: true };
    assert!((1000..2000).all(|index| erase(index, &flush)));
}

#[test]
fn a_batch_that_names_no_message_leaves_older_copies_usable() {
    for version in [Version(4), Version(5)] {
        let mut replica = Replica::of_version(version);
        let named = erase(&mut replica, sender("ann"));
        for _ in 0..2 {
            let upto = erase(&mut replica, Erasure::Leftovers { is_urgent: true });
            replica.apply(&PartitionCommand::Trim {
                upto: upto.index(),
                keep: Vec::new(),
            });
            replica.apply(&PartitionCommand::ReleaseErasures { upto });
            replica.apply(&PartitionCommand::ForgetErasures { upto });
            let progress = replica.reloaded().pending_erasures().progress();
            let expected = if version == Version(5) { named } else { upto };
            assert_eq!(
                (progress.forgotten, progress.last_forgotten),
                (upto, expected)
            );
        }
    }
}

#[test]
fn a_reader_keeps_its_erasures_while_many_are_added() {
    let (mut erasures, at) = (Erasures::default(), |index| Position::at(index, 0));
    let mut readers = Vec::new();
    for index in 1..=1000 {
        erasures.insert(at(2000 + index), &Erasure::Message(topic("a"), at(index)));
        readers.push(erasures.clone());
    }
    for (known, reader) in (1..).zip(readers).step_by(37) {
        assert!(
            (1..=1000).all(|index| reader.hides_original(b"a", b"", at(index)) == (index <= known))
        );
    }
}

#[test]
fn the_times_of_expiry_are_kept_until_an_erasure_covers_them() {
    let mut replica = Replica::of_version(Version(5));
    let expiring = |seconds| {
        let mut publish = message("a", "phone", Epoch(1));
        Arc::make_mut(&mut publish.message)
            .properties
            .get_or_insert_default()
            .expiry_interval_s = Some(seconds);
        Record::Publish(publish)
    };
    // More times than there are ranges.
    let seconds = Vec::from_iter((1..=50).map(|it| it * it * 10));
    replica.send(
        A1,
        &Vec::from_iter(seconds.iter().rev().copied().map(expiring)),
    );
    let first = Position::at(replica.index, 0);
    for seconds in seconds {
        let (until_ms, record) = (
            1 + u64::from(seconds) * 1000,
            crate::EncodedRecords::of(&[expiring(seconds)]),
        );
        assert!(record.must_read());
        let record = record.into_bytes();
        assert!(
            replica
                .reloaded()
                .next_expiry_ms()
                .is_some_and(|it| it <= until_ms)
        );
        assert_eq!(
            replica.state.erasures().fate(&record, first),
            RecordFate::Intact
        );
        let at = erase(&mut replica, Erasure::Expired { until_ms });
        assert_eq!(
            replica.reloaded().erasures().fate(&record, first),
            RecordFate::Erased
        );
        assert_eq!(
            replica.state.erasures().fate(&record, at),
            RecordFate::Intact
        );
    }
    erase(
        &mut replica,
        Erasure::Expired {
            until_ms: 25_002_000,
        },
    );
    assert_eq!(replica.state.next_expiry_ms(), None);
}

#[test]
fn the_expiry_of_a_retry_is_recorded_too() {
    for (version, expected) in [(Version(5), None), (Version(6), Some(70_000))] {
        let mut replica = Replica::of_version(version);
        let attempt = |published_ms| {
            let mut publish = message("a", "phone", Epoch(1));
            let properties = &mut Arc::make_mut(&mut publish.message).properties;
            properties.get_or_insert_default().expiry_interval_s = Some(10);
            let packet_id = PacketId::new(1).expect("not zero");
            publish.dedup = Some(Dedup {
                session: Epoch(1),
                packet_id,
            });
            Record::Publish(Publish {
                published_ms,
                ..publish
            })
        };
        replica.send(A1, &[attempt(0)]);
        erase(&mut replica, Erasure::Expired { until_ms: 30_000 });
        assert_eq!(replica.send(A1, &[attempt(60_000)]).duplicates, [0]);
        assert_eq!(replica.reloaded().next_expiry_ms(), expected);
    }
}

#[test]
fn topics_and_users_stay_pending_until_old_history_is_clear() {
    let mut replica = Replica::of_version(Version(6));
    let old = Position::at(1, 0);
    let user = erase(&mut replica, sender("ann"));
    let delete = erase(&mut replica, Erasure::Message(topic("a"), old));
    let upto = erase(&mut replica, Erasure::Topic(topic("b")));
    replica.apply(&PartitionCommand::Trim {
        upto: upto.index(),
        keep: Vec::new(),
    });
    replica.apply(&PartitionCommand::ReleaseErasures { upto });
    for (cleared, hidden) in [
        (Position::START, [true, false, true]),
        (user, [false, false, true]),
        (upto, [false; 3]),
    ] {
        replica.apply(&PartitionCommand::DeferErasures {
            upto,
            cleared,
            now_ms: 9,
        });
        assert_eq!(
            [("c", "ann"), ("a", ""), ("b", "")].map(|(to, from)| hides(&replica, to, from, old)),
            hidden
        );
        let progress = replica.reloaded().pending_erasures().progress();
        assert_eq!((progress.forgotten, progress.cleared), (upto, cleared));
        assert_eq!(progress.last_forgotten, delete.max(cleared));
    }
}

#[test]
fn erased_users_await_their_notices_from_format_7_on() {
    let waiting = |replica: &Replica| {
        Vec::from_iter(
            replica
                .reloaded()
                .pending_erasures()
                .unannounced()
                .map(|it| it.0),
        )
    };
    let user = |name| Erasure::Sender(Text::from_static(name));
    let mut replica = Replica::of_version(Version(6));
    erase(&mut replica, user("old"));
    replica.apply(&PartitionCommand::RaiseVersion { to: Version(7) });
    let [ann, ben] = ["ann", "ben"].map(|it| erase(&mut replica, user(it)));
    assert_eq!(waiting(&replica), [ann, ben]);
    for (upto, left) in [(ann, vec![ben]), (ben, vec![]), (ann, vec![])] {
        replica.apply(&PartitionCommand::AnnounceErasures { upto });
        assert_eq!(waiting(&replica), left);
    }
}
