//! A Will Message is published once or discarded, in any order of events.

use super::*;
use crate::{Archived, Condition, Permit};

fn fired(replica: &Replica) -> Vec<&'static str> {
    let known = ["w", "old", "new"];
    let wills = replica.wills();
    wills
        .iter()
        .map(|payload| {
            *known
                .iter()
                .find(|known| known.as_bytes() == payload)
                .unwrap()
        })
        .collect()
}

#[test]
fn an_unclean_disconnect_publishes_the_will_once_and_a_clean_one_discards_it() {
    // [MQTT-3.1.2-8], [MQTT-3.1.2-10]
    for (expiry_s, is_clean) in [(0, false), (60, false), (0, true), (60, true)] {
        let mut replica = Replica::configured();
        let attached = replica.connect(A1, "phone", true, expiry_s, Some(will(b"w", 0)));
        replica.send(A1, &[detach("phone", attached.epoch, is_clean)]);
        let expected: &[&str] = if is_clean { &[] } else { &["w"] };
        assert_eq!(fired(&replica), expected);
        replica.send(A1, &[detach("phone", attached.epoch, false)]);
        replica.apply(&PartitionCommand::EndStream { stream: A1 });
        replica.pass_s(62);
        assert_eq!(fired(&replica), expected, "no second time");
    }
}

#[test]
fn the_published_will_belongs_to_its_client() {
    let mut replica = Replica::configured();
    let attached = replica.connect(A1, "phone", true, 0, Some(will(b"w", 0)));
    replica.apply(&PartitionCommand::EndStream { stream: A1 });
    let (_, record) = replica.sent_out().remove(0);
    let expected = Publish {
        published_ms: 5,
        message: Arc::new(Message {
            topic: topic("gone"),
            payload: Bytes::from_static(b"w"),
            properties: None,
            stamp: None,
            sender: None,
        }),
        ..message("gone", "phone", attached.epoch)
    };
    assert_eq!(record, Record::Publish(expected.clone()));
    let batch = replica.state.outbox().iter().next().unwrap();
    let stamped = |now| Record::decode(&mut batch.stamped(now)).unwrap();
    let at = |published_ms| {
        Record::Publish(Publish {
            published_ms,
            ..expected.clone()
        })
    };
    assert_eq!(stamped(77), at(77));
    assert_eq!(stamped(4), at(5), "never going back");
}

#[test]
fn a_will_takes_its_permit_into_the_outbox() {
    let mut replica = Replica::configured();
    let will = StoredWill {
        permit: Some(Permit::Member),
        ..will(b"w", 1)
    };
    replica.connect(A1, "phone", true, 60, Some(will));
    assert_eq!(replica.state.version(), Version::WILL_PERMITS);
    replica.apply(&PartitionCommand::EndStream { stream: A1 });
    replica.pass_s(3);
    let mut records = replica.state.outbox().iter().next().unwrap().records;
    assert_eq!(Archived::of_record(&records).unwrap().topic, b"gone");
    let condition = Publish::decode(&mut records).unwrap().condition;
    assert_eq!(condition, Some(Condition::Permitted(Permit::Member, None)));
}

#[test]
fn a_delayed_will_takes_its_certificates_to_the_partition_of_its_topic() {
    let mut replica = Replica::configured();
    let will = StoredWill {
        permit: Some(Permit::Client),
        certificates: Some(b"chain"[..].into()),
        ..will(b"w", 1)
    };
    replica.connect(A1, "phone", true, 60, Some(will));
    assert_eq!(replica.state.version(), Version::DELAYED_WILLS);
    replica.apply(&PartitionCommand::EndStream { stream: A1 });
    replica.pass_s(3);
    let [(target, Record::DelayedWill(will))] = &replica.sent_out()[..] else {
        panic!("{:?}", replica.sent_out());
    };
    assert_eq!(*target, crate::partition_of("gone", PARTITIONS));
    assert_eq!(&*will.certificates, b"chain");
}

#[test]
fn a_delayed_will_is_never_published_early() {
    let mut replica = Replica::configured();
    replica.connect(A1, "phone", true, 60, Some(will(b"w", 3)));
    replica.apply(&PartitionCommand::EndStream { stream: A1 });
    replica.pass_s(3);
    assert!(fired(&replica).is_empty());
    replica.pass_s(1);
    assert_eq!(fired(&replica), ["w"]);
    assert!(
        replica.state.has_timers() && replica.session("phone").is_some(),
        "the session still waits"
    );
    replica.pass_s(60);
    assert_eq!(fired(&replica), ["w"]);
    assert!(replica.session("phone").is_none());
}

