//! Outbound QoS 2 in a persistent session. Each step is stored durably before the client can see it, so that a connection that resumes the session
//! continues with the same Packet Identifier.
//!
//! ```text
//! delivery ──► Output::Bind ──answer──► PUBLISH     PUBREC ──► Output::Received ──answer──► PUBREL     PUBCOMP ──► done
//! ```

use std::collections::VecDeque;
use std::time::Instant;

use magpie_codec::{PacketId, ReasonCode};

use super::Established;
use super::deliver::pubrel;
use crate::in_order::InOrder;
use crate::inflight::Step;
use crate::ticket::Subject;
use crate::{Outcome, Output, Ticket, Token};

/// The pending requests for QoS 2 deliveries. The inflight window limits their number.
#[derive(Debug, Default)]
pub(super) struct Handshakes {
    /// Deliveries whose Packet Identifier the node has not stored yet, in order.
    binds: InOrder<Asked, ()>,
    /// PUBREC packets that the node has not stored yet, in order.
    receives: InOrder<Asked, ()>,
}

#[derive(Debug)]
struct Asked {
    packet_id: PacketId,
    asked_at: Instant,
}

impl Handshakes {
    /// When the oldest pending request was made.
    pub(super) fn oldest_asked_at(&self) -> Option<Instant> {
        let bind = self.binds.front().map(|asked| asked.asked_at);
        let receive = self.receives.front().map(|asked| asked.asked_at);
        bind.into_iter().chain(receive).min()
    }

    pub(super) fn shrink(&mut self) {
        self.binds.shrink();
        self.receives.shrink();
    }
}

impl Established {
    /// Asks the node to bind a delivery to its Packet Identifier.
    pub(super) fn bind(
        &mut self,
        packet_id: PacketId,
        token: Token,
        now: Instant,
        outputs: &mut VecDeque<Output>,
    ) {
        let asked = Asked {
            packet_id,
            asked_at: now,
        };
        let ticket = Ticket::new(
            Subject::Bind,
            self.handshakes.get_or_insert_default().binds.ask(asked),
        );
        outputs.push_back(Output::Bind {
            ticket,
            packet_id,
            token,
        });
    }

    /// Sends the bound PUBLISH packets in delivery order, up to the first that is still unbound [MQTT-4.6.0-5].
    pub(super) fn handle_bound(
        &mut self,
        number: u32,
        now: Instant,
        outputs: &mut VecDeque<Output>,
    ) {
        let Some(handshakes) = &mut self.handshakes else {
            return;
        };
        handshakes.binds.answer(number, ());
        while let Some((Asked { packet_id, .. }, ())) =
            self.handshakes.as_mut().and_then(|it| it.binds.pop())
        {
            let expires_at = self
                .session
                .inflight
                .get(packet_id)
                .and_then(|entry| entry.published()?.expires_at);
            // [MQTT-3.3.2-5]
            if expires_at.is_some_and(|at| at <= now) {
                self.end_delivery(packet_id, Outcome::Expired, outputs);
            } else {
                // The copies of one message may exceed the window.
                self.session.inflight.set_step(packet_id, Step::Waiting);
                self.resends.push_back((packet_id, false));
            }
            self.send_again(now, outputs);
        }
    }

    /// Asks the node to store the client's PUBREC durably.
    pub(super) fn receive(
        &mut self,
        packet_id: PacketId,
        now: Instant,
        outputs: &mut VecDeque<Output>,
    ) {
        self.session.inflight.set_step(packet_id, Step::Received);
        let asked = Asked {
            packet_id,
            asked_at: now,
        };
        let ticket = Ticket::new(
            Subject::Received,
            self.handshakes.get_or_insert_default().receives.ask(asked),
        );
        let entry = self.session.inflight.get(packet_id);
        outputs.push_back(Output::Received {
            ticket,
            packet_id,
            token: entry.map(|it| it.token).unwrap_or_default(),
        });
    }

    /// Sends PUBREL packets in the order of their PUBREC, up to the first that is not stored yet [MQTT-4.6.0-4], [MQTT-4.6.0-4 v3.1.1].
    pub(super) fn handle_received_stored(&mut self, number: u32, outputs: &mut VecDeque<Output>) {
        let Some(handshakes) = &mut self.handshakes else {
            return;
        };
        handshakes.receives.answer(number, ());
        while let Some((Asked { packet_id, .. }, ())) = handshakes.receives.pop() {
            self.session.inflight.release(packet_id);
            outputs.push_back(pubrel(packet_id, ReasonCode::Success));
        }
    }
}
