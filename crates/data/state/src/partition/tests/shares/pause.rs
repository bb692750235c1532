//! Members whose connection is stalled.

use super::in_order::{before, join_in_order};
use super::*;

fn pause(replica: &mut Replica, sent: Position) {
    let sent = vec![(replica.join_id(0), sent)];
    replica.send(A1, &[Record::PauseShare { member: 1, sent }]);
}

/// Also checks that a replica which loads the rows agrees.
fn is_paused(replica: &Replica) -> bool {
    let flags = |state: &PartitionState| {
        let member = state
            .share_groups()
            .iter()
            .next()
            .unwrap()
            .members()
            .next()
            .unwrap();
        (member.is_paused(), member.has_declined())
    };
    assert_eq!(flags(&replica.reloaded()), flags(&replica.state));
    flags(&replica.state).0
}

#[test]
fn a_pause_returns_unsent_messages_and_lasts_until_a_resume_or_a_new_connection() {
    let worker = |member| join(member, QoS::ExactlyOnce, Some(session("worker", 1, member)));
    let mut replica = Replica::of_version(Version(4));
    replica.send(A1, &[worker(1)]);
    let messages = [replica.publish(), replica.publish()];
    replica.assign(&messages.map(|it| (it, replica.join_id(0), QoS::ExactlyOnce)));
    for _retry in 0..2 {
        pause(&mut replica, messages[0]);
        assert!(is_paused(&replica));
        assert_eq!(replica.assigned(A1), [(1, messages[0])]);
        assert_eq!(replica.returned(), [messages[1]]);
    }
    replica.send(A1, &[Record::ResumeShare { member: 1 }]);
    assert!(!is_paused(&replica));
    pause(&mut replica, messages[0]);
    replica.send(B1, &[worker(2)]);
    assert!(!is_paused(&replica));
}

#[test]
fn a_paused_member_holds_a_topic_until_its_sent_messages_are_done() {
    let mut replica = Replica::of_version(Version(4));
    replica.send(A1, &[join_in_order(1, QoS::AtLeastOnce, None)]);
    let member = replica.join_id(0);
    let messages = [replica.publish(), replica.publish(), replica.publish()];
    replica.of_topic(0, messages[2], "chat/42", member, &messages, None);
    pause(&mut replica, messages[0]);
    assert_eq!(replica.assigned(A1), [(1, messages[0])]);
    assert_eq!(replica.behind(), Some(before(messages[1])));
    assert_eq!(replica.group().holder(&topic("chat/42")), Some(member));
    replica.send(A1, &[done(member, &messages[..1])]);
    assert_eq!(replica.group().holder(&topic("chat/42")), None);
}
