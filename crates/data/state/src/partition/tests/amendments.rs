//! Edits and deletes that race with erasures, and the capacity for deletes.

use magpie_codec::AmendmentKind::{Delete, Edit};
use magpie_codec::{Amendment, AmendmentKind};

use super::*;
use crate::{Condition, EncodedRecords, Erasure, Erasures, RecordFate};

const ORIGINAL: Position = Position::at(1, 0);

fn amending(kind: AmendmentKind, original: Position, user: &str) -> Publish {
    let mut publish = message("chat", "phone", Epoch(1));
    let message = Arc::make_mut(&mut publish.message);
    message.sender = Some(Text::try_from(user).unwrap());
    message.properties.get_or_insert_default().amendment = Some(Amendment {
        kind,
        original: original.0,
    });
    Publish {
        condition: Some(Condition::Verified(ORIGINAL)),
        ..publish
    }
}

fn by_ann(kind: AmendmentKind) -> Record {
    Record::Publish(amending(kind, ORIGINAL, "ann"))
}

#[test]
fn a_delete_erases_the_original_and_its_edits_and_wins_every_race() {
    let mut replica = Replica::of_version(Version(5));
    let retained_edit = Record::Publish(Publish {
        retain: true,
        ..amending(Edit, ORIGINAL, "ann")
    });
    let of_another = Record::Publish(amending(Edit, Position::at(1, 1), "ann"));
    let records = [
        retained_edit,
        of_another,
        by_ann(Delete),
        by_ann(Edit),
        by_ann(Delete),
    ];
    let outcome = replica.send(A1, &records);
    assert_eq!(
        (&outcome.rejected[..], &outcome.duplicates[..]),
        (&[(3, Rejection::OriginalErased)][..], &[4][..])
    );
    assert_eq!(outcome.skipped(), [3, 4]);
    let answer = PartitionAnswer::Append(AppendAnswer::Accepted(outcome));
    assert_eq!(PartitionAnswer::decode(answer.encode()), Ok(answer));

    let state = replica.reloaded();
    let is_hidden = |ordinal: u32| {
        state.erasures().fate(
            &EncodedRecords::of(&records[ordinal as usize..][..1]).into_bytes(),
            Position::at(replica.index, ordinal),
        ) == RecordFate::Erased
    };
    assert_eq!([0, 1, 2].map(is_hidden), [true, false, false]);
    assert!(state.erasures().hides_original(b"chat", b"", ORIGINAL));
    assert_eq!(state.retained().count(), 0);
    assert_eq!(
        state.pending_erasures().newest(),
        Position::at(replica.index, 3),
        "the rejected text must leave the log too"
    );
}

#[test]
fn a_verification_from_before_a_forgotten_erasure_does_not_count() {
    let mut replica = Replica::of_version(Version(5));
    replica.send(A1, &[by_ann(Delete)]);
    let upto = Position::at(replica.index, 0);
    replica.apply(&PartitionCommand::Trim {
        upto: upto.index(),
        keep: Vec::new(),
    });
    replica.apply(&PartitionCommand::ReleaseErasures { upto });
    replica.apply(&PartitionCommand::ForgetErasures { upto });
    let fresh = Publish {
        condition: Some(Condition::Verified(upto)),
        ..amending(Edit, Position::at(1, 1), "ann")
    };
    assert_eq!(
        replica
            .send(A1, &[by_ann(Edit), Record::Publish(fresh)])
            .rejected,
        [(0, Rejection::Outdated)]
    );
}

#[test]
fn users_leave_capacity_for_each_other_and_for_the_operator() {
    check_capacity(Version(5), [3, 0]);
    check_capacity(Version::FAIR_SHARES, [8, 8]);
}

