//! The events that have a topic for each client: the end of a connection, and receipts.

use std::fmt::Write as _;
use std::sync::Arc;

use bytes::Bytes;
use magpie_codec::{Message, MessageProperties, Text, TopicName};
use serde_json::json;

use crate::{ClientId, ConnectionDetails, Publish};

/// The topic of a client's connection events; `None` if its id is too long for a topic.
///
/// All bytes of the id except the unreserved characters of RFC 3986 are percent-encoded, so any id
/// is one level without a wildcard.
pub fn connection_topic(client: &ClientId) -> Option<TopicName> {
    topic_below("$events/connections/", client)
}

fn topic_below(prefix: &str, client: &ClientId) -> Option<TopicName> {
    let mut topic = String::from(prefix);
    for byte in client.0.as_str().bytes() {
        if byte.is_ascii_alphanumeric() || b"-._~".contains(&byte) {
            topic.push(char::from(byte));
        } else {
            // Writing to a string cannot fail.
            let _ = write!(topic, "%{byte:02X}");
        }
    }
    TopicName::try_from(topic).ok()
}

/// The event of a connection that ended at `time_ms`. Its sender is the user, so that the user's
/// erasure reaches it.
pub(super) fn publish(
    client: &ClientId,
    details: &ConnectionDetails,
    time_ms: u64,
    cause: &str,
) -> Option<Publish> {
    // Replicas must write identical bytes, but the key order of serde_json depends on its features.
    let payload = format!(
        r#"{{"client":{},"user":{},"connected_ms":{},"time_ms":{},"node":{},"address":{},"cause":{}}}"#,
        json!(client.0.as_str()),
        json!(details.user.as_deref()),
        details.connected_ms,
        // The two times may come from different nodes.
        time_ms.max(details.connected_ms),
        json!(details.node.as_str()),
        json!(details.address.as_str()),
        json!(cause),
    );
    Some(Publish::from_broker(Arc::new(Message {
        topic: connection_topic(client)?,
        payload: payload.into(),
        properties: None,
        stamp: None,
        sender: details.user.clone(),
    })))
}

/// History can find a receipt by its user property. Its sender is the client's user, as in a connection event.
pub(super) fn receipts(
    client: &ClientId,
    user: Option<&Text>,
    events: Vec<(Text, Bytes)>,
) -> impl Iterator<Item = Publish> {
    let topic = topic_below("$events/receipts/", client);
    events.into_iter().filter_map(move |(id, payload)| {
        let properties = MessageProperties {
            user_properties: vec![(Text::from_static("magpie-receipt-for"), id)],
            ..MessageProperties::default()
        };
        Some(Publish::from_broker(Arc::new(Message {
            sender: user.cloned(),
            properties: Some(Box::new(properties)),
            ..Message::new(topic.clone()?, payload)
        })))
    })
}
