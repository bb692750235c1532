//! Adds the node's Reason String to a packet that refuses a request or ends the connection.

use std::time::Instant;

use magpie_codec::{Packet, ReasonCode, SubAck, Text, UnsubAck};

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

    /// Gives `text` to the first refusal that `input` causes, if the client accepts Reason Strings.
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
        let mut outputs = self.outputs.iter_mut().skip(first);
        if let Some(reason_string) = outputs.find_map(reason_string_of) {
            // The encoder leaves it out if the packet would exceed the client's maximum size.
            *reason_string = Some(text);
        }
    }
}

/// The Reason String of a packet that refuses something.
fn reason_string_of(output: &mut Output) -> Option<&mut Option<Text>> {
    let Output::Send(packet) = output else {
        return None;
    };
    let has_error = |reasons: &[ReasonCode]| reasons.iter().any(|it| it.is_error());
    match packet {
        Packet::ConnAck(it) => {
            let properties = it.reason.is_error().then_some(&mut it.properties)?;
            Some(&mut properties.get_or_insert_default().reason_string)
        }
        Packet::SubAck(SubAck {
            reasons,
            properties,
            ..
        })
        | Packet::UnsubAck(UnsubAck {
            reasons,
            properties,
            ..
        }) => {
            let properties = has_error(reasons).then_some(properties)?;
            Some(&mut properties.get_or_insert_default().reason_string)
        }
        Packet::Disconnect(it) => Some(&mut it.properties.get_or_insert_default().reason_string),
        _ => None,
    }
}
