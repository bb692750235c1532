//! The cursor of push events, and the sessions that they name.

use super::*;
use crate::Binding;

const NEWEST: Position = Position(20);

fn newest() -> NewestMessage {
    NewestMessage {
        topic: topic("chat/42"),
        position: NEWEST,
        publisher: client("writer"),
        by_others: Position::START,
    }
}

fn named(replica: &Replica, newest: &NewestMessage, after: &str, limit: usize) -> Vec<String> {
    let recipients = replica.state.recipients().list(THERE, newest, after, limit);
    recipients.iter().map(|it| it.client.to_string()).collect()
}

fn chat() -> StoredSubscription {
    subscription("chat/42", QoS::AtLeastOnce, &[(THERE, Position(10))])
}

fn subscribed(replica: &mut Replica, id: &'static str, subscription: StoredSubscription) -> Epoch {
    let epoch = replica.connect(A1, id, false, 60, None).epoch;
    replica.send(A1, &[subscribe(id, epoch, subscription)]);
    epoch
}

fn progress(floor: u64, laggards: Vec<Laggard>, joined: Vec<(ClientId, Epoch)>) -> Record {
    Record::Progress {
        floors: vec![(THERE, Position(floor))],
        laggards,
        joined,
    }
}

#[test]
fn a_step_takes_effect_once() {
    let mut replica = Replica::configured();
    let open = PushCursor {
        after: Position(5),
        round: Some(OpenRound {
            upto: Position(9),
            topic: topic("chat/42"),
            client: client("phone"),
        }),
    };
    let step = |from, to, event| {
        PartitionCommand::Push(Box::new(PushStep {
            from,
            to,
            events: vec![Bytes::from_static(event)],
        }))
    };
    replica.apply(&step(None, Some(open.clone()), &b"first"[..]));
    // A deposed leader's proposal commits late.
    replica.apply(&step(None, Some(open.clone()), &b"duplicate"[..]));
    assert_eq!(replica.state.push_cursor(), Some(&open));
    replica.apply(&step(Some(open), None, &b"second"[..]));
    assert_eq!(replica.state.push_cursor(), None);
    assert_eq!(replica.wills(), ["first", "second"]);
    let (_, Record::Publish(event)) = &replica.sent_out()[0] else {
        panic!("not a message");
    };
    assert_eq!(event.message.topic.as_str(), "$events/push/0");
}

#[test]
fn an_erasure_awaits_its_withdrawal_only_while_push_events_are_on() {
    let mut replica = Replica::of_version(Version::WITHDRAWALS);
    let cursor = |after| Some(PushCursor { after, round: None });
    let step = |from, to, events: &[&'static str]| {
        let events = events.iter().map(|it| Bytes::from_static(it.as_bytes()));
        let events = events.collect();
        Box::new(PushStep { from, to, events })
    };
    let start = || cursor(Position::START);
    replica.apply(&PartitionCommand::Withdraw(step(None, start(), &["off"])));
    assert_eq!(replica.state.push_cursors().withdrawals.as_ref(), None);
    replica.apply(&PartitionCommand::Push(step(None, start(), &[])));
    replica.apply(&PartitionCommand::Withdraw(step(None, start(), &[])));
    let erase = |replica: &mut Replica| {
        let erasure = crate::Erasure::Message(topic("chat/42"), Position(1));
        replica.send(A1, &[Record::Erase { erasure, at_ms: 0 }]);
        replica.state.pending_erasures().newest()
    };
    let (first, second) = (erase(&mut replica), erase(&mut replica));
    assert!(replica.state.awaits_withdrawal(first));
    for event in ["first", "duplicate"] {
        let step = step(start(), cursor(first), &[event]);
        replica.apply(&PartitionCommand::Withdraw(step));
    }
    assert!(!replica.state.awaits_withdrawal(first) && replica.state.awaits_withdrawal(second));
    assert_eq!(replica.wills(), ["first"]);
    let (_, Record::Publish(event)) = &replica.sent_out()[0] else {
        panic!("not a message");
    };
    assert_eq!(event.message.topic.as_str(), "$events/withdrawn/0");
    replica.apply(&PartitionCommand::Push(step(start(), None, &[])));
    assert!(!replica.state.awaits_withdrawal(second));
}

