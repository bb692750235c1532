//! Streams, attachments and fences.

use std::collections::HashSet;

use super::super::Skip;
use super::*;
fn taken() -> AppendAnswer {
    AppendAnswer::Accepted(Outcome::default())
}

#[test]
fn a_stream_applies_each_batch_once_and_in_order() {
    let mut replica = Replica::default();
    let batch = [publish("phone", Epoch(1))];
    assert_eq!(replica.append(A1, 1, &batch), taken());
    assert_eq!(replica.append(A1, 3, &batch), AppendAnswer::Gap { last: 1 });
    assert_eq!(replica.append(A1, 2, &batch), taken());
    assert_eq!(
        replica.append(A1, 2, &batch),
        AppendAnswer::Duplicate {
            outcome: Outcome::default(),
            index: None,
        },
        "a repeat is answered"
    );
    assert_eq!(replica.state.skip(1), Skip::Nothing);
    assert_eq!(replica.state.skip(2), Skip::Whole, "out of turn");
    assert_eq!(replica.state.skip(3), Skip::Nothing);
    assert_eq!(replica.state.skip(4), Skip::Whole, "a repeat");
    assert_eq!(
        replica.append(B1, 1, &batch),
        taken(),
        "streams are counted apart"
    );
}

#[test]
fn a_retried_batch_gets_the_original_answer() {
    let mut replica = Replica::default();
    let first = replica.attach(A1, 1, "phone");
    replica.attach(B1, 1, "phone");
    assert_eq!(
        replica.attach(A1, 1, "phone"),
        first,
        "a lost answer is given again, not a new attach"
    );
    assert_eq!(
        replica
            .state
            .sessions()
            .attachment(&client("phone"))
            .map(|(_, holder)| holder),
        Some(B1)
    );
}

#[test]
fn a_newer_incarnation_ends_the_older() {
    let mut replica = Replica::default();
    replica.attach(A1, 1, "phone");
    assert_eq!(
        replica.append(A2, 1, &[publish("tablet", Epoch(5))]),
        taken()
    );
    assert_eq!(
        replica.state.sessions().attachment(&client("phone")),
        None,
        "what the older life held is let go"
    );
    assert_eq!(
        replica.append(A1, 2, &[publish("phone", Epoch(1))]),
        AppendAnswer::Ended
    );
}

#[test]
fn an_ended_incarnation_cannot_write() {
    let mut replica = Replica::default();
    replica.attach(A1, 1, "phone");
    replica.append(
        A1,
        2,
        &[Record::JoinShare {
            filter: TopicFilter::from_static("$share/g/a"),
            member: 7,
            qos: QoS::AtLeastOnce,
            session: None,
            in_order: false,
        }],
    );
    assert_eq!(replica.state.holders(), HashSet::from([A1]));
    replica.apply(&PartitionCommand::EndStream { stream: A1 });
    assert!(replica.state.holders().is_empty());
    assert_eq!(replica.state.share_groups().iter().count(), 0);
    assert_eq!(
        replica.append(A1, 3, &[publish("phone", Epoch(1))]),
        AppendAnswer::Ended
    );
    assert_eq!(
        replica.append(A2, 1, &[publish("phone", Epoch(9))]),
        taken(),
        "the next life does"
    );
}

#[test]
fn an_incarnation_can_be_ended_before_its_first_batch() {
    let mut replica = Replica::default();
    replica.apply(&PartitionCommand::EndStream { stream: A1 });
    assert_eq!(
        replica.append(A1, 1, &[publish("phone", Epoch(1))]),
        AppendAnswer::Ended
    );
}

#[test]
fn a_late_end_of_an_older_incarnation_leaves_the_newer_alone() {
    let mut replica = Replica::default();
    replica.attach(A2, 1, "phone");
    replica.apply(&PartitionCommand::EndStream { stream: A1 });
    assert_eq!(
        replica
            .state
            .sessions()
            .attachment(&client("phone"))
            .map(|(_, holder)| holder),
        Some(A2)
    );
    assert_eq!(
        replica.append(A2, 2, &[publish("phone", Epoch(9))]),
        taken()
    );
}

