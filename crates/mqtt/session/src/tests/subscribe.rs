//! SUBSCRIBE and UNSUBSCRIBE.

use std::num::NonZeroU32;

use bytes::BytesMut;
use magpie_codec::{
    Connect, ConnectProperties, Disconnect, Packet, ProtocolVersion, QoS, ReasonCode, SubAck,
    Subscribe, SubscriptionOptions, Text, TopicFilter, UnsubAck, Unsubscribe,
};

use super::{
    Driver, ack, assert_closed_with, connect, connect_v5, id, published, sent, ticket_of, token,
};
use crate::{Answer, CloseCause, Eviction, Limits, Note, Outcome, Output};

const QOS2: QoS = QoS::ExactlyOnce;

pub(crate) fn subscribe(packet_id: u16, filters: &[(&str, SubscriptionOptions)]) -> Packet {
    let filter =
        |(filter, options): &(&str, _)| (TopicFilter::try_from(*filter).unwrap(), *options);
    Packet::Subscribe(Subscribe {
        packet_id: id(packet_id),
        subscription_id: None,
        user_properties: Vec::new(),
        filters: filters.iter().map(filter).collect(),
    })
}

fn plain(packet_id: u16, filters: &[&str]) -> Packet {
    let options = SubscriptionOptions {
        qos: QOS2,
        ..SubscriptionOptions::default()
    };
    subscribe(
        packet_id,
        &filters
            .iter()
            .map(|filter| (*filter, options))
            .collect::<Vec<_>>(),
    )
}

fn unsubscribe(packet_id: u16, filters: &[&str]) -> Packet {
    Packet::Unsubscribe(Unsubscribe {
        packet_id: id(packet_id),
        user_properties: Vec::new(),
        filters: filters
            .iter()
            .map(|filter| TopicFilter::try_from(*filter).unwrap())
            .collect(),
    })
}

fn suback(packet_id: u16, reasons: &[ReasonCode]) -> Packet {
    Packet::SubAck(SubAck {
        packet_id: id(packet_id),
        reasons: reasons.to_vec(),
        properties: None,
    })
}

fn unsuback(packet_id: u16, reasons: &[ReasonCode]) -> Packet {
    Packet::UnsubAck(UnsubAck {
        packet_id: id(packet_id),
        reasons: reasons.to_vec(),
        properties: None,
    })
}

/// What the node was asked: each filter, and whether it replaces a subscription.
fn asked(outputs: &[Output]) -> Vec<(String, bool)> {
    let [Output::Subscribe { subscriptions, .. }] = outputs else {
        panic!("{outputs:?}")
    };
    subscriptions
        .iter()
        .map(|subscription| (subscription.filter.to_string(), subscription.replaces))
        .collect()
}

/// A packet that is refused without asking the node; gives the reasons.
fn refused(limits: Limits, packet: Packet) -> Vec<ReasonCode> {
    let mut driver = Driver::connected_with(limits, connect(ProtocolVersion::V5));
    let outputs = driver.packet(packet);
    let [Output::Send(Packet::SubAck(suback))] = &outputs[..] else {
        panic!("{outputs:?}")
    };
    suback.reasons.clone()
}

/// [MQTT-2.2.1-6], [MQTT-3.8.4-1], [MQTT-3.8.4-2], [MQTT-3.8.4-5], [MQTT-3.8.4-6], [MQTT-3.8.4-7], [MQTT-3.9.3-1],
/// [MQTT-2.3.1-7 v3.1.1], [MQTT-3.8.4-1 v3.1.1], [MQTT-3.8.4-2 v3.1.1], [MQTT-3.8.4-4 v3.1.1], [MQTT-3.8.4-5 v3.1.1],
/// [MQTT-3.9.3-1 v3.1.1]
#[test]
fn suback_follows_the_answer() {
    for version in [ProtocolVersion::V3_1_1, ProtocolVersion::V5] {
        let mut driver = Driver::connected(version);
        let outputs = driver.packet(plain(3, &["a", "b/+"]));
        assert_eq!(
            asked(&outputs),
            [("a".to_owned(), false), ("b/+".to_owned(), false)]
        );
        let granted = vec![ReasonCode::GrantedQoS1, ReasonCode::NotAuthorized];
        let outputs = driver.answer(ticket_of(&outputs), Answer::Subscribed(granted.clone()));
        assert_eq!(outputs, sent([suback(3, &granted)]));
        let session = driver.connection.session().unwrap();
        let subscriptions: Vec<_> = session.subscriptions().collect();
        assert_eq!(subscriptions.len(), 1);
        assert_eq!(subscriptions[0].1.options.qos, QoS::AtLeastOnce);
    }
}

