//! Ids of messages, for clients that want to know them.

use std::num::NonZeroU32;
use std::sync::Arc;

use magpie_codec::{
    AckProperties, Connect, ConnectProperties, ID_PROPERTY, IdScheme, Message, MessageProperties,
    Packet, ProtocolVersion, Publish, QoS, ReasonCode, Stamp, TIME_PROPERTY, Text,
};

use super::{Driver, connect, delivery, publish_of, sent, ticket_of};
use crate::{Answer, Delivery, Limits, Output};

const SCHEME: IdScheme = IdScheme::new(7 << 108);
const PLACE: Answer = Answer::PublishedAt {
    partition: 3,
    position: 9 << 16,
};

fn pair(name: &'static str, value: &'static str) -> (Text, Text) {
    (Text::from_static(name), Text::from_static(value))
}

fn wanting(properties: ConnectProperties) -> Connect {
    Connect {
        properties: Some(Box::new(ConnectProperties {
            user_properties: vec![pair("a", "b"), pair("magpie-want", "id")],
            ..properties
        })),
        ..connect(ProtocolVersion::V5)
    }
}

/// A client of a cluster that tells ids.
fn connected(connect: Connect) -> (Driver, Packet) {
    let mut driver = Driver::new(Limits::default());
    let ticket = ticket_of(&driver.packet(Packet::Connect(Box::new(connect))));
    let ticket = ticket_of(&driver.answer(ticket, Answer::Authenticated(Ok(None))));
    driver.connection.offer_ids(SCHEME);
    let attached = Answer::Attached {
        epoch: 7,
        session: None,
    };
    let mut outputs = driver.answer(ticket, attached);
    let Output::Send(connack) = outputs.remove(0) else {
        panic!("{outputs:?}");
    };
    (driver, connack)
}

fn is_told(connack: &Packet) -> bool {
    let Packet::ConnAck(connack) = connack else {
        panic!("{connack:?}");
    };
    let properties = connack.properties.as_deref();
    properties.is_some_and(|it| it.user_properties == [pair("magpie-want", "id")])
}

fn id() -> Text {
    let stamp = Stamp::new(3, 9 << 16, 5).unwrap();
    Text::try_from(stamp.id(SCHEME).to_string()).unwrap()
}

/// [MQTT-3.1.2-29]
#[test]
fn who_wants_ids_gets_those_of_its_own_messages() {
    let (mut driver, connack) = connected(wanting(ConnectProperties::default()));
    assert!(is_told(&connack));
    let ticket = ticket_of(&driver.publish(QoS::AtLeastOnce, 5));
    let outputs = driver.answer(ticket, PLACE);
    let [Output::Send(Packet::PubAck(ack))] = &outputs[..] else {
        panic!("{outputs:?}");
    };
    let told = AckProperties {
        reason_string: None,
        user_properties: vec![(Text::from_static(ID_PROPERTY), id())],
    };
    assert_eq!(ack.properties.as_deref(), Some(&told));

    for connect in [
        connect(ProtocolVersion::V5),
        wanting(ConnectProperties {
            request_problem_information: false,
            ..ConnectProperties::default()
        }),
    ] {
        let (mut driver, _) = connected(connect);
        let ticket = ticket_of(&driver.publish(QoS::AtLeastOnce, 5));
        assert_eq!(
            driver.answer(ticket, PLACE),
            sent([Packet::PubAck(super::ack(5))])
        );
    }
}

/// [MQTT-4.3.3-10]
#[test]
fn a_repeat_at_qos_2_is_not_passed_on_for_its_id() {
    let (mut driver, _) = connected(wanting(ConnectProperties::default()));
    let ticket = ticket_of(&driver.publish(QoS::ExactlyOnce, 5));
    driver.answer(ticket, PLACE);
    let repeated = driver.publish(QoS::ExactlyOnce, 5);
    assert_eq!(repeated, sent([Packet::PubRec(super::ack(5))]));
}

#[test]
fn deliveries_bear_the_mark_where_it_fits() {
    let message = Message {
        stamp: Stamp::new(3, 9 << 16, 5),
        ..(*delivery(QoS::AtLeastOnce, 1).message).clone()
    };
    let message = Arc::new(message);
    let suffix_of = |packet_bytes_max| {
        let (mut driver, _) = connected(wanting(ConnectProperties {
            maximum_packet_size: packet_bytes_max,
            ..ConnectProperties::default()
        }));
        let delivery = Delivery {
            message: Arc::clone(&message),
            ..delivery(QoS::AtLeastOnce, 1)
        };
        driver.connection.handle_delivery(delivery, driver.now());
        match &driver.drain()[..] {
            [Output::Deliver { header, .. }] => header.id_suffix,
            other => panic!("{other:?}"),
        }
    };
    assert_eq!(suffix_of(None), Some(SCHEME.for_delivery(message.stamp)));
    // Better without its id than not at all.
    assert_eq!(suffix_of(NonZeroU32::new(40)), None);
}

#[test]
fn a_client_cannot_claim_an_id() {
    for name in [ID_PROPERTY, TIME_PROPERTY] {
        let mut driver = Driver::connected(ProtocolVersion::V5);
        let properties = MessageProperties {
            user_properties: vec![pair("a", "b"), pair(name, "1")],
            ..MessageProperties::default()
        };
        let forged = Publish {
            properties: Some(Box::new(properties)),
            ..publish_of(QoS::AtLeastOnce, 5)
        };
        let outputs = driver.packet(Packet::Publish(forged));
        let reason = ReasonCode::ImplementationSpecificError;
        let refused = super::final_ack(5, reason, crate::stamp::FORGED.what);
        assert_eq!(outputs, sent([Packet::PubAck(refused)]));
    }
}
