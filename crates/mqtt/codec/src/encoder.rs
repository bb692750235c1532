//! Encodes packets into a connection's write buffer: the last step on the path of a message.
//!
//! Each packet is measured first and then written, so an error never leaves a partial packet in the buffer. The encoder has no state and
//! does no I/O: `session` decides what to send, and `broker` writes the buffer to the socket.

use std::num::NonZeroU32;

use bytes::BytesMut;

use crate::packet::PublishParts;
use crate::property::Detail;
use crate::sink::{Measure, Sink};
use crate::{
    EncodeError, Message, Packet, ProtocolVersion, PublishHeader, ReasonCode, VARIABLE_INT_MAX,
};

/// Appends a packet to `buf`, omitting the fields that `version` does not have. A CONNECT is encoded in the version that it names.
///
/// `packet_bytes_max` is the receiver's Maximum Packet Size. To keep a response within it, the encoder drops first the User Properties and
/// then the Reason String.
///
/// # Errors
/// `buf` is unchanged after any error. After [`EncodeError::TooLarge`] for a PUBLISH, the message counts as delivered to this receiver
/// [MQTT-3.1.2-25].
pub fn encode(
    version: ProtocolVersion,
    packet: &Packet,
    packet_bytes_max: Option<NonZeroU32>,
    buf: &mut BytesMut,
) -> Result<(), EncodeError> {
    let first_byte = |flags: u8| (packet.packet_type() as u8) << 4 | flags;
    let frame = Frame {
        version,
        packet_bytes_max,
    };
    if version.has_properties() && !has_valid_reasons(packet) {
        return Err(EncodeError::Invalid(
            "the packet cannot carry this reason code",
        ));
    }
    match packet {
        Packet::Publish(publish) => {
            let parts = publish.parts();
            frame.put(parts.first_byte(), &parts, buf)
        }
        Packet::Connect(connect) => Frame {
            version: connect.version,
            ..frame
        }
        .put(first_byte(0), &**connect, buf),
        Packet::ConnAck(connack) => frame.put(first_byte(0), connack, buf),
        Packet::PubAck(ack) | Packet::PubRec(ack) | Packet::PubComp(ack) => {
            frame.put(first_byte(0), ack, buf)
        }
        Packet::PubRel(ack) => frame.put(first_byte(0b0010), ack, buf),
        Packet::Subscribe(subscribe) => frame.put(first_byte(0b0010), subscribe, buf),
        Packet::SubAck(suback) => frame.put(first_byte(0), suback, buf),
        Packet::Unsubscribe(unsubscribe) => frame.put(first_byte(0b0010), unsubscribe, buf),
        Packet::UnsubAck(unsuback) => frame.put(first_byte(0), unsuback, buf),
        Packet::PingReq | Packet::PingResp => {
            buf.extend_from_slice(&[first_byte(0), 0]);
            Ok(())
        }
        Packet::Disconnect(disconnect) => frame.put(first_byte(0), disconnect, buf),
        Packet::Auth(_) if !version.has_properties() => Err(EncodeError::NotInVersion),
        Packet::Auth(auth) => frame.put(first_byte(0), auth, buf),
    }
}

/// Whether every Reason Code is allowed in this packet type [MQTT-3.2.2-8], [MQTT-3.4.2-1], [MQTT-3.5.2-1], [MQTT-3.6.2-1], [MQTT-3.7.2-1],
/// [MQTT-3.9.3-2], [MQTT-3.11.3-2], [MQTT-3.14.2-1], [MQTT-3.15.2-1].
fn has_valid_reasons(packet: &Packet) -> bool {
    let is_valid = |reason: &ReasonCode| reason.is_valid_in(packet.packet_type());
    match packet {
        Packet::ConnAck(connack) => is_valid(&connack.reason),
        Packet::PubAck(ack) | Packet::PubRec(ack) | Packet::PubRel(ack) | Packet::PubComp(ack) => {
            is_valid(&ack.reason)
        }
        Packet::SubAck(suback) => suback.reasons.iter().all(is_valid),
        Packet::UnsubAck(unsuback) => unsuback.reasons.iter().all(is_valid),
        Packet::Disconnect(disconnect) => is_valid(&disconnect.reason),
        Packet::Auth(auth) => is_valid(&auth.reason),
        Packet::Connect(_)
        | Packet::Publish(_)
        | Packet::Subscribe(_)
        | Packet::Unsubscribe(_)
        | Packet::PingReq
        | Packet::PingResp => true,
    }
}

/// Appends a PUBLISH made of a `message` that all receivers share and the `header` for one of them.
///
/// The receiver's Maximum Packet Size is not checked here; compare it with [`publish_bytes`] first.
///
/// # Errors
/// `buf` is unchanged after any error. [`EncodeError::TooLarge`] means that the packet exceeds MQTT's own size limit.
pub fn encode_publish(
    version: ProtocolVersion,
    header: &PublishHeader,
    message: &Message,
    buf: &mut BytesMut,
) -> Result<(), EncodeError> {
    let parts = PublishParts::of_delivery(header, message);
    Frame {
        version,
        packet_bytes_max: None,
    }
    .put(parts.first_byte(), &parts, buf)
}

