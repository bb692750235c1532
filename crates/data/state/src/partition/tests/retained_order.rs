//! The order of retained messages that are delivered before their commit.

use super::*;
use crate::Extensions;

/// An acknowledged write of the topic `a`.
fn write(id: &'static str, stamp: u64, payload: &'static str) -> Publish {
    Publish {
        retain: true,
        extensions: Extensions {
            retained_stamp: Some(stamp),
            ..Extensions::NONE
        },
        message: Arc::new(Message::new(topic("a"), payload.into())),
        ..message("a", id, Epoch(1))
    }
}

/// The write at QoS 0, from a node that has seen the log up to `seen_index`.
fn behind(mut write: Publish, seen_index: u64) -> Publish {
    write.qos = QoS::AtMostOnce;
    write.reach = Reach::RetainedOnly;
    write.extensions.seen_index = Some(seen_index);
    write
}

/// Commits a write, and returns the value of `a`, which is empty if it has none.
fn commit(replica: &mut Replica, write: Publish) -> Bytes {
    assert!(replica.send(A1, &[Record::Publish(write)]).is_empty());
    let found = replica.state.retained().matching(&filter("a"), None, 1);
    let payload = found.first().map(|it| it.publish.message.payload.clone());
    payload.unwrap_or_default()
}

#[test]
fn an_answer_wins_at_any_qos_and_also_if_it_clears_the_topic() {
    for payload in ["answer", ""] {
        let answer = write("backend", 20, payload);
        for answer in [answer.clone(), behind(answer, 0)] {
            let mut replica = Replica::configured();
            commit(&mut replica, answer);
            for late in ["state", ""] {
                let late = behind(write("device", 10, late), 0);
                assert_eq!(commit(&mut replica, late), payload);
            }
            let next = behind(write("device", 30, "next"), 0);
            assert_eq!(commit(&mut replica, next), "next");
        }
    }
}

#[test]
fn a_slow_clock_loses_no_write_whose_order_is_certain() {
    for payload in ["first", ""] {
        let mut replica = Replica::configured();
        let first = write("backend", 20, payload);
        let mut after = |first: &Publish, second: fn(u64) -> Publish| {
            commit(&mut replica, first.clone());
            let second = second(replica.index);
            commit(&mut replica, second)
        };
        let acknowledged = |_| write("device", 10, "second");
        assert_eq!(after(&first, acknowledged), "second");
        let has_seen_it = |index| behind(write("device", 10, "second"), index);
        assert_eq!(after(&first, has_seen_it), "second");
        let same_client = |_| behind(write("backend", 10, "second"), 0);
        assert_eq!(after(&first, same_client), "second");
        let will = Publish {
            extensions: Extensions::NONE,
            ..write("device", 0, "offline")
        };
        let held = |_| behind(write("other", 10, "second"), 0);
        assert_eq!(after(&will, held), "second");
        let by_http = |_| behind(write("", 10, "second"), 0);
        assert_eq!(after(&write("", 20, payload), by_http), payload);
    }
}

#[test]
fn the_writes_of_one_client_keep_their_order_however_they_commit() {
    let of = |epoch, stamp: Option<u64>, payload| {
        let mut write = write("device", 0, payload);
        write.epoch = Epoch(epoch);
        write.extensions.retained_stamp = stamp;
        write
    };
    for payload in ["first", ""] {
        for (first, late, is_outdated) in [
            ((1, Some(20)), (1, 10), true),
            ((1, Some(20)), (1, 30), false),
            // The clocks of two nodes do not matter.
            ((2, Some(20)), (1, 30), true),
            ((1, Some(20)), (2, 10), false),
            // These are wills.
            ((2, None), (1, 10), true),
            ((1, None), (2, 10), false),
        ] {
            let mut replica = Replica::of_version(Version::PARKED_RETAINED);
            commit(&mut replica, of(first.0, first.1, payload));
            let value = commit(&mut replica, behind(of(late.0, Some(late.1), "late"), 0));
            let expected = if is_outdated { payload } else { "late" };
            assert_eq!(value, expected, "{late:?} after {first:?}");
        }
    }
}

#[test]
fn clearings_are_bounded_in_time_and_number() {
    let late = || behind(write("device", 10, "state"), 0);
    let mut replica = Replica::configured();
    commit(&mut replica, write("backend", 20, ""));
    replica.pass_s(59);
    assert_eq!(commit(&mut replica, late()), "");
    assert!(replica.state.has_timers());
    replica.pass_s(1);
    assert!(!replica.state.has_timers());
    assert_eq!(commit(&mut replica, late()), "state");

    replica.apply(&PartitionCommand::SetLimits(PartitionLimits {
        memory: Some(MemoryShare::equal(20_000)),
        ..PartitionLimits::default()
    }));
    commit(&mut replica, write("backend", 20, ""));
    let others = (0..64).map(|number| {
        let mut other = write("backend", 20, "");
        Arc::make_mut(&mut other.message).topic = format!("b/{number}").try_into().unwrap();
        Record::Publish(other)
    });
    replica.send(A1, &Vec::from_iter(others));
    assert_eq!(replica.state.clearings.keys().count(), 64);
    assert_eq!(commit(&mut replica, late()), "state");
}
