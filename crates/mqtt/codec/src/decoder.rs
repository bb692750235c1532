//! Decodes a connection's read buffer into packets: the first step on the path of a message.
//!
//! The decoder checks the framing, the size limits and the rules within a single packet. It does no I/O, and its only state is the protocol
//! version. Rules that span several packets belong to `session`, which receives the packets next.

use bytes::{Buf, Bytes, BytesMut};

use crate::error::Fault;
use crate::fixed_header::FixedHeader;
use crate::packet::connect;
use crate::reader::Reader;
use crate::{
    Ack, Auth, ConnAck, Connect, DecodeError, Disconnect, Packet, PacketType, ProtocolVersion,
    Publish, ReasonCode, Role, SubAck, Subscribe, UnsubAck, Unsubscribe,
};

/// The protocol name and version with which the body of an MQTT 5 CONNECT begins.
const CONNECT_V5_PREFIX: &[u8] = b"\0\x04MQTT\x05";

/// Splits a byte stream into packets and validates them.
///
/// Call [`decode`](Self::decode) on the read buffer until it returns `None`, then read more. After an error the connection must be closed,
/// and the results of further calls are meaningless.
///
/// The decoder enforces only one rule of packet order: a server must receive CONNECT first, because no other packet can be decoded without
/// the protocol version.
#[derive(Clone, Debug)]
pub struct Decoder {
    role: Role,
    /// `None` on a server until it has received CONNECT.
    version: Option<ProtocolVersion>,
    limits: Limits,
}

/// Limits that a decoder enforces in addition to those of MQTT.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Limits {
    /// The largest packet in bytes, including the fixed header; advertised to the peer as Maximum Packet Size. It is checked before the
    /// body is buffered. Default: 1 MiB.
    pub packet_bytes_max: usize,
    /// The largest CONNECT in bytes, which bounds the memory that an unauthenticated client can take. `packet_bytes_max` applies as well.
    /// Default: 64 KiB.
    pub connect_bytes_max: usize,
    /// The most levels in a Topic Name; at least 1. For an MQTT 3 PUBLISH, the session checks this limit instead. Default: 128.
    pub topic_levels_max: usize,
    /// The most User Properties in one property block. Default: 256.
    pub user_properties_max: usize,
    /// The most Topic Filters in one SUBSCRIBE or UNSUBSCRIBE. Default: 8,192.
    pub filters_max: usize,
}

impl Default for Limits {
    fn default() -> Self {
        Self {
            packet_bytes_max: 1 << 20,
            connect_bytes_max: 64 << 10,
            topic_levels_max: 128,
            user_properties_max: 256,
            filters_max: 8192,
        }
    }
}

impl Decoder {
    /// Creates a decoder for a server. It takes the protocol version from the client's CONNECT.
    pub const fn server(limits: Limits) -> Self {
        Self {
            role: Role::Server,
            version: None,
            limits,
        }
    }

    /// Creates a decoder for a client that uses `version`.
    pub const fn client(version: ProtocolVersion, limits: Limits) -> Self {
        Self {
            role: Role::Client,
            version: Some(version),
            limits,
        }
    }

    /// The connection's protocol version; `None` on a server before CONNECT.
    pub const fn version(&self) -> Option<ProtocolVersion> {
        self.version
    }

    /// Which end of the connection this is.
    pub const fn role(&self) -> Role {
        self.role
    }

    /// The limits in use.
    pub const fn limits(&self) -> &Limits {
        &self.limits
    }

    /// Changes [`Limits::packet_bytes_max`] for the packets that follow.
    pub const fn limit_packet_bytes(&mut self, max: usize) {
        self.limits.packet_bytes_max = max;
    }

    /// The size of the packet at the start of `buf`, if its fixed header is complete and valid.
    pub fn announced_bytes(&self, buf: &[u8]) -> Option<usize> {
        Some(FixedHeader::read(buf).ok()??.packet_bytes())
    }

