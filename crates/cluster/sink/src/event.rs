//! A message on its way to a receiver.

use std::sync::Arc;

use magpie_codec::{Message, MessageId, MessageProperties, QoS, SENDER_PROPERTY, Text};

/// A committed message, with what the log knows about it.
#[derive(Debug, Clone)]
pub struct Event {
    /// Receivers detect duplicates by it.
    pub id: MessageId,
    /// The time of publication, in milliseconds since 1970.
    pub published_ms: u64,
    /// The QoS of the publisher's packet.
    pub qos: QoS,
    /// The RETAIN flag of the publisher's packet.
    pub retain: bool,
    /// The publisher's client id. Messages from history, the HTTP API and the broker itself have none.
    pub client_id: Option<Text>,
    /// The topic, payload, properties and sender. Its stamp is not read.
    pub message: Arc<Message>,
    /// The result of the sink's template, which a webhook gets in place of a CloudEvent.
    pub line: Option<String>,
}

/// The user properties that a receiver gets. A publisher's own `magpie-sender` is left out, as it could be taken for the verified sender.
pub(crate) fn user_properties(properties: &MessageProperties) -> impl Iterator<Item = [&str; 2]> {
    let pairs = properties.user_properties.iter();
    let pairs = pairs.map(|(name, value)| [name.as_str(), value.as_str()]);
    pairs.filter(|[name, _]| *name != SENDER_PROPERTY)
}

/// Those user properties as a JSON array of `[name, value]` pairs, which keeps their order and repeated names.
pub(crate) fn user_properties_json(properties: &MessageProperties) -> String {
    let pairs: Vec<_> = user_properties(properties).collect();
    serde_json::to_string(&pairs).expect("strings are serializable")
}

/// Whether a character is a control character or a Unicode noncharacter. CloudEvents forbids them in attributes, and an MQTT broker may
/// close the connection for them.
pub(crate) fn is_disallowed(char: char) -> bool {
    char.is_control()
        || ('\u{fdd0}'..='\u{fdef}').contains(&char)
        || u32::from(char) & 0xfffe == 0xfffe
}
