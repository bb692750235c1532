//! Resumes a session: resends the packets that the client did not acknowledge on an earlier connection.

use std::collections::VecDeque;
use std::time::Instant;

use magpie_codec::ReasonCode;

use super::Established;
use super::deliver::pubrel;
use crate::Output;
use crate::inflight::Step;

impl Established {
    /// Resends unacknowledged packets with their original Packet Identifiers [MQTT-4.4.0-1], [MQTT-4.4.0-1 v3.1.1] and in their original order
    /// [MQTT-4.6.0-1], [MQTT-4.6.0-1 v3.1.1], up to the client's Receive Maximum. The rest follow as the window opens.
    pub(crate) fn resume(&mut self, now: Instant, outputs: &mut VecDeque<Output>) {
        let in_order = self.session.inflight.in_order();
        let ids: Vec<_> = in_order
            .iter()
            .map(|entry| (entry.packet_id, entry.step()))
            .collect();
        for (packet_id, step) in ids {
            match step {
                Step::Released => outputs.push_back(pubrel(packet_id, ReasonCode::Success)),
                // A PUBREC that the node did not store does not count. The client answers the redelivery with another PUBREC.
                Step::Waiting | Step::Published | Step::Received => {
                    self.session.inflight.set_step(packet_id, Step::Waiting);
                    self.resends.push_back((packet_id, true));
                }
                // Unbound entries were removed when the earlier connection closed.
                Step::Unbound => {}
            }
        }
        self.send_again(now, outputs);
    }

    /// Sends waiting deliveries until the window is full.
    pub(super) fn send_again(&mut self, now: Instant, outputs: &mut VecDeque<Output>) {
        while let Some(&(packet_id, dup)) = self.resends.front() {
            let inflight = &self.session.inflight;
            let under_way = inflight.len() - inflight.waiting_len();
            if under_way >= usize::from(self.terms.window) {
                return;
            }
            self.resends.pop_front();
            // The client may have acknowledged it meanwhile.
            let step = inflight.get(packet_id).map(|entry| entry.step());
            if step == Some(Step::Waiting) {
                // A delivery that has started is resent even if the message has expired since [MQTT-4.4.0-1], [MQTT-4.3.3-7]. The DUP flag marks the
                // redelivery [MQTT-3.3.1-1], [MQTT-3.3.1-1 v3.1.1].
                self.publish(packet_id, dup, now, outputs);
            }
        }
    }
}
