//! Interprets the packets that were still waiting when the node ended a connection. None of them is
//! processed or acknowledged, but they decide whether the Will Message is published.

use magpie_codec::{Disconnect, Publish, TopicName};

use super::{Connection, State};
use crate::topic_alias::InboundAliases;
use crate::{Session, close, will};

/// The state that an attached client's connection keeps after it has closed.
#[derive(Debug)]
pub(super) struct Remains {
    pub(super) session: Session,
    pub(super) aliases_in: InboundAliases,
    /// Whether CONNECT asked for a Session Expiry Interval above 0.
    pub(super) may_persist: bool,
}

impl Connection {
    /// Handles a DISCONNECT that was waiting behind unprocessed packets when the node closed the
    /// connection of an accepted client. Returns whether it discards the Will Message
    /// [MQTT-3.14.4-3]. It may also change the expiry of the [session](Self::session).
    pub fn handle_unread_disconnect(&mut self, disconnect: &Disconnect) -> bool {
        let State::Closed {
            remains: Some(remains),
            ..
        } = &mut self.state
        else {
            return false;
        };
        let session = &mut remains.session;
        let cause = close::by_disconnect(disconnect, remains.may_persist, &self.limits, session);
        will::is_discarded_by(cause)
    }

    /// Discards a PUBLISH without processing it, and returns its topic unless its Topic Alias is
    /// invalid. Pass the packets in their order, because each may set an alias for the later ones.
    pub fn discard_publish(&mut self, publish: Publish) -> Option<TopicName> {
        let aliases = match &mut self.state {
            State::Established(established) => &mut established.aliases_in,
            State::Closed { remains, .. } => &mut remains.as_mut()?.aliases_in,
            State::AwaitingConnect { .. } | State::Connecting(_) => return None,
        };
        aliases.resolve(publish.topic, publish.topic_alias).ok()
    }
}
