//! Subscriptions that the node makes and ends for the client.

use magpie_codec::{
    ConnectProperties, Packet, ProtocolVersion, QoS, ReasonCode, SubscriptionOptions, TopicFilter,
};

use super::subscribe::subscribe;
use super::{
    Driver, assert_closed_with, connack, connect, connect_v5, delivery, publish, ticket_of,
};
use crate::{Answer, Eviction, Limits, Note, Output, Session, SubscriptionChange, WantedOptions};

const QOS1: QoS = QoS::AtLeastOnce;

fn to_have(filter: &str, wanted: WantedOptions) -> SubscriptionChange {
    SubscriptionChange {
        filter: TopicFilter::try_from(filter).unwrap(),
        wanted: Some(wanted),
    }
}

fn to_lose(filter: &str) -> SubscriptionChange {
    let filter = TopicFilter::try_from(filter).unwrap();
    SubscriptionChange {
        filter,
        wanted: None,
    }
}

fn change_subscription(
    driver: &mut Driver,
    number: u32,
    change: SubscriptionChange,
) -> Vec<Output> {
    let now = driver.now();
    assert!(driver.connection.change_subscription(number, change, now));
    driver.drain()
}

fn granted(qos: QoS) -> Answer {
    Answer::Subscribed(vec![ReasonCode::granted(qos)])
}

fn qos_of(driver: &Driver, filter: &str) -> Option<QoS> {
    let filter = TopicFilter::try_from(filter).unwrap();
    let session = driver.connection.session().unwrap();
    session.subscription(&filter).map(|it| it.options.qos)
}

fn subscription_changed(number: u32, outcome: Result<bool, ReasonCode>) -> [Output; 1] {
    [Output::SubscriptionChanged { number, outcome }]
}

#[test]
fn the_client_is_not_told_and_its_own_word_counts_later() {
    let mut driver = Driver::connected(ProtocolVersion::V5);
    let asked = change_subscription(&mut driver, 5, to_have("a", WantedOptions::default()));
    let outputs = driver.answer(ticket_of(&asked), granted(QOS1));
    assert_eq!(outputs, subscription_changed(5, Ok(true)));
    assert_eq!(qos_of(&driver, "a"), Some(QOS1));
    let again = change_subscription(&mut driver, 6, to_have("a", WantedOptions::default()));
    assert_eq!(
        again,
        subscription_changed(6, Ok(false)),
        "the node is not asked"
    );

    let options = SubscriptionOptions {
        qos: QoS::ExactlyOnce,
        ..SubscriptionOptions::default()
    };
    let asked = driver.packet(subscribe(1, &[("a", options)]));
    driver.answer(ticket_of(&asked), granted(QoS::ExactlyOnce));
    let again = change_subscription(&mut driver, 7, to_have("a", WantedOptions::default()));
    assert_eq!(
        again,
        subscription_changed(7, Ok(false)),
        "what it chose stays"
    );
    let qos = Some(QOS1);
    let asked = change_subscription(
        &mut driver,
        8,
        to_have(
            "a",
            WantedOptions {
                qos,
                ..WantedOptions::default()
            },
        ),
    );
    assert_eq!(
        driver.answer(ticket_of(&asked), granted(QOS1)),
        subscription_changed(8, Ok(true))
    );
    for (reason, outcome) in [
        (ReasonCode::Success, true),
        (ReasonCode::NoSubscriptionExisted, false),
    ] {
        let asked = change_subscription(&mut driver, 9, to_lose("a"));
        let ended = Answer::Unsubscribed(vec![reason]);
        let outputs = driver.answer(ticket_of(&asked), ended);
        assert_eq!(outputs, subscription_changed(9, Ok(outcome)));
        assert_eq!(qos_of(&driver, "a"), None);
    }
}

#[test]
fn the_last_word_on_a_filter_counts_whoever_said_it() {
    let mut driver = Driver::connected(ProtocolVersion::V5);
    let options = SubscriptionOptions::default();
    let first = ticket_of(&driver.packet(subscribe(1, &[("a", options)])));
    let second = ticket_of(&change_subscription(&mut driver, 5, to_lose("a")));
    let ended = Answer::Unsubscribed(vec![ReasonCode::Success]);
    assert_eq!(driver.answer(second, ended), []);
    let outputs = driver.answer(first, granted(QoS::AtMostOnce));
    assert!(matches!(
        &outputs[..],
        [
            Output::Send(Packet::SubAck(_)),
            Output::SubscriptionChanged {
                number: 5,
                outcome: Ok(true)
            }
        ]
    ));
    assert_eq!(qos_of(&driver, "a"), None);
}