#[test]
fn a_queued_withdrawal_advances_once_and_outlasts_a_reload() {
    let mut replica = Replica::of_version(Version::QUEUED_WITHDRAWALS);
    let (after, round) = (Position::START, None);
    let cursor = Some(PushCursor { after, round });
    let step = |from, to, event: Option<&'static str>| {
        let events = event.map(Bytes::from).into_iter().collect();
        Box::new(PushStep { from, to, events })
    };
    replica.apply(&PartitionCommand::Push(step(None, cursor.clone(), None)));
    replica.apply(&PartitionCommand::Withdraw(step(
        None,
        cursor.clone(),
        None,
    )));
    for (from, to, event) in [
        (None, "", None),
        (Some(""), "m", Some("first")),
        (Some(""), "m", Some("again")),
    ] {
        let queue = vec![QueuedWithdrawal {
            topic: topic("chat/42"),
            position: NEWEST,
            from: from.map(client),
            to: Some(client(to)),
        }];
        let step = step(cursor.clone(), cursor.clone(), event);
        replica.apply(&PartitionCommand::WithdrawQueued { step, queue });
    }
    assert_eq!(replica.wills(), ["first"]);
    let expected = [((topic("chat/42"), NEWEST), client("m"))].into();
    assert_eq!(replica.reloaded().push_cursors().queued, expected);
    replica.apply(&PartitionCommand::Push(step(cursor.clone(), None, None)));
    assert_eq!(replica.reloaded().push_cursors().queued.len(), 0);
}

#[test]
fn only_sessions_that_lack_the_message_are_named() {
    let mut replica = Replica::of_version(Version(4));
    let epoch = subscribed(&mut replica, "offline", chat());
    replica.send(A1, &[detach("offline", epoch, true)]);
    subscribed(&mut replica, "unresponsive", chat());
    let later = subscription("chat/42", QoS::AtLeastOnce, &[(THERE, NEWEST)]);
    subscribed(&mut replica, "subscribed later", later);
    let at_most_once = subscription("chat/#", QoS::AtMostOnce, &[]);
    subscribed(&mut replica, "qos 0", at_most_once);
    let current = subscribed(&mut replica, "caught up", chat());
    let out_of_order = Laggard {
        client: client("out of order"),
        epoch: subscribed(&mut replica, "out of order", chat()),
        progress: vec![Cursor {
            partition: THERE,
            floor: Position(11),
            done: vec![NEWEST],
        }],
    };
    let joined = vec![(client("caught up"), current)];
    replica.send(A1, &[progress(20, vec![out_of_order], joined)]);
    let epoch = subscribed(&mut replica, "pubrec", chat());
    let bind = Record::Bind {
        client: client("pubrec"),
        epoch,
        bindings: vec![Binding {
            packet_id: packet_id(1),
            partition: THERE,
            position: NEWEST,
            share: None,
            copy: 0,
        }],
    };
    let received = Record::Received {
        client: client("pubrec"),
        epoch,
        packet_ids: vec![packet_id(1)],
    };
    replica.send(A1, &[bind, received]);
    assert_eq!(
        named(&replica, &newest(), "", 10),
        ["offline", "unresponsive"]
    );
}

#[test]
fn recipients_are_paged_by_client_id_and_named_once() {
    let mut replica = Replica::of_version(Version(4));
    for id in ["d", "b", "a", "c"] {
        let epoch = subscribed(&mut replica, id, chat());
        let wide = subscription("chat/#", QoS::AtLeastOnce, &[]);
        replica.send(A1, &[subscribe(id, epoch, wide)]);
    }
    assert_eq!(named(&replica, &newest(), "", 3), ["a", "b", "c"]);
    assert_eq!(named(&replica, &newest(), "c", 3), ["d"]);
    let page = replica.state.recipients().list(THERE, &newest(), "", 3);
    assert!(page.iter().all(|it| it.filters.len() == 2));
}

#[test]
fn no_local_counts_only_the_messages_of_others() {
    let mut replica = Replica::of_version(Version(4));
    let mut no_local = chat();
    no_local.options.no_local = true;
    subscribed(&mut replica, "writer", no_local);
    assert!(named(&replica, &newest(), "", 10).is_empty());
    let after_another = NewestMessage {
        by_others: Position(15),
        ..newest()
    };
    assert_eq!(named(&replica, &after_another, "", 10), ["writer"]);
}

#[test]
fn a_connected_client_is_undecided_until_its_node_reports_or_dies() {
    let mut replica = Replica::of_version(Version(4));
    let awaits = |replica: &Replica, position| {
        let state = &replica.state;
        state
            .recipients()
            .awaits_progress(THERE, &topic("chat/42"), Position(position))
    };
    let joined = vec![(client("phone"), subscribed(&mut replica, "phone", chat()))];
    replica.send(A1, &[progress(15, Vec::new(), joined)]);
    assert!(!awaits(&replica, 15) && awaits(&replica, 20));
    replica.apply(&PartitionCommand::EndStream { stream: A1 });
    assert!(!awaits(&replica, 20));
    assert_eq!(named(&replica, &newest(), "", 10), ["phone"]);
}
