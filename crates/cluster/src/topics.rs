//! The messages that a topic's partition holds in its state, not only in its log: retained and scheduled ones.

pub(crate) mod retained;
pub(crate) mod scheduled;
