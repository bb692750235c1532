//! The Will Message, which the server publishes when a client does not disconnect normally.

use std::collections::VecDeque;

use bytes::Bytes;
use magpie_codec::{MessageProperties, ProtocolVersion, ReasonCode, Text, TopicName, Will};

use crate::{CloseCause, Limits, Note, Output, stamp};

/// Validates the Will Message of a CONNECT, and prepares it for storage. The error goes into CONNACK.
pub(crate) fn admit(
    will: Will,
    version: ProtocolVersion,
    limits: &Limits,
    outputs: &mut VecDeque<Output>,
) -> Result<Box<Will>, ReasonCode> {
    // [MQTT-3.2.2-12]
    if will.qos > limits.qos_max {
        return Err(ReasonCode::QoSNotSupported);
    }
    if !limits.admits_levels(will.topic.as_str()) {
        return Err(ReasonCode::TopicNameInvalid);
    }
    limits.check_payload(&will.payload, will.properties.as_deref())?;
    // A bridge would pass an unverified request for receipts on, with its own permissions.
    let mut pairs = will.properties.iter().flat_map(|it| &it.user_properties);
    let wants_receipts = pairs.any(|(name, _)| name.as_str() == magpie_codec::RECEIPT_PROPERTY);
    if wants_receipts || stamp::is_forged(will.properties.as_deref()) {
        return Err(stamp::FORGED.reason);
    }
    let mut will = compact(will);
    if will.retain && !limits.retain_available {
        // [MQTT-3.2.2-13]
        if version.has_properties() {
            return Err(ReasonCode::RetainNotSupported);
        }
        will.retain = false;
        outputs.push_back(Output::Note(Note::WillRetainIgnored));
    }
    Ok(Box::new(will))
}

/// Whether this close cause discards the Will Message [MQTT-3.1.2-8], [MQTT-3.1.2-10].
pub(crate) fn is_discarded_by(cause: CloseCause) -> bool {
    // [MQTT-3.14.4-3], [MQTT-3.14.4-3 v3.1.1], [MQTT-3.1.2-10 v3.1.1]: only a normal disconnection discards it; 0x04 requests its publication.
    cause == CloseCause::ByClient(ReasonCode::Success)
}

/// Copies the Will Message into its own allocations. It lives as long as the connection, and must not keep the read buffer alive.
fn compact(will: Will) -> Will {
    Will {
        topic: will.topic.compact(),
        payload: Bytes::copy_from_slice(&will.payload),
        properties: will
            .properties
            .map(|properties| Box::new(compact_properties(*properties))),
        ..will
    }
}

fn compact_properties(properties: MessageProperties) -> MessageProperties {
    let user_properties = properties.user_properties.iter();
    MessageProperties {
        content_type: properties.content_type.as_ref().map(Text::compact),
        response_topic: properties.response_topic.as_ref().map(TopicName::compact),
        correlation_data: properties
            .correlation_data
            .as_deref()
            .map(Bytes::copy_from_slice),
        user_properties: user_properties
            .map(|(name, value)| (name.compact(), value.compact()))
            .collect(),
        ..properties
    }
}