#[test]
fn what_breaks_a_limit_is_refused_and_the_rest_is_asked() {
    let limits = Limits {
        topic_levels_max: 2,
        ..Limits::default()
    };
    let mut driver = Driver::connected_with(limits, connect(ProtocolVersion::V5));
    let outputs = driver.packet(plain(3, &["a/b/c", "a/b", "a/b/#"]));
    assert_eq!(asked(&outputs), [("a/b".to_owned(), false)]);
    let outputs = driver.answer(
        ticket_of(&outputs),
        Answer::Subscribed(vec![ReasonCode::GrantedQoS2]),
    );
    let invalid = ReasonCode::TopicFilterInvalid;
    assert_eq!(
        outputs,
        sent([suback(3, &[invalid, ReasonCode::GrantedQoS2, invalid])])
    );
}

/// [MQTT-3.8.3-2 v3.1.1]
#[test]
fn what_is_not_offered_is_refused() {
    let limits = Limits {
        wildcards_available: false,
        ..Limits::default()
    };
    assert_eq!(
        refused(limits, plain(1, &["a/+"])),
        [ReasonCode::WildcardSubscriptionsNotSupported]
    );
    let limits = Limits {
        shared_available: false,
        ..Limits::default()
    };
    assert_eq!(
        refused(limits, plain(1, &["$share/g/a"])),
        [ReasonCode::SharedSubscriptionsNotSupported]
    );
    let limits = Limits {
        subscription_ids_available: false,
        ..Limits::default()
    };
    let Packet::Subscribe(packet) = plain(1, &["a"]) else {
        unreachable!()
    };
    let packet = Packet::Subscribe(Subscribe {
        subscription_id: Some(1),
        ..packet
    });
    assert_eq!(
        refused(limits, packet),
        [ReasonCode::SubscriptionIdentifiersNotSupported]
    );
    let limits = Limits {
        subscriptions_max: 0,
        ..Limits::default()
    };
    assert_eq!(
        refused(limits, plain(1, &["a"])),
        [ReasonCode::QuotaExceeded]
    );
    let limits = Limits {
        filters_per_packet_max: 0,
        ..Limits::default()
    };
    assert_eq!(
        refused(limits, plain(1, &["a"])),
        [ReasonCode::QuotaExceeded]
    );
}

/// [MQTT-3.2.2-10]
#[test]
fn options_are_cut_to_what_is_offered() {
    let limits = Limits {
        qos_max: QoS::AtLeastOnce,
        ..Limits::default()
    };
    let mut driver = Driver::connected_with(limits, connect(ProtocolVersion::V5));
    let outputs = driver.packet(plain(1, &["a"]));
    let [Output::Subscribe { subscriptions, .. }] = &outputs[..] else {
        panic!("{outputs:?}")
    };
    assert_eq!(subscriptions[0].options.qos, QoS::AtLeastOnce);
}

/// [MQTT-3.8.3-4]
#[test]
fn no_local_on_a_shared_subscription_is_a_protocol_error() {
    let mut driver = Driver::connected(ProtocolVersion::V5);
    let options = SubscriptionOptions {
        no_local: true,
        ..SubscriptionOptions::default()
    };
    let outputs = driver.packet(subscribe(1, &[("$share/g/a", options)]));
    assert_closed_with(&outputs, ReasonCode::ProtocolError);
}

