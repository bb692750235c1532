//! The notices that tell a client when its retained messages, or the queue of its resumed session,
//! have ended (ADR 75).

use std::collections::VecDeque;
use std::task::Context;

use bytes::Bytes;
use futures::future::BoxFuture;
use magpie_cluster::Cluster;
use magpie_codec::{Message, SubAck, Subscribe, TopicFilter, TopicName};
use magpie_inbox::{CatchingUp, Inbox, Positions, QueueLock, RetainedRead, raise_position};
use magpie_session::{CAUGHT_UP_TOPIC, Session};
use serde_json::json;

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
    /// The newest live messages that have replaced a retained one during the reads.
    replaced: Positions,
    /// Present until the tails have offered those.
    offering: Option<BoxFuture<'static, ()>>,
}

impl CaughtUp {
    pub(super) fn is_empty(&self) -> bool {
        self.unanswered.is_empty() && self.queue.is_none() && self.retained.is_empty()
    }

    pub(super) fn await_queue(&mut self) {
        self.queue = Some(CatchingUp::with_queue());
    }

    pub(super) fn note_subscribe(&mut self, subscribe: &Subscribe) {
        let filters = subscribe.filters.iter().map(|(filter, _)| filter.compact());
        let id = subscribe.packet_id.number();
        self.unanswered.push_back((id, filters.collect()));
    }

    /// The inbox has the first retained messages of a SUBSCRIBE before its SUBACK is sent. Returns
    /// false if too many notices are waiting.
    pub(super) fn note_suback(&mut self, suback: &SubAck) -> bool {
        let is_answered = |(id, _): &mut (u16, _)| *id == suback.packet_id.number();
        let Some((_, filters)) = self.unanswered.pop_front_if(is_answered) else {
            return true;
        };
        let granted = filters.iter().zip(&suback.reasons);
        let granted = granted.filter(|(_, reason)| !reason.is_error());
        let filters = Vec::from_iter(granted.map(|(filter, _)| filter.as_str()));
        let payload = format!(r#"{{"kind":"retained","filters":{}}}"#, json!(filters));
        let fits = self.bytes <= BYTES_MAX;
        self.bytes += NOTICE_BYTES + payload.len();
        let notice = (CatchingUp::with_retained(), payload);
        self.retained.push_back(notice);
        fits
    }

    pub(super) fn note_read(&mut self, cluster: &Cluster, read: &RetainedRead) {
        if !read.replaced().is_empty() {
            for position in read.replaced() {
                raise_position(&mut self.replaced, *position);
            }
            self.offering = Some(cluster.subscriptions.offered(self.replaced.clone()));
        }
    }

    pub(super) fn poll_tails(&mut self, cx: &mut Context<'_>) {
        self.offering.take_if(|it| it.as_mut().poll(cx).is_ready());
    }

    /// The next notice if it is due, followed by a shorter form for a small Maximum Packet Size.
    pub(super) fn take_due(
        &mut self,
        inbox: &Inbox,
        queue: &impl QueueLock,
        session: &Session,
    ) -> Option<Vec<Message>> {
        let notice =
            |payload: Bytes| Message::new(TopicName::from_static(CAUGHT_UP_TOPIC), payload);
        let replaced = self.offering.is_none().then_some(&self.replaced);
        let is_over = |it: &mut CatchingUp| it.poll(inbox, queue, session, replaced);
        if self.queue.take_if(is_over).is_some() {
            return Some(vec![notice(r#"{"kind":"queue"}"#.into())]);
        }
        let (_, payload) = self.retained.pop_front_if(|it| is_over(&mut it.0))?;
        self.bytes -= NOTICE_BYTES + payload.len();
        let short = r#"{"kind":"retained"}"#;
        Some(vec![notice(payload.into()), notice(short.into())])
    }
}
