//! The `presence` and `waiting` events.

use super::*;
use crate::Version;

fn replica() -> Replica {
    let mut replica = Replica::configured();
    replica.apply(&PartitionCommand::RaiseVersion { to: Version(2) });
    replica.apply(&PartitionCommand::SetEvents { is_on: true });
    replica
}

/// Publishes the pending events, and returns their payloads.
pub(super) fn emitted(replica: &mut Replica) -> Vec<String> {
    let before = messages(replica).len();
    replica.apply(&PartitionCommand::EmitEvents);
    messages(replica).split_off(before)
}

/// The payloads of all published events.
fn messages(replica: &Replica) -> Vec<String> {
    let records = replica.sent_out().into_iter();
    let payloads = records.filter_map(|(_, record)| {
        let Record::Publish(publish) = record else {
            return None;
        };
        assert_eq!(publish.qos, QoS::AtLeastOnce);
        let topic = publish.message.topic.as_str();
        assert!(
            topic == "$events/presence/0" || topic == "$events/waiting/0",
            "{topic}"
        );
        Some(String::from_utf8(publish.message.payload.to_vec()).unwrap())
    });
    payloads.collect()
}

#[test]
fn the_latest_event_of_each_session_is_published_once() {
    let mut replica = replica();
    let attached = replica.connect(A1, "phone", false, 60, None);
    replica.connect(A1, "tablet", false, 0, None);
    replica.send(A1, &[detach("phone", attached.epoch, true)]);
    assert!(replica.state.has_pending_events());
    let expected = r#"{"events":[{"client":"phone","event":"disconnected","reason":"by client"},{"client":"tablet","event":"connected"}]}"#;
    assert_eq!(emitted(&mut replica), [expected]);
    assert!(!replica.state.has_pending_events());
    assert!(emitted(&mut replica).is_empty());
    // A node dies, and a session ends.
    replica.apply(&PartitionCommand::EndStream { stream: A1 });
    replica.pass_s(62);
    let expected = r#"{"events":[{"client":"phone","event":"ended"},{"client":"tablet","event":"disconnected","reason":"node lost"}]}"#;
    assert_eq!(emitted(&mut replica), [expected]);
}

#[test]
fn events_name_the_user_and_escape_names() {
    let mut replica = replica();
    let id = r#"a"},{"b"#;
    replica.try_connect_as(A1, id, false, 0, None, Some("ann"));
    let expected = r#"{"events":[{"client":"a\"},{\"b","event":"connected","user":"ann"}]}"#;
    assert_eq!(emitted(&mut replica), [expected]);
}

#[test]
fn a_full_outbox_delays_events_and_rejects_no_attach() {
    let mut replica = replica();
    let limit = |outbox_bytes_max| {
        PartitionCommand::SetLimits(PartitionLimits {
            outbox_bytes_max,
            ..PartitionLimits::default()
        })
    };
    replica.apply(&limit(0));
    replica.connect(A1, "phone", false, 0, None);
    assert!(!replica.state.has_pending_events(), "nobody need try");
    assert!(emitted(&mut replica).is_empty());
    replica.apply(&limit(1 << 20));
    assert!(replica.state.has_pending_events());
    assert_eq!(emitted(&mut replica).len(), 1);
}

#[test]
fn no_events_are_recorded_while_they_are_disabled() {
    let mut replica = replica();
    replica.connect(A1, "phone", false, 0, None);
    replica.apply(&PartitionCommand::SetEvents { is_on: false });
    replica.connect(A1, "tablet", false, 0, None);
    assert!(!replica.state.has_pending_events());
}

/// Reports a commit to `chat/42` in the other partition, and returns the resulting events.
fn committed(replica: &mut Replica, position: Position, late: bool) -> Vec<String> {
    let queued = QueuedMessage {
        topic: topic("chat/42"),
        position,
    };
    if !replica.state.is_unannounced(THERE, &queued, late) {
        return Vec::new();
    }
    replica.apply(&PartitionCommand::AnnounceQueued {
        partition: THERE,
        late,
        messages: vec![queued],
    });
    emitted(replica)
}