#[test]
fn a_delayed_will_is_published_when_its_session_ends_first() {
    // [MQTT-3.1.2-8]
    let mut replica = Replica::configured();
    let attached = replica.connect(A1, "phone", true, 2, Some(will(b"w", 30)));
    replica.send(A1, &[detach("phone", attached.epoch, false)]);
    replica.pass_s(3);
    assert_eq!(fired(&replica), ["w"]);
    assert!(replica.session("phone").is_none());

    let attached = replica.connect(A1, "phone", true, 0, Some(will(b"old", 30)));
    replica.send(A1, &[detach("phone", attached.epoch, false)]);
    assert_eq!(fired(&replica), ["w", "old"], "the session ended at once");

    replica.connect(A1, "phone", true, 60, Some(will(b"new", 30)));
    replica.apply(&PartitionCommand::EndStream { stream: A1 });
    replica.connect(B1, "phone", true, 60, None);
    assert_eq!(fired(&replica), ["w", "old", "new"], "clean start ended it");
    replica.pass_s(90);
    assert_eq!(fired(&replica).len(), 3);
}

#[test]
fn resuming_in_time_cancels_a_delayed_will() {
    // [MQTT-3.1.3-9]
    let mut replica = Replica::configured();
    let attached = replica.connect(A1, "phone", true, 60, Some(will(b"w", 5)));
    replica.send(A1, &[detach("phone", attached.epoch, false)]);
    replica.pass_s(3);
    replica.connect(B1, "phone", false, 60, None);
    assert!(!replica.state.has_timers());
    replica.pass_s(90);
    assert!(fired(&replica).is_empty());
}

#[test]
fn a_takeover_publishes_the_old_will_unless_it_is_delayed_and_the_session_resumes() {
    for (delay_s, clean_start, expiry_s, is_sent) in [
        (0, false, 60, true),
        (0, true, 60, true),
        (5, false, 60, false),
        (5, true, 60, true),
        (5, false, 0, true),
    ] {
        let mut replica = Replica::configured();
        let old = will(b"old", delay_s);
        let first = replica.connect(A1, "phone", true, expiry_s, Some(old));
        let second = replica.connect(B1, "phone", clean_start, 60, Some(will(b"new", 0)));
        let expected: &[&str] = if is_sent { &["old"] } else { &[] };
        let case = (delay_s, clean_start, expiry_s);
        assert_eq!(fired(&replica), expected, "{case:?}");
        // The old connection's detach arrives late.
        replica.send(A1, &[detach("phone", first.epoch, false)]);
        replica.apply(&PartitionCommand::EndStream { stream: A1 });
        replica.pass_s(10);
        assert_eq!(fired(&replica), expected, "{case:?}");
        replica.send(B1, &[detach("phone", second.epoch, true)]);
        replica.pass_s(90);
        assert_eq!(fired(&replica), expected, "{case:?}");
    }
}

#[test]
fn unrouted_records_are_sent_once_the_partition_is_configured() {
    let mut replica = Replica::default();
    replica.connect(A1, "phone", true, 60, Some(will(b"w", 0)));
    replica.connect(A1, "phone", true, 60, None);
    assert!(replica.sent_out().is_empty());
    replica.apply(&PartitionCommand::Configure {
        partition: HERE,
        partitions: PARTITIONS,
    });
    assert_eq!(fired(&replica), ["w"]);
    assert_eq!(replica.released().len(), 1);
    assert_eq!(replica.state.configured(), Some((HERE, PARTITIONS)));
}

#[test]
fn outbox_batches_are_numbered_per_target_and_removed_when_done() {
    let mut replica = Replica::configured();
    for _ in 0..3 {
        replica.connect(A1, "phone", true, 60, None);
    }
    let numbers = |replica: &Replica| -> Vec<_> {
        let batches = replica.state.outbox().iter();
        batches.map(|it| (it.target, it.seq, it.count)).collect()
    };
    let expected = [(HERE, 1, 1), (HERE, 2, 1), (THERE, 1, 1), (THERE, 2, 1)];
    assert_eq!(numbers(&replica), expected);
    replica.apply(&PartitionCommand::OutboxDone {
        target: THERE,
        upto: 2,
    });
    assert_eq!(numbers(&replica), expected[..2]);
    replica.connect(A1, "phone", true, 60, None);
    assert_eq!(
        numbers(&replica),
        [(HERE, 1, 1), (HERE, 2, 1), (HERE, 3, 1), (THERE, 3, 1)],
        "numbers go on"
    );
}

