//! Produce requests to Kafka, and the meaning of its errors.

use super::kafka_server::start;
use super::{
    assert_failure, certificate, closed_port, deliver, destination, event, full_event, insist,
    listener, sender,
};
use crate::FailureKind::{Closed, Refused, RejectedEvent, Temporary};
use crate::kafka::record;
use crate::{Destination, Event, Mechanism, Sasl};

/// Events of 20 topics, which Kafka's partitioner spreads over all of four partitions.
fn spread(count: u64) -> Vec<Event> {
    Vec::from_iter((1..=count).map(|it| event(it, &format!("t/{}", it % 20), "x")))
}

fn records(batches: &[(i32, i32)]) -> i32 {
    batches.iter().map(|it| it.1).sum()
}

fn at(port: u16) -> Destination {
    destination(&format!("kafka://127.0.0.1:{port}/events"))
}

#[test]
fn a_record_has_everything_of_its_message_and_no_forged_header() {
    let event = full_event();
    let (record, id) = (record(&event), event.id.to_string());
    assert_eq!(record.key.unwrap(), event.message.topic.as_str());
    assert_eq!(record.value.unwrap(), "hi");
    assert_eq!(record.timestamp, 1_800_000_000_123);
    let pairs = br#"[["a","1"],["a","\"2\""]]"#;
    let expected: [(&str, &[u8]); 12] = [
        ("a", b"1"),
        ("content-type", b"text/x-chat"),
        ("magpie-client-id", b"phone-1"),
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
    let headers = record.headers.iter();
    let headers = headers.map(|(name, value)| (name.as_str(), value.as_deref().unwrap()));
    assert_eq!(Vec::from_iter(headers), expected);
}

#[tokio::test]
async fn records_go_to_the_partition_of_their_topic_over_one_connection() {
    let (port, state) = start(None).await;
    state.lock().partitions = 1000;
    let sender = sender(&at(port));
    let events = [event(1, "21", ""), event(2, "abc", ""), event(3, "21", "")];
    for _ in 0..2 {
        assert_eq!(sender.send(&events).await, Ok(()));
    }
    let mut state = state.lock();
    state.batches.sort_unstable();
    assert_eq!(state.batches, [(107, 1), (107, 1), (340, 2), (340, 2)]);
    assert_eq!(state.connections, 1);
}

#[tokio::test]
async fn only_a_record_that_is_too_large_by_itself_is_rejected() {
    let (port, state) = start(None).await;
    let sender = sender(&at(port));
    let events = Vec::from_iter((1..=7).map(|it| event(it, "a", vec![0; 200_000])));
    assert_eq!(sender.send(&events).await, Ok(()));
    assert_eq!(state.lock().batches, [(0, 2), (0, 2), (0, 2), (0, 1)]);
    let events = [event(2, "a", vec![0; 1 << 20]), event(3, "a", "")];
    assert_failure(
        &sender.send(&events).await,
        RejectedEvent,
        "MessageTooLarge",
    );
    assert_eq!(state.lock().batches.len(), 4, "nothing overtakes it");
}

#[tokio::test]
async fn errors_are_classified_and_the_next_send_recovers() {
    let (port, state) = start(None).await;
    let sender = sender(&at(port));
    let events = [event(1, "a", "")];
    for (code, kind, name) in [
        (3, Temporary, "UnknownTopicOrPartition"),
        (6, Temporary, "NotLeaderOrFollower"),
        (19, Temporary, "NotEnoughReplicas"),
        (87, RejectedEvent, "InvalidRecord"),
        (29, Refused, "TopicAuthorizationFailed"),
    ] {
        state.lock().error = code;
        assert_failure(&sender.send(&events).await, kind, name);
        state.lock().error = 0;
        assert_eq!(sender.send(&events).await, Ok(()));
    }
}

#[tokio::test]
async fn a_quota_delays_the_next_request_and_repeats_nothing() {
    let (port, state) = start(None).await;
    (state.lock().partitions, state.lock().throttle_ms) = (4, 20);
    let sender = sender(&at(port));
    let events = spread(100);
    let sends = events.chunks(20).map(|it| sender.send(it));
    assert_eq!(futures::future::join_all(sends).await, vec![Ok(()); 5]);
    let state = state.lock();
    assert_eq!(
        (records(&state.batches), state.early, state.connections),
        (100, 0, 1)
    );
}

#[tokio::test]
async fn a_failing_partition_repeats_no_record_of_the_others() {
    let (port, state) = start(None).await;
    let events = spread(100);
    for failing in 0..4 {
        *state.lock() = super::kafka_server::State {
            partitions: 4,
            error: 6,
            failing: Some(failing),
            ..Default::default()
        };
        let (mut link, rest) = (sender(&at(port)).link(0), &mut &events[..]);
        for _ in 0..3 {
            assert_failure(&deliver(&mut link, rest).await, Temporary, "NotLeader");
        }
        state.lock().error = 0;
        assert_eq!(deliver(&mut link, rest).await, Ok(()));
        let state = state.lock();
        assert_eq!((state.batches.len(), records(&state.batches)), (4, 100));
    }
}

#[tokio::test]
async fn a_record_on_which_event_hubs_closes_the_connection_is_rejected() {
    let (port, state) = start(None).await;
    state.lock().request_bytes_max = Some(1_046_528);
    let mut link = sender(&at(port)).link(0);
    let mut escaped = event(3, "a", "");
    let properties = std::sync::Arc::make_mut(&mut escaped.message)
        .properties
        .get_or_insert_default();
    let long = magpie_codec::Text::try_from("\u{1}".repeat(60_000)).unwrap();
    properties.user_properties = vec![("a".try_into().unwrap(), long); 3];
    let events = [
        event(1, "a", vec![0; 1_040_000]),
        event(2, "a", vec![0; 1_046_400]),
        escaped,
    ];
    let events = Vec::from_iter(
        events
            .into_iter()
            .chain((4..8).map(|it| event(it, "b", ""))),
    );
    let rest = &mut &events[..];
    for expected in [6, 5] {
        assert_failure(
            &insist(&mut link, rest).await,
            RejectedEvent,
            "1,046,528 bytes",
        );
        assert_eq!(rest.len(), expected);
        *rest = &rest[1..];
    }
    assert_eq!(deliver(&mut link, rest).await, Ok(()));
    assert_eq!(records(&state.lock().batches), 5);

    // Nothing shows that Kafka works, so this may be an outage.
    let alone = [event(9, "a", vec![0; 1_046_400])];
    assert_failure(
        &insist(&mut link, &mut &alone[..]).await,
        Refused,
        "accepts others",
    );

    state.lock().request_bytes_max = Some(1000);
    for kind in [Closed, Closed, Refused, Refused] {
        let result = deliver(&mut link, &mut &[event(10, "a", vec![0; 2000])][..]).await;
        assert_failure(&result, kind, "connection");
    }
}

#[tokio::test]
async fn an_idle_connection_is_replaced_before_event_hubs_drops_it() {
    let (port, state) = start(None).await;
    let sender = sender(&at(port));
    for connections in [1, 2] {
        assert_eq!(sender.send(&spread(1)).await, Ok(()));
        assert_eq!(state.lock().connections, connections);
        tokio::time::pause();
        tokio::time::advance(std::time::Duration::from_secs(170)).await;
        tokio::time::resume();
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
    assert_failure(&outcome, Temporary, "within 300ms");
}

#[tokio::test]
async fn one_working_bootstrap_server_is_enough() {
    let ((_socket, closed), (_listener, silent)) = (closed_port(), listener().await);
    let (port, _state) = start(None).await;
    let url = format!("kafka://127.0.0.1:{closed},127.0.0.1:{silent},127.0.0.1:{port}/events");
    let outcome = sender(&destination(&url)).send(&[event(1, "a", "")]).await;
    assert_eq!(outcome, Ok(()));
}

#[tokio::test]
async fn the_probe_writes_nothing_and_says_what_is_wrong() {
    let (port, state) = start(None).await;
    assert_eq!(sender(&at(port)).probe().await, Ok(None));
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
    assert_failure(
        &send(&certificate().1, right).await,
        Temporary,
        "certificate",
    );
    assert_failure(&send(&ca, None).await, Temporary, "TLS or SASL");
    assert_failure(&send(&ca, wrong).await, Refused, "password");
    assert_failure(&send(&ca, scram).await, Refused, "mechanism");
    assert!(state.lock().batches.is_empty());
    assert_eq!(send(&ca, right).await, Ok(()));
}

#[tokio::test]
async fn the_other_brokers_are_asked_when_the_server_of_the_url_is_down() {
    let ((bootstrap, first), (broker, second)) = (start(None).await, start(None).await);
    first.lock().advertised = Some(broker);
    let sender = sender(&at(bootstrap));
    sender.prepare().await;
    first.lock().request_bytes_max = Some(0);
    // A failure makes the sink look the leaders up again.
    second.lock().error = 6;
    assert!(sender.send(&[event(1, "a", "")]).await.is_err());
    second.lock().error = 0;
    assert_eq!(sender.send(&[event(1, "a", "")]).await, Ok(()));
}