/// By a user property, or by the share name: for all shared subscriptions of the packet, and no other.
#[test]
fn share_groups_are_asked_to_keep_order() {
    let order = |value| (Text::from_static("magpie-order"), Text::from_static(value));
    let noted = |properties, filter, note: Option<Note>| {
        let mut driver = Driver::connected(ProtocolVersion::V5);
        let Packet::Subscribe(packet) = plain(1, &[filter, "$share/g/other", "plain"]) else {
            unreachable!("it makes a SUBSCRIBE")
        };
        let outputs = driver.packet(Packet::Subscribe(Subscribe {
            user_properties: properties,
            ..packet
        }));
        let [notes @ .., Output::Subscribe { subscriptions, .. }] = &outputs[..] else {
            panic!("{outputs:?}")
        };
        assert_eq!(notes, Vec::from_iter(note.map(Output::Note)));
        let options = subscriptions.iter().map(|it| it.options);
        options
            .map(|it| (it.in_order, it.qos as u8))
            .collect::<Vec<_>>()
    };
    let granted = |properties, filter| noted(properties, filter, None);
    let filter = "$share/g/chat/#";
    let in_order = [(true, 1), (true, 1), (false, 2)];
    assert_eq!(granted(vec![order("topic")], filter), in_order);
    for (properties, filter) in [
        (vec![order("Topic")], filter),
        (vec![], "$share/g;magpie-order=topics/chat/#"),
    ] {
        let granted = noted(properties, filter, Some(Note::UnknownOrder));
        assert_eq!(granted, [(false, 2); 3]);
    }
    let named = "$share/g;magpie-order=topic/chat/#";
    assert_eq!(granted(vec![], named), [(true, 1), (false, 2), (false, 2)]);
    let no_name = "g;magpie-order=topic/chat/#";
    assert_eq!(granted(vec![], no_name), [(false, 2); 3]);
}

#[test]
fn a_queue_is_a_literal_subscription_and_a_share_group_with_one_reason_code() {
    use ReasonCode::{GrantedQoS1, GrantedQoS2, NotAuthorized, Success, UnspecifiedError};

    for (literal, group, expected) in [
        (GrantedQoS2, GrantedQoS1, GrantedQoS2),
        (NotAuthorized, GrantedQoS1, GrantedQoS1),
        (Success, NotAuthorized, NotAuthorized),
        (NotAuthorized, NotAuthorized, NotAuthorized),
        (GrantedQoS2, UnspecifiedError, UnspecifiedError),
        (NotAuthorized, UnspecifiedError, UnspecifiedError),
    ] {
        let mut driver = Driver::connected(ProtocolVersion::V5);
        let outputs = driver.packet(plain(1, &["$queue/", "$queue/jobs/#", "a"]));
        let [Output::Subscribe { subscriptions, .. }] = &outputs[..] else {
            panic!("{outputs:?}")
        };
        assert_eq!(
            Vec::from_iter(subscriptions.iter().map(|it| it.filter.as_str())),
            ["$queue/", "$queue/jobs/#", "$share/$queue/jobs/#", "a"]
        );
        let answer = Answer::Subscribed(vec![Success, literal, group, GrantedQoS1]);
        let outputs = driver.answer(ticket_of(&outputs), answer);
        assert_eq!(
            outputs,
            [Output::Send(suback(1, &[Success, expected, GrantedQoS1]))]
        );
    }
}

