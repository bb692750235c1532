//! A dead letter is the copy of a message that a receiver has rejected, with user properties that say why.

use std::sync::Arc;

use magpie_codec::{Message, MessageProperties, QoS, Text, TopicName};
use magpie_sink::Event;
use magpie_state::{ORIGINAL_ID_PROPERTY, ORIGINAL_TOPIC_PROPERTY, Sink};

/// The user property that marks a dead letter. Its value is the name of the sink.
const SINK_PROPERTY: &str = "magpie-dead-letter";
const REASON_PROPERTY: &str = "magpie-reason";
const TIME_PROPERTY: &str = "magpie-original-time";
const OMITTED_PROPERTY: &str = "magpie-omitted-bytes";

/// A dead letter that is read back.
pub(super) struct Letter {
    /// The rejected message, without its client id and its RETAIN flag.
    pub(super) original: Event,
    pub(super) reason: String,
    /// When it became a dead letter, in Unix milliseconds.
    pub(super) failed_ms: u64,
    /// The size of the payload, if the letter lacks it.
    pub(super) omitted_bytes: Option<u64>,
}

impl Letter {
    /// The reverse of [`of`]. Returns `None` for any other message, because clients can publish to a
    /// custom dead-letter topic.
    pub(super) fn open(sink: &Sink, copy: &Event) -> Option<Self> {
        if copy.client_id.is_some() || !is_from(sink, &copy.message) {
            return None;
        }
        let mut message = Message::clone(&copy.message);
        let mut properties = message.properties.take()?;
        let mut pairs = std::mem::take(&mut properties.user_properties)
            .into_iter()
            .peekable();
        let mut next = |name: &str| Some(pairs.next_if(|it| it.0.as_str() == name)?.1);
        next(SINK_PROPERTY)?;
        let reason = next(REASON_PROPERTY)?.to_string();
        message.topic = TopicName::try_from(next(ORIGINAL_TOPIC_PROPERTY)?.as_str()).ok()?;
        let id = next(ORIGINAL_ID_PROPERTY)?.parse().ok()?;
        let published_ms: u64 = next(TIME_PROPERTY)?.parse().ok()?;
        // A publisher's own property of this name comes with a payload.
        let omitted = message
            .payload
            .is_empty()
            .then(|| next(OMITTED_PROPERTY))
            .flatten();
        properties.user_properties = pairs.collect();
        if let Some(interval_s) = &mut properties.expiry_interval_s {
            let age_s = copy.published_ms.saturating_sub(published_ms) / 1000;
            *interval_s = interval_s.saturating_add(age_s.try_into().unwrap_or(u32::MAX));
        }
        message.properties = (*properties != MessageProperties::default()).then_some(properties);
        Some(Self {
            original: Event {
                id,
                published_ms,
                qos: QoS::AtLeastOnce,
                retain: false,
                client_id: None,
                message: Arc::new(message),
                line: None,
            },
            reason,
            failed_ms: copy.published_ms,
            omitted_bytes: omitted.and_then(|it| it.parse().ok()),
        })
    }
}

/// Returns `None` if the message is a dead letter of one of `all` sinks, so that they cannot pass one back and forth. The mark alone does not
/// make it one, because any publisher can set that. A message above `bytes_max` loses its payload and properties.
pub(super) fn of(
    sink: &Sink,
    all: &[Sink],
    event: &Event,
    reason: &str,
    bytes_max: usize,
    now_ms: u64,
) -> Option<Message> {
    let original = &*event.message;
    if all.iter().any(|it| is_from(it, original)) {
        return None;
    }
    let mut letter = Message {
        topic: TopicName::try_from(sink.dead_letter_topic.as_str()).ok()?,
        stamp: None,
        ..original.clone()
    };
    let mut added = vec![
        (SINK_PROPERTY, sink.name.clone()),
        (REASON_PROPERTY, reason.to_owned()),
        (ORIGINAL_TOPIC_PROPERTY, original.topic.as_str().to_owned()),
        (ORIGINAL_ID_PROPERTY, event.id.to_string()),
        (TIME_PROPERTY, event.published_ms.to_string()),
    ];
    if original.bytes() > bytes_max {
        added.push((OMITTED_PROPERTY, original.payload.len().to_string()));
        (letter.payload, letter.properties) = Default::default();
    }
    let added = added.into_iter().map(|(name, value)| {
        (
            Text::from_static(name),
            Text::try_from(value).unwrap_or_default(),
        )
    });
    // They come first, so that a publisher's properties of the same names do not hide them.
    let properties: &mut MessageProperties = letter.properties.get_or_insert_default();
    properties.user_properties.splice(..0, added);
    // The copy must not outlast its original.
    if let Some(left_s) = &mut properties.expiry_interval_s {
        let age_s = now_ms.saturating_sub(event.published_ms) / 1000;
        *left_s = left_s.saturating_sub(age_s.try_into().unwrap_or(u32::MAX));
    }
    Some(letter)
}

/// Whether the message is one of this sink's own dead letters, which it never sends.
pub(super) fn is_from(sink: &Sink, message: &Message) -> bool {
    message.topic.as_str() == sink.dead_letter_topic && sink_of(message) == Some(sink.name.as_str())
}

/// The topic of the rejected message, if this one claims to be its dead letter.
pub(super) fn original_topic(message: &Message) -> Option<&str> {
    sink_of(message)?;
    let mut pairs = message.properties.as_ref()?.user_properties.iter();
    let (_, topic) = pairs.find(|it| it.0.as_str() == ORIGINAL_TOPIC_PROPERTY)?;
    Some(topic.as_str())
}

fn sink_of(message: &Message) -> Option<&str> {
    let (name, value) = message.properties.as_ref()?.user_properties.first()?;
    (name.as_str() == SINK_PROPERTY).then_some(value.as_str())
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use magpie_codec::QoS;
    use magpie_state::{SinkDestination, SinkStart};

    use super::*;

    #[test]
    fn a_publisher_cannot_pass_its_message_off_as_a_dead_letter() {
        let all = [Sink {
            id: 1,
            revision: 1,
            name: "db".to_owned(),
            filters: Vec::new(),
            destination: SinkDestination(Vec::new()),
            bytes_max: 0,
            dead_letter_topic: "$events/dead-letters/db".to_owned(),
            start: SinkStart::Now,
            created_ms: 0,
            pause: None,
            is_suspended: false,
            stores_qos0: false,
            dead_letter_bytes: None,
            are_letters_full: false,
            gap: None,
        }];
        let letter_of = |message| {
            let event = Event {
                id: "000000000w004003nf6y".parse().expect("an id"),
                published_ms: 0,
                qos: QoS::AtLeastOnce,
                retain: false,
                client_id: None,
                message: Arc::new(message),
                line: None,
            };
            of(&all[0], &all, &event, "rejected", usize::MAX, 0)
        };
        let properties = MessageProperties {
            user_properties: vec![(Text::from_static(SINK_PROPERTY), Text::from_static("db"))],
            ..MessageProperties::default()
        };
        let letter = letter_of(Message {
            topic: TopicName::from_static("chat/a"),
            payload: "poison".into(),
            properties: Some(Box::new(properties)),
            stamp: None,
            sender: None,
        });
        assert!(letter_of(letter.expect("a dead letter")).is_none());
    }
}