    /// Finds the first DISCONNECT in `buf`, which starts with a packet. The packets before it are
    /// not validated. Returns `None` if there is none, or if it is incomplete or malformed.
    pub fn find_disconnect(&self, mut buf: &[u8]) -> Option<Disconnect> {
        loop {
            let is_disconnect = buf.first()? >> 4 == PacketType::Disconnect as u8;
            let header = FixedHeader::read(buf).ok()??;
            let (packet, rest) = buf.split_at_checked(header.packet_bytes())?;
            if is_disconnect {
                return match self.clone().decode(&mut BytesMut::from(packet)) {
                    Ok(Some(Packet::Disconnect(disconnect))) => Some(disconnect),
                    _ => None,
                };
            }
            buf = rest;
        }
    }

    /// Removes the next packet from the front of `buf`. Returns `None` if it is not complete yet.
    ///
    /// Strings and payloads are slices of the buffer, not copies.
    ///
    /// # Errors
    /// The peer violated the protocol or a limit. An error in the fixed header is reported without waiting for the whole body.
    pub fn decode(&mut self, buf: &mut BytesMut) -> Result<Option<Packet>, DecodeError> {
        let Some(first_byte) = buf.first() else {
            return Ok(None);
        };
        let packet_type = PacketType::from_first_byte(*first_byte, self.version)
            .map_err(|fault| self.error(None, fault))?;
        let header = match self.header(packet_type, buf) {
            Ok(Some(header)) => header,
            Ok(None) => return Ok(None),
            Err(fault) => return Err(self.error_in_header(packet_type, fault, buf)),
        };
        if buf.len() < header.packet_bytes() {
            return Ok(None);
        }
        buf.advance(header.header_bytes);
        // PUBLISH has a fast path: it is nearly all of the traffic, and it takes ownership of its body.
        if packet_type == PacketType::Publish {
            return match self.publish(header, buf) {
                Ok(publish) => Ok(Some(Packet::Publish(publish))),
                Err(fault) => Err(self.error(Some(packet_type), fault)),
            };
        }
        let mut body = split_body(header, buf);
        let version = if packet_type == PacketType::Connect {
            self.split_version(&mut body)?
        } else {
            self.known_version()
        };
        match self.parse(packet_type, header, version, &body) {
            Ok(packet) => Ok(Some(packet)),
            Err(fault) => Err(self.error(Some(packet_type), fault)),
        }
    }

    /// Reads the fixed header, and checks the rules that do not need the body. Returns `None` if more bytes are needed.
    fn header(&self, packet_type: PacketType, buf: &[u8]) -> Result<Option<FixedHeader>, Fault> {
        if self.version.is_none() && packet_type != PacketType::Connect {
            return Err(Fault::protocol(
                "MQTT-3.1.0-1",
                "the first packet is not a CONNECT",
            ));
        }
        let Some(header) = FixedHeader::read(buf)? else {
            return Ok(None);
        };
        let bytes_max = match packet_type {
            PacketType::Connect => self
                .limits
                .connect_bytes_max
                .min(self.limits.packet_bytes_max),
            _ => self.limits.packet_bytes_max,
        };
        if header.packet_bytes() > bytes_max {
            if self.version.is_none() && buf.len() < header.header_bytes + CONNECT_V5_PREFIX.len() {
                // Wait for the protocol version, which decides whether the client gets a CONNACK.
                return Ok(None);
            }
            // [MQTT-3.2.2-15]
            return Err(Fault::new(
                ReasonCode::PacketTooLarge,
                "MQTT-3.2.2-15",
                "the packet is larger than the limit",
            ));
        }
        Ok(Some(header))
    }

    /// Removes the protocol name and version from the body of a CONNECT. Only the first CONNECT sets the connection's version; the session
    /// rejects a second one.
    fn split_version(&mut self, body: &mut Bytes) -> Result<ProtocolVersion, DecodeError> {
        let version = connect::split_protocol(body, &self.limits)?;
        self.version.get_or_insert(version);
        Ok(version)
    }

    /// The protocol version, for a packet other than CONNECT whose header has passed the checks.
    #[inline]
    fn known_version(&self) -> ProtocolVersion {
        self.version
            .expect("the header check accepts only CONNECT until the version is known")
    }

