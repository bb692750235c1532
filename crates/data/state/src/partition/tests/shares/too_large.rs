//! Messages that exceed a member's Maximum Packet Size.

use super::*;

/// Creates members on one node, with connection numbers from 0. The only message is assigned to the first.
fn group_of(joins: &[Record]) -> (Replica, Position) {
    let mut replica = Replica::of_version(Version(4));
    replica.send(A1, joins);
    let position = replica.publish();
    replica.assign(&[(position, replica.join_id(0), QoS::ExactlyOnce)]);
    (replica, position)
}

/// Returns whether the message is discarded.
fn decline(replica: &mut Replica, member: u64, position: Position, packet_bytes_max: u32) -> bool {
    let join_id = replica.join_id(member as usize);
    let record = Record::ShareTooLarge {
        member,
        join_id,
        position,
        packet_bytes_max,
    };
    replica.send(A1, &[record]).refused == [0]
}

/// [MQTT-3.1.2-25]
#[test]
fn a_message_is_discarded_only_when_no_member_can_take_it() {
    let (mut replica, position) = group_of(&[0, 1, 2].map(|it| join(it, QoS::ExactlyOnce, None)));
    assert!(!decline(&mut replica, 0, position, 100));
    assert_eq!(replica.assigned(A1), [(1, position)]);
    assert!(!decline(&mut replica, 0, position, 100), "a retry");
    assert_eq!(replica.assigned(A1), [(1, position)]);
    assert!(!decline(&mut replica, 1, position, 200));
    assert_eq!(replica.assigned(A1), [(2, position)]);
    assert!(decline(&mut replica, 2, position, 200));
    assert_eq!(replica.group().open_count(), 0);
}

#[test]
fn a_declined_message_is_queued_for_an_offline_member() {
    let worker = |member, epoch| join(member, QoS::ExactlyOnce, Some(session("worker", 1, epoch)));
    let (mut replica, position) =
        group_of(&[join(0, QoS::ExactlyOnce, None), worker(1, 1), part(1, None)]);
    assert!(!decline(&mut replica, 0, position, 100));
    assert_eq!(replica.assigned(A1), []);
    replica.send(B1, &[worker(7, 2)]);
    assert_eq!(replica.assigned(B1), [(7, position)]);
}