#[test]
fn what_the_node_or_a_limit_refuses_is_told_to_who_asked() {
    let limits = Limits {
        subscriptions_max: 1,
        ..Limits::default()
    };
    let mut driver = Driver::connected_with(limits, connect(ProtocolVersion::V5));
    let asked = change_subscription(&mut driver, 1, to_have("a", WantedOptions::default()));
    let refused = Answer::Subscribed(vec![ReasonCode::NotAuthorized]);
    let outputs = driver.answer(ticket_of(&asked), refused);
    assert_eq!(
        outputs,
        subscription_changed(1, Err(ReasonCode::NotAuthorized))
    );
    let asked = change_subscription(&mut driver, 2, to_have("a", WantedOptions::default()));
    driver.answer(ticket_of(&asked), granted(QOS1));
    let outputs = change_subscription(&mut driver, 3, to_have("b", WantedOptions::default()));
    assert_eq!(
        outputs,
        subscription_changed(3, Err(ReasonCode::QuotaExceeded))
    );
    let now = driver.now();
    driver.connection.handle_disconnected(now);
    let late = to_have("c", WantedOptions::default());
    assert!(!driver.connection.change_subscription(4, late, now));
}

/// CONNECT, both answers; gives what the node is asked then.
fn attach(driver: &mut Driver, first: &[&str], session: Option<Box<Session>>) -> Vec<Output> {
    let connect = Packet::Connect(Box::new(connect_v5(ConnectProperties::default())));
    let ticket = ticket_of(&driver.packet(connect));
    let ticket = ticket_of(&driver.answer(ticket, Answer::Authenticated(Ok(None))));
    let first = first
        .iter()
        .map(|filter| to_have(filter, WantedOptions::default()));
    driver.connection.begin_with(first.collect());
    driver.answer(ticket, Answer::Attached { epoch: 7, session })
}

#[test]
fn connack_waits_for_the_first_subscriptions() {
    let mut driver = Driver::new(Limits::default());
    let asked = attach(&mut driver, &["a", "b"], None);
    assert!(
        matches!(&asked[..], [Output::Subscribe { subscriptions, .. }] if subscriptions.len() == 2)
    );
    let connection = &driver.connection;
    assert!(!connection.is_connected() && !connection.wants_packets());
    assert!(!connection.can_accept(QoS::AtMostOnce));
    let codes = vec![ReasonCode::GrantedQoS1, ReasonCode::NotAuthorized];
    let outputs = driver.answer(ticket_of(&asked), Answer::Subscribed(codes));
    assert_eq!(connack(&outputs).reason, ReasonCode::Success);
    assert!(outputs.contains(&Output::Note(Note::SubscriptionRefused(
        ReasonCode::NotAuthorized
    ))));
    assert_eq!(
        (qos_of(&driver, "a"), qos_of(&driver, "b")),
        (Some(QOS1), None)
    );
    assert!(driver.connection.is_connected());
    driver.packet(publish(QoS::AtMostOnce, 0));
    driver
        .connection
        .handle_delivery(delivery(QOS1, 1), driver.now());
    assert!(driver.connection.is_connected());
}

#[test]
fn a_session_that_goes_on_keeps_what_it_has() {
    let mut driver = Driver::new(Limits::default());
    let asked = attach(&mut driver, &["a"], None);
    driver.answer(ticket_of(&asked), granted(QoS::AtMostOnce));
    let now = driver.now();
    driver.connection.handle_disconnected(now);
    let session = driver.connection.into_session();
    let mut driver = Driver::new(Limits::default());
    let outputs = attach(&mut driver, &["a"], session);
    assert!(connack(&outputs).session_present);
    assert_eq!(qos_of(&driver, "a"), Some(QoS::AtMostOnce));
}

#[test]
fn connack_tells_why_a_client_cannot_begin() {
    let mut driver = Driver::new(Limits::default());
    let asked = attach(&mut driver, &["a"], None);
    let outputs = driver.answer(
        ticket_of(&asked),
        Answer::Subscribed(vec![ReasonCode::UnspecifiedError]),
    );
    assert_eq!(connack(&outputs).reason, ReasonCode::ServerUnavailable);
    // [MQTT-3.1.2-8]: only who was let in has a will.
    let closed = outputs.iter().any(|output| {
        matches!(
            output,
            Output::Close {
                will_discarded: true,
                ..
            }
        )
    });
    assert!(closed, "{outputs:?}");
    assert!(matches!(outputs.last(), Some(Output::Close { .. })));

    let mut driver = Driver::new(Limits::default());
    attach(&mut driver, &["a"], None);
    driver
        .connection
        .handle_close(Eviction::Banned, driver.now());
    assert_eq!(connack(&driver.drain()).reason, ReasonCode::Banned);

    let mut driver = Driver::connected(ProtocolVersion::V5);
    driver
        .connection
        .handle_close(Eviction::TakenOver, driver.now());
    assert_closed_with(&driver.drain(), ReasonCode::SessionTakenOver);
}