#[test]
fn a_queue_without_room_for_its_group_takes_no_slot() {
    let limits = Limits {
        subscriptions_max: 2,
        ..Limits::default()
    };
    let mut driver = Driver::connected_with(limits, connect(ProtocolVersion::V5));
    let outputs = driver.packet(plain(1, &["a", "$queue/jobs/#", "b"]));
    let [Output::Subscribe { subscriptions, .. }] = &outputs[..] else {
        panic!("{outputs:?}")
    };
    let asked = subscriptions.iter().map(|it| it.filter.as_str());
    assert_eq!(Vec::from_iter(asked), ["a", "b"]);
    let granted = ReasonCode::GrantedQoS2;
    let outputs = driver.answer(ticket_of(&outputs), Answer::Subscribed(vec![granted; 2]));
    let expected = suback(1, &[granted, ReasonCode::QuotaExceeded, granted]);
    assert_eq!(outputs, [Output::Send(expected)]);
}

#[test]
fn a_queue_whose_group_is_invalid_is_refused() {
    let mut driver = Driver::connected(ProtocolVersion::V5);
    let outputs = driver.packet(plain(1, &["$queue/$from/0/jobs"]));
    let expected = suback(1, &[ReasonCode::SharedSubscriptionsNotSupported]);
    assert_eq!(outputs, [Output::Send(expected)]);
}

#[test]
fn a_queue_that_cannot_join_its_group_stays_literal() {
    for (no_local, is_bridge) in [(true, false), (false, true)] {
        let version = match is_bridge {
            true => ProtocolVersion::V3_1_1,
            false => ProtocolVersion::V5,
        };
        let connect = Connect {
            is_bridge,
            ..connect(version)
        };
        let mut driver = Driver::connected_with(Limits::default(), connect);
        let options = SubscriptionOptions {
            no_local,
            ..SubscriptionOptions::default()
        };
        let outputs = driver.packet(subscribe(1, &[("$queue/jobs/#", options)]));
        let [Output::Note(noted), Output::Subscribe { subscriptions, .. }] = &outputs[..] else {
            panic!("{outputs:?}")
        };
        let asked = subscriptions.iter().map(|it| it.filter.as_str());
        assert_eq!(Vec::from_iter(asked), ["$queue/jobs/#"]);
        assert_eq!(*noted, Note::QueueWithNoLocal);
    }
}

#[test]
fn an_unsubscribe_from_a_queue_ends_both_subscriptions() {
    use ReasonCode::{NoSubscriptionExisted, Success, UnspecifiedError};

    for (literal, group, expected) in [
        (NoSubscriptionExisted, Success, Success),
        (Success, NoSubscriptionExisted, Success),
        (
            NoSubscriptionExisted,
            NoSubscriptionExisted,
            NoSubscriptionExisted,
        ),
        (Success, UnspecifiedError, UnspecifiedError),
    ] {
        let mut driver = Driver::connected(ProtocolVersion::V5);
        let outputs = driver.packet(unsubscribe(1, &["$queue/jobs/#", "a"]));
        let [Output::Unsubscribe { filters, .. }] = &outputs[..] else {
            panic!("{outputs:?}")
        };
        assert_eq!(
            Vec::from_iter(filters.iter().map(TopicFilter::as_str)),
            ["$queue/jobs/#", "$share/$queue/jobs/#", "a"]
        );
        let answer = Answer::Unsubscribed(vec![literal, group, Success]);
        let outputs = driver.answer(ticket_of(&outputs), answer);
        let [Output::Send(Packet::UnsubAck(unsuback))] = &outputs[..] else {
            panic!("{outputs:?}")
        };
        assert_eq!(unsuback.reasons, [expected, Success]);
    }
}

#[test]
fn a_bridge_needs_no_options() {
    let options = |version, is_bridge, filter| {
        let connect = Connect {
            is_bridge,
            ..connect(version)
        };
        let mut driver = Driver::connected_with(Limits::default(), connect);
        let outputs = driver.packet(plain(1, &[filter]));
        let [Output::Subscribe { subscriptions, .. }] = &outputs[..] else {
            panic!("{outputs:?}")
        };
        let options = subscriptions[0].options;
        (options.no_local, options.retain_as_published)
    };
    for version in [ProtocolVersion::V3_1, ProtocolVersion::V3_1_1] {
        assert_eq!(options(version, true, "a"), (true, true));
        // With No Local, a group would have members that cannot take a message.
        assert_eq!(options(version, true, "$share/g/a"), (false, true));
        assert_eq!(options(version, false, "a"), (false, false));
    }
    assert_eq!(options(ProtocolVersion::V5, true, "a"), (false, false));
}

