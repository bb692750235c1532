//! Refusals whose cause the node explains.

use std::num::NonZeroU32;

use magpie_codec::{ConnectProperties, Packet, ProtocolVersion, Publish, QoS, ReasonCode, Text};

use super::{Driver, assert_closed_with, connack, connect_v5, publish_of, ticket_of};
use crate::{Answer, Limits, Output};

fn why() -> Text {
    Text::try_from("partition 7 ".repeat(30)).unwrap()
}

#[test]
fn only_the_retry_of_a_qos_2_message_is_not_refused() {
    for qos in [QoS::AtLeastOnce, QoS::ExactlyOnce] {
        for dup in [false, true] {
            let mut driver = Driver::connected(ProtocolVersion::V5);
            let publish = Publish {
                dup,
                ..publish_of(qos, 5)
            };
            let ticket = ticket_of(&driver.packet(Packet::Publish(publish)));
            let outputs = driver.answer(ticket, Answer::PublishUnavailable(why()));
            if dup && qos == QoS::ExactlyOnce {
                assert_closed_with(&outputs, ReasonCode::ServerBusy);
                continue;
            }
            let [Output::Send(Packet::PubAck(ack) | Packet::PubRec(ack))] = &outputs[..] else {
                panic!("{outputs:?}");
            };
            assert_eq!(ack.reason, ReasonCode::ImplementationSpecificError);
            assert_eq!(ack.properties.as_ref().unwrap().reason_string, Some(why()));
        }
    }
}

#[test]
fn a_refused_connect_has_the_reason_if_the_client_can_take_it() {
    for (bytes_max, expected) in [(0, Some(why())), (200, None)] {
        let mut driver = Driver::new(Limits::default());
        let connect = connect_v5(ConnectProperties {
            maximum_packet_size: NonZeroU32::new(bytes_max),
            ..ConnectProperties::default()
        });
        let ticket = ticket_of(&driver.packet(Packet::Connect(Box::new(connect))));
        let ticket = ticket_of(&driver.answer(ticket, Answer::Authenticated(Ok(None))));
        let refused = Answer::AttachRefused(ReasonCode::ServerUnavailable);
        let outputs = driver.answer(ticket, Answer::Explained(Box::new((refused, why()))));
        let connack = connack(&outputs);
        assert_eq!(connack.reason, ReasonCode::ServerUnavailable);
        let reason_string = connack.properties.clone().and_then(|it| it.reason_string);
        assert_eq!(reason_string, expected);
    }
}
