//! Produce requests to Kafka, and the meaning of its errors.

use super::kafka_server::start;
use super::{
    assert_failure, certificate, closed_port, destination, event, full_event, listener, sender,
};
use crate::kafka::record;
use crate::{Destination, Mechanism, Outcome, Sasl};

fn at(port: u16) -> Destination {
    destination(&format!("kafka://127.0.0.1:{port}/events"))
}

#[test]
fn a_record_has_everything_of_its_message_and_no_forged_header() {
    let event = full_event();
    let (record, id) = (record(&event), event.id.to_string());
    assert_eq!(record.key.unwrap(), event.message.topic.as_str().as_bytes());
    assert_eq!(record.value.unwrap(), b"hi");
    assert_eq!(record.timestamp.timestamp_millis(), 1_800_000_000_123);
    let pairs = br#"[["a","1"],["a","\"2\""]]"#;
    let expected: [(&str, &[u8]); 11] = [
        ("a", b"1"),
        ("content-type", b"text/x-chat"),
        ("magpie-correlation-data", b"\xff\0"),
        ("magpie-expiry-interval", b"60"),
        ("magpie-id", id.as_bytes()),
        ("magpie-qos", b"2"),
        ("magpie-response-topic", b"replies"),
        ("magpie-retain", b"true"),
        ("magpie-sender", b"ann\r\nx-forged: 1"),
        ("magpie-time", b"1800000000123"),
        ("magpie-user-properties", pairs),
    ];
    let expected = expected.map(|(name, value)| (name.to_owned(), value.to_vec()));
    assert_eq!(Vec::from_iter(record.headers), expected);
}

#[tokio::test]
async fn records_go_to_the_partition_of_their_topic_over_kept_connections() {
    let (port, state) = start(None).await;
    state.lock().partitions = 1000;
    let sender = sender(&at(port));
    let events = [event(1, "21", ""), event(2, "abc", ""), event(3, "21", "")];
    for _ in 0..2 {
        assert_eq!(sender.send(&events).await, Outcome::Delivered);
    }
    let mut state = state.lock();
    state.batches.sort_unstable();
    assert_eq!(state.batches, [(107, 1), (107, 1), (340, 2), (340, 2)]);
    assert_eq!(state.connections, 3);
}

#[tokio::test]
async fn only_a_record_that_is_too_large_by_itself_is_rejected() {
    let (port, state) = start(None).await;
    let sender = sender(&at(port));
    let events = vec![event(1, "a", vec![0; 200_000]); 7];
    assert_eq!(sender.send(&events).await, Outcome::Delivered);
    assert_eq!(state.lock().batches, [(0, 2), (0, 2), (0, 2), (0, 1)]);
    let events = [event(2, "a", vec![0; 1 << 20]), event(3, "a", "")];
    assert_failure(&sender.send(&events).await, "rejected", "MessageTooLarge");
    assert_eq!(state.lock().batches.len(), 4, "nothing overtakes it");
}

#[tokio::test]
async fn errors_are_classified_and_the_next_send_recovers() {
    let (port, state) = start(None).await;
    let sender = sender(&at(port));
    let events = [event(1, "a", "")];
    for (code, kind, name) in [
        (3, "retry", "UnknownTopicOrPartition"),
        (6, "retry", "NotLeaderOrFollower"),
        (19, "retry", "NotEnoughReplicas"),
        (87, "rejected", "InvalidRecord"),
        (29, "pause", "TopicAuthorizationFailed"),
    ] {
        state.lock().error = code;
        assert_failure(&sender.send(&events).await, kind, name);
        state.lock().error = 0;
        assert_eq!(sender.send(&events).await, Outcome::Delivered);
    }
}

#[tokio::test]
async fn a_stalled_server_holds_no_send_for_ever() {
    let (port, state) = start(None).await;
    state.lock().stalls = true;
    let sender = sender(&Destination {
        timeout_ms: Some(300),
        ..at(port)
    });
    let outcome = sender.send(&[event(1, "a", "")]).await;
    assert_failure(&outcome, "retry", "within 300ms");
}

#[tokio::test]
async fn one_working_bootstrap_server_is_enough() {
    let ((_socket, closed), (_listener, silent)) = (closed_port(), listener().await);
    let (port, _state) = start(None).await;
    let url = format!("kafka://127.0.0.1:{closed},127.0.0.1:{silent},127.0.0.1:{port}/events");
    let outcome = sender(&destination(&url)).send(&[event(1, "a", "")]).await;
    assert_eq!(outcome, Outcome::Delivered);
}

#[tokio::test]
async fn the_probe_writes_nothing_and_says_what_is_wrong() {
    let (port, state) = start(None).await;
    assert_eq!(sender(&at(port)).probe().await, Ok(()));
    assert!(state.lock().batches.is_empty());
    state.lock().partitions = 0;
    let reason = sender(&at(port)).probe().await.unwrap_err();
    assert!(reason.contains("no topic events"), "{reason}");
    let (_socket, closed) = closed_port();
    let reason = sender(&at(closed)).probe().await.unwrap_err();
    assert!(reason.contains("refused"), "{reason}");
    assert!(!reason.contains("retries"), "{reason}");
}

#[tokio::test]
async fn tls_and_sasl_are_required_to_match() {
    let (tls, ca) = certificate();
    let (port, state) = start(Some(tls)).await;
    state.lock().credentials = Some(b"\0ann\0hunter2");
    let events = [event(1, "a", "")];
    let send = async |ca: &str, sasl: Option<(Mechanism, &str)>| {
        let destination = Destination {
            ca: Some(ca.to_owned()),
            sasl: sasl.map(|(mechanism, password)| Sasl {
                mechanism,
                username: "ann".to_owned(),
                password: password.to_owned(),
            }),
            ..at(port)
        };
        let outcome = sender(&destination).send(&events).await;
        assert!(!format!("{outcome:?}").contains("hunter"));
        outcome
    };
    let right = Some((Mechanism::Plain, "hunter2"));
    let wrong = Some((Mechanism::Plain, "hunter3"));
    let scram = Some((Mechanism::ScramSha512, "hunter2"));
    assert_failure(&send(&certificate().1, right).await, "retry", "certificate");
    assert_failure(&send(&ca, None).await, "retry", "TLS or SASL");
    assert_failure(&send(&ca, wrong).await, "pause", "password");
    assert_failure(&send(&ca, scram).await, "pause", "mechanism");
    assert!(state.lock().batches.is_empty());
    assert_eq!(send(&ca, right).await, Outcome::Delivered);
}