/// Mosquitto drops what is more, and could not say so.
#[test]
fn a_bridge_is_sent_20_messages_at_a_time() {
    for (version, is_bridge, window) in [
        (ProtocolVersion::V3_1_1, true, 20),
        (
            ProtocolVersion::V3_1_1,
            false,
            Limits::default().inflight_max,
        ),
        // It says itself how many it takes.
        (ProtocolVersion::V5, true, Limits::default().inflight_max),
    ] {
        let connect = Connect {
            is_bridge,
            ..connect(version)
        };
        let mut driver = Driver::connected_with(Limits::default(), connect);
        for position in 0..u64::from(window) {
            driver.deliver(QOS2, position);
        }
        assert!(!driver.connection.can_accept(QOS2), "{version}");
    }
}

#[test]
fn the_limit_of_subscriptions_counts_what_is_under_way() {
    let limits = Limits {
        subscriptions_max: 2,
        ..Limits::default()
    };
    let mut driver = Driver::connected_with(limits, connect(ProtocolVersion::V5));
    let first = ticket_of(&driver.packet(plain(1, &["a", "b"])));
    assert!(!driver.connection.wants_packets());
    let granted = [ReasonCode::GrantedQoS2, ReasonCode::UnspecifiedError];
    let outputs = driver.answer(first, Answer::Subscribed(granted.to_vec()));
    assert_eq!(outputs, sent([suback(1, &granted)]));
    // One was refused, so there is room; and what exists may always be replaced.
    let outputs = driver.packet(plain(3, &["a", "c", "d"]));
    assert_eq!(
        asked(&outputs),
        [("a".to_owned(), true), ("c".to_owned(), false)]
    );
}

/// A session with thousands of filters of 64 KiB would be more than the nodes can store of it.
#[test]
fn long_filters_have_a_limit_together() {
    let mut driver = Driver::connected(ProtocolVersion::V5);
    let long = |number: usize| format!("{number:0>60000}");
    let mut taken = 0;
    for number in 0..200 {
        let outputs = driver.packet(plain(1, &[&long(number)]));
        if outputs == sent([suback(1, &[ReasonCode::QuotaExceeded])]) {
            continue;
        }
        let granted = Answer::Subscribed(vec![ReasonCode::GrantedQoS2]);
        driver.answer(ticket_of(&outputs), granted);
        taken += 1;
    }
    assert_eq!(taken, (8 << 20) / 60_000);
    // One that is there can be replaced, and an ordinary one has room.
    let outputs = driver.packet(plain(2, &[&long(0), "chat/1"]));
    assert_eq!(asked(&outputs).len(), 2);
}

#[test]
fn wildcards_have_a_limit_of_their_own() {
    let limits = Limits {
        wildcards_max: 2,
        ..Limits::default()
    };
    let mut driver = Driver::connected_with(limits, connect(ProtocolVersion::V5));
    let outputs = driver.packet(plain(1, &["a", "b/#", "c", "+/d", "e/#", "f"]));
    let taken: Vec<_> = asked(&outputs).into_iter().map(|(it, _)| it).collect();
    assert_eq!(taken, ["a", "b/#", "c", "+/d", "f"]);
}

#[test]
fn a_replacement_is_known_even_while_the_first_is_under_way() {
    let mut driver = Driver::connected(ProtocolVersion::V5);
    assert_eq!(
        asked(&driver.packet(plain(1, &["a", "a"])))[1],
        ("a".to_owned(), true)
    );
    assert_eq!(
        asked(&driver.packet(plain(2, &["a"]))),
        [("a".to_owned(), true)]
    );
    driver.packet(unsubscribe(3, &["a"]));
    assert_eq!(
        asked(&driver.packet(plain(4, &["a"]))),
        [("a".to_owned(), false)]
    );
}

