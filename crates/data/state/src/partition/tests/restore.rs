//! Restores from partitions of different ages.

use super::*;
use crate::{
    Binding, CloseKind, JoinId, MembershipChange, MembershipLimits, MembershipOptions,
    MembershipStart, ShareGroupId, ShareSession, TopicMembershipRecord, VisibleHistory,
    partition_of,
};

const INDEX: u64 = 1 << 44;
const SHARED: &str = "$share/g/chat/+";

fn replicas() -> [Replica; 2] {
    [HERE, THERE].map(|partition| {
        let mut replica = Replica::default();
        replica.apply(&PartitionCommand::Configure {
            partition,
            partitions: PARTITIONS,
        });
        replica
    })
}

/// The replicas of the new cluster, loaded from the rows that a restore writes.
fn restored(old: [Replica; 2], resume_sessions: bool) -> [Replica; 2] {
    let mut states = old.map(|it| it.state);
    let restore = Restore {
        index: INDEX,
        resume_sessions,
    };
    restore.apply(&mut states);
    states.map(|state| {
        let mut replica = Replica {
            state,
            index: INDEX,
            ..Replica::default()
        };
        replica.state = replica.reloaded();
        replica.checkpoint = sorted(replica.state.rows());
        replica
    })
}

fn accept(replica: &mut Replica, epoch: Epoch) {
    let record = Record::SetExpiry {
        client: client("phone"),
        epoch,
        session_expiry_s: 60,
    };
    replica.send(A1, &[record]);
}

#[test]
fn a_session_is_marked_as_restored_until_a_connect_is_accepted() {
    for resume_sessions in [false, true] {
        let mut old = replicas();
        old[0].connect(A1, "phone", true, 60, None);
        let [mut new, _] = restored(old, resume_sessions);
        let is_restored = |it: &Replica| {
            let session = it.session("phone").unwrap();
            assert_eq!(StoredSession::decode(session.encode()).unwrap(), session);
            session.is_restored
        };
        let refused = new.connect(A1, "phone", false, 60, None);
        assert!(refused.session_present && refused.superseded.is_none());
        let accepted = new.connect(A1, "phone", false, 60, None);
        accept(&mut new, refused.epoch);
        assert_eq!(is_restored(&new), !resume_sessions);
        accept(&mut new, accepted.epoch);
        assert!(!is_restored(&new));
    }
}

#[test]
fn only_the_detach_of_an_accepted_connection_ends_the_mark() {
    let mut old = replicas();
    old[0].connect(A1, "phone", true, 60, None);
    let [mut new, _] = restored(old, false);
    for (close_kind, is_restored) in [(CloseKind::Unused, true), (CloseKind::Clean, false)] {
        let record = Record::Detach {
            client: client("phone"),
            epoch: new.connect(A1, "phone", false, 60, None).epoch,
            close_kind,
            session_expiry_s: None,
            last: None,
        };
        new.send(A1, &[record]);
        assert_eq!(new.session("phone").unwrap().is_restored, is_restored);
    }
}

#[test]
fn progress_is_kept_and_packet_identifiers_are_forgotten() {
    let mut old = replicas();
    let epoch = old[0].connect(A1, "phone", true, 60, None).epoch;
    let (floor, sent) = (Position::end_of(5), Position::at(7, 0));
    let inbound = || {
        Record::Publish(Publish {
            qos: QoS::ExactlyOnce,
            dedup: Some(Dedup {
                session: epoch,
                packet_id: packet_id(1),
            }),
            ..message("chat/42", "phone", epoch)
        })
    };
    let records = [
        subscribe("phone", epoch, subscription("#", QoS::ExactlyOnce, &[])),
        Record::Progress {
            floors: vec![(THERE, floor)],
            laggards: Vec::new(),
            joined: vec![(client("phone"), epoch)],
        },
        Record::Bind {
            client: client("phone"),
            epoch,
            bindings: vec![Binding {
                packet_id: packet_id(1),
                partition: THERE,
                position: sent,
                share: None,
                copy: 0,
            }],
        },
        inbound(),
        Record::Fence {
            client: client("phone"),
            epoch: Epoch(u64::MAX),
            against: B1,
        },
    ];
    old[0].send(A1, &records);
    assert_eq!(old[0].session("phone").unwrap().inflight.len(), 1);

    let [mut new, _] = restored(old, false);
    assert!(new.state.holders().is_empty());
    assert_eq!(new.session("phone").unwrap().inflight, []);
    assert_eq!(
        new.state.sessions().needed_above(THERE, &topic("a")),
        Some(floor)
    );
    assert!(
        new.send(A1, &[inbound()]).is_empty(),
        "no duplicate, and not fenced"
    );
}