#[test]
fn an_offline_client_is_named_once_until_it_reconnects() {
    let mut replica = replica();
    let since = [(THERE, Position(10))];
    for id in ["phone", "tablet", "laptop"] {
        let attached = replica.connect(A1, id, false, 60, None);
        let qos = if id == "laptop" {
            QoS::AtMostOnce
        } else {
            QoS::AtLeastOnce
        };
        replica.send(
            A1,
            &[subscribe(
                id,
                attached.epoch,
                subscription("chat/#", qos, &since),
            )],
        );
        if id != "tablet" {
            replica.send(A1, &[detach(id, attached.epoch, true)]);
        }
    }
    emitted(&mut replica);
    assert!(
        committed(&mut replica, Position(9), false).is_empty(),
        "before it subscribed"
    );
    let phone = [r#"{"clients":{"phone":null}}"#];
    assert_eq!(committed(&mut replica, Position(11), false), phone);
    assert!(
        committed(&mut replica, Position(12), false).is_empty(),
        "it is known"
    );
    // Some seconds later, the connected client has still not acknowledged it.
    assert_eq!(
        committed(&mut replica, Position(11), true),
        [r#"{"clients":{"tablet":null}}"#]
    );
    let attached = replica.connect(B1, "phone", false, 60, None);
    replica.send(B1, &[detach("phone", attached.epoch, true)]);
    emitted(&mut replica);
    assert_eq!(committed(&mut replica, Position(13), false), phone);
}

#[test]
fn a_client_that_has_acknowledged_a_message_is_not_named() {
    let mut replica = replica();
    let attached = replica.connect(A1, "phone", false, 60, None);
    let since = [(THERE, Position(10))];
    let subscription = subscription("chat/42", QoS::AtLeastOnce, &since);
    replica.send(A1, &[subscribe("phone", attached.epoch, subscription)]);
    replica.send(
        A1,
        &[Record::Progress {
            floors: vec![(THERE, Position(12))],
            laggards: Vec::new(),
            joined: vec![(client("phone"), attached.epoch)],
        }],
    );
    emitted(&mut replica);
    assert!(committed(&mut replica, Position(12), true).is_empty());
    // Its node has not reported that it is behind.
    assert!(committed(&mut replica, Position(13), true).is_empty());
    replica.send(
        A1,
        &[Record::Progress {
            floors: Vec::new(),
            laggards: vec![Laggard {
                client: client("phone"),
                epoch: attached.epoch,
                progress: Vec::new(),
            }],
            joined: Vec::new(),
        }],
    );
    assert_eq!(committed(&mut replica, Position(13), true).len(), 1);
}

#[test]
fn a_client_that_connects_before_the_event_is_not_named() {
    let mut replica = replica();
    let attached = replica.connect(A1, "phone", false, 60, None);
    let subscription = subscription("chat/#", QoS::AtLeastOnce, &[]);
    replica.send(A1, &[subscribe("phone", attached.epoch, subscription)]);
    replica.send(A1, &[detach("phone", attached.epoch, true)]);
    replica.apply(&PartitionCommand::AnnounceQueued {
        partition: THERE,
        late: false,
        messages: vec![QueuedMessage {
            topic: topic("chat/42"),
            position: Position(5),
        }],
    });
    replica.connect(A1, "phone", false, 60, None);
    let connected = r#"{"events":[{"client":"phone","event":"connected"}]}"#;
    assert_eq!(emitted(&mut replica), [connected]);
}

#[test]
fn a_woken_client_that_has_connected_is_not_woken_again() {
    let mut replica = replica();
    let attached = replica.connect(A1, "phone", false, 60, None);
    let subscription = subscription("chat/#", QoS::AtLeastOnce, &[]);
    replica.send(A1, &[subscribe("phone", attached.epoch, subscription)]);
    replica.send(A1, &[detach("phone", attached.epoch, true)]);
    emitted(&mut replica);
    assert_eq!(committed(&mut replica, Position(11), false).len(), 1);
    replica.connect(A1, "phone", false, 60, None);
    emitted(&mut replica);
    // The client is about to receive it.
    assert!(committed(&mut replica, Position(11), true).is_empty());
    // After its node fails, it is unknown whether the client did.
    replica.apply(&PartitionCommand::EndStream { stream: A1 });
    assert!(emitted(&mut replica).contains(&r#"{"clients":{"phone":null}}"#.to_owned()));
    let attached = replica.connect(B1, "phone", false, 60, None);
    emitted(&mut replica);

    // The client receives it, and later becomes unresponsive.
    let progress = |laggards, joined| Record::Progress {
        floors: vec![(THERE, Position(11))],
        laggards,
        joined,
    };
    let joined = vec![(client("phone"), attached.epoch)];
    replica.send(B1, &[progress(Vec::new(), joined)]);
    let laggard = Laggard {
        client: client("phone"),
        epoch: attached.epoch,
        progress: Vec::new(),
    };
    replica.send(B1, &[progress(vec![laggard], Vec::new())]);
    assert_eq!(committed(&mut replica, Position(12), true).len(), 1);
}

/// The phone was woken, and lost its connection before it could acknowledge.
#[test]
fn a_client_that_disconnects_with_unacknowledged_messages_is_named_again() {
    let mut replica = replica();
    let attached = replica.connect(A1, "phone", false, 60, None);
    emitted(&mut replica);
    let sent = crate::Inflight {
        packet_id: packet_id(1),
        partition: THERE,
        position: Position(11),
        qos: QoS::AtLeastOnce,
        stage: crate::Stage::Published,
        share: None,
        copy: 0,
    };
    replica.send(
        A1,
        &[Record::Detach {
            client: client("phone"),
            epoch: attached.epoch,
            close_kind: crate::CloseKind::Unclean,
            session_expiry_s: None,
            last: Some(Box::new(crate::SessionProgress {
                cursors: Vec::new(),
                inflight: vec![sent],
            })),
        }],
    );
    assert_eq!(emitted(&mut replica)[1], r#"{"clients":{"phone":null}}"#);
}

#[test]
fn a_woken_client_whose_connect_is_not_accepted_is_woken_again() {
    let mut replica = replica();
    replica.apply(&PartitionCommand::RaiseVersion { to: Version(4) });
    let epoch = replica.connect(A1, "phone", false, 60, None).epoch;
    let chat = subscription("chat/#", QoS::AtLeastOnce, &[(THERE, Position(10))]);
    replica.send(
        A1,
        &[
            subscribe("phone", epoch, chat),
            detach("phone", epoch, true),
        ],
    );
    emitted(&mut replica);
    let woken = committed(&mut replica, Position(11), false);
    assert_eq!(woken.len(), 1);
    let epoch = replica.connect(A1, "phone", false, 60, None).epoch;
    replica.send(A1, &[refused::unused(epoch)]);
    assert!(emitted(&mut replica).contains(&woken[0]));
}

/// A phone that is offline, and that an event has just named.
fn with_a_woken_phone() -> Replica {
    let mut replica = replica();
    replica.apply(&PartitionCommand::RaiseVersion { to: Version(4) });
    // Its session never expires, so only the cooldown needs the clock.
    let epoch = replica.connect(A1, "phone", false, u32::MAX, None).epoch;
    for filter in ["chat/#", "chat/+"] {
        let chat = subscription(filter, QoS::AtLeastOnce, &[]);
        replica.send(A1, &[subscribe("phone", epoch, chat)]);
    }
    replica.send(A1, &[detach("phone", epoch, true)]);
    emitted(&mut replica);
    assert_eq!(committed(&mut replica, Position(11), false), PHONE);
    assert!(committed(&mut replica, Position(11), true).is_empty());
    assert!(replica.state.has_timers());
    replica
}

const PHONE: [&str; 1] = [r#"{"clients":{"phone":null}}"#];

#[test]
fn a_client_that_never_arrives_is_named_again_for_a_later_message() {
    let mut replica = with_a_woken_phone();
    replica.pass_s(31);
    assert!(emitted(&mut replica).is_empty(), "no further message");
    assert!(!replica.state.has_timers());
    assert_eq!(committed(&mut replica, Position(12), false), PHONE);
}

#[test]
fn messages_during_the_cooldown_cause_one_event_at_its_end() {
    let mut replica = with_a_woken_phone();
    for position in 12..42 {
        assert!(committed(&mut replica, Position(position), false).is_empty());
        replica.pass_s(1);
    }
    replica.pass_s(1);
    assert_eq!(emitted(&mut replica), PHONE);
    replica.pass_s(31);
    assert!(emitted(&mut replica).is_empty());
}

#[test]
fn a_client_that_connects_during_the_cooldown_is_not_named_at_its_end() {
    let mut replica = with_a_woken_phone();
    committed(&mut replica, Position(12), false);
    let epoch = replica.connect(A1, "phone", false, 60, None).epoch;
    replica.send(A1, &[detach("phone", epoch, true)]);
    emitted(&mut replica);
    replica.pass_s(31);
    assert!(emitted(&mut replica).is_empty());
}

#[test]
fn a_session_that_is_deleted_or_replaced_by_a_refused_connect_has_ended() {
    let ended = [r#"{"events":[{"client":"phone","event":"ended"}]}"#];
    let clean_start = Record::Attach {
        client: client("phone"),
        clean_start: true,
        session_expiry_s: 0,
        will: None,
        owner: None,
        replaces_foreign: false,
        replaces: None,
    };
    let deleted = Record::MarkDeleted {
        client: client("phone"),
    };
    let with_a_session = || {
        let mut replica = Replica::of_version(Version(4));
        replica.connect(A1, "phone", false, 60, None);
        replica.apply(&PartitionCommand::SetEvents { is_on: true });
        replica
    };
    let mut replica = with_a_session();
    let outcome = replica.send(A1, &[clean_start.clone(), deleted]);
    assert_eq!(emitted(&mut replica), ended, "before the detach");
    replica.send(A1, &[refused::unused(outcome.attached[0].epoch)]);
    assert_eq!(emitted(&mut replica), ended);

    let mut replica = with_a_session();
    let outcome = replica.send(A1, &[clean_start]);
    replica.send(A1, &[refused::unused(outcome.attached[0].epoch)]);
    assert_eq!(emitted(&mut replica), ended);
}
