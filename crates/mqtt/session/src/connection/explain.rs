//! Adds the node's Reason String to a packet that refuses a request or ends the connection.

use std::time::Instant;

use magpie_codec::{Packet, Text};

use super::{Connection, State};
use crate::{Answer, Eviction, Output, Ticket};

impl Connection {
    /// As [`handle_close`](Self::handle_close), with a Reason String.
    pub fn handle_close_because(&mut self, why: Eviction, text: Text, now: Instant) {
        self.explain(text, |it| it.handle_close(why, now));
    }

    #[cold]
    pub(super) fn handle_explained(
        &mut self,
        ticket: Ticket,
        (answer, text): (Answer, Text),
        now: Instant,
    ) {
        self.explain(text, |it| it.handle_answer(ticket, answer, now));
    }

    /// Gives `text` to the first refusal that `input` causes, if the client can take it.
    fn explain(&mut self, text: Text, input: impl FnOnce(&mut Self)) {
        // [MQTT-3.1.2-29]
        let is_wanted = match &self.state {
            State::Established(it) => it.terms.problem_information || it.is_greeting(),
            State::Connecting(_) | State::AwaitingConnect { .. } | State::Closed { .. } => true,
        };
        let first = self.outputs.len();
        input(self);
        if !is_wanted || !self.version.has_properties() {
            return;
        }
        let mut outputs = (first..).zip(self.outputs.iter().skip(first));
        let explained = outputs.find_map(|(at, output)| match output {
            Output::Send(packet) => Some((at, explained(packet.clone(), &text)?)),
            _ => None,
        });
        // [MQTT-3.1.2-24]
        if let Some((at, packet)) = explained.filter(|(_, packet)| self.is_taken(packet)) {
            self.outputs[at] = Output::Send(packet);
        }
    }
}

/// The packet with a Reason String; `None` if it refuses nothing.
fn explained(mut packet: Packet, text: &Text) -> Option<Packet> {
    let reason_string = match &mut packet {
        Packet::ConnAck(it) if it.reason.is_error() => {
            &mut it.properties.get_or_insert_default().reason_string
        }
        Packet::SubAck(it) if it.reasons.iter().any(|it| it.is_error()) => {
            &mut it.properties.get_or_insert_default().reason_string
        }
        Packet::UnsubAck(it) if it.reasons.iter().any(|it| it.is_error()) => {
            &mut it.properties.get_or_insert_default().reason_string
        }
        Packet::Disconnect(it) => &mut it.properties.get_or_insert_default().reason_string,
        _ => return None,
    };
    *reason_string = Some(text.clone());
    Some(packet)
}
