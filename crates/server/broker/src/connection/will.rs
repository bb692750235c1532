//! Keeps the Will Message despite a DISCONNECT if the node has discarded, unprocessed, a PUBLISH to
//! the will's topic.
//!
//! A device that leaves in order publishes its own "offline", and then sends DISCONNECT. If the node
//! dropped both that message and the will, the device would stay "online". This deviates from
//! [MQTT-3.14.4-3] and [MQTT-3.14.4-3 v3.1.1], as ADR 89 decides.
//!
//! The mailbox holds the fact, because a submission can be dropped after the connection has closed.

use magpie_codec::TopicName;

use crate::auth::permissions::Permissions;
use crate::handle::Handle;
use crate::mailbox::Mailbox;
use crate::publish::{Outgoing, Purpose};

/// Compares the messages that a connection discards with the topic of its will.
pub(super) struct WillTopic<'a> {
    topic: Option<&'a TopicName>,
    mailbox: &'a Mailbox,
}

impl<'a> WillTopic<'a> {
    pub(super) fn of(permissions: Option<&'a Permissions>, handle: &'a Handle) -> Self {
        Self {
            topic: permissions.and_then(Permissions::will_topic),
            mailbox: &handle.mailbox,
        }
    }

    /// Whether the client has a will.
    pub(super) const fn exists(&self) -> bool {
        self.topic.is_some()
    }

    /// Notes that a PUBLISH to `topic` is discarded.
    pub(super) fn note_discarded(&self, topic: &TopicName) {
        if self.topic == Some(topic) {
            self.mailbox.keep_will();
        }
    }

    /// Notes that a message is discarded before its turn. A scheduled one was sent to `$delayed/`.
    pub(super) fn note_held(&self, outgoing: &Outgoing) {
        if !matches!(outgoing.purpose, Purpose::Scheduled(_)) {
            self.note_discarded(&outgoing.message.topic);
        }
    }
}
