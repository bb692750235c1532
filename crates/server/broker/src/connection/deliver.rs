//! Passes messages from the inbox to the session, as fast as the client's inflight window and its link allow.
//!
//! The inbox has chosen the message; the session builds the PUBLISH, and `outputs` writes it.

use std::time::Instant;

use magpie_codec::QoS;
use magpie_failpoint::fail_point;
use magpie_inbox::{COPIES_MAX, Origin, record_identifier};
use magpie_session::Delivery;
use magpie_state::Position;

use super::{Driver, Pause};
use crate::clock;
use crate::memory::Pressure;

impl Driver {
    /// Returns whether there was a message to pass.
    pub(super) fn hand_over_deliveries(&mut self, pressure: Pressure, now: Instant) -> bool {
        debug_assert!(
            self.pause == Pause::Off,
            "a connection without a lease delivers nothing"
        );
        let mut has_any = self.inbox.is_sifting() && self.sift();
        if self
            .persistent
            .as_ref()
            .is_some_and(|it| it.unstored_starts > 0)
        {
            return has_any;
        }
        let mut time = None;
        while self.end.is_none()
            && !self.out.has_failed
            && self.out.can_deliver(&self.node)
            && !self.subscribing.holds_deliveries()
        {
            let is_paced = self.ack_window.is_full()
                || self.confirmations.hold_deliveries()
                || self.is_window_full(pressure);
            let accepts =
                |qos| self.session.can_accept(qos) && (qos == QoS::AtMostOnce || !is_paced);
            let Some(next) = self.inbox.poll_delivery(&*self.handle.mailbox, accepts) else {
                break;
            };
            fail_point!("deliver", self.handle.about());
            has_any = true;
            let cluster = &self.node.cluster;
            let mut delivery =
                match next.check(|of, at, message| cluster.erasures.erased_by(of, at, message)) {
                    Ok(delivery) => delivery,
                    Err(token) => {
                        token.into_iter().for_each(|it| self.finish_delivery(it));
                        continue;
                    }
                };
            if let Some(original) = delivery.message.edits()
                && self.hides_edit(&delivery, Position(original))
            {
                continue;
            }
            if self.is_cleared(&delivery) {
                magpie_failpoint::case!("a cleared message is not delivered");
                if delivery.qos > QoS::AtMostOnce {
                    self.finish_delivery(delivery.token);
                }
                continue;
            }
            if delivery.expires_at.is_some() {
                // The message may have waited through a sleep of the machine or a jump of the clocks.
                let time = time.get_or_insert_with(|| clock::now_at(&self.node.cluster.clock, now));
                delivery.expires_at = time.expiry_of(&delivery.message, delivery.published.ms());
            }
            if !delivery.subscription_ids.is_empty() {
                if self.splits(&delivery) {
                    self.deliver_copies(&delivery, now);
                    continue;
                }
                record_identifier(&mut delivery);
            }
            let token = delivery.token;
            let qos = delivery.qos;
            let origin = Origin::from(token);
            if let Origin::Shared(id) = origin {
                // A worker acknowledges after processing, so its pace says nothing about its link.
                self.ack_window.disable();
                if self.declines(id, &delivery) {
                    continue;
                }
                if self.session.wants_attempt() {
                    self.number_attempt(id, &mut delivery);
                }
            }
            self.ack_window.handle_delivery(&delivery, now);
            self.session.handle_delivery(delivery, now);
            self.drain(now);
            if qos == QoS::AtMostOnce && matches!(origin, Origin::Shared(_)) {
                // The share group waits for completion, and QoS 0 has no acknowledgement.
                self.finish_delivery(token);
            }
        }
        has_any
    }

    /// Drops an edit that would show a message from before the client's join, and returns whether it did. The replicas filter a replay, and a
    /// retained message is shown whatever its age.
    fn hides_edit(&mut self, edit: &Delivery, original: Position) -> bool {
        let (Origin::Log(partition, _), Some(permissions)) =
            (Origin::from(edit.token), &mut self.permissions)
        else {
            return false;
        };
        let topic = edit.message.topic.as_str();
        let is_hidden = !permissions.may_see_original(
            &self.node.access,
            topic,
            (partition, original),
            edit.qos,
        );
        if is_hidden && edit.qos > QoS::AtMostOnce {
            self.finish_delivery(edit.token);
        }
        is_hidden
    }

    /// A share group's message is for the group, whatever the user of this member has cleared.
    #[inline]
    fn is_cleared(&self, delivery: &Delivery) -> bool {
        let Some(memberships) = self.permissions.as_ref().and_then(|it| it.memberships()) else {
            return false;
        };
        let origin = Origin::from(delivery.token);
        !matches!(origin, Origin::Shared(_))
            && origin
                .in_log()
                .is_some_and(|(_, at)| memberships.has_cleared(&delivery.message, at))
    }

    /// Whether the client gets one copy per Subscription Identifier.
    fn splits(&self, delivery: &Delivery) -> bool {
        delivery.overlapping.is_some()
            && self.node.config.session.copy_per_subscription_id
            && self.session.can_accept_copies(COPIES_MAX)
    }

    fn deliver_copies(&mut self, delivery: &Delivery, now: Instant) {
        let copies = self.inbox.copies_of(delivery);
        for copy in &copies {
            self.ack_window.handle_delivery(copy, now);
        }
        self.session.handle_copies(copies, now);
        self.drain(now);
    }
}
