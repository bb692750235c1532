//! Reports the messages of share groups that the client refuses, cannot take, or leaves
//! unacknowledged when its connection ends. The groups make dead letters of them (ADR 106).

use std::sync::Arc;
use std::time::Instant;

use magpie_codec::{Message, QoS, ReasonCode, Text};
use magpie_inbox::{AssignmentId, Done, Origin, QueueLock as _, ShareDone};
use magpie_session::{CloseCause, Delivery, Eviction, Token};
use magpie_state::{FailedMessage, PartitionId, ShareFault};

use super::Driver;

/// The user property with the number of a delivery's attempt, from 1.
const ATTEMPT_PROPERTY: &str = "magpie-attempt";

impl Driver {
    /// Counts a failure for each unacknowledged QoS 1 message, if the client has caused the close.
    /// A QoS 2 message stays with its session, and so blocks no other member.
    pub(super) fn report_unacknowledged(&self, cause: CloseCause) {
        let is_failure = matches!(
            cause,
            // Libraries send DISCONNECT after an exception.
            CloseCause::ByClient(_)
                | CloseCause::Lost
                | CloseCause::KeepAliveTimeout
                | CloseCause::Violation { .. }
                | CloseCause::Evicted(Eviction::TakenOver | Eviction::Kicked)
        );
        let progress = self.handle.mailbox.with_queue(|it| it.share_progress());
        let Some(session) = self.session.session() else {
            return;
        };
        if !is_failure || !progress.has_unacknowledged {
            return;
        }
        let mut failed = Vec::new();
        for sent in session.inflight().filter(|it| it.qos == QoS::AtLeastOnce) {
            if let Origin::Shared(id) = sent.token.into()
                && let Some(published) = session.published(sent.packet_id)
            {
                failed.push(self.failed(id, &published.message, published.expires_at));
            }
        }
        self.node.shares.unacknowledged(&self.handle, failed);
    }

    /// Completes a delivery that the client has answered with an error.
    #[cold]
    pub(super) fn refuse_shared(
        &mut self,
        token: Token,
        reason: ReasonCode,
        message: &Message,
        expires_at: Option<Instant>,
    ) {
        let Origin::Shared(id) = token.into() else {
            return;
        };
        let failed = self.failed(id, message, expires_at);
        if let Some(Done::Shared(done)) = self.inbox.handle_done(&*self.handle.mailbox, token) {
            let is_bound = matches!(done, ShareDone::Bound(_));
            let fault = ShareFault::Refused(reason as u8);
            self.node
                .shares
                .reject(&self.handle, fault, failed, is_bound);
        }
    }

    /// Returns a message to its group if it is too large for this client, and reports whether it did.
    pub(super) fn declines(&self, id: AssignmentId, delivery: &Delivery) -> bool {
        let max = self.session.packet_bytes_max();
        let Some(max) = max.filter(|max| delivery.exceeds(*max)) else {
            return false;
        };
        let failed = self.failed(id, &delivery.message, delivery.expires_at);
        self.handle.mailbox.with_queue(|it| it.decline_shared(id));
        let fault = ShareFault::TooLarge(max);
        self.node.shares.reject(&self.handle, fault, failed, false);
        true
    }

    /// Adds the number of the attempt, unless the packet would then be too large for the client.
    #[cold]
    pub(super) fn number_attempt(&self, id: AssignmentId, delivery: &mut Delivery) {
        let failures = self.handle.mailbox.with_queue(|it| it.failures_of(id));
        let attempt = Text::try_from((u16::from(failures) + 1).to_string()).unwrap_or_default();
        let mut message = Message::clone(&delivery.message);
        let pairs = &mut message.properties.get_or_insert_default().user_properties;
        pairs.retain(|(name, _)| name.as_str() != ATTEMPT_PROPERTY);
        pairs.push((Text::from_static(ATTEMPT_PROPERTY), attempt));
        let original = std::mem::replace(&mut delivery.message, Arc::new(message));
        let max = self.session.packet_bytes_max();
        if max.is_some_and(|max| delivery.exceeds(max)) {
            delivery.message = original;
        }
    }

    fn failed(
        &self,
        id: AssignmentId,
        message: &Message,
        expires_at: Option<Instant>,
    ) -> (PartitionId, FailedMessage) {
        let (partition, join_id, position) = id;
        let failures = self.handle.mailbox.with_queue(|it| it.failures_of(id));
        let now = crate::clock::now(&self.node.cluster.clock);
        let left = expires_at.map(|at| at.saturating_duration_since(now.instant));
        let failed = FailedMessage {
            join_id,
            position,
            failures: failures.saturating_add(1),
            bytes: message.bytes() as u32,
            expires_ms: left.map(|left| now.wall_ms + left.as_millis() as u64),
        };
        (partition, failed)
    }
}