/// `late` are the accepted deletes of two users who follow eight heavy ones.
fn check_capacity(version: Version, late: [usize; 2]) {
    let mut replica = Replica::of_version(version);
    let (long, mut originals) = (TopicName::try_from("x".repeat(60_000)).unwrap(), 0..);
    let mut accepted = |user: &str, id: &'static str| {
        let deletes = originals.by_ref().take(20).map(|ordinal| {
            let mut publish = Publish {
                client: client(id),
                ..amending(Delete, Position::at(1, ordinal), user)
            };
            Arc::make_mut(&mut publish.message).topic = long.clone();
            Record::Publish(publish)
        });
        let rejected = replica.send(A1, &Vec::from_iter(deletes)).rejected;
        assert!(rejected.iter().all(|it| it.1 == Rejection::ErasuresFull));
        20 - rejected.len()
    };
    let by_users = Vec::from_iter((0..10).map(|user| accepted(&format!("user{user}"), "phone")));
    assert_eq!(by_users[..8], [17; 8]);
    assert_eq!(by_users[8..], late);
    assert_eq!(accepted("user0", ""), 20, "a backend");
    let erasure = Erasure::Topic(long.clone());
    assert_eq!(
        replica
            .send(A1, &[Record::Erase { erasure, at_ms: 7 }])
            .refused,
        [0; 0]
    );
}

#[test]
fn a_queued_delete_or_backends_edit_outlives_its_sender() {
    let at = Position::at(2, 0);
    let sender = Erasure::Sender(Text::from_static("ann"));
    let itself = Erasure::Message(topic("chat"), at);
    for (kind, id, erasure, remains) in [
        (Delete, "phone", &sender, true),
        (Delete, "phone", &itself, true),
        (Delete, "phone", &Erasure::Topic(topic("chat")), false),
        (Edit, "", &sender, true),
        (Edit, "", &itself, false),
        (Edit, "phone", &sender, false),
    ] {
        let publish = Publish {
            client: client(id),
            ..amending(kind, ORIGINAL, "ann")
        };
        let amendment = publish.message.amendment();
        let mut record = EncodedRecords::of(&[Record::Publish(publish)]).into_bytes();
        let erasures = Erasures::from_iter([(Position::at(3, 0), erasure)]);
        assert_eq!(erasures.fate(&record, at).apply(&mut record), remains);
        if remains {
            assert_eq!(erasures.fate(&record, at), RecordFate::Intact);
            let left = Publish::decode(&mut record).unwrap();
            assert!(left.message.is_blank() && left.client.0.is_empty());
            assert_eq!(left.message.amendment(), amendment);
        }
    }
}

#[test]
fn one_users_deletes_displace_only_her_own_from_the_record() {
    for (version, survivors) in [(Version(6), 0), (Version::ERASURE_OWNERS, 22)] {
        let mut replica = Replica::of_version(version);
        let mut originals = (0..).map(|it| Position::at(1, it));
        let others = [
            ("backend", "", 1),
            ("ben", "phone", 1),
            ("cat", "phone", 20),
        ];
        for (user, id, count) in others.into_iter().chain([("ann", "phone", 100); 4]) {
            let deletes = originals.by_ref().take(count).map(|original| {
                Record::Publish(Publish {
                    client: client(id),
                    condition: Some(Condition::Verified(Position::end_of(replica.index))),
                    ..amending(Delete, original, user)
                })
            });
            let deletes = Vec::from_iter(deletes);
            replica.send(A1, &deletes);
            let upto = Position::end_of(replica.index);
            replica.apply(&PartitionCommand::Trim {
                upto: upto.index(),
                keep: Vec::new(),
            });
            replica.apply(&PartitionCommand::ReleaseErasures { upto });
            replica.apply(&PartitionCommand::CompleteErasures { upto, now_ms: 9 });
        }
        replica.state = replica.reloaded();
        let limits = RecordLimits {
            from_ms: 0,
            bytes_max: 20_000,
        };
        replica.apply(&PartitionCommand::TrimErasureRecord(limits));
        assert!(replica.state.erasure_record().bytes() <= limits.bytes_max);
        let mut stored = erasure_record::stored(&replica);
        stored.retain(|it| matches!(it.erasure, Erasure::Message(_, at) if at.ordinal() < 22));
        assert_eq!(stored.len(), survivors);
    }
}