/// The last word on a filter is the client's last word, whatever the order of the answers.
#[test]
fn acknowledgements_keep_the_order_of_the_packets() {
    let mut driver = Driver::connected(ProtocolVersion::V5);
    let made = ticket_of(&driver.packet(plain(1, &["a"])));
    let ended = ticket_of(&driver.packet(unsubscribe(2, &["a"])));
    assert_eq!(
        driver.answer(ended, Answer::Unsubscribed(vec![ReasonCode::Success])),
        []
    );
    let outputs = driver.answer(made, Answer::Subscribed(vec![ReasonCode::GrantedQoS2]));
    assert_eq!(
        outputs,
        sent([
            suback(1, &[ReasonCode::GrantedQoS2]),
            unsuback(2, &[ReasonCode::Success])
        ])
    );
    assert_eq!(
        driver.connection.session().unwrap().subscriptions().len(),
        0
    );
}

/// [MQTT-2.2.1-6], [MQTT-3.10.4-4], [MQTT-3.10.4-5], [MQTT-3.10.4-6], [MQTT-3.11.3-1], [MQTT-2.3.1-7 v3.1.1],
/// [MQTT-3.10.4-4 v3.1.1], [MQTT-3.10.4-5 v3.1.1], [MQTT-3.10.4-6 v3.1.1]
#[test]
fn unsuback_follows_the_answer() {
    for version in [ProtocolVersion::V3_1_1, ProtocolVersion::V5] {
        let mut driver = Driver::connected(version);
        let ticket = ticket_of(&driver.packet(unsubscribe(1, &["a", "b"])));
        // An answer of the wrong kind is none.
        assert_eq!(driver.answer(ticket, Answer::Subscribed(vec![])), []);
        let reasons = [ReasonCode::Success, ReasonCode::NoSubscriptionExisted];
        let outputs = driver.answer(ticket, Answer::Unsubscribed(reasons.to_vec()));
        assert_eq!(outputs, sent([unsuback(1, &reasons)]));
    }
}

#[test]
fn the_client_is_not_read_while_too_many_are_under_way() {
    let limits = Limits {
        subscribes_pending_bytes_max: 512,
        ..Limits::default()
    };
    let mut driver = Driver::connected_with(limits, connect(ProtocolVersion::V5));
    let first = ticket_of(&driver.packet(plain(1, &["a"])));
    assert!(driver.connection.wants_packets());
    driver.packet(unsubscribe(2, &["a"]));
    assert!(!driver.connection.wants_packets());
    driver.answer(first, Answer::Subscribed(vec![ReasonCode::GrantedQoS2]));
    assert!(driver.connection.wants_packets());
}

/// [MQTT-2.2.1-3]
#[test]
fn a_packet_id_of_a_publish_is_in_use() {
    let mut driver = Driver::connected(ProtocolVersion::V5);
    let ticket = ticket_of(&driver.publish(QOS2, 5));
    let in_use = sent([suback(5, &[ReasonCode::PacketIdentifierInUse])]);
    assert_eq!(driver.packet(plain(5, &["a"])), in_use);
    driver.answer(ticket, published());
    assert_eq!(driver.packet(plain(5, &["a"])), in_use);
    let in_use = sent([unsuback(5, &[ReasonCode::PacketIdentifierInUse; 2])]);
    assert_eq!(driver.packet(unsubscribe(5, &["a", "b"])), in_use);
    assert!(driver.connection.is_connected());
}