/// Like [`encode_publish`], but omits the payload. The caller can then write a large payload from its shared buffer instead of copying it
/// for each receiver.
///
/// # Errors
/// As [`encode_publish`].
pub fn encode_publish_head(
    version: ProtocolVersion,
    header: &PublishHeader,
    message: &Message,
    buf: &mut BytesMut,
) -> Result<(), EncodeError> {
    let mut parts = PublishParts::of_delivery(header, message);
    let payload_bytes = std::mem::take(&mut parts.payload).len();
    let frame = Frame {
        version,
        packet_bytes_max: None,
    };
    let head_bytes = measure(&parts, version, Detail::All)?;
    let Some((remaining_bytes, _)) = frame.sizes(head_bytes + payload_bytes) else {
        return Err(EncodeError::TooLarge);
    };
    buf.reserve(FIXED_HEADER_BYTES_MAX + head_bytes);
    buf.u8(parts.first_byte());
    buf.variable_int(remaining_bytes);
    parts.put(version, Detail::All, buf);
    Ok(())
}

/// The size of the packet that [`encode_publish`] would write, including the fixed header. It must not exceed the receiver's Maximum Packet
/// Size [MQTT-3.1.2-24].
///
/// # Errors
/// As [`encode_publish`].
pub fn publish_bytes(
    version: ProtocolVersion,
    header: &PublishHeader,
    message: &Message,
) -> Result<usize, EncodeError> {
    let parts = PublishParts::of_delivery(header, message);
    let frame = Frame {
        version,
        packet_bytes_max: None,
    };
    let (_, packet_bytes) = frame
        .sizes(measure(&parts, version, Detail::All)?)
        .ok_or(EncodeError::TooLarge)?;
    Ok(packet_bytes)
}

/// The body of a packet: everything after the fixed header. The same method measures and writes it, depending on the [`Sink`].
pub(crate) trait Body {
    fn put<S: Sink>(&self, version: ProtocolVersion, detail: Detail, sink: &mut S);
}

const FIXED_HEADER_BYTES_MAX: usize = 5;

/// The protocol version and size limit of one receiver.
#[derive(Clone, Copy)]
struct Frame {
    version: ProtocolVersion,
    packet_bytes_max: Option<NonZeroU32>,
}

impl Frame {
    /// Writes a packet with as many of its optional properties as the size limit allows.
    fn put<B: Body>(self, first_byte: u8, body: &B, buf: &mut BytesMut) -> Result<(), EncodeError> {
        // [MQTT-3.2.2-19], [MQTT-3.2.2-20], [MQTT-3.4.2-2], [MQTT-3.4.2-3], [MQTT-3.5.2-2], [MQTT-3.5.2-3],
        // [MQTT-3.6.2-2], [MQTT-3.6.2-3], [MQTT-3.7.2-2], [MQTT-3.7.2-3], [MQTT-3.9.2-1], [MQTT-3.9.2-2],
        // [MQTT-3.11.2-1], [MQTT-3.11.2-2], [MQTT-3.14.2-3], [MQTT-3.14.2-4], [MQTT-3.15.2-2], [MQTT-3.15.2-3]
        for detail in [Detail::All, Detail::ReasonString, Detail::Bare] {
            let body_bytes = measure(body, self.version, detail)?;
            let Some((remaining_bytes, packet_bytes)) = self.sizes(body_bytes) else {
                continue;
            };
            buf.reserve(packet_bytes);
            buf.u8(first_byte);
            buf.variable_int(remaining_bytes);
            body.put(self.version, detail, buf);
            return Ok(());
        }
        Err(EncodeError::TooLarge)
    }

    /// Returns the Remaining Length and the packet size for a body of `body_bytes`, or `None` if the packet is too large.
    fn sizes(self, body_bytes: usize) -> Option<(u32, usize)> {
        let remaining_bytes = u32::try_from(body_bytes)
            .ok()
            .filter(|bytes| *bytes <= VARIABLE_INT_MAX)?;
        let length_bytes = match remaining_bytes {
            0..0x80 => 1,
            0x80..0x4000 => 2,
            0x4000..0x20_0000 => 3,
            _ => 4,
        };
        let packet_bytes = 1 + length_bytes + body_bytes;
        let fits = self
            .packet_bytes_max
            .is_none_or(|max| packet_bytes <= max.get() as usize);
        fits.then_some((remaining_bytes, packet_bytes))
    }
}

fn measure<B: Body>(
    body: &B,
    version: ProtocolVersion,
    detail: Detail,
) -> Result<usize, EncodeError> {
    let mut measure = Measure::default();
    body.put(version, detail, &mut measure);
    measure.finish()
}
