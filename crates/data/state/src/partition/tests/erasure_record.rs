//! The record of completed erasures, its limits, and its application to an older state.

use super::*;
use crate::wire::{Wire, read_whole};
use crate::{Erasure, RecordedErasure, name_digest};

fn erase(replica: &mut Replica, erasure: Erasure) -> Position {
    replica.send(A1, &[Record::Erase { erasure, at_ms: 7 }]);
    Position::at(replica.index, 0)
}

/// Erases, and completes the erasure at `now_ms`, or forgets it as data format 4 does.
fn complete(replica: &mut Replica, erasure: Erasure, now_ms: Option<u64>) -> Position {
    let upto = erase(replica, erasure);
    replica.apply(&PartitionCommand::Trim {
        upto: upto.index(),
        keep: Vec::new(),
    });
    replica.apply(&PartitionCommand::ReleaseErasures { upto });
    replica.apply(
        &now_ms.map_or(PartitionCommand::ForgetErasures { upto }, |now_ms| {
            PartitionCommand::CompleteErasures { upto, now_ms }
        }),
    );
    upto
}

pub(super) fn stored(replica: &Replica) -> Vec<RecordedErasure> {
    let rows = replica
        .checkpoint
        .iter()
        .filter_map(|(key, value)| Some((key, value.clone().bytes()?)));
    rows.flat_map(|(key, value)| KnownErasures::in_row(key, &value).unwrap())
        .collect()
}

fn single(index: u64) -> Erasure {
    Erasure::Message(topic("a"), Position::at(index, 0))
}

#[test]
fn a_completed_erasure_is_stored_with_a_digest_and_leaves_the_memory() {
    let mut replica = Replica::of_version(Version(4));
    let forgotten = complete(&mut replica, Erasure::Topic(topic("old")), None);
    assert_eq!(replica.state.unrecorded_erasure(), forgotten);
    let at = complete(&mut replica, Erasure::Topic(topic("abc")), Some(9));
    complete(
        &mut replica,
        Erasure::Leftovers { is_urgent: true },
        Some(10),
    );
    // The start of the SHA-256 of "abc".
    let erasure = Erasure::Topic(topic("ba7816bf8f01cfea414140de5dae2223"));
    assert_eq!(
        stored(&replica),
        [RecordedErasure {
            at,
            erasure,
            requested_ms: 7,
            completed_ms: Some(9)
        }]
    );
    assert_eq!(replica.reloaded().unrecorded_erasure(), forgotten);
    assert!(
        replica
            .state
            .rows()
            .iter()
            .all(|it| !it.key.starts_with(PartitionState::ERASURE_PAGES))
    );
}

#[test]
fn the_oldest_of_the_most_numerous_kind_go_first() {
    let mut replica = Replica::of_version(Version(5));
    let user = complete(
        &mut replica,
        Erasure::Sender(Text::from_static("ann")),
        Some(1),
    );
    let deletes = [2, 3, 4].map(|it| complete(&mut replica, single(it), Some(it)));
    let mut trim = |from_ms, bytes_max| {
        let limits = RecordLimits { from_ms, bytes_max };
        replica.apply(&PartitionCommand::TrimErasureRecord(limits));
        assert!(!replica.state.exceeds_erasure_record(limits));
        (
            Vec::from_iter(stored(&replica).iter().map(|it| it.at)),
            replica.state.unrecorded_erasure(),
        )
    };
    assert_eq!(
        trim(1, 2000),
        ([&[user][..], &deletes].concat(), Position::START)
    );
    assert_eq!(
        trim(1, 1000),
        (vec![user, deletes[1], deletes[2]], deletes[0])
    );
    assert_eq!(trim(4, 1000), (vec![deletes[2]], deletes[1]));
    assert_eq!(trim(0, 0), (vec![], deletes[2]));
}

