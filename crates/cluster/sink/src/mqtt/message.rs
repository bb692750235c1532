//! Rewrites a message for the other broker. With MQTT 5, it carries its original id and the clusters that it has left.

use magpie_codec::{
    ID_PROPERTY, Message, MessageProperties, SENDER_PROPERTY, TIME_PROPERTY, Text, TopicName,
};
use magpie_failpoint::Size;

use super::Bridge;
use super::connection::Terms;
use crate::Event;
use crate::event::is_disallowed;
use crate::link::Defect;

/// The user property with the message's id in the cluster where it was published.
const SOURCE_ID: &str = "magpie-source-id";
/// A user property with the name of a cluster that has bridged the message.
const VIA: &str = "magpie-via";
/// A MagpieMQ cluster would refuse the first two, and misread the others. It would take the idempotency keys of all publishers for keys of the
/// bridge, and drop messages whose keys are equal.
const LEFT_OUT: [&str; 4] = [ID_PROPERTY, TIME_PROPERTY, SENDER_PROPERTY, "magpie-key"];
/// The payload limit of AWS IoT Core, which is the lowest of the well-known brokers.
const SUSPECT_BYTES: Size<usize> = Size::new(128 << 10, "suspect message", 1);

/// Whether the message has come back to this cluster, or has come from the one that would receive it.
pub(super) fn is_looping(event: &Event, bridge: &Bridge, terms: &Terms) -> bool {
    values(event, VIA).any(|it| *it == bridge.cluster || Some(it) == terms.cluster.as_ref())
}

/// Returns `None` if the topic is too long with its prefix.
pub(super) fn bridged(event: &Event, bridge: &Bridge, terms: &Terms) -> Option<Message> {
    let original = &*event.message;
    let topic = match bridge.target.topic_prefix.as_str() {
        "" => original.topic.clone(),
        prefix => TopicName::try_from(format!("{prefix}{}", original.topic.as_str())).ok()?,
    };
    Some(Message {
        topic,
        payload: original.payload.clone(),
        properties: terms
            .version
            .has_properties()
            .then(|| properties(event, bridge)),
        stamp: None,
        sender: None,
    })
}

/// MQTT 3.1.1 can refuse a message only by closing the connection, and many brokers do so with MQTT 5 too.
pub(crate) fn defects(event: &Event) -> Vec<Defect> {
    let (message, properties) = (&event.message, event.message.properties.iter());
    let mut of_properties = properties.flat_map(|it| {
        let pairs = it
            .user_properties
            .iter()
            .flat_map(|(name, value)| [name, value]);
        pairs
            .chain(&it.content_type)
            .chain(it.response_topic.as_ref().map(TopicName::as_text))
    });
    let (topic, size) = (message.topic.as_str(), message.bytes());
    let all = [
        (
            topic.contains(is_disallowed),
            "has control characters in its topic",
            0,
        ),
        (
            of_properties.any(|it| it.contains(is_disallowed)),
            "has control characters in its properties",
            0,
        ),
        (
            topic.contains(' '),
            "has a space in its topic, which NATS does not allow",
            0,
        ),
        (
            topic.contains('.'),
            "has a dot in its topic, which NATS does not allow",
            0,
        ),
        (
            size > SUSPECT_BYTES.get(),
            "is large, and probably exceeds a size limit",
            size,
        ),
    ];
    Vec::from_iter(
        all.into_iter()
            .filter_map(|(applies, text, bytes)| applies.then_some(Defect { text, bytes })),
    )
}

fn properties(event: &Event, bridge: &Bridge) -> Box<MessageProperties> {
    let mut properties = event.message.properties.clone().unwrap_or_default();
    if let Some(seconds) = &mut properties.expiry_interval_s {
        // [MQTT-3.3.2-6]
        let waited_s = bridge.clock.later_ms().saturating_sub(event.published_ms) / 1000;
        *seconds = seconds
            .saturating_sub(waited_s.try_into().unwrap_or(u32::MAX))
            .max(1);
    }
    let was_bridged = values(event, VIA).next().is_some();
    let source_id = values(event, SOURCE_ID).find(|_| was_bridged).cloned();
    let source_id = source_id
        .unwrap_or_else(|| Text::try_from(event.id.to_string()).expect("an id is a short text"));
    let pairs = &mut properties.user_properties;
    pairs.retain(|(name, _)| name.as_str() != SOURCE_ID && !LEFT_OUT.contains(&name.as_str()));
    pairs.push((Text::from_static(SOURCE_ID), source_id));
    pairs.push((Text::from_static(VIA), bridge.cluster.clone()));
    properties
}

fn values<'a>(event: &'a Event, name: &'a str) -> impl Iterator<Item = &'a Text> {
    let pairs = event
        .message
        .properties
        .iter()
        .flat_map(|it| &it.user_properties);
    pairs
        .filter(move |it| it.0.as_str() == name)
        .map(|it| &it.1)
}