#[test]
fn an_outbox_stream_is_not_treated_as_a_node() {
    let mut replica = Replica::configured();
    let outbox = NodeIncarnation::outbox(THERE);
    let fence = Record::Fence {
        client: client("phone"),
        epoch: Epoch(9),
        against: A1,
    };
    replica.send(B1, &[fence]);
    let will = [publish("phone", Epoch(1))];
    assert!(replica.send(A1, &will).refused == [0]);
    assert!(replica.send(outbox, &will).is_empty(), "no fence");
    assert!(
        replica
            .state
            .streams
            .live()
            .all(|stream| !stream.is_outbox())
    );
    assert!(!replica.state.holders().contains(&outbox));
    replica.apply(&PartitionCommand::EndStream { stream: outbox });
    assert!(replica.send(outbox, &will).is_empty(), "never ends");
}

#[test]
fn an_unused_attach_reinstates_the_delayed_will() {
    let unused = |epoch| Record::Detach {
        client: client("phone"),
        epoch,
        close_kind: crate::CloseKind::Unused,
        session_expiry_s: None,
        last: None,
    };
    for is_detached_before in [true, false] {
        let mut replica = Replica::configured();
        let first = replica.connect(A1, "phone", true, 60, Some(will(b"old", 3)));
        if is_detached_before {
            replica.send(A1, &[detach("phone", first.epoch, false)]);
        }
        // The attach of an abandoned CONNECT commits late, and is undone.
        let late = replica.connect(B1, "phone", false, 60, Some(will(b"new", 0)));
        replica.send(B1, &[unused(late.epoch)]);
        assert!(fired(&replica).is_empty());
        replica.pass_s(5);
        assert_eq!(fired(&replica), ["old"]);
        replica.pass_s(70);
        assert_eq!(fired(&replica), ["old"], "no second time");
    }
}

#[test]
fn the_outbox_tracks_the_pending_wills_of_each_client() {
    let mut replica = Replica::configured();
    for id in ["phone", "tablet"] {
        replica.connect(A1, id, true, 60, Some(will(b"w", 0)));
        assert!(replica.state.outbox().of_client(&client(id)).is_empty());
    }
    // The phone is taken over, and the node of the tablet fails.
    let attached = replica.connect(B1, "phone", false, 60, Some(will(b"w", 0)));
    replica.apply(&PartitionCommand::EndStream { stream: A1 });
    let target = crate::partition_of("gone", PARTITIONS);
    let on_their_way = |replica: &Replica| {
        [&replica.state, &replica.reloaded()].map(|state| {
            let of = |id| state.outbox().of_client(&client(id)).to_vec();
            (of("phone"), of("tablet"), state.outbox().has_messages())
        })
    };
    let expected = (vec![(target, 1)], vec![(target, 2)], true);
    assert_eq!(on_their_way(&replica), [expected.clone(), expected]);
    replica.send(B1, &[detach("phone", attached.epoch, false)]);
    assert_eq!(
        replica.state.outbox().of_client(&client("phone")),
        [(target, 3)]
    );

    assert!(replica.state.outbox().contains(target, 1));
    replica.apply(&PartitionCommand::OutboxDone { target, upto: 2 });
    assert!(
        !replica.state.outbox().contains(target, 2) && replica.state.outbox().contains(target, 3)
    );
    let expected = (vec![(target, 3)], Vec::new(), true);
    assert_eq!(on_their_way(&replica), [expected.clone(), expected]);
    replica.apply(&PartitionCommand::OutboxDone { target, upto: 3 });
    let expected = (Vec::new(), Vec::new(), false);
    assert_eq!(on_their_way(&replica), [expected.clone(), expected]);
}

#[test]
fn an_attach_that_expects_another_connection_changes_nothing() {
    let mut replica = Replica::configured();
    let first = replica.connect(A1, "phone", true, 60, Some(will(b"old", 0)));
    let replacing = |epoch| Record::Attach {
        client: client("phone"),
        clean_start: true,
        session_expiry_s: 60,
        will: Some(Box::new(will(b"new", 0))),
        owner: None,
        replaces_foreign: false,
        replaces: Some(epoch),
    };
    for stale in [Epoch::default(), Epoch(first.epoch.0 - 1)] {
        let outcome = replica.send(B1, &[replacing(stale)]);
        assert_eq!(
            (outcome.conflicting, outcome.attached),
            (vec![0], Vec::new())
        );
    }
    assert_eq!(replica.state.version(), Version(5));
    assert_eq!(
        replica.state.sessions().attachment(&client("phone")),
        Some((first.epoch, A1))
    );
    assert!(fired(&replica).is_empty());

    let second = replica.send(B1, &[replacing(first.epoch)]).attached[0].clone();
    assert_eq!(fired(&replica), ["old"]);
    // The connection that it expects may have closed meanwhile.
    replica.send(B1, &[detach("phone", second.epoch, true)]);
    assert_eq!(
        replica.send(A1, &[replacing(second.epoch)]).attached.len(),
        1
    );
}
