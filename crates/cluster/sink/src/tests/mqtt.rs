//! Bridges: what another broker gets, in which order, and the meaning of its answers.

use std::num::{NonZeroU16, NonZeroU32};
use std::sync::Arc;
use std::time::Duration;

use magpie_codec::{ProtocolVersion, Publish, QoS, ReasonCode, Text};

use super::mqtt_server::{Reply, start};
use super::{assert_failure, closed_port, deliver, destination, event, full_event, sender};
use crate::FailureKind::{Closed, Refused, RejectedBatch, RejectedEvent, Temporary};
use crate::{Destination, Event, MqttVersion};

pub(super) fn at(port: u16) -> Destination {
    destination(&format!("mqtt://127.0.0.1:{port}"))
}

/// Five events for each topic, with the payloads `a1` to `a5` and so on.
pub(super) fn numbered(topics: &[&str]) -> Vec<Event> {
    let pairs = topics
        .iter()
        .flat_map(|topic| (1..=5).map(move |number| (topic, number)));
    let event = |(position, (topic, number)): (u64, (&&str, u8))| {
        event(position, topic, format!("{topic}{number}"))
    };
    (1..).zip(pairs).map(event).collect()
}

fn pair(name: &'static str, value: &'static str) -> (Text, Text) {
    (Text::from_static(name), Text::from_static(value))
}

fn with_pairs(mut event: Event, pairs: &[(&'static str, &'static str)]) -> Event {
    let properties = Arc::make_mut(&mut event.message)
        .properties
        .get_or_insert_default();
    properties
        .user_properties
        .extend(pairs.iter().map(|it| pair(it.0, it.1)));
    event
}

fn pairs_of(publish: &Publish) -> Vec<(&str, &str)> {
    let pairs = publish.properties.iter().flat_map(|it| &it.user_properties);
    pairs
        .map(|(name, value)| (name.as_str(), value.as_str()))
        .collect()
}

#[tokio::test]
async fn a_message_keeps_its_properties_and_names_its_source() {
    let (port, state) = start(None).await;
    let sender = sender(&Destination {
        topic_prefix: Some("eu".to_owned()),
        username: Some("ann".to_owned()),
        password: Some("hunter2".to_owned()),
        ..at(port)
    });
    let mut event = with_pairs(
        full_event(),
        &[("magpie-key", "k"), ("magpie-source-id", "forged")],
    );
    event.published_ms = magpie_failpoint::wall_ms() - 20_000;
    let id = event.id.to_string();
    assert_eq!(
        deliver(&mut sender.link(7), &mut &[event][..]).await,
        Ok(())
    );

    let state = state.lock();
    let ([connect], [publish]) = (&state.connects[..], &state.accepted[..]) else {
        panic!("one of each");
    };
    assert_eq!(connect.client_id.as_str(), "magpie-ours-orders-7");
    assert_eq!(
        (connect.username.as_deref(), connect.password.as_deref()),
        (Some("ann"), Some(&b"hunter2"[..]))
    );
    assert_eq!(publish.topic.as_ref().unwrap().as_str(), "eu/chat/\"ä\"\\");
    assert_eq!((publish.qos, publish.retain), (QoS::AtLeastOnce, true));
    let expected = [
        ("a", "1"),
        ("a", "\"2\""),
        ("magpie-source-id", &id),
        ("magpie-via", "ours"),
    ];
    assert_eq!(pairs_of(publish), expected);
    let properties = publish.properties.as_ref().unwrap();
    assert_eq!(properties.content_type.as_deref(), Some("text/x-chat"));
    assert!(properties.expiry_interval_s.is_some_and(|it| it <= 40));
}

