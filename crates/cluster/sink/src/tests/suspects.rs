//! A broker that closes connections without a reason: when that rejects a message, and when it does not.

use super::mqtt::{at, numbered};
use super::mqtt_server::{Reply, start};
use super::{assert_failure, deliver, event, insist, sender};
use crate::Event;
use crate::FailureKind::{Refused, RejectedEvent};

/// The suspect, a later message of its topic, and ten others.
fn backlog(topic: &str, payload: &str) -> Vec<Event> {
    let own = [event(100, topic, payload), event(101, topic, "later")];
    [&own[..], &numbered(&["a", "b"])].concat()
}

#[tokio::test]
async fn a_suspect_is_rejected_if_the_broker_takes_other_messages() {
    let large = "close".repeat(30_000);
    for (topic, payload, part) in [
        ("x\u{1}", "close", "control characters"),
        ("x.y", "close", "a dot"),
        ("x", &large, "size limit"),
    ] {
        let (port, state) = start(None).await;
        state
            .lock()
            .replies
            .insert("close", (Reply::Close, usize::MAX));
        let events = backlog(topic, payload);
        let (mut link, rest) = (sender(&at(port)).link(0), &mut &events[..]);
        assert_failure(&insist(&mut link, rest).await, RejectedEvent, part);
        assert_eq!(
            (rest.len(), state.lock().payloads("")),
            (12, vec!["a1".to_owned(), "a2".to_owned()])
        );
        // The witnesses may be from a later page, and are not sent again.
        link.forget();
        assert_eq!(insist(&mut link, &mut &rest[1..]).await, Ok(()));
        assert_eq!(state.lock().accepted.len(), 11);
    }
}

#[tokio::test]
async fn an_outage_rejects_no_suspect() {
    let (port, state) = start(None).await;
    state.lock().replies.insert("", (Reply::Close, usize::MAX));
    let events = backlog("u1@example.com", "first");
    let (mut link, rest) = (sender(&at(port)).link(0), &mut &events[..]);
    for _ in 0..10 {
        assert_failure(
            &insist(&mut link, rest).await,
            Refused,
            "closes each connection",
        );
    }
    state.lock().replies.clear();
    assert_eq!(insist(&mut link, rest).await, Ok(()));
    assert_eq!(state.lock().accepted.len(), events.len());
}

#[tokio::test]
async fn without_a_witness_or_a_defect_the_sink_waits() {
    for events in [&backlog("x.y", "close")[..2], &backlog("x", "close")] {
        let (port, state) = start(None).await;
        state
            .lock()
            .replies
            .insert("close", (Reply::Close, usize::MAX));
        let mut link = sender(&at(port)).link(0);
        for _ in 0..10 {
            assert_failure(
                &insist(&mut link, &mut &events[..]).await,
                Refused,
                "closes each connection",
            );
        }
        assert!(state.lock().accepted.is_empty());
    }
}

#[tokio::test]
async fn a_suspect_that_fails_only_behind_a_witness_is_delivered() {
    let (port, state) = start(None).await;
    state.lock().takes_one_message = true;
    state.lock().replies.insert("first", (Reply::Close, 3));
    let events = backlog("x.y", "first");
    let (mut link, rest) = (sender(&at(port)).link(0), &mut &events[..]);
    while rest.len() == events.len() {
        let failure = deliver(&mut link, rest).await.unwrap_err();
        assert_ne!(failure.kind, RejectedEvent);
    }
    assert_eq!(state.lock().payloads("first"), ["first"]);
}

#[tokio::test]
async fn a_broker_with_one_connection_per_login_rejects_nothing_and_is_named() {
    let (port, state) = start(None).await;
    state.lock().has_one_session = true;
    state
        .lock()
        .replies
        .insert("close", (Reply::Close, usize::MAX));
    let events = backlog("x.y", "close");
    let mut link = sender(&at(port)).link(0);
    for _ in 0..10 {
        assert_failure(
            &insist(&mut link, &mut &events[..]).await,
            Refused,
            "only one connection",
        );
    }
}

#[tokio::test]
async fn a_message_is_not_suspect_for_a_property_that_the_broker_has_accepted() {
    let large = "close".repeat(30_000);
    for (topic, payload) in [("x.y", "close"), ("x", &large)] {
        let (port, state) = start(None).await;
        let sender = sender(&at(port));
        assert_eq!(sender.send(&[event(99, topic, payload)]).await, Ok(()));
        state
            .lock()
            .replies
            .insert("close", (Reply::Close, usize::MAX));
        let (mut link, events) = (sender.link(1), backlog(topic, payload));
        for _ in 0..10 {
            assert_failure(
                &insist(&mut link, &mut &events[..]).await,
                Refused,
                "set --rate",
            );
        }
    }
}

#[tokio::test]
async fn only_the_first_suspect_of_a_kind_waits_for_the_window_of_a_rate_limit() {
    let (port, state) = start(None).await;
    state
        .lock()
        .replies
        .insert("close", (Reply::Close, usize::MAX));
    let (sender, events) = (sender(&at(port)), backlog("x.y", "close"));
    let is_rejected_at_once = async || {
        let (mut link, mut is_rejected) = (sender.link(0), false);
        for _ in 0..20 {
            is_rejected |=
                deliver(&mut link, &mut &events[..]).await.unwrap_err().kind == RejectedEvent;
        }
        is_rejected
    };
    assert!(!is_rejected_at_once().await);
    assert_failure(
        &insist(&mut sender.link(0), &mut &events[..]).await,
        RejectedEvent,
        "a dot",
    );
    assert!(is_rejected_at_once().await);
}
