//! Share groups: the assignment of messages, and their reassignment when members leave.

mod checkpoints;
mod failures;
mod in_order;
mod model;
mod pause;
mod too_large;

use super::*;
use crate::record::ShareSession;
use crate::{JoinId, ShareGroupId};

const SHARED: &str = "$share/g/chat/+";
const NODES: [NodeIncarnation; 2] = [A1, B1];

fn join(member: u64, qos: QoS, session: Option<ShareSession>) -> Record {
    Record::JoinShare {
        filter: filter(SHARED),
        member,
        qos,
        session,
        in_order: false,
    }
}

fn session(id: &'static str, session: u64, epoch: u64) -> ShareSession {
    ShareSession {
        client: client(id),
        session: Epoch(session),
        epoch: Epoch(epoch),
    }
}

/// The messages that may have been sent.
type Sent<'a> = Option<&'a [(JoinId, Position)]>;

fn leave(member: u64, session: Option<ShareSession>, sent: Sent<'_>) -> Record {
    Record::LeaveShare {
        filter: filter(SHARED),
        member,
        session,
        sent: sent.map(<[_]>::to_vec),
    }
}

fn part(member: u64, sent: Sent<'_>) -> Record {
    Record::DetachShare {
        member,
        sent: sent.map(<[_]>::to_vec),
    }
}

fn done(join_id: JoinId, positions: &[Position]) -> Record {
    Record::ShareDone {
        done: vec![(join_id, positions.to_vec())],
    }
}

fn at(index: u64) -> Position {
    Position::at(index, 0)
}

impl Replica {
    fn groups(&self) -> &ShareGroups {
        self.state.share_groups()
    }

    fn group(&self) -> &ShareGroup {
        self.state.share_groups().iter().next().unwrap()
    }

    fn join_id(&self, nth: usize) -> JoinId {
        self.group().members().nth(nth).unwrap().id()
    }

    /// Publishes a message to the group.
    fn publish(&mut self) -> Position {
        self.send(A2B, &[publish("someone", Epoch(1))]);
        at(self.index)
    }

    fn assign(&mut self, assignments: &[(Position, JoinId, QoS)]) {
        let group = self.group();
        let upto = assignments.iter().map(|it| it.0).max().unwrap();
        let assignments = GroupAssignments {
            group: group.id(),
            upto: upto.max(group.next()),
            assignments: assignments
                .iter()
                .map(|(position, member, qos)| Assignment {
                    position: *position,
                    member: *member,
                    qos: *qos,
                })
                .collect(),
        };
        self.apply(&PartitionCommand::Assign {
            assignments: vec![assignments],
        });
    }

    /// All assignments to a node, as connection number and position. Also checks that a reloaded replica agrees.
    fn assigned(&self, stream: NodeIncarnation) -> Vec<(u64, Position)> {
        let (assigned, _, has_more) = self.state.share_groups().assigned_to(stream, 0, usize::MAX);
        assert!(!has_more);
        assert!(assigned.is_sorted_by_key(|it| (it.index, it.position, it.join_id)));
        let mut after = 0;
        let mut entries = assigned.chunk_by(|a, b| a.index == b.index).peekable();
        while let Some(entry) = entries.next() {
            let page = (entry.to_vec(), entry[0].index, entries.peek().is_some());
            assert_eq!(self.groups().assigned_to(stream, after, 1), page);
            after = entry[0].index;
        }
        let loaded = self.reloaded();
        assert_eq!(
            loaded.share_groups().assigned_to(stream, 0, usize::MAX).0,
            assigned
        );
        assigned.iter().map(|it| (it.member, it.position)).collect()
    }

    fn returned(&self) -> Vec<Position> {
        self.group().returned().map(|it| it.0).collect()
    }
}

/// A node that only publishes.
const A2B: NodeIncarnation = stream(3, 1);

/// A peer may send a filter that looks like two share names.
#[test]
fn a_filter_after_a_share_name_is_not_parsed_as_a_second_share_name() {
    for odd in ["$share/g/$share/x", "$share/g/$share/x/#"] {
        let mut replica = Replica::configured();
        let join = Record::JoinShare {
            filter: filter(odd),
            member: 1,
            qos: QoS::AtLeastOnce,
            session: None,
            in_order: false,
        };
        replica.send(A1, &[join]);
        replica.publish();
        assert_eq!(replica.group().filter().as_str(), odd);
        assert_eq!(replica.reloaded().share_groups().iter().count(), 1);
    }
}