#[tokio::test]
async fn a_message_returns_neither_to_its_source_nor_from_here_again() {
    let (port, state) = start(None).await;
    state.lock().properties.user_properties = vec![pair("magpie-cluster", "theirs")];
    let via = |position, cluster| {
        with_pairs(
            event(position, "a", cluster),
            &[("magpie-source-id", "first"), ("magpie-via", cluster)],
        )
    };
    let events = [via(1, "ours"), via(2, "theirs"), via(3, "third")];
    assert_eq!(sender(&at(port)).send(&events).await, Ok(()));
    let state = state.lock();
    assert_eq!(state.payloads(""), ["third"]);
    let expected = [
        ("magpie-via", "third"),
        ("magpie-source-id", "first"),
        ("magpie-via", "ours"),
    ];
    assert_eq!(pairs_of(&state.accepted[0]), expected);
}

#[tokio::test]
async fn no_message_overtakes_a_refused_one_and_none_is_repeated() {
    for (code, kind) in [
        (ReasonCode::QuotaExceeded, Temporary),
        (ReasonCode::NotAuthorized, Refused),
    ] {
        let (port, state) = start(None).await;
        state.lock().replies.insert("a2", (Reply::Refuse(code), 2));
        let events = numbered(&["a", "b", "c"]);
        let (mut link, rest) = (sender(&at(port)).link(0), &mut &events[..]);
        for _ in 0..2 {
            assert_failure(&deliver(&mut link, rest).await, kind, &format!("{code:?}"));
            assert_eq!(rest.len(), 14);
        }
        assert_eq!(deliver(&mut link, rest).await, Ok(()));
        let state = state.lock();
        for topic in ["a", "b", "c"] {
            assert_eq!(
                state.payloads(topic),
                [1, 2, 3, 4, 5].map(|it| format!("{topic}{it}"))
            );
        }
        assert_eq!((state.in_flight_max, state.connects.len()), (3, 1));
    }
}

#[tokio::test]
async fn one_topic_is_pipelined_if_the_broker_keeps_its_order() {
    for (lacks_v5, receive_maximum, expected) in [(true, 0, 5), (false, 4, 4)] {
        let (port, state) = start(None).await;
        state.lock().lacks_v5 = lacks_v5;
        state.lock().properties.receive_maximum = NonZeroU16::new(receive_maximum);
        state.lock().properties.user_properties = vec![pair("magpie-cluster", "theirs")];
        assert_eq!(sender(&at(port)).send(&numbered(&["a"])).await, Ok(()));
        let state = state.lock();
        assert_eq!(state.payloads(""), ["a1", "a2", "a3", "a4", "a5"]);
        assert_eq!(state.in_flight_max, expected);
        assert_eq!(
            state.connects.last().unwrap().version == ProtocolVersion::V5,
            !lacks_v5
        );
    }
}

#[tokio::test]
async fn a_lost_connection_repeats_only_what_was_not_acknowledged() {
    let ((port, state), (_socket, closed)) = (start(None).await, closed_port());
    state.lock().replies.insert("a3", (Reply::Close, 1));
    let sender = sender(&Destination {
        mqtt_version: MqttVersion::V3_1_1,
        ..destination(&format!("mqtt://127.0.0.1:{port},127.0.0.1:{closed}"))
    });
    let events = numbered(&["a"]);
    let (mut link, rest) = (sender.link(0), &mut &events[..]);
    assert_failure(
        &deliver(&mut link, rest).await,
        Closed,
        "closed the connection",
    );
    assert_failure(&deliver(&mut link, rest).await, Temporary, "refused");
    assert_eq!(deliver(&mut link, rest).await, Ok(()));
    assert_eq!(state.lock().payloads(""), ["a1", "a2", "a3", "a4", "a5"]);
}