/// The session "phone" has a delivery at QoS 2 in flight. Its subscription begins after `since`.
fn with_a_delivery(since: Position) -> [Replica; 2] {
    let mut old = replicas();
    let epoch = old[0].connect(A1, "phone", true, 60, None).epoch;
    let bind = Record::Bind {
        client: client("phone"),
        epoch,
        bindings: vec![Binding {
            packet_id: packet_id(4),
            partition: THERE,
            position: Position::at(7, 0),
            share: None,
            copy: 0,
        }],
    };
    let all = subscription("#", QoS::ExactlyOnce, &[(THERE, since)]);
    old[0].send(A1, &[subscribe("phone", epoch, all), bind]);
    // This one queues nothing, so it cannot bring the message again.
    let live = subscription("typing/#", QoS::AtMostOnce, &[]);
    old[0].send(A1, &[subscribe("phone", epoch, live)]);
    old
}

#[test]
fn a_delivery_that_is_not_sent_again_counts_as_lost() {
    for (since, lost) in [(Position::START, 0), (Position::end_of(9), 1)] {
        let [new, _] = restored(with_a_delivery(since), false);
        assert_eq!(new.session("phone").unwrap().lost, lost);
        assert_eq!(new.session("phone").unwrap().has_loss, lost > 0);
    }
}

#[test]
fn a_resumed_session_releases_the_packet_identifiers_that_its_client_holds() {
    let [new, _] = restored(with_a_delivery(Position::START), true);
    let [held] = new.session("phone").unwrap().inflight[..] else {
        panic!("one identifier is held");
    };
    assert_eq!(
        (held.packet_id, held.partition, held.stage),
        (packet_id(4), crate::NOWHERE, crate::Stage::Released)
    );
}

#[test]
fn an_outbox_keeps_what_its_target_lacks_and_starts_at_one() {
    let target = usize::from(partition_of("gone", PARTITIONS).0);
    let source = 1 - target;
    let outbox = NodeIncarnation::outbox(PartitionId(source as u16));
    // The source has lost batch 1 to `OutboxDone`, and has 2 and 3. A fourth will belongs to a client that is still connected.
    let expected: [&[&str]; 5] = [
        &["2", "3", "4"],
        &["2", "3", "4"],
        &["3", "4"],
        &["4"],
        &["4"],
    ];
    for (taken, expected) in expected.into_iter().enumerate() {
        let mut old = replicas();
        for payload in [b"1", b"2", b"3"] {
            let epoch = old[source]
                .connect(A1, "a", true, 0, Some(will(payload, 0)))
                .epoch;
            old[source].send(A1, &[detach("a", epoch, false)]);
        }
        old[source].connect(A1, "a", true, 0, Some(will(b"4", 0)));
        old[source].apply(&PartitionCommand::OutboxDone {
            target: PartitionId(target as u16),
            upto: 1,
        });
        for _ in 0..taken {
            old[target].send(outbox, &[publish("a", Epoch(1))]);
        }

        let mut new = restored(old, false);
        assert_eq!(new[source].wills(), expected, "after {taken}");
        let batches: Vec<_> = new[source].state.outbox().iter().collect();
        for batch in batches {
            let answer = new[target].append(outbox, batch.seq, &[publish("a", Epoch(1))]);
            assert!(matches!(answer, AppendAnswer::Accepted(_)), "{answer:?}");
        }
    }
}

fn join(session: Epoch, epoch: Epoch) -> Record {
    Record::JoinShare {
        filter: filter(SHARED),
        member: 1,
        qos: QoS::ExactlyOnce,
        session: Some(ShareSession {
            client: client("worker"),
            session,
            epoch,
        }),
        in_order: false,
    }
}

fn members(replica: &Replica) -> Vec<(JoinId, Option<NodeIncarnation>)> {
    let members = replica
        .state
        .share_groups()
        .iter()
        .flat_map(ShareGroup::members);
    members
        .map(|it| (it.id(), it.at().map(|at| at.stream)))
        .collect()
}

#[test]
fn share_groups_follow_the_restored_sessions_and_get_their_messages_back() {
    let mut old = replicas();
    let session = old[0].connect(A1, "worker", true, 60, None).epoch;
    let shared = subscription(SHARED, QoS::ExactlyOnce, &[]);
    old[0].send(A1, &[subscribe("worker", session, shared)]);
    // One partition has not seen the join yet. The other is newer, and has a later session of the client.
    let later = Epoch::at(99, 0);
    old[1].send(A1, &[join(later, later)]);
    let (member, position) = (members(&old[1])[0].0, Position::at(50, 0));
    let assignments = vec![GroupAssignments {
        group: ShareGroupId(member.0),
        upto: position,
        assignments: vec![Assignment {
            position,
            member,
            qos: QoS::ExactlyOnce,
        }],
    }];
    old[1].apply(&PartitionCommand::Assign { assignments });

    let mut new = restored(old, false);
    let needed = new[0].state.share_groups().needed_above(&topic("chat/42"));
    assert_eq!(needed, Some(Position::end_of(INDEX)));
    for replica in &mut new {
        let [(member, None)] = members(replica)[..] else {
            panic!("one offline member");
        };
        replica.send(B1, &[join(session, Epoch::at(INDEX + 1, 0))]);
        assert_eq!(members(replica), [(member, Some(B1))]);
    }
    let returned = new[1]
        .state
        .share_groups()
        .iter()
        .flat_map(ShareGroup::returned);
    assert_eq!(returned.collect::<Vec<_>>(), [(position, QoS::ExactlyOnce)]);
}

