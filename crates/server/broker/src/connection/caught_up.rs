//! Tells a client that has asked for it when its retained messages, or the queue of its resumed
//! session, have ended (ADR 97).

use std::collections::VecDeque;
use std::time::Instant;

use magpie_codec::{Message, SubAck, Subscribe, TopicFilter, TopicName};
use magpie_inbox::CatchingUp;
use magpie_session::{CAUGHT_UP_TOPIC, Eviction};
use serde_json::json;

use super::Driver;

/// A client that keeps subscribing, and takes none of its messages, is disconnected when its notices
/// take this much memory.
const BYTES_MAX: usize = 1 << 20;
/// The memory of a notice, besides its payload.
const NOTICE_BYTES: usize = 128;

/// The notices that one connection owes.
#[derive(Default)]
pub(super) struct CaughtUp {
    /// The filters of each unanswered SUBSCRIBE since the client has asked, with its packet id.
    unanswered: VecDeque<(u16, Vec<TopicFilter>)>,
    queue: Option<CatchingUp>,
    /// The notices for retained messages, in the order of their SUBSCRIBE.
    retained: VecDeque<(CatchingUp, String)>,
    bytes: usize,
}

impl CaughtUp {
    pub(super) fn is_empty(&self) -> bool {
        self.unanswered.is_empty() && self.queue.is_none() && self.retained.is_empty()
    }
}

impl Driver {
    /// Begins the wait for the queue, if the session has one.
    pub(super) fn await_queue(&mut self) {
        if self.session.is_resumed() {
            self.caught_up().queue = Some(CatchingUp::with_queue());
        }
    }

    /// Call it before the session gets the packet.
    pub(super) fn note_subscribe(&mut self, subscribe: &Subscribe) {
        let filters = subscribe.filters.iter().map(|(filter, _)| filter);
        if !self.session.wants_caught_up() {
            if !filters.clone().any(|it| it.as_str() == CAUGHT_UP_TOPIC) {
                return;
            }
            self.await_queue();
        }
        let filters = filters.map(TopicFilter::compact).collect();
        let unanswered = &mut self.caught_up().unanswered;
        unanswered.push_back((subscribe.packet_id.number(), filters));
    }

    /// The inbox has the first retained messages of a SUBSCRIBE before its SUBACK is sent.
    pub(super) fn note_suback(&mut self, suback: &SubAck, now: Instant) {
        let Some(caught_up) = self.confirmations.as_mut().map(|it| &mut it.caught_up) else {
            return;
        };
        let is_answered = |(id, _): &mut (u16, _)| *id == suback.packet_id.number();
        let Some((_, filters)) = caught_up.unanswered.pop_front_if(is_answered) else {
            return;
        };
        let granted = filters.iter().zip(&suback.reasons);
        let granted = granted.filter(|(_, reason)| !reason.is_error());
        let filters = Vec::from_iter(granted.map(|(filter, _)| filter.as_str()));
        let payload = format!(r#"{{"kind":"retained","filters":{}}}"#, json!(filters));
        let is_full = caught_up.bytes > BYTES_MAX;
        caught_up.bytes += NOTICE_BYTES + payload.len();
        let notice = (CatchingUp::with_retained(), payload);
        caught_up.retained.push_back(notice);
        if is_full {
            self.session.handle_close(Eviction::QuotaExceeded, now);
        }
    }

    /// Sends the next notice if it is due, and returns whether it did.
    pub(super) fn send_caught_up(&mut self) -> bool {
        let (Some(confirmations), Some(session)) =
            (&mut self.confirmations, self.session.session())
        else {
            return false;
        };
        if !self.is_accepted || self.end.is_some() || !self.out.can_write(&self.node) {
            return false;
        }
        let caught_up = &mut confirmations.caught_up;
        let is_over = |it: &mut CatchingUp| it.poll(&self.inbox, &*self.handle.mailbox, session);
        let payload = if caught_up.queue.take_if(is_over).is_some() {
            r#"{"kind":"queue"}"#.to_owned()
        } else if let Some((_, payload)) = caught_up.retained.pop_front_if(|it| is_over(&mut it.0))
        {
            caught_up.bytes -= NOTICE_BYTES + payload.len();
            payload
        } else {
            return false;
        };
        let notice = Message::new(TopicName::from_static(CAUGHT_UP_TOPIC), payload.into());
        self.out
            .send_notice(&self.node, &self.handle, &self.session, &notice);
        true
    }

    fn caught_up(&mut self) -> &mut CaughtUp {
        &mut self.confirmations.get_or_insert_default().caught_up
    }
}