#[tokio::test]
async fn a_message_that_the_broker_never_takes_is_rejected() {
    let (port, state) = start(None).await;
    state.lock().properties.maximum_packet_size = NonZeroU32::new(200_000);
    state.lock().replies.extend([
        (
            "invalid",
            (Reply::Refuse(ReasonCode::PayloadFormatInvalid), 9),
        ),
        ("deep", (Reply::Disconnect(ReasonCode::TopicNameInvalid), 9)),
    ]);
    state.lock().properties.user_properties = vec![pair("magpie-cluster", "theirs")];
    for (poison, kind, part) in [
        (event(9, "b", "invalid"), RejectedEvent, "0x99"),
        (event(9, "a", "deep"), RejectedBatch, "0x90"),
        (
            event(9, "a", vec![0; 200_000]),
            RejectedEvent,
            "Maximum Packet Size",
        ),
        (
            with_pairs(event(9, "a", ""), &[("a", "b"); 255]),
            RejectedEvent,
            "256 user properties",
        ),
    ] {
        let events = [numbered(&["a"]), vec![poison]].concat();
        let (mut link, rest) = (sender(&at(port)).link(0), &mut &events[..]);
        assert_failure(&deliver(&mut link, rest).await, kind, part);
        assert_eq!(
            (rest.len(), std::mem::take(&mut state.lock().accepted).len()),
            (1, 5),
            "{part}"
        );
    }
}

#[tokio::test]
async fn a_broker_that_refuses_user_properties_in_connect_gets_none() {
    for reply in [
        Reply::Refuse(ReasonCode::ImplementationSpecificError),
        Reply::Refuse(ReasonCode::NotAuthorized),
        Reply::Close,
    ] {
        let (port, state) = start(None).await;
        state.lock().on_user_properties = Some(reply);
        assert_eq!(sender(&at(port)).probe().await, Ok(None));
        assert_eq!(sender(&at(port)).send(&numbered(&["a"])).await, Ok(()));
        assert_eq!(
            pairs_of(&state.lock().accepted[0]).len(),
            2,
            "it is still MQTT 5"
        );
    }
}

#[tokio::test]
async fn a_rate_holds_messages_back() {
    let (port, state) = start(None).await;
    let sender = sender(&Destination {
        rate: NonZeroU32::new(20),
        mqtt_version: MqttVersion::V3_1_1,
        ..at(port)
    });
    let began = std::time::Instant::now();
    assert_eq!(sender.send(&numbered(&["a", "b"])).await, Ok(()));
    // A slow machine only takes longer.
    assert!(began.elapsed() >= Duration::from_millis(450));
    assert_eq!(state.lock().payloads("b"), ["b1", "b2", "b3", "b4", "b5"]);
}

#[tokio::test]
async fn an_idle_link_pings_within_the_brokers_keep_alive() {
    let (port, state) = start(None).await;
    state.lock().properties.server_keep_alive_s = Some(1);
    let mut link = sender(&at(port)).link(0);
    assert_eq!(deliver(&mut link, &mut &numbered(&["a"])[..]).await, Ok(()));
    let pinging = async {
        while state.lock().pings == 0 {
            let _ = tokio::time::timeout(Duration::from_millis(30), link.keep_alive()).await;
        }
    };
    tokio::time::timeout(Duration::from_secs(25), pinging)
        .await
        .unwrap();
}

#[tokio::test]
async fn the_probe_says_what_is_wrong() {
    let (port, state) = start(None).await;
    assert_eq!(sender(&at(port)).probe().await, Ok(None));
    state.lock().has_one_session = true;
    let reason = sender(&at(port)).probe().await.unwrap_err();
    assert!(reason.contains("use_username_as_clientid"), "{reason}");
    state.lock().lacks_v5 = true;
    let wrong_password = Destination {
        username: Some("u".to_owned()),
        password: Some("wrong".to_owned()),
        ..at(port)
    };
    let only_v5 = Destination {
        mqtt_version: MqttVersion::V5,
        ..at(port)
    };
    for (destination, part) in [(wrong_password, "password"), (only_v5, "--mqtt-version")] {
        let reason = sender(&destination).probe().await.unwrap_err();
        assert!(reason.contains(part), "{reason}");
    }
    assert!(state.lock().accepted.is_empty());
}
