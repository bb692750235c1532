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
use crate::auth::permissions::Permissions;
use crate::delivery::history::request::{Envelope, Reply, id_of};
use crate::delivery::history::{Failure, count_request};
use crate::handle::Handle;
use crate::metrics::DropCause;

/// A payload can lengthen a packet's Remaining Length by this many bytes.
const LENGTH_BYTES_MAX: usize = 3;

/// The state of the connection that a request may touch.
pub(crate) struct Requester<'a> {
    pub(crate) node: &'a Arc<Shared>,
    pub(crate) handle: &'a Handle,
    pub(crate) session: &'a mut Connection,
    pub(crate) permissions: &'a mut Permissions,
    pub(crate) out: &'a mut Writer,
}

impl Requester<'_> {
    /// The parts of a topic's history that the client may read now.
    pub(crate) fn windows(&mut self, topic: &TopicName) -> Vec<HistoryWindow> {
        let partition = self.node.cluster.partition_of(topic);
        self.permissions
            .history_windows(&self.node.access, topic.as_str(), partition)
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

    pub(crate) fn send_notice(&mut self, notice: &Message) {
        self.out
            .send_notice(self.node, self.handle, self.session, notice);
    }
}
