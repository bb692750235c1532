//! A message from history as JSON. The fields have the names of `POST /publish`.

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use magpie_codec::{AmendmentKind, ERASED_PROPERTY, SENDER_PROPERTY};
use magpie_state::LogMessage;
use serde::{Deserialize, Serialize};

/// A message from history. Absent properties are left out.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct PageMessage {
    /// The message id.
    pub id: String,
    /// When it was accepted, in Unix milliseconds.
    pub published_ms: u64,
    /// The authenticated user name of the publisher.
    pub sender: Option<String>,
    /// The QoS that it was published with.
    pub qos: u8,
    /// Its RETAIN flag.
    pub retain: bool,
    /// For a verified edit: the id of the original.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub edits: Option<String>,
    /// For a verified delete: the id of the original.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub deletes: Option<String>,
    /// The payload, if it is valid UTF-8.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub payload: Option<String>,
    /// Any other payload, in Base64.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub payload_base64: Option<String>,
    /// The payload and the properties did not fit into the answer to an MQTT client.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub payload_omitted: bool,
    /// The Message Expiry Interval in seconds from `published_ms`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub expiry_s: Option<u32>,
    /// The Content Type.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub content_type: Option<String>,
    /// The Response Topic.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub response_topic: Option<String>,
    /// The Correlation Data, if it is valid UTF-8.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub correlation_data: Option<String>,
    /// Any other Correlation Data, in Base64.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub correlation_data_base64: Option<String>,
    /// The User Properties in their order. A name may repeat. A publisher's own `magpie-sender` is left out.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub user_properties: Vec<(String, String)>,
}

impl PageMessage {
    /// A stored message under an id.
    pub fn new(id: String, stored: &LogMessage) -> Self {
        let message = &stored.message;
        let properties = message.properties.as_deref().cloned().unwrap_or_default();
        let (payload, payload_base64) = text_or_base64(&message.payload);
        let correlation = properties.correlation_data.as_deref().map(text_or_base64);
        let (correlation_data, correlation_data_base64) = correlation.unwrap_or_default();
        let pairs = properties.user_properties.iter();
        Self {
            id,
            published_ms: stored.published_ms,
            sender: message.sender.as_deref().map(str::to_owned),
            qos: stored.qos as u8,
            retain: stored.retain,
            edits: message
                .amended_id(AmendmentKind::Edit)
                .map(ToString::to_string),
            deletes: message
                .amended_id(AmendmentKind::Delete)
                .map(ToString::to_string),
            payload,
            payload_base64,
            payload_omitted: false,
            expiry_s: properties.expiry_interval_s,
            content_type: properties.content_type.as_deref().map(str::to_owned),
            response_topic: properties.response_topic.map(|it| it.to_string()),
            correlation_data,
            correlation_data_base64,
            user_properties: pairs
                .filter(|(name, _)| name.as_str() != SENDER_PROPERTY)
                .map(|(name, value)| (name.to_string(), value.to_string()))
                .collect(),
        }
    }

    /// Drops the payload and the properties. The notice of an erasure stays whole, because a device
    /// would keep the erased messages otherwise.
    pub(crate) fn omit_payload(&mut self) {
        let mut pairs = self.user_properties.iter();
        if self.payload.as_deref() == Some("") && pairs.any(|it| it.0 == ERASED_PROPERTY) {
            return;
        }
        *self = Self {
            id: std::mem::take(&mut self.id),
            published_ms: self.published_ms,
            sender: self.sender.take(),
            qos: self.qos,
            retain: self.retain,
            edits: self.edits.take(),
            deletes: self.deletes.take(),
            payload_omitted: true,
            ..Self::default()
        };
    }
}

fn text_or_base64(bytes: &[u8]) -> (Option<String>, Option<String>) {
    match std::str::from_utf8(bytes) {
        Ok(text) => (Some(text.to_owned()), None),
        Err(_) => (None, Some(STANDARD.encode(bytes))),
    }
}