#[test]
fn a_member_from_a_later_session_does_not_block_a_new_subscription() {
    let mut old = replicas();
    let session = old[0].connect(A1, "worker", true, 60, None).epoch;
    let later = Epoch::at(99, 0);
    old[1].send(A1, &[join(later, later)]);
    let [_, mut new] = restored(old, false);
    new.send(B1, &[join(session, Epoch::at(INDEX + 1, 0))]);
    assert!(matches!(members(&new)[..], [(_, Some(B1))]));
}

const SINCE: Position = Position::end_of(3);

/// Ann's join or leave.
fn membership(is_join: bool) -> (MembershipChange, MembershipStart) {
    let change = MembershipChange {
        user: Text::from_static("ann"),
        filter: filter("chat/#"),
        options: is_join.then_some(MembershipOptions {
            qos: QoS::AtLeastOnce,
            may_publish: false,
            history: VisibleHistory::Joined,
            receipts: false,
        }),
    };
    let start = MembershipStart {
        at_ms: 5,
        since: [(HERE, SINCE), (THERE, SINCE)].into(),
    };
    (change, start)
}

/// Restores Ann's session, which may have received her join, with her partition after these joins and leaves. Returns whether the session
/// is subscribed.
fn is_subscribed_after_restore(has_joined: bool, changes: &[bool]) -> bool {
    let source = partition_of("ann", PARTITIONS);
    let (users, sessions) = (usize::from(source.0), usize::from(1 - source.0));
    let mut old = replicas();
    old[sessions].try_connect_as(A1, "phone", true, 60, None, Some("ann"));
    if has_joined {
        let (change, start) = membership(true);
        let join = TopicMembershipRecord::Changed {
            change,
            start,
            revision: SINCE,
        };
        let records = [Record::TopicMembership(Box::new(join))];
        old[sessions].send(NodeIncarnation::outbox(source), &records);
    }
    for is_join in changes {
        let (change, start) = membership(*is_join);
        let record = TopicMembershipRecord::Change {
            change,
            start,
            based_on: old[users].index,
            registered: None,
            limits: MembershipLimits {
                user_max: 100,
                partition_max: 100,
            },
        };
        old[users].send(A1, &[Record::TopicMembership(Box::new(record))]);
    }
    old[users].apply(&PartitionCommand::OutboxDone {
        target: PartitionId(1 - source.0),
        upto: changes.len() as u64,
    });

    let new = restored(old, false);
    let is_member = changes.last() == Some(&true);
    let count = new[users].state.memberships().count();
    assert_eq!(count, usize::from(is_member));
    let needed = new[sessions]
        .state
        .sessions()
        .needed_above(THERE, &topic("chat/42"));
    assert!(needed.is_none_or(|it| it == SINCE), "{needed:?}");
    needed.is_some()
}

#[test]
fn a_session_gets_the_membership_changes_that_are_newer_than_it() {
    assert!(is_subscribed_after_restore(false, &[true]));
    assert!(!is_subscribed_after_restore(true, &[true, false]));
}

#[test]
fn a_session_keeps_a_membership_that_is_newer_than_its_users_partition() {
    assert!(is_subscribed_after_restore(true, &[]));
}

#[test]
fn a_trim_of_restored_messages_asks_for_the_checkpoint_that_its_leader_awaits() {
    let (mut state, position) = (PartitionState::default(), Position::at(5, 0));
    let row = Row {
        key: PartitionState::message_row(position),
        value: Some(RowValue::Logged { position }),
    };
    state.load(row).unwrap();
    let trim = PartitionCommand::Trim {
        upto: INDEX,
        keep: vec![position],
    };
    state.apply(INDEX + 1, &trim.encode());
    assert!(state.wants_checkpoint());
}

#[test]
fn a_partition_without_a_source_starts_configured() {
    let [_, new] = restored([Replica::default(), Replica::default()], false);
    assert_eq!(new.state.configured(), Some((THERE, PARTITIONS)));
    assert_eq!(new.state.version(), Version::NEWEST);
}
