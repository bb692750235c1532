//! Authorizes a client's message, and passes it to its `Publisher` when its turn has come.

use std::time::Instant;

use magpie_audit::What;
use magpie_codec::{ProtocolVersion, ReasonCode};
use magpie_session::{Answer, Connection};

use super::will::WillTopic;
use super::{Driver, Shared};
use crate::auth::permissions::Permissions;
use crate::chats::publish::Claim;
use crate::handle::Handle;
use crate::publish::refusal::{Cause, HELD_BACK};
use crate::publish::scheduled::is_scheduled;
use crate::publish::{Outgoing, Publisher};
use crate::subscribe::Subscribing;

/// The state that an inbound message may touch. `check` has the methods for one that must wait.
pub(super) struct Publishing<'a> {
    pub(super) node: &'a Shared,
    pub(super) handle: &'a Handle,
    pub(super) session: &'a mut Connection,
    pub(super) permissions: &'a mut Permissions,
    pub(super) publisher: &'a mut Publisher,
    pub(super) subscribing: &'a mut Subscribing,
    unanswered: &'a mut u32,
}

impl Driver {
    /// `None` without a publisher. That is created for each PUBLISH, and stays while one is held.
    #[inline]
    pub(super) fn publishing(&mut self) -> Option<Publishing<'_>> {
        Some(Publishing {
            node: &self.node,
            handle: &self.handle,
            session: &mut self.session,
            permissions: self.permissions.as_mut()?,
            publisher: self.publisher.as_mut()?,
            subscribing: &mut self.subscribing,
            unanswered: &mut self.unanswered,
        })
    }
}

impl Publishing<'_> {
    /// Publishes, holds or refuses a message that the client has just sent.
    #[inline]
    pub(super) fn accept(&mut self, mut outgoing: Outgoing, now: Instant) {
        if is_scheduled(&outgoing.message.topic)
            && let Err(refusal) = self.take_delay(&mut outgoing)
        {
            return match refusal.cause {
                // An MQTT 3 client that is disconnected would send the message again for ever.
                Cause::NotEnabled => self.deny(&outgoing, refusal.why, now),
                _ => self.refuse(&outgoing, refusal, now),
            };
        }
        if outgoing.has_receipt_property() {
            let may_ask = self.permissions.identity().subject.is_superuser;
            if let Err(refusal) = outgoing.take_receipt_request(&self.node.cluster, may_ask) {
                return self.refuse(&outgoing, refusal, now);
            }
        }
        if self.may_publish(&outgoing, now) {
            self.publish_in_turn(outgoing, now);
        }
    }

    /// Authorizes a PUBLISH. A denied message is acknowledged here (PUBACK or PUBREC) and not delivered.
    fn may_publish(&mut self, outgoing: &Outgoing, now: Instant) -> bool {
        let is_permitted = self.is_permitted(outgoing, now);
        let Some(order) = &self.publisher.strict_order else {
            return is_permitted;
        };
        if !is_permitted {
            order.deny();
        } else if let Some(ticket) = outgoing.ticket.filter(|_| order.is_refusing()) {
            magpie_failpoint::case!("an allowed message follows a refused one");
            let answer = self.held_back(outgoing);
            self.session.handle_answer(ticket, answer, now);
            return false;
        }
        is_permitted
    }

    /// Discards a message that follows a refused one, and returns its answer.
    #[cold]
    pub(super) fn held_back(&self, outgoing: &Outgoing) -> Answer {
        WillTopic::of(Some(self.permissions), self.handle).note_held(outgoing);
        HELD_BACK.answer()
    }

    /// The part of [`may_publish`](Self::may_publish) that the ACL and the memberships decide.
    pub(super) fn is_permitted(&mut self, outgoing: &Outgoing, now: Instant) -> bool {
        let topic = &outgoing.message.topic;
        let access = &self.node.access;
        if self
            .permissions
            .may_publish(access, topic, outgoing.qos, outgoing.retain)
            || Claim::is_bare_delete(&self.node.cluster, outgoing)
                && self.permissions.may_retract(topic, outgoing.qos)
        {
            return true;
        }
        let why = if Claim::is_delete(&self.node.cluster, outgoing)
            && self.permissions.may_retract(topic, outgoing.qos)
        {
            "a member who may not publish can only send a delete without a payload, RETAIN or \
             further properties, except for a magpie-key of up to 64 bytes"
        } else {
            "no ACL rule or membership allows it"
        };
        self.audit("no rule allows it", outgoing);
        self.node.metrics.publishes_denied.increment(1);
        if let Some(ticket) = outgoing.ticket {
            let answer = match self.session.version() {
                ProtocolVersion::V5 => Cause::Forbidden.because(why).answer(),
                // These versions have no negative acknowledgement [MQTT-3.3.5-2 v3.1.1], so the message is acknowledged and dropped.
                ProtocolVersion::V3_1 | ProtocolVersion::V3_1_1 => {
                    Answer::Published(Ok(ReasonCode::Success))
                }
            };
            self.session.handle_answer(ticket, answer, now);
        }
        false
    }

    fn publish_in_turn(&mut self, outgoing: Outgoing, now: Instant) {
        let history = &self.node.cluster.history;
        if let Some(why) = history.objection(&outgoing.message, outgoing.qos, outgoing.retain) {
            return self.deny(&outgoing, why, now);
        }
        let claim = match Claim::of(&self.node.cluster, &outgoing).transpose() {
            Ok(claim) => claim,
            Err(it) if it.cause == Cause::Forbidden => return self.deny(&outgoing, it.why, now),
            Err(refusal) => return self.refuse(&outgoing, refusal, now),
        };
        if claim.is_some() || self.node.checker.covers(&outgoing.message.topic) {
            self.check(outgoing, claim);
        } else if self.subscribing.holds_publishes() {
            self.subscribing.hold(outgoing.compact());
        } else {
            self.publish(outgoing);
        }
    }

    /// Refuses a message that a history rule or a setting does not allow. As after a denial by the
    /// ACL, the connection stays open even if the protocol cannot report the refusal.
    #[cold]
    fn deny(&mut self, outgoing: &Outgoing, why: &'static str, now: Instant) {
        self.node.metrics.publishes_denied.increment(1);
        if outgoing.ticket.is_some() && self.session.version().has_properties() {
            return self.refuse(outgoing, Cause::Forbidden.because(why), now);
        }
        self.audit(why, outgoing);
        if let Some(ticket) = outgoing.ticket {
            let dropped = Answer::Published(Ok(ReasonCode::Success));
            self.session.handle_answer(ticket, dropped, now);
        }
    }

    pub(super) fn publish(&mut self, outgoing: Outgoing) {
        *self.unanswered += u32::from(outgoing.ticket.is_some());
        self.publisher.publish(&self.node.cluster, outgoing);
    }

    pub(super) fn audit(&self, why: &'static str, refused: &Outgoing) {
        let topic = Some(refused.message.topic.as_str());
        self.node
            .access
            .refused(What::Publish, why, self.handle, topic);
    }
}
