//! Decides about an MQTT 3 message that exceeds a limit or has an invalid delay: closes the
//! connection without an acknowledgement, or drops the message.

use std::time::Instant;

use magpie_codec::{QoS, ReasonCode, TopicName};
use magpie_session::{Answer, Ticket};

use super::publishing::Publishing;
use crate::auth::reserved_topics::is_request;
use crate::limits::over_limit::{Limit, OverLimitPolicy};
use crate::publish::refusal::Cause;
use crate::publish::scheduled;

impl Publishing<'_> {
    /// Handles a message that the session has found to be too large, or to have too many levels.
    #[cold]
    pub(super) fn handle_over_limit(
        &mut self,
        ticket: Option<Ticket>,
        qos: QoS,
        topic: &TopicName,
        reason: ReasonCode,
        now: Instant,
    ) {
        let own_limits = &self.permissions.identity().extras.limits;
        let limit = if reason != ReasonCode::PacketTooLarge {
            Limit::TopicLevels
        } else if own_limits.max_packet_size.is_some() {
            Limit::OwnPacketSize
        } else {
            Limit::PacketSize
        };
        if self.is_forbidden(topic, qos) {
            // The operator wants it discarded, whatever its size.
            self.drop_over_limit(ticket, limit, now);
        } else {
            self.refuse_over_limit(ticket, topic, limit, now);
        }
    }

    /// Applies `session.mqtt3_over_limit`. The connection closes once the earlier messages are
    /// acknowledged, or else the client would duplicate them on every new connection.
    #[cold]
    pub(super) fn refuse_over_limit(
        &mut self,
        ticket: Option<Ticket>,
        topic: &TopicName,
        limit: Limit,
        now: Instant,
    ) {
        let policy = self.node.current.get().session.mqtt3_over_limit;
        let (Some(ticket), OverLimitPolicy::Close) = (ticket, policy) else {
            return self.drop_over_limit(ticket, limit, now);
        };
        // Later messages cannot be acknowledged, and will be sent again, so they must not be stored.
        let order = self.publisher.strict_order.get_or_insert_default();
        let is_first = !order.is_refusing();
        order.deny();
        if is_first && let Some(client) = self.handle.client() {
            let address = self.handle.peer.remote.ip();
            let assigned_to = self.handle.has_assigned_id().then_some(address);
            self.node
                .resends
                .note(client, assigned_to, topic, limit, now);
            self.notices().refused_message(limit.why(), topic.as_str());
        }
        let refused = Answer::Published(Err(limit.reason()));
        self.session.handle_answer(ticket, refused, now);
    }

    fn drop_over_limit(&mut self, ticket: Option<Ticket>, limit: Limit, now: Instant) {
        if let Some(client) = self.handle.client() {
            self.node.dropped_publishes.note(client, limit);
        }
        if let Some(ticket) = ticket {
            let dropped = Answer::Published(Ok(ReasonCode::Success));
            self.session.handle_answer(ticket, dropped, now);
        }
    }

    /// Whether the client may not publish to `topic`, with or without RETAIN. Requests and the
    /// prefix `$delayed/` need no permission.
    fn is_forbidden(&mut self, topic: &TopicName, qos: QoS) -> bool {
        let cluster = &self.node.cluster;
        let real_topic = if scheduled::is_scheduled(topic) {
            match scheduled::split(cluster, topic) {
                Err(refusal) if refusal.cause == Cause::NotEnabled => return true,
                split => split.ok().map(|it| it.1),
            }
        } else {
            Some(topic.clone())
        };
        let Some(topic) = real_topic.filter(|it| !is_request(it.as_str())) else {
            return false;
        };
        let access = &self.node.access;
        let mut may_publish = |retain| self.permissions.may_publish(access, &topic, qos, retain);
        !may_publish(false) && !may_publish(true)
    }
}