#[test]
fn later_erasures_remove_retained_messages_and_sessions_from_an_older_state() {
    let mut replica = Replica::of_version(Version(5));
    for (id, user) in [("phone", "ann"), ("tablet", "ben")] {
        let (will, owner) = (None, Some(Text::from_static(user)));
        replica.send(
            A1,
            &[Record::Attach {
                client: client(id),
                clean_start: true,
                session_expiry_s: 60,
                will,
                owner,
                replaces_foreign: false,
                replaces: None,
            }],
        );
    }
    for (to, sender) in [("a", "ben"), ("b", "ann"), ("c", "ben")] {
        let mut publish = message(to, "other", Epoch(1));
        publish.retain = true;
        Arc::make_mut(&mut publish.message).sender = Some(Text::from_static(sender));
        replica.send(A1, &[Record::Publish(publish)]);
    }
    let (mut older, end) = (replica.reloaded(), Position::end_of(replica.index));
    complete(&mut replica, Erasure::Topic(topic("a")), Some(9));
    erase(&mut replica, Erasure::Sender(Text::from_static("ann")));

    let mut known = KnownErasures::default();
    stored(&replica).into_iter().for_each(|it| known.insert(it));
    known.apply(&mut older, end, &[], 11);
    let retained = older.retained().matching(&filter("#"), None, 100);
    assert_eq!(
        Vec::from_iter(retained.iter().map(|it| it.topic.as_str())),
        ["c"]
    );
    assert_eq!(
        ["phone", "tablet"].map(|it| older.sessions().attachment(&client(it)).is_some()),
        [false, true]
    );
    let rows = older
        .rows()
        .into_iter()
        .filter_map(|it| Some((it.key, it.value?.bytes()?)));
    let record =
        Vec::from_iter(rows.flat_map(|(key, value)| KnownErasures::in_row(&key, &value).unwrap()));
    assert_eq!(
        Vec::from_iter(record.iter().map(|it| it.completed_ms)),
        [Some(9), Some(11)]
    );
    assert!(
        matches!(&record[1].erasure, Erasure::Sender(user) if user.as_bytes()[..] == name_digest(b"ann"))
    );
}

#[test]
fn the_record_is_not_trimmed_while_history_is_awaited() {
    let mut replica = Replica::of_version(Version(6));
    let at = complete(&mut replica, single(1), Some(9));
    let (cluster, unrecorded) = (crate::ClusterId(u128::MAX - 1), Position::START);
    let awaited = AwaitedHistory {
        cluster,
        started_ms: 3,
        nodes: 6,
        upto: at,
        unrecorded,
    };
    assert_eq!(read_whole(awaited.to_row().into(), "row"), Ok(awaited));
    replica.state.await_history(Some(awaited));
    let limits = RecordLimits {
        from_ms: 10,
        bytes_max: 0,
    };
    replica.state.trim_erasure_record(limits);
    assert!(!replica.state.exceeds_erasure_record(limits));
    assert_eq!(replica.state.unrecorded_erasure(), unrecorded);
    replica.apply(&PartitionCommand::History(HistoryCommand::EndWait));
    replica.apply(&PartitionCommand::TrimErasureRecord(limits));
    assert_eq!(replica.state.unrecorded_erasure(), at);
}

#[test]
fn an_overflow_is_remembered_and_old_age_is_none() {
    for (version, from_ms, has_overflowed) in [
        (Version(6), 0, true),
        (Version(6), 10, false),
        (Version(5), 0, false),
    ] {
        let mut replica = Replica::of_version(version);
        complete(&mut replica, single(1), Some(9));
        replica.apply(&PartitionCommand::TrimErasureRecord(RecordLimits {
            from_ms,
            bytes_max: 0,
        }));
        let state = replica.reloaded();
        assert_eq!(state.erasure_record().bytes(), 0);
        assert_eq!(
            state.erasure_record().has_overflowed_since(9),
            has_overflowed
        );
        assert!(!state.erasure_record().has_overflowed_since(10));
    }
}
