//! Holds a checked message, and everything that the client sends after it, until its verdict is there.
//!
//! The calls run concurrently, and the messages leave the queue of `crate::subscribe` in order. That queue's limit pauses reading.

use std::future::poll_fn;
use std::sync::Arc;
use std::task::Context;
use std::time::Instant;

use magpie_codec::{ReasonCode, Text};
use magpie_session::{Answer, Eviction};

use super::Driver;
use super::publishing::Publishing;
use crate::auth::credentials::{client_key, stored_certificates};
use crate::auth::reserved_topics::is_request;
use crate::chats::publish::Claim;
use crate::limits::over_limit::Limit;
use crate::publish::check::{Check, Checked, replaced};
use crate::publish::refusal::{Cause, Refusal};
use crate::publish::scheduled;
use crate::publish::{Outgoing, Purpose};
use crate::unavailable;

impl Driver {
    /// Releases the messages whose turn has come. Returns whether that made progress.
    #[inline]
    pub(super) fn poll_check(&mut self, cx: &mut Context<'_>, now: Instant) -> bool {
        let is_ready = self.subscribing.poll_check(cx);
        if is_ready {
            self.advance_subscribing(now);
            self.drain(now);
        }
        is_ready
    }
}

impl Publishing<'_> {
    /// Gives a message to `$delayed/` its real topic, to which permissions and checks apply.
    #[cold]
    pub(super) fn take_delay(&self, outgoing: &mut Outgoing) -> Result<(), Refusal> {
        let (seconds, topic) = scheduled::split(&self.node.cluster, &outgoing.message.topic)?;
        Arc::make_mut(&mut outgoing.message).topic = topic;
        if is_request(outgoing.message.topic.as_str()) {
            return Err(Cause::InvalidDelay
                .because("a request to $history/ or $chats/ cannot be scheduled"));
        }
        let topic = &outgoing.message.topic;
        let permit = self
            .permissions
            .permit(topic, outgoing.qos, outgoing.retain);
        let cluster = &self.node.cluster;
        let key = client_key(&self.handle.peer);
        let certificates = stored_certificates(&self.handle.peer);
        outgoing.purpose = Purpose::scheduled(cluster, seconds, permit, key, certificates);
        Ok(())
    }

    /// Reports a refusal, as far as the protocol version and the QoS allow.
    #[cold]
    pub(super) fn refuse(
        &mut self,
        outgoing: &Outgoing,
        refusal @ Refusal { cause, why }: Refusal,
        now: Instant,
    ) {
        let is_v5 = self.session.version().has_properties();
        let is_bridge = self.publisher.strict_order.is_some();
        if cause == Cause::Forbidden {
            self.audit(why, outgoing);
        }
        let answer = match (cause.is_permanent(), is_v5) {
            // The other permanent refusals concern properties, which MQTT 3 does not have.
            (true, false) => {
                let topic = &outgoing.message.topic;
                return self.refuse_over_limit(outgoing.ticket, topic, Limit::Delay(why), now);
            }
            (true, true) if outgoing.ticket.is_none() => {
                return self.session.handle_violation(cause.reason(), why, now);
            }
            // A bridge retries all other codes.
            (true, true) if is_bridge => {
                Answer::PublishDenied(ReasonCode::PayloadFormatInvalid, Text::from_static(why))
            }
            (true, true) => refusal.answer(),
            (false, _) => {
                // An MQTT 3 client learns of no later message's fate, and a bridge sends them all again.
                if outgoing.ticket.is_some() && (!is_v5 || is_bridge) {
                    self.publisher.hold_back();
                }
                refusal.answer()
            }
        };
        if let Some(ticket) = outgoing.ticket {
            self.session.handle_answer(ticket, answer, now);
        }
    }

    /// Starts the check of an authorized message, and queues it.
    #[cold]
    pub(super) fn check(&mut self, outgoing: Outgoing, claim: Option<Claim>) {
        let mut outgoing = outgoing.compact();
        let (subject, retry) = self.publisher.to_check(&self.node.cluster, &outgoing);
        let claim = claim.map(|claim| {
            let topic = &outgoing.message.topic;
            let partition = self.node.cluster.partition_of(topic);
            let windows =
                self.permissions
                    .edit_windows(&self.node.access, topic.as_str(), partition);
            (claim, windows)
        });
        let check = Check::start(&self.node.checker, subject, claim, retry);
        outgoing.check = Some(Box::new(check));
        self.subscribing.hold(outgoing);
    }

    /// Waits for the verdicts on the last messages of a connection that has closed. Each task has a deadline.
    pub(super) async fn finish_checks(&mut self) {
        for mut outgoing in self.subscribing.take_held() {
            if let Some(check) = &mut outgoing.check {
                poll_fn(|cx| check.poll(cx)).await;
            }
            // An operator may have banned or erased the user meanwhile.
            if let Some(
                Eviction::Kicked
                | Eviction::Banned
                | Eviction::NotAuthorized
                | Eviction::CertificateRevoked
                | Eviction::CaRemoved
                | Eviction::TokenRevoked,
            ) = self.handle.mailbox.eviction()
            {
                return;
            }
            self.publish_held(outgoing, Instant::now());
        }
    }

    /// Publishes a message that has waited for its turn, unless its check says otherwise.
    pub(super) fn publish_held(&mut self, mut outgoing: Outgoing, now: Instant) {
        let is_v5 = self.session.version().has_properties();
        let order = self.publisher.strict_order.clone();
        let checked = match outgoing.check.take().map(|it| *it) {
            Some(Check::Done(checked)) => Some(checked),
            Some(Check::Waiting(_)) => Some(Checked::Unknown),
            None => None,
        };
        let is_held_back =
            outgoing.ticket.is_some() && order.as_ref().is_some_and(|it| it.is_held_back());
        magpie_failpoint::case!(
            "an allowed message follows a refused one",
            is_held_back && matches!(checked, None | Some(Checked::Allowed { .. }))
        );
        let cluster = &self.node.cluster;
        let answer = match checked {
            Some(Checked::Repeated(partition, position)) => {
                self.publisher.note_repeated(outgoing.packet_id, partition);
                Answer::PublishedAt {
                    partition: partition.0,
                    position: position.0,
                }
            }
            Some(
                Checked::Unknown
                | Checked::Refused(Refusal {
                    cause: Cause::Unavailable,
                    ..
                }),
            ) if cluster
                .outages
                .contains(cluster.partition_of(&outgoing.message.topic)) =>
            {
                if outgoing.ticket.is_some() && (!is_v5 || order.is_some()) {
                    self.publisher.hold_back();
                }
                unavailable::refuse_publish(cluster.partition_of(&outgoing.message.topic))
            }
            Some(Checked::Unknown) => {
                self.publisher.hold_back();
                Answer::PublishUnknown
            }
            _ if is_held_back => self.held_back(&outgoing),
            None => return self.publish_checked(outgoing, now),
            Some(Checked::Allowed { payload, verified }) => {
                if let Some(payload) = payload {
                    let message = Arc::new(replaced(&outgoing.message, payload));
                    outgoing.original = Some(std::mem::replace(&mut outgoing.message, message));
                }
                if let Some(verified) = verified {
                    verified.mark(&self.node.cluster, &mut outgoing);
                }
                return self.publish_checked(outgoing, now);
            }
            Some(Checked::Needless) => Answer::Published(Ok(ReasonCode::Success)),
            Some(Checked::Denied(reason)) => {
                let why = "the publish check denies it";
                self.audit(why, &outgoing);
                let reason = reason.unwrap_or_else(|| Text::from_static(why));
                match (is_v5, order) {
                    // MQTT 3 has no negative acknowledgement, and a client would retry for ever after a close.
                    (false, _) => Answer::Published(Ok(ReasonCode::Success)),
                    // A bridge would retry 0x87, which stands for a missing permission.
                    (true, Some(_)) => {
                        Answer::PublishDenied(ReasonCode::PayloadFormatInvalid, reason)
                    }
                    (true, None) => Answer::PublishDenied(ReasonCode::NotAuthorized, reason),
                }
            }
            Some(Checked::Refused(refusal)) => return self.refuse(&outgoing, refusal, now),
        };
        if let Some(ticket) = outgoing.ticket {
            self.session.handle_answer(ticket, answer, now);
        }
    }

    /// The permission may have ended during the wait.
    fn publish_checked(&mut self, outgoing: Outgoing, now: Instant) {
        if self.is_permitted(&outgoing, now) {
            self.publish(outgoing);
        } else if let Some(order) = &self.publisher.strict_order {
            order.hold_back();
        }
    }
}
