//! The sources of a copy: the messages whose text a push event or a dead letter repeats.
//!
//! A copy names them in its user properties, because mailboxes, history and the backlogs of sinks
//! keep only the message of a record. ADR 26 has the reasons.

use std::ops::Range;

use magpie_codec::{
    AmendmentKind, Message, MessageId, MessageProperties, Text, TopicName, UserProperties,
};
use sha2::{Digest as _, Sha256};

use crate::wire::layout;
use crate::{Erasure, Position, name_digest};

/// The user property with the topic of a source. [`ORIGINAL_ID_PROPERTY`] follows it.
pub const ORIGINAL_TOPIC_PROPERTY: &str = "magpie-original-topic";
/// The user property with the id of a source.
pub const ORIGINAL_ID_PROPERTY: &str = "magpie-original-id";
/// It follows the id, unless the source has the same sender as its copy.
const ORIGINAL_SENDER_PROPERTY: &str = "magpie-original-sender";
/// It precedes the sources of a push event that outlasts them, and has the bytes of its preview.
const PREVIEW_PROPERTY: &str = "magpie-preview";

const PUSH_TOPICS: &str = "$events/push/";
/// The dead letter of a push event names that event, its message, and the edit that it previews.
const SOURCES_MAX: usize = 3;

/// A message whose text another one repeats.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Source<'a> {
    /// Its Topic Name.
    pub topic: &'a str,
    /// Its sender; empty if it has none.
    pub sender: &'a str,
    /// Its position in the partition of its topic.
    pub position: Position,
}

/// The digest of an erasure, by which another partition finds the copies of its messages.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct SourceKey(u64);

layout! { struct SourceKey(u64) }

impl<'a> Source<'a> {
    /// The sources that a message names. Most messages have none.
    pub fn all_of(copy: &'a Message) -> impl Iterator<Item = Self> {
        let sender = copy.sender.as_deref().unwrap_or_default();
        let properties = copy.properties.as_deref().into_iter();
        properties.flat_map(move |it| Self::all_in(it, sender))
    }

    pub(super) fn all_in(
        properties: &'a MessageProperties,
        own_sender: &'a str,
    ) -> impl Iterator<Item = Self> {
        let pairs = &properties.user_properties;
        let value = move |at: usize, name: &str| {
            let pair = pairs.get(at).filter(|it| it.0.as_str() == name)?;
            Some(pair.1.as_str())
        };
        let named = (0..pairs.len()).filter_map(move |at| {
            let topic = value(at, ORIGINAL_TOPIC_PROPERTY)?;
            let id: MessageId = value(at + 1, ORIGINAL_ID_PROPERTY)?.parse().ok()?;
            Some(Self {
                topic,
                sender: value(at + 2, ORIGINAL_SENDER_PROPERTY).unwrap_or(own_sender),
                position: Position(id.parts().1),
            })
        });
        // An edit is erased with the message that it edits, and so is its dead letter.
        let edit = properties.amendment;
        let edit = edit.filter(|it| it.kind == AmendmentKind::Edit);
        let edited = named.clone().next().zip(edit).map(|(source, edit)| Self {
            position: Position(edit.original),
            sender: "",
            ..source
        });
        named.take(SOURCES_MAX).chain(edited)
    }

    /// The keys of the erasures that cover it: by its id, its topic and its sender.
    pub(super) fn keys(self) -> [SourceKey; 3] {
        let topic = name_digest(self.topic.as_bytes());
        [
            SourceKey::of_message(&topic, self.position),
            SourceKey::new(b"topic", &topic),
            SourceKey::new(b"sender", &name_digest(self.sender.as_bytes())),
        ]
    }
}

impl SourceKey {
    /// The key of a [recorded](crate::RecordedErasure) erasure, whose name is a digest.
    pub(crate) fn of_recorded(erasure: &Erasure) -> Option<Self> {
        match erasure {
            Erasure::Message(topic, at) => Some(Self::of_message(topic.as_str().as_bytes(), *at)),
            Erasure::Topic(topic) => Some(Self::new(b"topic", topic.as_str().as_bytes())),
            Erasure::Sender(user) => Some(Self::new(b"sender", user.as_bytes())),
            _ => None,
        }
    }

    fn of_message(topic_digest: &[u8], position: Position) -> Self {
        Self::new(&position.0.to_le_bytes(), topic_digest)
    }

    fn new(prefix: &[u8], digest: &[u8]) -> Self {
        let hash = Sha256::new_with_prefix(prefix).chain_update(digest);
        Self(u64::from_le_bytes(hash.finalize().as_chunks().0[0]))
    }
}

/// The user properties of a push event that previews these versions of a message, each with its id
/// and its sender. If one is erased, the event loses the bytes `preview`, or else is erased too.
pub fn preview_properties<'a>(
    topic: &TopicName,
    versions: impl IntoIterator<Item = (MessageId, Option<&'a Text>)>,
    preview: Option<Range<usize>>,
) -> UserProperties {
    let mut pairs = Vec::new();
    let mut add = |name, value| pairs.push((Text::from_static(name), value));
    let ascii = |text: String| Text::try_from(text).expect("ASCII is a text");
    if let Some(Range { start, end }) = preview {
        add(PREVIEW_PROPERTY, ascii(format!("{start}-{end}")));
    }
    for (id, sender) in versions {
        add(ORIGINAL_TOPIC_PROPERTY, topic.as_text().clone());
        add(ORIGINAL_ID_PROPERTY, ascii(id.to_string()));
        if let Some(sender) = sender {
            add(ORIGINAL_SENDER_PROPERTY, sender.clone());
        }
    }
    pairs
}

/// Whether push events are published to this topic.
pub(crate) fn is_push_topic(topic: &str) -> bool {
    topic.starts_with(PUSH_TOPICS)
}

/// A push event, or its dead letter, without the preview. Nothing remains of any other copy.
pub(super) fn without_preview(copy: &Message) -> Option<Message> {
    // The dead letter of a client's message has the properties that the client chose.
    if !is_push_topic(copy.topic.as_str()) && !is_push_topic(Source::all_of(copy).next()?.topic) {
        return None;
    }
    let pairs = &copy.properties.as_ref()?.user_properties;
    let mut names = pairs.iter().map(|it| it.0.as_str());
    let at = names.position(|it| it == PREVIEW_PROPERTY)?;
    let (start, end) = pairs[at].1.split_once('-')?;
    let before = copy.payload.get(..start.parse::<usize>().ok()?)?;
    let after = copy.payload.get(end.parse::<usize>().ok()?..)?;
    let properties = MessageProperties {
        expiry_interval_s: copy.expiry_interval_s(),
        user_properties: pairs[..at].to_vec(),
        ..MessageProperties::default()
    };
    Some(Message {
        properties: Some(Box::new(properties)),
        stamp: copy.stamp,
        ..Message::new(copy.topic.clone(), [before, after].concat().into())
    })
}
