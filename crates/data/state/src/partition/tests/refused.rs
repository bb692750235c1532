//! A CONNECT that is refused after its attach has committed.

use super::*;
use crate::CloseKind;

pub(super) fn unused(epoch: Epoch) -> Record {
    Record::Detach {
        client: client("phone"),
        epoch,
        close_kind: CloseKind::Unused,
        session_expiry_s: None,
        last: None,
    }
}

/// Has an offline session with an expiry of 10 s.
fn replica(version: Version) -> Replica {
    let mut replica = Replica::of_version(version);
    let attached = replica.connect(A1, "phone", false, 10, None);
    replica.send(A1, &[detach("phone", attached.epoch, true)]);
    replica
}

fn expiry_s(replica: &Replica) -> Option<u32> {
    replica.session("phone").map(|it| it.session_expiry_s)
}

#[test]
fn the_session_and_its_expiry_are_unchanged() {
    for asked_s in [0, 3, 10, 600] {
        let mut replica = replica(Version(4));
        replica.pass_s(5);
        let attached = replica.connect(B1, "phone", false, asked_s, None);
        replica.send(B1, &[unused(attached.epoch)]);
        replica.pass_s(5);
        assert_eq!(expiry_s(&replica), Some(10), "{asked_s}");
        replica.pass_s(1);
        assert_eq!(expiry_s(&replica), None, "{asked_s}");
    }
}

/// Without a quorum, the attaches of several attempts pile up before the first detach.
#[test]
fn the_next_attempt_finds_the_session_before_the_detach() {
    let mut replica = replica(Version(4));
    let attempts = [A1, B1, A1].map(|node| replica.connect(node, "phone", false, 0, None));
    assert!(attempts.iter().all(|it| it.session_present));
    replica.send(A1, &attempts.map(|it| unused(it.epoch)));
    assert_eq!(expiry_s(&replica), Some(10));
}

#[test]
fn an_accepted_connection_lowers_the_expiry() {
    let mut replica = replica(Version(4));
    let [older, newer] = [A1, A1].map(|node| replica.connect(node, "phone", false, 0, None));
    let accept = |epoch| Record::SetExpiry {
        client: client("phone"),
        epoch,
        session_expiry_s: 0,
    };
    replica.send(A1, &[accept(older.epoch)]);
    assert_eq!(expiry_s(&replica), Some(10));
    replica.send(A1, &[accept(newer.epoch)]);
    assert!(!replica.connect(B1, "phone", false, 0, None).session_present);
}

/// Session Present 1 would tell the client that it need not subscribe.
#[test]
fn no_session_is_left_where_there_was_none() {
    let mut replica = Replica::of_version(Version(4));
    let attached = replica.connect(A1, "phone", false, 10, None);
    replica.send(A1, &[unused(attached.epoch)]);
    assert_eq!(replica.state.sessions().stored_count(), 0);
    assert!(
        !replica
            .connect(A1, "phone", false, 10, None)
            .session_present
    );
}

#[test]
fn a_log_of_version_3_is_applied_as_it_was() {
    let mut replica = replica(Version(3));
    let attached = replica.connect(B1, "phone", false, 0, None);
    replica.send(B1, &[unused(attached.epoch)]);
    assert_eq!(expiry_s(&replica), None);
}
