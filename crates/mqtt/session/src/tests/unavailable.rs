//! Refusals whose cause the node explains.

use magpie_codec::{Packet, ProtocolVersion, Publish, QoS, ReasonCode, Text};

use super::{Driver, assert_closed_with, connack, connect, publish_of, ticket_of};
use crate::{Answer, Limits, Output};

fn why() -> Text {
    Text::from_static("partition 7 is unavailable")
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
fn a_refused_connect_has_the_reason_in_mqtt_5() {
    for (version, expected) in [
        (ProtocolVersion::V5, Some(why())),
        (ProtocolVersion::V3_1_1, None),
    ] {
        let mut driver = Driver::new(Limits::default());
        let connect = connect(version);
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