    #[inline(always)]
    fn publish(&self, header: FixedHeader, buf: &mut BytesMut) -> Result<Publish, Fault> {
        let version = self.known_version();
        check_padding(version, header)?;
        let body = split_body(header, buf);
        Publish::decode(header.flags, version, self.role, &self.limits, body)
    }

    /// Parses the body of any packet except PUBLISH. The body of a CONNECT starts after the protocol version.
    #[inline(never)]
    fn parse(
        &self,
        packet_type: PacketType,
        header: FixedHeader,
        version: ProtocolVersion,
        body: &Bytes,
    ) -> Result<Packet, Fault> {
        check_padding(version, header)?;
        let mut reader = Reader::new(body, version, &self.limits);
        let packet = match packet_type {
            PacketType::Publish => unreachable!("PUBLISH takes the fast path"),
            PacketType::Connect => Packet::Connect(Box::new(Connect::decode(&mut reader)?)),
            PacketType::ConnAck => Packet::ConnAck(ConnAck::decode(&mut reader)?),
            PacketType::PubAck => Packet::PubAck(Ack::decode(packet_type, &mut reader)?),
            PacketType::PubRec => Packet::PubRec(Ack::decode(packet_type, &mut reader)?),
            PacketType::PubRel => Packet::PubRel(Ack::decode(packet_type, &mut reader)?),
            PacketType::PubComp => Packet::PubComp(Ack::decode(packet_type, &mut reader)?),
            PacketType::Subscribe => Packet::Subscribe(Subscribe::decode(&mut reader)?),
            PacketType::SubAck => Packet::SubAck(SubAck::decode(&mut reader)?),
            PacketType::Unsubscribe => Packet::Unsubscribe(Unsubscribe::decode(&mut reader)?),
            PacketType::UnsubAck => Packet::UnsubAck(UnsubAck::decode(&mut reader)?),
            PacketType::PingReq => Packet::PingReq,
            PacketType::PingResp => Packet::PingResp,
            PacketType::Disconnect => Packet::Disconnect(Disconnect::decode(&mut reader)?),
            PacketType::Auth => Packet::Auth(Auth::decode(&mut reader)?),
        };
        reader.finish()?;
        self.role.check(version, &packet)?;
        Ok(packet)
    }

    /// Builds the error for a rejected fixed header. If the first CONNECT is too large, its first bytes still show whether the client uses
    /// MQTT 5 and can be sent a reason code.
    #[cold]
    fn error_in_header(&self, packet_type: PacketType, fault: Fault, buf: &[u8]) -> DecodeError {
        let is_v5 = || {
            let header = FixedHeader::read(buf).ok().flatten();
            header.is_some_and(|header| buf[header.header_bytes..].starts_with(CONNECT_V5_PREFIX))
        };
        if self.version.is_none() && packet_type == PacketType::Connect && is_v5() {
            return fault.in_packet(Some(packet_type), Some(ProtocolVersion::V5));
        }
        self.error(Some(packet_type), fault)
    }

    #[cold]
    pub(crate) fn error(&self, packet: Option<PacketType>, fault: Fault) -> DecodeError {
        // MQTT 3 has no packet that reports these errors, so the connection is just closed.
        fault.in_packet(
            packet,
            self.version.filter(|version| version.has_properties()),
        )
    }
}

/// Splits the body off the buffer, without a copy.
#[inline(always)]
fn split_body(header: FixedHeader, buf: &mut BytesMut) -> Bytes {
    // Splitting off an empty body would needlessly turn the buffer into a shared one.
    if header.remaining_bytes == 0 {
        return Bytes::new();
    }
    buf.split_to(header.remaining_bytes).freeze()
}

/// [MQTT-1.5.5-1]: the Remaining Length must use the fewest bytes possible. MQTT 3 has no such rule, and some of its clients pad the
/// length.
#[inline]
fn check_padding(version: ProtocolVersion, header: FixedHeader) -> Result<(), Fault> {
    if version.has_properties() && header.is_padded() {
        return Err(Fault::malformed(
            "MQTT-1.5.5-1",
            "the remaining length is not in its shortest form",
        ));
    }
    Ok(())
}
