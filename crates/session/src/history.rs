//! The protocol's part in requests for message history. The node answers them.

/// The topic whose history a request to `topic` reads; empty for a list of topics. `None` if `topic` is not `$history` or below it.
#[must_use]
pub fn history_topic(topic: &str) -> Option<&str> {
    match topic.strip_prefix("$history")? {
        "" => Some(""),
        rest => rest.strip_prefix('/'),
    }
}

/// A place in the sequence of a client's PUBLISH, SUBSCRIBE and UNSUBSCRIBE packets.
#[derive(Debug, Clone, Copy, Default)]
pub struct Barrier {
    pub(crate) publishes: u32,
    pub(crate) subscribes: u32,
}
