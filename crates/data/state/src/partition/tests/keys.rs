//! Idempotency keys, and the original's position in the answer to a duplicate.

use super::*;
use crate::{PublishKey, Version};

const TEN_MINUTES_S: u32 = 600;

fn replica() -> Replica {
    let mut replica = Replica::configured();
    replica.apply(&PartitionCommand::RaiseVersion { to: Version(2) });
    replica
}

/// A publish of `phone` with an idempotency key.
fn keyed(key: &str, payload: &'static [u8]) -> Publish {
    let mut publish = message("a", "phone", Epoch(5));
    publish.message = Arc::new(Message {
        payload: Bytes::from_static(payload),
        ..(*publish.message).clone()
    });
    publish.key = Some(PublishKey::new(
        &publish.client,
        key,
        publish.retain,
        &publish.message,
    ));
    publish
}

fn record(publish: &Publish) -> Record {
    Record::Publish(publish.clone())
}

#[test]
fn a_retry_with_the_same_key_is_accepted_once() {
    let mut replica = replica();
    let hello = record(&keyed("1", b"hello"));
    let outcome = replica.send(A1, &[record(&keyed("0", b"hello")), hello.clone()]);
    assert!(outcome.is_empty());
    let first = Position::at(replica.index, 1);
    // The retry arrives through another node, after the first has failed.
    replica.apply(&PartitionCommand::EndStream { stream: A1 });
    let other = record(&keyed("1", b"other"));
    let outcome = replica.send(B1, &[publish("phone", Epoch(9)), hello, other]);
    assert_eq!(outcome.duplicates, [1]);
    assert_eq!(outcome.originals, [(1, first)]);
    assert_eq!(outcome.conflicting, [2]);
    assert_eq!(replica.state.skip(replica.index), Skip::Records(&[1, 2]));
}

#[test]
fn a_retry_may_have_counted_its_expiry_down_from_format_4_on() {
    let expiring = |key: &str, payload: &'static [u8], expiry_s: u32| {
        let mut publish = keyed(key, payload);
        let properties = magpie_codec::MessageProperties {
            expiry_interval_s: Some(expiry_s),
            ..Default::default()
        };
        Arc::make_mut(&mut publish.message).properties = Some(Box::new(properties));
        publish.key = Some(PublishKey::new(
            &publish.client,
            key,
            false,
            &publish.message,
        ));
        record(&publish)
    };
    let mut replica = replica();
    let outcome = replica.send(A1, &[expiring("old", b"x", 60), expiring("old", b"x", 50)]);
    assert_eq!(outcome.conflicting, [1], "as replicas of 0.2.0 decide");
    replica.apply(&PartitionCommand::RaiseVersion { to: Version(4) });
    let records = [
        expiring("old", b"x", 60),
        expiring("new", b"x", 60),
        expiring("new", b"x", 50),
        expiring("new", b"other", 60),
    ];
    let outcome = replica.send(A1, &records);
    assert_eq!(outcome.duplicates, [0, 2]);
    assert_eq!(outcome.conflicting, [3]);
}

#[test]
fn keys_belong_to_a_publisher_and_a_topic() {
    let mut replica = replica();
    let hello = keyed("1", b"hello");
    let key =
        |client: &ClientId, message: &Message| Some(PublishKey::new(client, "1", false, message));
    let mut of_another = message("a", "tablet", Epoch(6));
    of_another.key = key(&of_another.client, &of_another.message);
    let mut elsewhere = message("b", "phone", Epoch(5));
    elsewhere.key = key(&elsewhere.client, &elsewhere.message);
    let records = [hello, of_another, elsewhere].map(|it| record(&it));
    assert!(replica.send(A1, &records).is_empty());
    assert_eq!(replica.state.key_count(), 3);
}

#[test]
fn a_key_is_known_for_ten_minutes_at_least_and_then_forgotten() {
    let mut replica = replica();
    assert!(!replica.state.has_timers());
    replica.send(A1, &[record(&keyed("old", b"x"))]);
    assert!(replica.state.has_timers(), "somebody has to count");
    replica.pass_s(TEN_MINUTES_S - 1);
    replica.send(A1, &[record(&keyed("young", b"x"))]);
    replica.pass_s(TEN_MINUTES_S);
    let again = |key| record(&keyed(key, b"x"));
    let outcome = replica.send(A1, &[again("young")]);
    assert_eq!(outcome.duplicates, [0]);
    replica.pass_s(1);
    assert!(replica.send(A1, &[again("old")]).is_empty());
    replica.pass_s(2 * TEN_MINUTES_S);
    assert_eq!(replica.state.key_count(), 0);
    assert!(!replica.state.has_timers());
    assert!(replica.send(A1, &[again("young")]).is_empty());
}

