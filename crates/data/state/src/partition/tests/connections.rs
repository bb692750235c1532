//! Connection events.

use proptest::prelude::*;
use serde_json::{Value, json};

use super::*;
use crate::{ConnectionDetails, ConnectionRecord, Version};

const NOW_MS: u64 = 9000;

fn details(connected_ms: u64) -> ConnectionDetails {
    ConnectionDetails {
        user: Some(Text::from_static("ann")),
        connected_ms,
        node: Text::from_static("node1"),
        address: Text::from_static("192.0.2.1:5"),
    }
}

fn attach(id: &'static str, owner: &'static str) -> Record {
    Record::Attach {
        client: client(id),
        clean_start: true,
        session_expiry_s: 0,
        will: None,
        owner: Some(Text::from_static(owner)),
        replaces_foreign: false,
        replaces: None,
    }
}

fn opened(id: &'static str, connected_ms: u64) -> Record {
    let client = client(id);
    let details = details(connected_ms);
    ConnectionRecord::Opened { client, details }.into()
}

fn open(replica: &mut Replica, on: NodeIncarnation, id: &'static str, at_ms: u64) -> Epoch {
    let records = [attach(id, "ann"), opened(id, at_ms)];
    replica.send(on, &records).attached[0].epoch
}

fn closing(id: &'static str, epoch: Epoch, connected_ms: u64) -> [Record; 2] {
    let closed = ConnectionRecord::Closed {
        client: client(id),
        epoch,
        details: details(connected_ms),
        time_ms: connected_ms + 1,
        cause: Text::from_static("lost"),
    };
    [closed.into(), detach(id, epoch, false)]
}

fn emit(replica: &mut Replica, is_on: bool) {
    let now_ms = NOW_MS;
    replica.apply(&PartitionCommand::EmitConnectionEvents { now_ms, is_on });
}

/// Emits the due events, and returns the two times and the cause of all that are in the outbox.
fn events(replica: &mut Replica) -> Vec<Value> {
    emit(replica, true);
    let events = replica.wills().into_iter().map(|payload| {
        let event: Value = serde_json::from_slice(&payload).unwrap();
        json!([event["connected_ms"], event["time_ms"], event["cause"]])
    });
    events.collect()
}

#[test]
fn an_event_has_its_own_topic_and_its_user_as_the_sender() {
    let mut replica = Replica::of_version(Version::NEWEST);
    let id = "a/+#\"é-1";
    let epoch = open(&mut replica, A1, id, 10);
    replica.send(A1, &closing(id, epoch, 10));
    emit(&mut replica, true);
    let [(_, Record::Publish(event))] = &replica.sent_out()[..] else {
        panic!("not one event")
    };
    let message = &event.message;
    assert_eq!(
        message.topic.as_str(),
        "$events/connections/a%2F%2B%23%22%C3%A9-1"
    );
    assert_eq!(message.sender.as_deref(), Some("ann"));
    assert_eq!(
        message.payload,
        r#"{"client":"a/+#\"é-1","user":"ann","connected_ms":10,"time_ms":11,"node":"node1","address":"192.0.2.1:5","cause":"lost"}"#
    );
}

#[test]
fn a_connection_on_a_dead_node_ends_at_the_latest_when_its_client_returns() {
    let mut replica = Replica::of_version(Version::NEWEST);
    open(&mut replica, A1, "phone", 10);
    open(&mut replica, A1, "tablet", 20);
    open(&mut replica, B1, "phone", 30);
    assert!(events(&mut replica).is_empty());
    replica.apply(&PartitionCommand::EndStream { stream: A1 });
    let mut events = events(&mut replica);
    events.sort_by_key(|it| it[0].as_u64());
    assert_eq!(
        events,
        [
            json!([10, 30, "node_lost"]),
            json!([20, NOW_MS, "node_lost"])
        ]
    );
}

#[test]
fn the_deletion_of_a_session_is_no_takeover() {
    let mut replica = Replica::of_version(Version::NEWEST);
    let epoch = open(&mut replica, A1, "phone", 10);
    let client = client("phone");
    replica.send(
        B1,
        &[attach("phone", "ann"), Record::MarkDeleted { client }],
    );
    replica.send(A1, &closing("phone", epoch, 10));
    assert_eq!(events(&mut replica), [json!([10, 11, "session_deleted"])]);
}