#[test]
fn a_takeover_reports_a_clean_session_from_format_7_on() {
    for (version, expiry_s, expected) in [(7, 0, true), (7, 60, false), (6, 0, false)] {
        let mut replica = Replica::of_version(Version(version));
        let old = replica.connect(A1, "phone", true, expiry_s, None);
        assert!(!old.supersedes_clean);
        let new = replica.connect(B1, "phone", true, 0, None);
        assert_eq!(new.supersedes_clean, expected);
    }
}

#[test]
fn a_takeover_names_what_it_supersedes_and_a_late_detach_changes_nothing() {
    let mut replica = Replica::default();
    let old = replica.attach(A1, 1, "phone");
    assert_eq!(old.superseded, None);
    let new = replica.attach(B1, 1, "phone");
    assert_eq!(
        new.superseded,
        Some(Superseded {
            epoch: old.epoch,
            holder: A1
        })
    );
    assert!(new.epoch > old.epoch);
    replica.append(
        A1,
        2,
        &[Record::Detach {
            client: client("phone"),
            epoch: old.epoch,
            close_kind: crate::CloseKind::Clean,
            session_expiry_s: None,
            last: None,
        }],
    );
    assert_eq!(
        replica.state.sessions().attachment(&client("phone")),
        Some((new.epoch, B1))
    );
    replica.append(
        B1,
        2,
        &[Record::Detach {
            client: client("phone"),
            epoch: new.epoch,
            close_kind: crate::CloseKind::Clean,
            session_expiry_s: None,
            last: None,
        }],
    );
    assert_eq!(replica.state.sessions().attached_count(), 0);
}

#[test]
fn two_attaches_in_one_batch_have_different_epochs() {
    let mut replica = Replica::default();
    let attach = Record::Attach {
        client: client("phone"),
        clean_start: true,
        session_expiry_s: 0,
        will: None,
        owner: None,
        replaces_foreign: false,
        replaces: None,
    };
    let AppendAnswer::Accepted(outcome) = replica.append(A1, 1, &[attach.clone(), attach]) else {
        panic!()
    };
    assert!(outcome.attached[0].epoch < outcome.attached[1].epoch);
}

#[test]
fn a_fence_refuses_older_connections_until_their_node_has_closed_them() {
    let mut replica = Replica::default();
    let old = Epoch(5);
    let new = Epoch(9);
    assert_eq!(replica.append(A1, 1, &[publish("phone", old)]), taken());
    replica.append(
        B1,
        1,
        &[Record::Fence {
            client: client("phone"),
            epoch: new,
            against: A1,
        }],
    );

    let refused = |ordinals: &[u32]| {
        AppendAnswer::Accepted(Outcome {
            refused: ordinals.to_vec(),
            ..Outcome::default()
        })
    };
    let duplicates = AppendAnswer::Duplicate {
        outcome: Outcome {
            refused: vec![1],
            ..Outcome::default()
        },
        index: None,
    };
    let mixed = [
        publish("tablet", old),
        publish("phone", old),
        publish("tablet", old),
    ];
    assert_eq!(replica.append(A1, 2, &mixed), refused(&[1]));
    assert_eq!(
        replica.append(A1, 2, &mixed),
        duplicates,
        "a repeat is told the same"
    );
    assert_eq!(
        replica.state.skip(3),
        Skip::Records(&[1]),
        "readers pass over the refused one"
    );
    assert_eq!(
        replica.append(B1, 2, &[publish("phone", new)]),
        taken(),
        "the newer connection publishes"
    );

    replica.append(
        A1,
        3,
        &[Record::Unfence {
            client: client("phone"),
            epoch: new,
        }],
    );
    assert!(
        replica
            .state
            .holders()
            .iter()
            .all(|holder| [A1, B1].contains(holder))
    );
    assert_eq!(
        replica.append(A1, 4, &[publish("phone", old)]),
        taken(),
        "nothing old can come any more: no fence"
    );
}

