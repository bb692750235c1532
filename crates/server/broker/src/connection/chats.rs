//! Lends the connection's state to the messenger's parts in `chats::connection`, and passes their
//! results to the session.

use std::time::Instant;

use magpie_codec::ReasonCode;
use magpie_session::Answer;

use super::Driver;
use crate::chats::MarkerState;
use crate::chats::connection::marker_requests::OpenMarkerRequest;
use crate::chats::connection::memberships::Memberships;
use crate::delivery::history::{Code, Failure};

impl Driver {
    /// `None` before authentication.
    pub(super) fn memberships(&mut self) -> Option<Memberships<'_>> {
        Some(Memberships {
            node: &self.node,
            handle: &self.handle,
            session: &mut self.session,
            permissions: self.permissions.as_mut()?,
            persistent: self.persistent.as_deref_mut(),
            inbox: &mut self.inbox,
            out: &mut self.out,
        })
    }

    /// Applies the queued update, unless the client is not attached yet or one of its own subscription changes is half done.
    pub(super) fn update_memberships(&mut self, now: Instant) {
        if self.append.is_none() || self.subscribing.is_half_done() {
            return;
        }
        let queued = self
            .waiters
            .as_mut()
            .and_then(|it| it.changes.memberships.take());
        let (Some(update), Some(mut memberships)) = (queued, self.memberships()) else {
            return;
        };
        let before = memberships.permissions.memberships().cloned();
        if before
            .as_ref()
            .is_none_or(|it| it.revision < update.memberships.revision)
        {
            memberships.replace(before.as_deref(), &update.memberships, now);
            self.check_watches();
        }
        if let Some(mut memberships) = self.memberships() {
            memberships.start_all(before.as_deref(), now);
        }
        if let (Some(permissions), None) = (&self.permissions, self.session.close_cause()) {
            // The sender may have stopped waiting.
            let _ = update.reply_to.send(permissions.membership_watch);
        }
    }

    /// A mark whose outcome is unknown is not acknowledged, so that its client retries.
    pub(super) fn answer_mark(
        &mut self,
        (OpenMarkerRequest { ticket, reply, .. }, result): (
            OpenMarkerRequest,
            Result<MarkerState, Failure>,
        ),
    ) {
        let answer = match &result {
            Err(Failure {
                outage: Some(partition),
                ..
            }) => crate::unavailable::refuse_publish(*partition),
            Err(failure) if failure.code == Code::Unavailable => Answer::PublishUnknown,
            _ => Answer::Published(Ok(ReasonCode::Success)),
        };
        if let Some(ticket) = ticket {
            let now = Instant::now();
            self.session.handle_answer(ticket, answer, now);
            self.drain(now);
        }
        // The drain may have closed the connection.
        if let Some((_, mut client)) = self.requests() {
            client.send_answer(&reply, result.map(|it| reply.envelope.marked(&it)));
        }
    }
}
