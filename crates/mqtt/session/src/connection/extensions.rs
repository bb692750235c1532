//! The broker's extensions of MQTT, which the driver offers to a connection and the client may request.

use magpie_codec::{IdScheme, Publish, TopicName};

use super::{Connection, State};

impl Connection {
    /// Enables message ids, which carry the cluster's `id_scheme`, for a client that requests them. Call it before answering `Attach`.
    pub fn offer_ids(&mut self, id_scheme: IdScheme) {
        if let State::Connecting(connecting) = &mut self.state {
            connecting.offer_ids(id_scheme);
        }
    }

    /// Enables verified senders for a client that requests them. Call it before answering `Attach`.
    pub fn offer_senders(&mut self) {
        if let State::Connecting(connecting) = &mut self.state {
            connecting.offer_senders();
        }
    }

    /// Reports the cluster's name to a client that declares itself a bridge, and returns whether the client did. The caller must then accept no message
    /// after one that it has refused. Call it before answering `Attach`.
    pub fn offer_bridge(&mut self, cluster: impl FnOnce() -> String) -> bool {
        match &mut self.state {
            State::Connecting(connecting) => connecting.offer_bridge(cluster),
            _ => false,
        }
    }

    /// Makes CONNACK report that the session has lost queued messages. Returns false if it cannot,
    /// because of MQTT 3 or the client's Maximum Packet Size. Call it after the offers, and before
    /// answering `Attach`.
    pub fn report_loss(&mut self) -> bool {
        match &mut self.state {
            State::Connecting(connecting) => connecting.report_loss(&self.limits),
            _ => false,
        }
    }

    /// The topic of a PUBLISH that was not handled yet, also if it has only an alias. The caller can tell a request by it.
    pub fn topic_of<'a>(&'a self, publish: &'a Publish) -> Option<&'a TopicName> {
        match (&publish.topic, &self.state) {
            (None, State::Established(it)) => it.aliases_in.get(publish.topic_alias?),
            (topic, _) => topic.as_ref(),
        }
    }

    /// Records that the client has sent a request to `$chats/`.
    pub fn listen_to_chats(&mut self) {
        if let State::Established(established) = &mut self.state {
            established.listens_to_chats = true;
        }
    }

    /// Whether the client gets the notices of its user's chats.
    pub fn listens_to_chats(&self) -> bool {
        matches!(&self.state, State::Established(it) if it.listens_to_chats)
    }

    /// Whether the client gets a notice at the end of each replay.
    pub fn wants_live(&self) -> bool {
        matches!(&self.state, State::Established(it) if it.terms.wants_live)
    }

    /// Whether the client gets a notice at the end of its retained and of its queued messages.
    pub fn wants_caught_up(&self) -> bool {
        matches!(&self.state, State::Established(it) if it.terms.wants_caught_up)
    }

    /// Whether the client gets the number of the attempt with each message of a share group.
    pub fn wants_attempt(&self) -> bool {
        matches!(&self.state, State::Established(it) if it.terms.wants_attempt)
    }

    /// Whether the connection has resumed a stored session.
    pub fn is_resumed(&self) -> bool {
        matches!(&self.state, State::Established(it) if it.is_resumed)
    }
}