#[test]
fn a_refused_incarnation_keeps_its_state_until_it_is_ended() {
    let mut replica = Replica::default();
    let held = replica.attach(A1, 1, "phone");
    replica.append(B1, 1, &[Record::FenceStream { stream: A1 }]);
    assert_eq!(
        replica.append(A1, 2, &[publish("phone", held.epoch)]),
        AppendAnswer::Ended
    );
    assert!(
        replica.state.holders().contains(&A1),
        "it is still to be ended"
    );
    let next = replica.attach(B1, 2, "phone");
    let superseded = next.superseded.map(|superseded| superseded.holder);
    assert_eq!(
        superseded,
        Some(A1),
        "the new connection has to keep it out itself"
    );

    let mut replica = Replica::default();
    replica.attach(A1, 1, "phone");
    replica.append(B1, 1, &[Record::FenceStream { stream: A1 }]);
    replica.apply(&PartitionCommand::EndStream { stream: A1 });
    assert!(!replica.state.holders().contains(&A1));
    assert_eq!(replica.attach(B1, 2, "phone").superseded, None);
    assert_eq!(
        replica.append(A2, 1, &[]),
        taken(),
        "a newer life is another"
    );
}

#[test]
fn a_fence_against_an_ended_incarnation_is_not_stored() {
    let mut replica = Replica::default();
    replica.apply(&PartitionCommand::EndStream { stream: A1 });
    replica.append(
        B1,
        1,
        &[Record::Fence {
            client: client("phone"),
            epoch: Epoch(9),
            against: A1,
        }],
    );
    assert_eq!(replica.state.holders(), HashSet::from([B1]));
    replica.append(
        B1,
        2,
        &[Record::Fence {
            client: client("phone"),
            epoch: Epoch(9),
            against: A2,
        }],
    );
    replica.apply(&PartitionCommand::EndStream { stream: A2 });
    assert_eq!(replica.state.holders(), HashSet::from([B1]));
}

#[test]
fn an_attach_learns_of_superseded_connections_until_they_detach_or_their_node_ends() {
    let mut replica = Replica::of_version(Version(5));
    let connect = |replica: &mut Replica, stream| replica.connect(stream, "phone", true, 0, None);
    let first = connect(&mut replica, A1).epoch;
    let second = connect(&mut replica, B1);
    assert_eq!(second.earlier, []);

    // The second node fails before it has closed the first connection, and the session ends.
    replica.apply(&PartitionCommand::EndStream { stream: B1 });
    let third = connect(&mut replica, A1);
    assert_eq!(third.superseded, None);
    assert_eq!(third.earlier, Vec::from_iter(second.superseded));

    replica.send(A1, &[detach("phone", first, false)]);
    assert_eq!(connect(&mut replica, A1).earlier, []);
    let newest = connect(&mut replica, A1).superseded;
    assert_eq!(connect(&mut replica, A1).earlier, Vec::from_iter(newest));
    assert_eq!(replica.state.predecessors().count(), 3);
    replica.apply(&PartitionCommand::EndStream { stream: A1 });
    assert_eq!(replica.state.predecessors().count(), 0);
}

#[test]
fn an_unreadable_command_is_not_skipped() {
    let mut state = PartitionState::default();
    let answer = state.apply(1, &Bytes::from_static(b"\xffnonsense"));
    assert!(PartitionState::unreadable(&answer).is_some());
    assert_eq!(state.skip(1), Skip::Nothing);
}

#[test]
fn skipped_entries_are_forgotten_with_the_log() {
    let mut replica = Replica::default();
    replica.append(A1, 1, &[publish("phone", Epoch(1))]);
    replica.append(A1, 1, &[publish("phone", Epoch(1))]);
    let repeat = replica.index;
    assert_eq!(replica.state.skip(repeat), Skip::Whole);
    replica.apply(&PartitionCommand::ForgetSkipped { below: repeat + 1 });
    assert_eq!(replica.state.skip(repeat), Skip::Nothing);
}