#[test]
fn a_rejected_attach_opens_no_connection() {
    let mut replica = Replica::of_version(Version::NEWEST);
    replica.send(A1, &[attach("phone", "ben")]);
    replica.send(A1, &[attach("phone", "ann"), opened("phone", 10)]);
    replica.apply(&PartitionCommand::EndStream { stream: A1 });
    assert!(events(&mut replica).is_empty());
}

#[test]
fn events_wait_for_the_outbox_and_can_be_discarded() {
    let limit = |outbox_bytes_max| {
        PartitionCommand::SetLimits(PartitionLimits {
            outbox_bytes_max,
            ..PartitionLimits::default()
        })
    };
    let forget = |user| Record::from(ConnectionRecord::Forget(Text::from_static(user)));
    for (erased, is_on, expected) in [("ben", true, 1), ("ann", true, 0), ("ben", false, 0)] {
        let mut replica = Replica::of_version(Version::NEWEST);
        let epoch = open(&mut replica, A1, "phone", 10);
        replica.apply(&limit(0));
        replica.send(A1, &closing("phone", epoch, 10));
        assert!(events(&mut replica).is_empty());
        replica.apply(&limit(1 << 20));
        replica.send(B1, &[forget(erased)]);
        emit(&mut replica, is_on);
        assert_eq!(events(&mut replica).len(), expected);
        assert_eq!(replica.state.connections().memory(), 0);
    }
}

#[test]
fn a_restore_and_a_split_end_each_connection_once() {
    let ids = ["a", "b", "c", "d", "e", "f"];
    let mut replica = Replica::default();
    for id in ids {
        open(&mut replica, A1, id, 10);
    }
    let mut states = vec![replica.state];
    let restore = Restore {
        index: 100,
        resume_sessions: false,
    };
    restore.apply(&mut states);
    let mut count = 0;
    for mut state in Split::new(1, 4).unwrap().apply(states) {
        let (now_ms, is_on) = (NOW_MS, true);
        state.apply(
            101,
            &PartitionCommand::EmitConnectionEvents { now_ms, is_on }.encode(),
        );
        count += state.outbox().iter().map(|it| it.count).sum::<u32>();
    }
    assert_eq!(count as usize, ids.len());
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(48))]

    /// Connections take each other over, and their detaches are late and repeated. Some were opened
    /// while events were off, some are refused, and the rest end with their nodes.
    #[test]
    fn each_accepted_connection_has_one_event(steps in prop::collection::vec((0..6_u8, 0..64_usize), 0..30)) {
        let mut replica = Replica::of_version(Version::NEWEST);
        let mut connections = Vec::new();
        let mut expected = BTreeMap::new();
        let mut detached = HashSet::new();
        for (at_ms, (step, choice)) in (1..).zip(steps) {
            let (id, node) = (["a", "b"][choice % 2], [A1, B1][choice / 2 % 2]);
            if step < 2 {
                connections.push((id, node, open(&mut replica, node, id, at_ms), at_ms));
                expected.insert(at_ms, "node_lost");
            } else if step == 2 {
                let epoch = replica.send(node, &[attach(id, "ann")]).attached[0].epoch;
                connections.push((id, node, epoch, at_ms));
            } else if step == 3 {
                emit(&mut replica, true);
            } else if !connections.is_empty() {
                let (id, node, epoch, at_ms) = connections[choice % connections.len()];
                let is_accepted = step == 4;
                let records = closing(id, epoch, at_ms);
                replica.send(node, &records[usize::from(!is_accepted)..]);
                if detached.insert(epoch) {
                    expected.remove(&at_ms);
                    expected.extend(is_accepted.then_some((at_ms, "lost")));
                }
            }
        }
        for stream in [A1, B1] {
            replica.apply(&PartitionCommand::EndStream { stream });
        }
        let mut found = Vec::from_iter(events(&mut replica).iter().map(|it| json!([it[0], it[2]])));
        found.sort_by_key(|it| it[0].as_u64());
        prop_assert_eq!(found, Vec::from_iter(expected.into_iter().map(|it| json!(it))));
        prop_assert_eq!(replica.state.connections().memory(), 0);
    }
}
