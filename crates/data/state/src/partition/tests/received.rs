//! Inbound QoS 2: a message is accepted once, through whichever nodes its publisher sends it.

use super::*;

fn exactly_once(epoch: Epoch, session: Epoch, number: u16) -> Record {
    Record::Publish(Publish {
        qos: QoS::ExactlyOnce,
        dedup: Some(Dedup {
            session,
            packet_id: packet_id(number),
        }),
        key: None,
        owner: None,
        ..message("a", "phone", epoch)
    })
}

fn release(session: Epoch, number: Option<u16>) -> Record {
    Record::Release {
        client: client("phone"),
        session,
        packet_id: number.map(packet_id),
    }
}

const SESSION: Epoch = Epoch(5);

#[test]
fn a_duplicate_through_another_node_is_acknowledged_and_skipped() {
    let mut replica = Replica::configured();
    assert!(
        replica
            .send(A1, &[exactly_once(Epoch(5), SESSION, 1)])
            .is_empty()
    );
    replica.apply(&PartitionCommand::EndStream { stream: A1 });
    let again = replica.send(
        B1,
        &[
            exactly_once(Epoch(9), SESSION, 2),
            exactly_once(Epoch(9), SESSION, 1),
        ],
    );
    assert_eq!(again.duplicates, [1]);
    assert!(again.refused.is_empty());
    assert_eq!(replica.state.skip(replica.index), Skip::Records(&[1]));
    // The answer was lost, and the node retries.
    let (seq, records) = (1, [exactly_once(Epoch(9), SESSION, 1)]);
    match replica.append(B1, seq, &records) {
        AppendAnswer::Duplicate { outcome, .. } => assert_eq!(outcome.duplicates, [1]),
        other => panic!("{other:?}"),
    }
}

#[test]
fn a_released_identifier_is_a_new_message() {
    let mut replica = Replica::configured();
    let publish = exactly_once(Epoch(5), SESSION, 1);
    replica.send(A1, &[publish.clone(), exactly_once(Epoch(5), SESSION, 2)]);
    replica.send(B1, &[release(SESSION, Some(1)), release(SESSION, Some(3))]);
    assert!(replica.send(A1, &[publish]).is_empty());
    let second = replica.send(A1, &[exactly_once(Epoch(5), SESSION, 2)]);
    assert_eq!(second.duplicates, [0]);
    // A release for another session of the client does not affect this one.
    replica.send(A1, &[release(Epoch(4), Some(2)), release(Epoch(4), None)]);
    let second = replica.send(A1, &[exactly_once(Epoch(5), SESSION, 2)]);
    assert_eq!(second.duplicates, [0]);
}

#[test]
fn the_end_of_a_session_releases_all_its_identifiers() {
    let mut replica = Replica::configured();
    let publish = exactly_once(Epoch(5), SESSION, 1);
    replica.send(A1, &[publish]);
    let rows = |replica: &Replica| {
        let keys = replica.checkpoint.keys();
        keys.filter(|key| key[0] == table::RECEIVED).count()
    };
    assert_eq!(rows(&replica), 1);
    replica.send(NodeIncarnation::outbox(THERE), &[release(SESSION, None)]);
    assert_eq!(rows(&replica), 0);
}

#[test]
fn a_newer_session_clears_the_identifiers_and_the_older_is_rejected() {
    let mut replica = Replica::configured();
    let newer = Epoch(20);
    replica.send(A1, &[exactly_once(Epoch(5), SESSION, 1)]);
    assert!(
        replica
            .send(B1, &[exactly_once(newer, newer, 1)])
            .is_empty()
    );
    let late = replica.send(A1, &[exactly_once(Epoch(5), SESSION, 2)]);
    assert_eq!((late.refused, late.duplicates), (vec![0], Vec::new()));
    replica.send(NodeIncarnation::outbox(THERE), &[release(SESSION, None)]);
    let again = replica.send(B1, &[exactly_once(newer, newer, 1)]);
    assert_eq!(again.duplicates, [0], "a late end of the older one");
}

#[test]
fn a_fenced_publish_is_rejected_and_stores_no_identifier() {
    let mut replica = Replica::configured();
    let fence = Record::Fence {
        client: client("phone"),
        epoch: Epoch(9),
        against: A1,
    };
    replica.send(B1, &[fence]);
    let refused = replica.send(A1, &[exactly_once(Epoch(5), SESSION, 1)]);
    assert_eq!(refused.refused, [0]);
    assert!(
        replica
            .send(B1, &[exactly_once(Epoch(9), SESSION, 1)])
            .is_empty()
    );
}

#[test]
fn every_identifier_can_be_in_use() {
    let mut replica = Replica::configured();
    let all: Vec<_> = (1..=u16::MAX)
        .rev()
        .map(|number| exactly_once(Epoch(5), SESSION, number))
        .collect();
    assert!(replica.send(A1, &all).is_empty());
    assert_eq!(replica.send(A1, &all).duplicates.len(), 65_535);
}

fn saying(to: &'static str, payload: &'static [u8]) -> Record {
    let Record::Publish(mut publish) = exactly_once(Epoch(5), SESSION, 1) else {
        unreachable!("it is a publish");
    };
    let message = Arc::make_mut(&mut publish.message);
    (message.topic, message.payload) = (topic(to), Bytes::from_static(payload));
    Record::Publish(publish)
}

#[test]
fn another_message_under_an_unreleased_identifier_is_new() {
    let mut replica = Replica::of_version(Version(4));
    for (to, payload) in [("a", b"1"), ("a", b"2"), ("b", b"2"), ("a", b"1")] {
        assert!(replica.send(A1, &[saying(to, payload)]).is_empty());
        let first = Position::at(replica.index, 0);
        let again = replica.send(B1, &[saying(to, payload)]);
        assert_eq!(
            (again.duplicates, again.originals),
            (vec![0], vec![(0, first)])
        );
    }
    replica.send(A1, &[release(SESSION, Some(1))]);
    let mut tables = replica.checkpoint.keys().map(|key| key[0]);
    assert!(!tables.any(|it| it == table::RECEIVED_DIGESTS));
}

#[test]
fn an_identifier_stored_by_an_older_version_stands_for_any_message() {
    for older in [Version::FIRST, Version(3)] {
        let mut replica = Replica::of_version(older);
        replica.send(A1, &[saying("a", b"1")]);
        assert_eq!(replica.send(A1, &[saying("a", b"2")]).duplicates, [0]);
        replica.apply(&PartitionCommand::RaiseVersion { to: Version(4) });
        // This moves the row to the newest table.
        replica.send(A1, &[exactly_once(Epoch(5), SESSION, 2)]);
        assert_eq!(replica.send(A1, &[saying("a", b"3")]).duplicates, [0]);
    }
}
