//! Packets arrive in pieces and in heaps.

use bytes::BytesMut;

use super::{decoder, encode};
use crate::{
    Ack, Decoder, Limits, Oversized, Packet, PacketId, PassedOver, ProtocolVersion, QoS,
    ReasonCode, Role, TopicName,
};

const CONNECT: &[u8] = b"\x10\x0d\x00\x04MQTT\x05\x02\x00\x3c\x00\x00\x00";
const PUBLISH: &[u8] = b"\x32\x09\x00\x01t\x00\x07\x00abc";

#[test]
fn a_packet_is_found_wherever_the_reads_split_it() {
    let stream = [CONNECT, PUBLISH, b"\xc0\x00", b"\xe0\x00"].concat();
    for split in 0..stream.len() {
        let mut decoder = Decoder::server(Limits::default());
        let mut buf = BytesMut::new();
        let mut packets = Vec::new();
        for part in [&stream[..split], &stream[split..]] {
            buf.extend_from_slice(part);
            while let Some(packet) = decoder.decode(&mut buf).unwrap() {
                packets.push(packet.packet_type() as u8);
            }
        }
        assert_eq!(packets, [1, 3, 12, 14], "split at {split}");
        assert!(buf.is_empty());
    }
}

#[test]
fn a_packet_is_found_when_bytes_come_one_by_one() {
    let mut decoder = Decoder::server(Limits::default());
    let mut buf = BytesMut::new();
    for (at, byte) in CONNECT.iter().enumerate() {
        buf.extend_from_slice(&[*byte]);
        assert_eq!(
            decoder.decode(&mut buf).unwrap().is_some(),
            at + 1 == CONNECT.len()
        );
    }
}

/// [MQTT-3.2.2-15]: before the body is there, so that nothing is kept for it.
#[test]
fn a_packet_above_the_limit_is_refused_by_its_header() {
    let limits = Limits {
        packet_bytes_max: 130,
        ..Limits::default()
    };
    let mut decoder = Decoder::client(ProtocolVersion::V5, limits);
    // 2 bytes of remaining length, 127 of body: 130 in all.
    assert_eq!(
        decoder.decode(&mut BytesMut::from(&b"\x30\x7f"[..])),
        Ok(None)
    );
    let error = decoder
        .decode(&mut BytesMut::from(&b"\x30\x80\x01"[..]))
        .unwrap_err();
    assert_eq!(error.reason, ReasonCode::PacketTooLarge);
    assert_eq!(error.answer_in, Some(ProtocolVersion::V5));
}

/// A client of version 5 is told, although nothing of its CONNECT was read but who is to understand the answer.
#[test]
fn a_connect_above_the_limit_is_answered_in_its_version() {
    for (level, answer_in) in [(5, Some(ProtocolVersion::V5)), (4, None)] {
        // 100,000 bytes of body.
        let packet = [&b"\x10\xa0\x8d\x06\x00\x04MQTT"[..], &[level]].concat();
        let mut decoder = Decoder::server(Limits::default());
        for length in 1..packet.len() {
            let begun = &mut BytesMut::from(&packet[..length]);
            assert_eq!(decoder.decode(begun), Ok(None), "{length} bytes");
        }
        let error = decoder
            .decode(&mut BytesMut::from(&packet[..]))
            .unwrap_err();
        assert_eq!(error.reason, ReasonCode::PacketTooLarge);
        assert_eq!(error.answer_in, answer_in);
    }
}

