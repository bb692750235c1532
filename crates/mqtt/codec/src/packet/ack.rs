//! PUBACK, PUBREC, PUBREL and PUBCOMP (sections 3.4 to 3.7), which have the same layout.

use crate::encoder::Body;
use crate::error::Fault;
use crate::property::{
    Detail, MISPLACED, Properties, PropertyId, PropertyReader, PutProperty, boxed,
    put_reason_and_block,
};
use crate::reader::Reader;
use crate::sink::Sink;
use crate::{PacketId, PacketType, ProtocolVersion, ReasonCode, Text, UserProperties};

/// The content of PUBACK, PUBREC, PUBREL and PUBCOMP.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Ack {
    /// The Packet Identifier of the PUBLISH.
    pub packet_id: PacketId,
    /// The outcome. MQTT 3 does not transmit it, so it is always [`ReasonCode::Success`] from an MQTT 3 peer.
    pub reason: ReasonCode,
    /// MQTT 5 only.
    pub properties: Option<Box<AckProperties>>,
}

/// The properties of all acknowledgements, including SUBACK and UNSUBACK.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct AckProperties {
    /// The human-readable Reason String.
    pub reason_string: Option<Text>,
    /// User properties, in order.
    pub user_properties: UserProperties,
}

impl Ack {
    /// An acknowledgement without properties.
    pub const fn new(packet_id: PacketId, reason: ReasonCode) -> Self {
        Self {
            packet_id,
            reason,
            properties: None,
        }
    }

    pub(crate) fn decode(packet: PacketType, reader: &mut Reader<'_>) -> Result<Self, Fault> {
        let packet_id = reader.packet_id()?;
        // Sections 3.4.2.1 and 3.4.2.2.1: an omitted Reason Code means Success, without properties.
        if !reader.version.has_properties() || reader.is_empty() {
            return Ok(Self::new(packet_id, ReasonCode::Success));
        }
        let reason = reader.reason(packet)?;
        let properties = if reader.is_empty() {
            None
        } else {
            AckProperties::decode(reader)?
        };
        Ok(Self {
            packet_id,
            reason,
            properties,
        })
    }
}

impl Body for Ack {
    fn put<S: Sink>(&self, version: ProtocolVersion, detail: Detail, sink: &mut S) {
        sink.u16(self.packet_id.number());
        if version.has_properties() {
            put_reason_and_block(self.reason, self.properties.as_deref(), detail, sink);
        }
    }
}

impl AckProperties {
    pub(crate) fn decode(reader: &mut Reader<'_>) -> Result<Option<Box<Self>>, Fault> {
        let mut properties = Self::default();
        let mut block = PropertyReader::open(reader)?;
        while let Some(id) = block.next_id()? {
            match id {
                PropertyId::ReasonString => properties.reason_string = Some(block.values.text()?),
                PropertyId::UserProperty => block.user_property(&mut properties.user_properties)?,
                _ => return Err(MISPLACED),
            }
        }
        Ok(boxed(properties))
    }
}

impl Properties for AckProperties {
    fn put<S: Sink>(&self, detail: Detail, sink: &mut S) {
        sink.explanation(detail, self.reason_string.as_ref(), &self.user_properties);
    }
}
