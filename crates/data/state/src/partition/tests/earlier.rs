//! Subscriptions that change while messages are queued for them.

use magpie_codec::RetainHandling;

use super::*;
use crate::{CloseKind, SessionProgress};

fn at_qos(qos: QoS, since: u64) -> StoredSubscription {
    let mut subscription = subscription("a", qos, &[(THERE, Position(since))]);
    subscription.options.retain_handling = RetainHandling::DoNotSend;
    subscription
}

/// Connects, makes these subscriptions, and disconnects with everything up to `floor` acknowledged.
fn visit(replica: &mut Replica, subscriptions: Vec<StoredSubscription>, floor: u64) {
    let epoch = replica.connect(A1, "phone", false, 60, None).epoch;
    let cursor = Cursor {
        partition: THERE,
        floor: Position(floor),
        done: Vec::new(),
    };
    let last = SessionProgress {
        cursors: vec![cursor],
        inflight: Vec::new(),
    };
    let records = [
        Record::Subscribe {
            client: client("phone"),
            epoch,
            subscriptions,
        },
        Record::Detach {
            client: client("phone"),
            epoch,
            close_kind: CloseKind::Clean,
            session_expiry_s: None,
            last: Some(Box::new(last)),
        },
    ];
    replica.send(A1, &records);
}

fn lowered(version: Version) -> Replica {
    let mut replica = Replica::of_version(version);
    visit(
        &mut replica,
        vec![at_qos(QoS::AtLeastOnce, 10), at_qos(QoS::AtMostOnce, 20)],
        15,
    );
    replica
}

fn needed_above(replica: &Replica) -> Option<Position> {
    replica.state.sessions().needed_above(THERE, &topic("a"))
}

#[test]
fn earlier_options_are_stored_until_their_messages_are_acknowledged() {
    let mut replica = lowered(Version(4));
    let session = replica.session("phone").unwrap();
    assert_eq!(session.earlier, [at_qos(QoS::AtLeastOnce, 20)]);
    assert_eq!(StoredSession::decode(session.encode()), Ok(session));
    assert_eq!(needed_above(&replica), Some(Position(15)));
    visit(&mut replica, Vec::new(), 20);
    assert_eq!(replica.session("phone").unwrap().earlier, []);
    assert_eq!(needed_above(&replica), None);
}

#[test]
fn raising_the_qos_again_keeps_the_queued_messages() {
    let mut replica = lowered(Version(4));
    visit(&mut replica, vec![at_qos(QoS::ExactlyOnce, 30)], 15);
    let earlier = [at_qos(QoS::AtLeastOnce, 20), at_qos(QoS::AtMostOnce, 30)];
    assert_eq!(replica.session("phone").unwrap().earlier, earlier);
    assert_eq!(needed_above(&replica), Some(Position(15)));
}

#[test]
fn a_suspended_subscription_keeps_nothing() {
    let mut replica = lowered(Version(4));
    let mut suspended = at_qos(QoS::AtLeastOnce, 30);
    suspended.suspend();
    visit(&mut replica, vec![suspended], 15);
    assert_eq!(needed_above(&replica), None);
}

#[test]
fn earlier_options_are_bounded() {
    let mut replica = lowered(Version(4));
    let changes = (1..20_000).map(|id| StoredSubscription {
        id: Some(id),
        ..at_qos(QoS::AtLeastOnce, 30)
    });
    visit(&mut replica, changes.collect(), 15);
    assert!(replica.session("phone").unwrap().earlier.len() < 15_000);
}

#[test]
fn version_3_stores_none() {
    let replica = lowered(Version(3));
    assert_eq!(replica.session("phone").unwrap().earlier, []);
    assert_eq!(needed_above(&replica), None);
}