/// However its bytes come: it is known when it has passed, and nothing of it stays.
#[test]
fn a_publish_above_the_limit_can_be_let_pass_before_version_5() {
    const PINGRESP: &[u8] = b"\xd0\x00";
    let limits = Limits {
        packet_bytes_max: 130,
        ..Limits::default()
    };
    let topic = TopicName::from_static("a/b");
    for (first_byte, qos) in [(b"\x30", 0), (b"\x32", 1), (b"\x3c", 2)] {
        let id = if qos > 0 { &b"\x00\x07"[..] } else { b"" };
        let head = [&first_byte[..], b"\xac\x02\x00\x03a/b", id].concat();
        // 300 bytes of body.
        let packet = [&head[..], &vec![b'x'; 295 - id.len()], PINGRESP].concat();
        let expected = PassedOver {
            qos: QoS::from_u8(qos).unwrap(),
            packet_id: (qos > 0).then(|| PacketId::new(7).unwrap()),
            topic: topic.clone(),
            packet_bytes: 303,
        };
        for step in [1, 2, 7, 100, packet.len()] {
            let mut decoder = Decoder::client(ProtocolVersion::V3_1_1, limits);
            let mut buf = BytesMut::new();
            let mut oversized = None;
            let mut passed_over = None;
            for part in packet.chunks(step) {
                buf.extend_from_slice(part);
                if oversized.is_none()
                    && let Err(error) = decoder.decode(&mut buf)
                {
                    assert_eq!(error.reason, ReasonCode::PacketTooLarge);
                    oversized = Oversized::begin(&decoder, &buf);
                    assert!(oversized.is_some());
                }
                if let (Some(oversized), None) = (&mut oversized, &passed_over) {
                    passed_over = oversized.pass(&decoder, &mut buf).unwrap();
                    assert!(passed_over.is_some() || buf.len() < head.len());
                }
            }
            assert_eq!(passed_over.as_ref(), Some(&expected), "{step}");
            assert_eq!(decoder.decode(&mut buf), Ok(Some(Packet::PingResp)));
        }
    }
    let known = Decoder::client(ProtocolVersion::V5, limits);
    let older = Decoder::client(ProtocolVersion::V3_1_1, limits);
    assert!(Oversized::begin(&known, b"\x30\xac\x02").is_none());
    assert!(Oversized::begin(&older, b"\x82\xac\x02").is_none());
    assert!(Oversized::begin(&older, b"\x30\x10").is_none());
}

#[test]
fn a_packet_of_the_largest_size_is_taken() {
    let limits = Limits {
        packet_bytes_max: PUBLISH.len(),
        ..Limits::default()
    };
    let mut decoder = Decoder::client(ProtocolVersion::V5, limits);
    assert!(
        decoder
            .decode(&mut BytesMut::from(PUBLISH))
            .unwrap()
            .is_some()
    );
}

#[test]
fn a_burst_leaves_the_last_incomplete_packet_in_the_buffer() {
    let mut decoder = decoder(ProtocolVersion::V5, Role::Server);
    let ack = |id| Packet::PubAck(Ack::new(PacketId::new(id).unwrap(), ReasonCode::Success));
    let mut buf = BytesMut::new();
    for id in 1..=100 {
        buf.extend_from_slice(&encode(ProtocolVersion::V5, &ack(id)));
    }
    buf.extend_from_slice(b"\x40\x02\x00");
    for id in 1..=100 {
        assert_eq!(decoder.decode(&mut buf), Ok(Some(ack(id))));
    }
    assert_eq!(decoder.decode(&mut buf), Ok(None));
    assert_eq!(&buf[..], b"\x40\x02\x00");
}

#[test]
fn a_disconnect_is_found_only_as_a_whole_and_valid_packet() {
    /// Its payload looks like a DISCONNECT.
    const DECOY: &[u8] = b"\x30\x06\x00\x01t\x00\xe0\x00";
    let mut decoder = Decoder::server(Limits::default());
    decoder.decode(&mut BytesMut::from(CONNECT)).unwrap();
    let reason = |stream: &[u8]| decoder.find_disconnect(stream).map(|it| it.reason);
    let stream = [PUBLISH, DECOY, b"\xe0\x01\x04"].concat();
    for end in 0..stream.len() {
        assert_eq!(reason(&stream[..end]), None, "{end} bytes");
    }
    let twice = [&stream[..], b"\xe0\x00"].concat();
    assert_eq!(reason(&twice), Some(ReasonCode::DisconnectWithWill));
    for malformed in [&b"\xe1\x00"[..], b"\x30\xff\xff\xff\xff"] {
        assert_eq!(reason(&[malformed, b"\xe0\x00"].concat()), None);
    }
}
