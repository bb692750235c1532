//! The client as its requests to `$history/` and `$chats/` see it: its permissions, and its output.

use std::sync::Arc;

use bytes::Bytes;
use magpie_cluster::HistoryWindow;
use magpie_codec::{
    Message, MessageProperties, PublishHeader, TopicName, VARIABLE_INT_MAX, publish_bytes,
};
use magpie_session::Connection;

use super::Shared;
use super::writer::Writer;
use crate::auth::memberships::without_cleared;
use crate::auth::permissions::Permissions;
use crate::chats::markers::require_receipts;
use crate::chats::request::ChatRequest;
use crate::delivery::history::request::{Envelope, Reply, id_of};
use crate::delivery::history::{Code, Failure, count_request};
use crate::handle::Handle;
use crate::metrics::DropCause;

/// A payload can lengthen a packet's Remaining Length by this many bytes.
const LENGTH_BYTES_MAX: usize = 3;

/// The state of the connection that a request may touch.
pub(super) struct Requester<'a> {
    pub(super) node: &'a Arc<Shared>,
    pub(super) handle: &'a Handle,
    pub(super) session: &'a mut Connection,
    pub(super) permissions: &'a mut Permissions,
    pub(super) out: &'a mut Writer,
}

impl Requester<'_> {
    /// From its first request on, the client gets notices, so it misses no change after that request's read.
    pub(super) fn parse_chat_request(
        &mut self,
        chat: &str,
        payload: &[u8],
    ) -> Result<ChatRequest, Failure> {
        let anonymous = || {
            Failure::new(
                Code::NotAuthorized,
                "chats are only for clients with an authenticated user name",
            )
        };
        let user = self.permissions.username().cloned().ok_or_else(anonymous)?;
        self.session.listen_to_chats();
        let permissions = &*self.permissions;
        let (policy, subject) = (self.node.access.policy(), &permissions.identity().subject);
        let is_denied = |chat: &str| policy.hides(subject, chat);
        if !chat.is_empty() && is_denied(chat) {
            return Err(denied());
        }
        let chats = || {
            let filters = permissions
                .memberships()
                .into_iter()
                .flat_map(|it| it.subscriptions());
            let chats = filters.filter_map(|(filter, _)| TopicName::try_from(filter.as_str()).ok());
            chats.filter(|it| !is_denied(it.as_str())).collect()
        };
        ChatRequest::parse(chat, payload, user, chats)
    }

    pub(super) fn may_watch(&self, chat: &TopicName) -> Result<(), Failure> {
        let permissions = &*self.permissions;
        require_receipts(
            permissions
                .memberships()
                .and_then(|it| it.has_receipts(chat.as_str())),
        )?;
        let (policy, subject) = (self.node.access.policy(), &permissions.identity().subject);
        let is_allowed = !policy.hides(subject, chat.as_str());
        is_allowed.then_some(()).ok_or_else(denied)
    }

    /// The parts of a topic's history that the client may read now.
    pub(super) fn windows(&mut self, topic: &TopicName) -> Vec<HistoryWindow> {
        let partition = self.node.cluster.partition_of(topic);
        self.permissions
            .history_windows(&self.node.access, topic.as_str(), partition)
    }

    /// The parts of those that the user has not cleared.
    pub(super) fn uncleared_windows(&mut self, topic: &TopicName) -> Vec<HistoryWindow> {
        let windows = self.windows(topic);
        match self.permissions.memberships() {
            Some(memberships) => without_cleared(windows, memberships.cleared(topic.as_str())),
            None => windows,
        }
    }

    /// The answer goes to the request's own topic. A Response Topic is ignored, because other clients could subscribe to it.
    pub(super) fn reply_to(&self, request: &Message) -> Reply {
        let correlation = request
            .properties
            .as_ref()
            .and_then(|it| it.correlation_data.as_ref());
        let message = Message {
            properties: correlation.map(|data| {
                Box::new(MessageProperties {
                    correlation_data: Some(Bytes::copy_from_slice(data)),
                    ..MessageProperties::default()
                })
            }),
            ..Message::new(request.topic.compact(), Bytes::new())
        };
        let head_bytes = publish_bytes(self.session.version(), &PublishHeader::default(), &message);
        let packet_bytes_max = self.session.packet_bytes_max().unwrap_or(VARIABLE_INT_MAX) as usize;
        let envelope = Envelope {
            id: id_of(&request.payload),
            bytes_max: head_bytes.map_or(0, |it| {
                packet_bytes_max.saturating_sub(it + LENGTH_BYTES_MAX)
            }),
        };
        Reply { message, envelope }
    }

    pub(super) fn send_answer(&mut self, reply: &Reply, answer: Result<Vec<u8>, Failure>) {
        count_request("mqtt", &answer);
        let payload = answer.unwrap_or_else(|failure| reply.envelope.failure(failure));
        // [MQTT-3.1.2-24]
        if payload.len() > reply.envelope.bytes_max {
            return self.node.metrics.dropped.count(DropCause::TooLarge, 1);
        }
        let message = Message {
            payload: payload.into(),
            ..reply.message.clone()
        };
        let header = PublishHeader::default();
        self.out
            .send_message(self.node, self.handle, self.session, &header, &message);
    }

    pub(super) fn send_notice(&mut self, notice: &Message) {
        self.out
            .send_notice(self.node, self.handle, self.session, notice);
    }
}

fn denied() -> Failure {
    Failure::new(Code::NotAuthorized, "an ACL rule denies this chat")
}