/// Found by random steps: an answer that refuses must not let a later packet in uncounted.
#[test]
fn the_limit_holds_whatever_the_node_answers() {
    let limits = Limits {
        subscriptions_max: 2,
        ..Limits::default()
    };
    let mut driver = Driver::connected_with(limits, connect(ProtocolVersion::V5));
    let granted = |count| Answer::Subscribed(vec![ReasonCode::GrantedQoS2; count]);
    let ticket = ticket_of(&driver.packet(plain(1, &["a"])));
    driver.answer(ticket, granted(1));
    // A filter that is only unsubscribed from is no subscription under way.
    let ended = ticket_of(&driver.packet(unsubscribe(2, &["a", "c"])));
    let again = driver.packet(plain(3, &["b", "c", "a"]));
    assert_eq!(
        asked(&again),
        [("b".to_owned(), false), ("a".to_owned(), false)]
    );
    driver.answer(ended, Answer::Unsubscribed(vec![ReasonCode::Success; 2]));
    // `a` is asked for again, so that there is no room for another.
    assert!(!driver.connection.wants_packets());
    driver.answer(ticket_of(&again), granted(2));
    assert_eq!(
        driver.connection.session().unwrap().subscriptions().len(),
        2
    );
    // A SUBSCRIBE waits for the room that an UNSUBSCRIBE makes.
    driver.packet(unsubscribe(4, &["a"]));
    assert!(!driver.connection.wants_packets());
}

/// [MQTT-3.9.3-2], [MQTT-3.11.3-2]
#[test]
fn an_answer_says_what_its_packet_can_say() {
    let mut driver = Driver::connected(ProtocolVersion::V5);
    let outputs = driver.packet(plain(1, &["a", "b"]));
    let answered = vec![ReasonCode::ServerBusy, ReasonCode::QuotaExceeded];
    let said = [ReasonCode::UnspecifiedError, ReasonCode::QuotaExceeded];
    let outputs = driver.answer(ticket_of(&outputs), Answer::Subscribed(answered.clone()));
    assert_eq!(outputs, sent([suback(1, &said)]));
    let outputs = driver.packet(unsubscribe(2, &["a", "b"]));
    let outputs = driver.answer(ticket_of(&outputs), Answer::Unsubscribed(answered));
    assert_eq!(
        outputs,
        sent([unsuback(2, &[ReasonCode::UnspecifiedError; 2])])
    );
}

/// [MQTT-3.10.4-3], [MQTT-3.10.4-3 v3.1.1]
#[test]
fn what_is_in_flight_is_brought_to_its_end_after_an_unsubscribe() {
    for version in [ProtocolVersion::V3_1_1, ProtocolVersion::V5] {
        let mut driver = Driver::connected(version);
        let ticket = ticket_of(&driver.packet(plain(1, &["a/#"])));
        driver.answer(ticket, Answer::Subscribed(vec![ReasonCode::GrantedQoS2]));
        driver.deliver(QoS::AtLeastOnce, 1);
        driver.deliver(QOS2, 2);
        let ticket = ticket_of(&driver.packet(unsubscribe(2, &["a/#"])));
        driver.answer(ticket, Answer::Unsubscribed(vec![ReasonCode::Success]));
        let done = |position| Output::Delivered {
            token: token(position),
            outcome: Outcome::Acknowledged,
        };
        assert_eq!(driver.packet(Packet::PubAck(ack(1))), [done(1)]);
        assert_eq!(
            driver.packet(Packet::PubRec(ack(2))),
            sent([Packet::PubRel(ack(2))])
        );
        assert_eq!(driver.packet(Packet::PubComp(ack(2))), [done(2)]);
    }
}