#[test]
fn many_keys_are_found_after_a_restart() {
    let mut replica = replica();
    let keys: Vec<_> = (0..600)
        .map(|number| keyed(&number.to_string(), b"x"))
        .collect();
    let records: Vec<_> = keys.iter().map(record).collect();
    assert!(replica.send(A1, &records).is_empty());
    let mut state = replica.reloaded();
    let again = Append {
        stream: B1,
        seq: 1,
        has_control: true,
        count: 600,
        records: {
            let mut bytes = BytesMut::new();
            records.iter().for_each(|record| record.encode(&mut bytes));
            bytes.freeze()
        },
    };
    let answer = state.apply(replica.index + 1, &PartitionCommand::Append(again).encode());
    let PartitionAnswer::Append(AppendAnswer::Accepted(outcome)) = answer else {
        panic!("{answer:?}");
    };
    assert_eq!(outcome.duplicates, (0..600).collect::<Vec<_>>());
    let places = outcome.originals.iter().map(|(_, place)| place.ordinal());
    assert_eq!(places.collect::<Vec<_>>(), outcome.duplicates);
}

#[test]
fn past_the_limit_a_new_key_is_refused_and_a_known_one_is_not() {
    let mut replica = replica();
    replica.apply(&PartitionCommand::SetLimits(PartitionLimits {
        keys_max: 1,
        ..PartitionLimits::default()
    }));
    replica.send(A1, &[record(&keyed("1", b"x"))]);
    let outcome = replica.send(A1, &[record(&keyed("1", b"x")), record(&keyed("2", b"x"))]);
    assert_eq!((outcome.duplicates, outcome.full), (vec![0], vec![1]));
}

#[test]
fn a_message_rejected_at_the_retained_limit_does_not_store_its_key() {
    let mut replica = replica();
    let limit = |retained_max| {
        PartitionCommand::SetLimits(PartitionLimits {
            retained_max,
            ..PartitionLimits::default()
        })
    };
    replica.apply(&limit(0));
    let mut retained = keyed("1", b"x");
    retained.retain = true;
    assert_eq!(replica.send(A1, &[record(&retained)]).full, [0]);
    replica.apply(&limit(1));
    assert!(replica.send(A1, &[record(&retained)]).is_empty());
}

#[test]
fn a_qos_2_duplicate_gets_the_original_position() {
    let mut replica = replica();
    let mut publish = keyed("1", b"x");
    publish.qos = QoS::ExactlyOnce;
    let with_id = |number, publish: &Publish| {
        Record::Publish(Publish {
            dedup: Some(Dedup {
                session: Epoch(5),
                packet_id: packet_id(number),
            }),
            ..publish.clone()
        })
    };
    replica.send(A1, &[with_id(1, &publish)]);
    let first = Position::at(replica.index, 0);
    // The duplicate is detected by its packet id, then by its key under a new packet id, and then by that new id.
    for number in [1, 2, 2] {
        let outcome = replica.send(B1, &[with_id(number, &publish)]);
        assert_eq!(outcome.duplicates, [0]);
        assert_eq!(outcome.originals, [(0, first)], "packet id {number}");
    }
}

#[test]
fn a_retried_batch_gets_the_original_log_index() {
    let mut replica = replica();
    let records = [publish("phone", Epoch(5))];
    for seq in 1..=40 {
        replica.append(A1, seq, &records);
    }
    let last = replica.index;
    let again = |replica: &mut Replica, seq| match replica.append(A1, seq, &records) {
        AppendAnswer::Duplicate { index, .. } => index,
        other => panic!("{other:?}"),
    };
    assert_eq!(again(&mut replica, 40), Some(last));
    assert_eq!(again(&mut replica, 9), Some(last - 31));
    assert_eq!(again(&mut replica, 8), None, "no correct node asks");
}

/// A message stored in data format 1 has no position, but its duplicates are still detected.
#[test]
fn rows_of_both_data_formats_coexist() {
    let mut replica = Replica::configured();
    let mut publish = message("a", "phone", Epoch(5));
    publish.qos = QoS::ExactlyOnce;
    let with_id = |number| {
        Record::Publish(Publish {
            dedup: Some(Dedup {
                session: Epoch(5),
                packet_id: packet_id(number),
            }),
            ..publish.clone()
        })
    };
    replica.send(A1, &[with_id(1)]);
    replica.apply(&PartitionCommand::RaiseVersion { to: Version(2) });
    replica.send(A1, &[with_id(2)]);
    let second = Position::at(replica.index, 0);
    let outcome = replica.send(B1, &[with_id(1), with_id(2)]);
    assert_eq!(outcome.duplicates, [0, 1]);
    assert_eq!(outcome.originals, [(1, second)]);
    let release = |number| Record::Release {
        client: client("phone"),
        session: Epoch(5),
        packet_id: number,
    };
    replica.send(A1, &[release(Some(packet_id(2)))]);
    replica.send(A1, &[release(None)]);
    assert!(replica.send(A1, &[with_id(1)]).is_empty());
}