#[test]
fn a_message_is_assigned_to_one_member_until_it_is_done() {
    let mut replica = Replica::configured();
    replica.send(A1, &[join(1, QoS::AtLeastOnce, None)]);
    replica.send(B1, &[join(1, QoS::AtLeastOnce, None)]);
    let (a, b) = (replica.join_id(0), replica.join_id(1));
    let (m, n) = (replica.publish(), replica.publish());
    let to = topic("chat/g/42");
    assert_eq!(replica.groups().needed_above(&to), None);
    let to = topic("chat/7");
    assert_eq!(replica.groups().needed_above(&to), Some(a.0));
    replica.assign(&[(m, a, QoS::AtLeastOnce)]);
    // Stale assignments are ignored: one message is already assigned, and the other is older than the group.
    replica.assign(&[(m, b, QoS::AtLeastOnce), (a.0, b, QoS::AtLeastOnce)]);
    replica.assign(&[(n, b, QoS::AtLeastOnce)]);
    assert_eq!(replica.assigned(A1), [(1, m)]);
    assert_eq!(replica.assigned(B1), [(1, n)]);
    assert_eq!(replica.groups().needed_above(&to), Some(n));
    assert_eq!(
        replica
            .groups()
            .assigned_to(B1, replica.index - 1, 1)
            .0
            .len(),
        1
    );
    assert_eq!(replica.groups().assigned_to(B1, replica.index, 1).0, []);
    replica.send(A1, &[done(a, &[m, n])]);
    assert_eq!(replica.assigned(A1), []);
    assert_eq!(replica.assigned(B1), [(1, n)], "not its own");
    replica.send(B1, &[done(b, &[n])]);
    assert_eq!(replica.groups().held().count(), 0);
}

#[test]
fn a_departed_members_messages_are_reassigned_unless_sent_at_qos_2() {
    let mut replica = Replica::configured();
    replica.send(
        A1,
        &[
            join(1, QoS::ExactlyOnce, None),
            join(2, QoS::AtLeastOnce, None),
        ],
    );
    let (a, b) = (replica.join_id(0), replica.join_id(1));
    let messages: Vec<_> = (0..3).map(|_| replica.publish()).collect();
    let [m, n, o] = messages[..] else { panic!() };
    replica.assign(&[
        (m, a, QoS::AtLeastOnce),
        (n, a, QoS::ExactlyOnce),
        (o, a, QoS::ExactlyOnce),
    ]);
    replica.send(A1, &[part(1, Some(&[(a, n), (b, o)]))]);
    // [MQTT-4.8.2-5]
    assert_eq!(replica.returned(), [m, o]);
    assert_eq!(replica.groups().with_returned().count(), 1);
    // A message that is assigned to a departed member stays returned.
    replica.assign(&[(m, a, QoS::AtLeastOnce)]);
    replica.assign(&[(m, b, QoS::AtLeastOnce), (o, b, QoS::AtLeastOnce)]);
    assert_eq!(replica.assigned(A1), [(2, m), (2, o)]);
    assert_eq!(replica.groups().with_returned().count(), 0);
    replica.send(A1, &[leave(2, None, None)]);
    assert_eq!(replica.groups().iter().count(), 0, "nobody waits");
    assert_eq!(replica.groups().held().count(), 0);
}

#[test]
fn a_persistent_session_stays_a_member_and_keeps_its_qos_2_messages() {
    let mut replica = Replica::configured();
    let phone = |epoch| Some(session("phone", 5, epoch));
    replica.send(A1, &[join(1, QoS::ExactlyOnce, phone(5))]);
    let join_id = replica.join_id(0);
    let (m, n) = (replica.publish(), replica.publish());
    replica.assign(&[
        (m, join_id, QoS::AtLeastOnce),
        (n, join_id, QoS::ExactlyOnce),
    ]);
    replica.apply(&PartitionCommand::EndStream { stream: A1 });
    assert!(
        replica
            .group()
            .members()
            .all(|member| member.at().is_none())
    );
    assert_eq!(
        (replica.assigned(A1), replica.returned()),
        (vec![], vec![m])
    );
    // [MQTT-4.8.2-4]: the client reconnects on another node.
    let before = replica.index;
    replica.send(B1, &[join(9, QoS::ExactlyOnce, phone(8))]);
    assert_eq!(replica.join_id(0), join_id);
    assert_eq!(replica.assigned(B1), [(9, n)]);
    assert_eq!(
        replica.groups().assigned_to(B1, before, 9).0.len(),
        1,
        "it is new there"
    );
    // The records of a superseded connection are ignored.
    replica.send(
        A2,
        &[
            join(4, QoS::AtMostOnce, phone(6)),
            leave(4, phone(6), Some(&[])),
            part(4, Some(&[])),
        ],
    );
    assert_eq!(replica.assigned(B1), [(9, n)]);
    // The session moves again, before the previous connection reports its end.
    replica.assign(&[(m, join_id, QoS::AtLeastOnce)]);
    replica.send(A2, &[join(5, QoS::ExactlyOnce, phone(10))]);
    replica.send(B1, &[part(9, Some(&[]))]);
    assert_eq!(
        (replica.assigned(A2), replica.assigned(B1)),
        (vec![(5, n)], vec![])
    );
    assert_eq!(replica.returned(), [m]);
    // The session ends [MQTT-4.8.2-5], and the group with it.
    let release = |session| Record::Release {
        client: client("phone"),
        session: Epoch(session),
        packet_id: None,
    };
    replica.send(B1, &[release(4)]);
    assert_eq!(replica.groups().iter().count(), 1, "an older one");
    replica.send(B1, &[join(2, QoS::AtLeastOnce, None), release(5)]);
    assert_eq!(replica.returned(), [m]);
    assert_eq!(replica.group().members().len(), 1);
}