/// [MQTT-3.1.2-24], [MQTT-3.8.4-1], [MQTT-3.10.4-4]
#[test]
fn who_cannot_be_answered_is_told_so() {
    for bytes_max in [100, 130, 131, 132] {
        let asked = ConnectProperties {
            maximum_packet_size: NonZeroU32::new(bytes_max),
            ..ConnectProperties::default()
        };
        for filters in 90..130 {
            let filters = vec!["a"; filters];
            let codes = vec![ReasonCode::Success; filters.len()];
            for (asking, answer) in [
                (plain(1, &filters), suback(1, &codes)),
                (unsubscribe(1, &filters), unsuback(1, &codes)),
            ] {
                let mut driver =
                    Driver::connected_with(Limits::default(), connect_v5(asked.clone()));
                let outputs = driver.packet(asking);
                let mut bytes = BytesMut::new();
                magpie_codec::encode(ProtocolVersion::V5, &answer, None, &mut bytes).unwrap();
                if bytes.len() <= bytes_max as usize {
                    ticket_of(&outputs);
                } else {
                    assert_closed_with(&outputs, ReasonCode::PacketTooLarge);
                }
            }
        }
    }
}

fn lasting() -> Driver {
    let limits = Limits {
        session_expiry_s_max: 600,
        ..Limits::default()
    };
    let properties = ConnectProperties {
        session_expiry_interval_s: 600,
        ..ConnectProperties::default()
    };
    Driver::connected_with(limits, connect_v5(properties))
}

fn closed(cause: CloseCause) -> Output {
    Output::Close {
        cause,
        will_discarded: cause == CloseCause::ByClient(ReasonCode::Success),
        session_expiry_s: 600,
    }
}

/// [MQTT-3.8.4-1], [MQTT-3.10.4-4], [MQTT-3.8.4-1 v3.1.1], [MQTT-3.10.4-4 v3.1.1]
#[test]
fn what_came_before_the_goodbye_is_done_before_the_end() {
    let goodbye = Packet::Disconnect(Disconnect::default());
    for says_goodbye in [true, false] {
        let mut driver = lasting();
        let subscribe = ticket_of(&driver.packet(plain(1, &["a"])));
        let unsubscribe = ticket_of(&driver.packet(unsubscribe(2, &["b"])));
        if says_goodbye {
            assert_eq!(driver.packet(goodbye.clone()), []);
        }
        let now = driver.now();
        driver.connection.handle_disconnected(now);
        assert_eq!(driver.drain(), []);
        assert!(!driver.connection.wants_packets());
        assert!(!driver.connection.can_accept(QoS::AtMostOnce));
        let granted = Answer::Subscribed(vec![ReasonCode::GrantedQoS2]);
        let outputs = driver.answer(subscribe, granted);
        assert_eq!(outputs, sent([suback(1, &[ReasonCode::GrantedQoS2])]));
        let outputs = driver.answer(unsubscribe, Answer::Unsubscribed(vec![ReasonCode::Success]));
        let cause = match says_goodbye {
            true => CloseCause::ByClient(ReasonCode::Success),
            false => CloseCause::Lost,
        };
        assert_eq!(outputs.last(), Some(&closed(cause)));
        let session = driver.connection.session().unwrap();
        assert_eq!(session.subscriptions().count(), 1);
    }
}

#[test]
fn a_goodbye_counts_when_what_came_before_it_takes_too_long_or_a_newer_connection_is_there() {
    let cause = CloseCause::ByClient(ReasonCode::Success);
    let mut late = lasting();
    late.packet(plain(1, &["a"]));
    assert_eq!(late.packet(Packet::Disconnect(Disconnect::default())), []);
    assert_eq!(late.sleep(10_000), [closed(cause)]);
    let mut superseded = lasting();
    superseded.packet(plain(1, &["a"]));
    superseded.packet(Packet::Disconnect(Disconnect::default()));
    let now = superseded.now();
    superseded.connection.handle_close(Eviction::TakenOver, now);
    assert_eq!(superseded.drain(), [closed(cause)]);
}

#[test]
fn nothing_is_waited_for_when_the_session_ends_with_its_connection() {
    let mut driver = Driver::connected(ProtocolVersion::V5);
    driver.packet(plain(1, &["a"]));
    let outputs = driver.packet(Packet::Disconnect(Disconnect::default()));
    assert!(matches!(outputs[..], [Output::Close { .. }]), "{outputs:?}");
}
