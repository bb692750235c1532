//! Ordered share groups: stale assignments, and the rewinding of topics.

use super::*;

pub(super) fn join_in_order(member: u64, qos: QoS, session: Option<ShareSession>) -> Record {
    let Record::JoinShare { filter, .. } = join(member, qos, None) else {
        unreachable!("it makes a join");
    };
    Record::JoinShare {
        filter,
        member,
        qos,
        session,
        in_order: true,
    }
}

impl Replica {
    pub(super) fn of_topic(
        &mut self,
        round: u64,
        upto: Position,
        to: &'static str,
        member: JoinId,
        messages: &[Position],
        behind: Option<Position>,
    ) {
        let messages = messages.iter();
        let assignments = OrderedAssignments {
            group: self.group().id(),
            round,
            upto,
            topics: vec![TopicAssignments {
                topic: topic(to),
                member,
                messages: messages.map(|it| (*it, QoS::ExactlyOnce)).collect(),
                behind,
            }],
        };
        self.apply(&PartitionCommand::AssignInOrder {
            assignments: vec![assignments],
        });
    }

    pub(super) fn behind(&self) -> Option<Position> {
        self.group().behind(&topic("chat/42"))
    }
}

pub(super) const fn before(position: Position) -> Position {
    Position(position.0 - 1)
}

#[test]
fn a_departed_holders_topic_is_reassigned_from_its_first_open_message() {
    let mut replica = Replica::configured();
    replica.send(
        A1,
        &[
            join_in_order(1, QoS::ExactlyOnce, None),
            join(2, QoS::AtLeastOnce, None),
        ],
    );
    assert!(replica.group().is_in_order(), "for all of them");
    let (a, b) = (replica.join_id(0), replica.join_id(1));
    let messages: Vec<_> = (0..4).map(|_| replica.publish()).collect();
    let [m, n, o, p] = messages[..] else { panic!() };
    let to = topic("chat/42");
    // The member had no capacity for the last message.
    replica.of_topic(0, p, "chat/42", a, &[m, n, o], Some(o));
    assert_eq!(replica.assigned(A1), [(1, m), (1, n), (1, o)]);
    assert_eq!(replica.group().holder(&to), Some(a));
    assert_eq!(replica.group().behind_of(Some(a)).count(), 1);
    assert_eq!(replica.state.share_groups().needed_above(&to), Some(o));
    let other = topic("chat/7");
    assert_eq!(replica.state.share_groups().needed_above(&other), Some(p));
    replica.send(A1, &[done(a, &[m])]);
    // The member's messages all go back, including those that an unordered group would have sent at QoS 2.
    let round = replica.group().round();
    replica.send(A1, &[part(1, None)]);
    assert_eq!((replica.assigned(A1), replica.returned()), (vec![], vec![]));
    assert_eq!(replica.group().holder(&to), None);
    assert_eq!(replica.behind(), Some(before(n)));
    let behind: Vec<_> = replica.group().behind_of(None).collect();
    assert_eq!(behind, [(before(n), &to)]);
    assert_eq!(replica.state.share_groups().with_returned().count(), 1);
    // This assignment was planned before the member left.
    replica.of_topic(round, p, "chat/42", b, &[p], None);
    assert_eq!(replica.assigned(A1), []);
    let round = replica.group().round();
    replica.of_topic(round, p, "chat/42", a, &[n], None);
    assert_eq!(replica.assigned(A1), [], "it has gone");
    replica.of_topic(round, p, "chat/42", b, &[n, o, p], None);
    assert_eq!(replica.assigned(A1), [(2, n), (2, o), (2, p)]);
    assert_eq!(replica.behind(), None);
    assert_eq!(replica.state.share_groups().with_returned().count(), 0);
    // This assignment is from an earlier round, as from a deposed leader.
    replica.of_topic(round, p, "chat/42", b, &[n, o, p], None);
    replica.send(A1, &[done(b, &[n, o, p])]);
    assert_eq!(replica.group().holder(&to), None);
    assert_eq!(replica.group().open_count(), 0);
    replica.send(A1, &[leave(2, None, None)]);
    assert_eq!(replica.state.share_groups().iter().count(), 0);
}

#[test]
fn a_session_that_moves_gets_its_topics_again_in_order() {
    let mut replica = Replica::configured();
    let worker = |epoch| Some(session("worker", 5, epoch));
    replica.send(A1, &[join_in_order(1, QoS::AtLeastOnce, worker(5))]);
    let a = replica.join_id(0);
    let (m, n) = (replica.publish(), replica.publish());
    replica.of_topic(0, n, "chat/42", a, &[m, n], None);
    let round = replica.group().round();
    replica.send(B1, &[join(9, QoS::AtLeastOnce, worker(8))]);
    assert!(replica.group().is_in_order(), "nobody takes that back");
    let o = replica.publish();
    replica.of_topic(round, o, "chat/42", a, &[o], None);
    assert_eq!(
        (replica.assigned(A1), replica.assigned(B1)),
        (vec![], vec![])
    );
    assert_eq!(replica.behind(), Some(before(m)));
    // The group ends with topics that are behind.
    replica.send(B1, &[leave(9, worker(8), None)]);
    assert_eq!(replica.state.share_groups().iter().count(), 0);
}

#[test]
fn messages_assigned_before_the_group_was_ordered_go_to_any_member() {
    let mut replica = Replica::configured();
    replica.send(A1, &[join(1, QoS::AtLeastOnce, None)]);
    let a = replica.join_id(0);
    let (m, n) = (replica.publish(), replica.publish());
    replica.assign(&[(m, a, QoS::AtLeastOnce)]);
    replica.send(B1, &[join_in_order(1, QoS::AtLeastOnce, None)]);
    let b = replica.join_id(1);
    replica.of_topic(0, n, "chat/42", b, &[n], None);
    replica.send(A1, &[part(1, None)]);
    assert_eq!((replica.returned(), replica.behind()), (vec![m], None));
    let round = replica.group().round();
    replica.assign(&[(m, b, QoS::AtLeastOnce)]);
    assert_eq!(replica.group().round(), round, "it moves no topic");
    assert_eq!(replica.assigned(B1), [(1, n), (1, m)]);
    replica.send(B1, &[part(1, None)]);
    assert_eq!(replica.state.share_groups().iter().count(), 0);
}