#[test]
fn a_newer_session_of_the_client_replaces_the_older() {
    let mut replica = Replica::configured();
    replica.send(
        A1,
        &[join(1, QoS::AtLeastOnce, Some(session("phone", 5, 5)))],
    );
    replica.send(
        B1,
        &[join(1, QoS::AtLeastOnce, Some(session("phone", 9, 9)))],
    );
    let members: Vec<_> = replica
        .group()
        .members()
        .map(|it| it.session().unwrap().session)
        .collect();
    assert_eq!(members, [Epoch(9)]);
    assert_eq!(replica.state.holders(), HashSet::from([A1, B1]));
    replica.send(
        A1,
        &[join(1, QoS::AtLeastOnce, Some(session("phone", 5, 6)))],
    );
    assert_eq!(replica.group().members().len(), 1);
}

#[test]
fn an_orphaned_member_is_dropped_unless_it_joins_again() {
    let mut replica = Replica::configured();
    replica.send(
        A1,
        &[join(1, QoS::AtLeastOnce, Some(session("phone", 5, 5)))],
    );
    let join_id = replica.join_id(0);
    let drop = |epoch| PartitionCommand::DropMembers {
        join_ids: vec![(join_id, Epoch(epoch))],
    };
    replica.apply(&drop(5));
    assert_eq!(replica.groups().iter().count(), 1, "it is online");
    replica.send(A1, &[part(1, None)]);
    replica.send(
        A1,
        &[
            join(2, QoS::AtLeastOnce, Some(session("phone", 5, 7))),
            part(2, None),
        ],
    );
    replica.apply(&drop(5));
    assert_eq!(replica.groups().iter().count(), 1, "it was used since");
    replica.apply(&drop(7));
    assert_eq!(replica.groups().iter().count(), 0);
    assert_eq!(replica.state.holders(), HashSet::from([A1]));
}

/// A session's QoS 2 deliveries from share groups.
#[test]
fn a_shared_delivery_is_bound_until_it_is_settled() {
    let mut replica = Replica::configured();
    let epoch = replica.connect(A1, "phone", true, 100, None).epoch;
    let join_id = JoinId(at(3));
    let bind = |number: u16, share| Record::Bind {
        client: client("phone"),
        epoch,
        bindings: vec![crate::Binding {
            packet_id: packet_id(number),
            partition: THERE,
            position: at(10),
            share,
            copy: 0,
        }],
    };
    replica.send(
        A1,
        &[
            bind(1, None),
            bind(2, Some(join_id)),
            bind(3, Some(JoinId(at(4)))),
        ],
    );
    let held = |replica: &Replica| -> Vec<_> {
        let session = replica.session("phone").unwrap();
        let inflight = session.inflight.into_iter();
        inflight
            .map(|it| (it.packet_id.number(), it.stage))
            .collect()
    };
    use crate::Stage::{Done, Published};
    assert_eq!(
        held(&replica),
        [(1, Published), (2, Published), (3, Published)]
    );
    assert_eq!(
        replica.state.sessions().inflight_in(THERE),
        [at(10)],
        "by the plain one only"
    );
    // Cursors do not cover them.
    let laggard = Laggard {
        client: client("phone"),
        epoch,
        progress: vec![Cursor {
            partition: THERE,
            floor: at(11),
            done: vec![],
        }],
    };
    let progress = Record::Progress {
        floors: vec![],
        laggards: vec![laggard],
        joined: vec![],
    };
    replica.send(A1, &[progress]);
    assert_eq!(held(&replica), [(2, Published), (3, Published)]);
    // The identifier is reused before the delivery is settled with the group.
    let next = Record::Bind {
        client: client("phone"),
        epoch,
        bindings: vec![crate::Binding {
            packet_id: packet_id(2),
            partition: THERE,
            position: at(20),
            share: Some(join_id),
            copy: 0,
        }],
    };
    replica.send(A1, &[next]);
    let mut now = held(&replica);
    now.sort_by_key(|it| it.0);
    assert_eq!(now, [(2, Done), (2, Published), (3, Published)]);
    let settle = |index| Record::SettleShare {
        client: client("phone"),
        epoch,
        deliveries: vec![(THERE, join_id, at(index))],
    };
    replica.send(A1, &[settle(10)]);
    assert_eq!(held(&replica), [(3, Published), (2, Published)]);
    replica.send(A1, &[settle(20)]);
    assert_eq!(held(&replica), [(3, Published)]);
}
