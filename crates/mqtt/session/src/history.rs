//! The protocol's part in requests for message history. The node answers them.

/// The topic of the notice that a replay has ended. A SUBSCRIBE to it asks for these notices, and creates no subscription.
pub const LIVE_TOPIC: &str = "$from/live";

/// The topic of the notice that retained or queued messages have ended. A SUBSCRIBE to it works as one to [`LIVE_TOPIC`] does.
pub const CAUGHT_UP_TOPIC: &str = "$caught-up";

/// The topic whose history a request to `topic` reads; empty for a list of topics. `None` if `topic` is not `$history` or below it.
pub fn history_topic(topic: &str) -> Option<&str> {
    below("$history", topic)
}

/// The chat that a request to `topic` is about; empty for the chat list. `None` if `topic` is not `$chats` or below it.
pub fn chat_topic(topic: &str) -> Option<&str> {
    below("$chats", topic)
}

/// The levels after `$timeline/`. `None` if `topic` is not `$timeline` or below it.
pub fn timeline_topic(topic: &str) -> Option<&str> {
    below("$timeline", topic)
}

fn below<'a>(level: &str, topic: &'a str) -> Option<&'a str> {
    match topic.strip_prefix(level)? {
        "" => Some(""),
        rest => rest.strip_prefix('/'),
    }
}

/// A position in the sequence of a client's PUBLISH, SUBSCRIBE and UNSUBSCRIBE packets.
#[derive(Debug, Clone, Copy, Default)]
pub struct Barrier {
    pub(crate) publishes: u32,
    pub(crate) subscribes: u32,
}
