//! Skips an oversized PUBLISH from a client that cannot know the size limit.
//!
//! MQTT 5 announces the Maximum Packet Size, so a client that exceeds it is disconnected. An MQTT 3 client's packet is skipped without being buffered
//! instead, so that the server can name its topic, and can choose between closing the connection and dropping the message.

use bytes::{Buf, Bytes, BytesMut};

use crate::fixed_header::FixedHeader;
use crate::packet::delivery_qos;
use crate::reader::Reader;
use crate::{DecodeError, Decoder, PacketId, PacketType, ProtocolVersion, QoS, TopicName};

/// A PUBLISH that [`Decoder::decode`] refused as too large, and whose bytes are being skipped.
#[derive(Debug)]
pub struct Oversized {
    version: ProtocolVersion,
    header: FixedHeader,
    /// Present once the first fields have been read. Until then, the buffer starts with the packet.
    passed_over: Option<PassedOver>,
    /// The bytes of the body that remain to be skipped.
    bytes_left: usize,
}

/// The header fields of a skipped PUBLISH.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PassedOver {
    /// Decides which acknowledgement the sender expects.
    pub qos: QoS,
    /// The Packet Identifier; `Some` exactly at QoS 1 and 2.
    pub packet_id: Option<PacketId>,
    /// The Topic Name, copied out of the read buffer.
    pub topic: TopicName,
    /// The size of the whole packet.
    pub packet_bytes: usize,
}

impl Oversized {
    /// Starts skipping the packet at the front of `buf`, which `decoder` has refused. Returns `None` if the connection must be closed instead: the packet
    /// is not a PUBLISH, is not too large, or comes from an MQTT 5 client.
    pub fn begin(decoder: &Decoder, buf: &[u8]) -> Option<Self> {
        let version = decoder.version().filter(|it| !it.has_properties())?;
        let packet_type = PacketType::from_first_byte(*buf.first()?, Some(version)).ok()?;
        let header = FixedHeader::read(buf).ok()??;
        let is_one = packet_type == PacketType::Publish
            && header.packet_bytes() > decoder.limits().packet_bytes_max;
        is_one.then_some(Self {
            version,
            header,
            passed_over: None,
            bytes_left: header.remaining_bytes,
        })
    }

    /// Discards the packet's bytes from the front of `buf`. Returns `None` until the packet ends. Only the fields before the payload are ever buffered.
    ///
    /// # Errors
    /// The first fields violate a rule, so the connection must be closed.
    pub fn pass(
        &mut self,
        decoder: &Decoder,
        buf: &mut BytesMut,
    ) -> Result<Option<PassedOver>, DecodeError> {
        if self.passed_over.is_none() && !self.read_first_fields(decoder, buf)? {
            return Ok(None);
        }
        let bytes = self.bytes_left.min(buf.len());
        buf.advance(bytes);
        self.bytes_left -= bytes;
        Ok(self.passed_over.take_if(|_| self.bytes_left == 0))
    }

    /// The number of bytes at the front of the stream that precede the next start of a packet.
    pub fn bytes_before_packet(&self) -> usize {
        self.passed_over.as_ref().map_or(0, |_| self.bytes_left)
    }

    /// Returns false while the fields are incomplete.
    fn read_first_fields(
        &mut self,
        decoder: &Decoder,
        buf: &mut BytesMut,
    ) -> Result<bool, DecodeError> {
        let error = |fault| decoder.error(Some(PacketType::Publish), fault);
        let qos = delivery_qos(self.header.flags, self.version).map_err(error)?;
        let body = &buf[self.header.header_bytes..];
        let Some(topic_bytes) = body.first_chunk().copied().map(u16::from_be_bytes) else {
            return Ok(false);
        };
        let id_bytes = if qos > QoS::AtMostOnce { 2 } else { 0 };
        let fields_bytes = (2 + usize::from(topic_bytes) + id_bytes).min(self.bytes_left);
        let Some(fields) = body.get(..fields_bytes) else {
            return Ok(false);
        };
        let fields = Bytes::copy_from_slice(fields);
        let mut reader = Reader::new(&fields, self.version, decoder.limits());
        let topic = reader.published_topic().map_err(error)?;
        let packet_id = match qos {
            QoS::AtMostOnce => None,
            QoS::AtLeastOnce | QoS::ExactlyOnce => Some(reader.packet_id().map_err(error)?),
        };
        self.passed_over = Some(PassedOver {
            qos,
            packet_id,
            topic,
            packet_bytes: self.header.packet_bytes(),
        });
        buf.advance(self.header.header_bytes + fields_bytes);
        self.bytes_left -= fields_bytes;
        Ok(true)
    }
}
