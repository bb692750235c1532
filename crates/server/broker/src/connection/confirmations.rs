//! Connects a connection's [receipts](super::receipts) and [notices](super::caught_up) to its driver.
//!
//! Their state exists only while one is pending, so other connections pay for one pointer.

use std::future::poll_fn;
use std::task::{Context, Poll};
use std::time::Instant;

use magpie_cluster::{Cluster, Error};
use magpie_codec::{Message, SubAck, Subscribe};
use magpie_inbox::RetainedRead;
use magpie_session::{CAUGHT_UP_TOPIC, Connection, Eviction, Token};

use super::Driver;
use super::caught_up::CaughtUp;
use super::receipts::{Receipts, Step};
use crate::config::CLOSE_TIMEOUT;
use crate::handle::Handle;
use crate::unavailable;

/// The confirmations of deliveries that publishers and the client have asked for.
#[derive(Default)]
pub(super) struct Confirmations(Option<Box<Pending>>);

#[derive(Default)]
struct Pending {
    receipts: Receipts,
    caught_up: CaughtUp,
}

impl Confirmations {
    pub(super) const fn are_pending(&self) -> bool {
        self.0.is_some()
    }

    /// Notes that the client has accepted a message whose publisher wants a receipt.
    #[cold]
    pub(super) fn note_accepted(
        &mut self,
        cluster: &Cluster,
        handle: &Handle,
        token: Token,
        message: &Message,
    ) {
        let pending = self.0.get_or_insert_default();
        pending.receipts.add(cluster, handle, token, message);
    }

    /// Whether deliveries must wait for the commit of receipts.
    #[inline]
    pub(super) fn hold_deliveries(&self) -> bool {
        self.0.as_ref().is_some_and(|it| it.receipts.is_full())
    }

    /// Begins the wait for the queue, if the session has one.
    pub(super) fn await_queue(&mut self, session: &Connection) {
        if session.is_resumed() {
            self.0.get_or_insert_default().caught_up.await_queue();
        }
    }

    /// Call it before the session gets the packet.
    pub(super) fn note_subscribe(&mut self, session: &Connection, subscribe: &Subscribe) {
        if !session.wants_caught_up() {
            let mut filters = subscribe.filters.iter();
            if !filters.any(|(filter, _)| filter.as_str() == CAUGHT_UP_TOPIC) {
                return;
            }
            self.await_queue(session);
        }
        let pending = self.0.get_or_insert_default();
        pending.caught_up.note_subscribe(subscribe);
    }

    pub(super) fn note_suback(&mut self, session: &mut Connection, suback: &SubAck, now: Instant) {
        if let Some(pending) = &mut self.0
            && !pending.caught_up.note_suback(suback)
        {
            session.handle_close(Eviction::QuotaExceeded, now);
        }
    }

    /// Call it before the inbox gets the read.
    pub(super) fn note_read(&mut self, cluster: &Cluster, read: &RetainedRead) {
        if let Some(pending) = &mut self.0 {
            pending.caught_up.note_read(cluster, read);
        }
    }
}

impl Driver {
    /// Takes the step of a delivery, as soon as its receipt is committed if it has one.
    #[inline]
    pub(super) fn step_after_receipt(&mut self, token: Token, step: Step) {
        let pending = self.confirmations.0.as_mut();
        match pending.and_then(|it| it.receipts.steps_after(token)) {
            Some(waiting) => waiting.push(step),
            None => self.take_step(step),
        }
    }

    #[inline]
    fn take_step(&mut self, step: Step) {
        match (step, &mut self.persistent) {
            (Step::Done(token), _) => self.finish_delivery(token),
            (Step::Received(ticket, packet_id), Some(persistent)) => {
                persistent.qos2.received(ticket, packet_id);
            }
            (Step::Received(..), None) => {}
        }
    }

    /// Returns whether anything has happened. If a commit fails, the connection closes, and the
    /// next one gets the messages again.
    #[cold]
    pub(super) fn poll_confirmations(&mut self, cx: &mut Context<'_>, now: Instant) -> bool {
        let committed = self.poll_receipts(cx);
        if let Poll::Ready(Some(Err(error))) = &committed {
            unavailable::close(error.outage(), &mut self.session, now);
            self.drain(now);
        }
        if let Some(pending) = &mut self.confirmations.0 {
            pending.caught_up.poll_tails(cx);
        }
        let has_sent = self.send_caught_up();
        let is_idle = |it: &mut Box<Pending>| it.receipts.is_empty() && it.caught_up.is_empty();
        self.confirmations.0.take_if(is_idle);
        has_sent || matches!(committed, Poll::Ready(Some(_)))
    }

    /// Gives the pending receipts some time before the connection reports its progress. Otherwise a
    /// client that acknowledges and disconnects would get its messages again.
    pub(super) async fn finish_receipts(&mut self) {
        if self.confirmations.are_pending() {
            let all =
                async { while let Some(Ok(())) = poll_fn(|cx| self.poll_receipts(cx)).await {} };
            let _ = tokio::time::timeout(CLOSE_TIMEOUT, all).await;
        }
    }

    /// Commits the next receipts, and takes the steps that wait for them. Returns `None` if there
    /// are none.
    fn poll_receipts(&mut self, cx: &mut Context<'_>) -> Poll<Option<Result<(), Error>>> {
        let Some(pending) = &mut self.confirmations.0 else {
            return Poll::Ready(None);
        };
        let receipts = &mut pending.receipts;
        let committed = receipts.poll_commit(&self.node.cluster, &self.handle, cx);
        committed.map_ok(|steps| steps.into_iter().for_each(|it| self.take_step(it)))
    }

    /// Sends the next notice if it is due, and returns whether it did.
    fn send_caught_up(&mut self) -> bool {
        let node = &self.node;
        let handle = &self.handle;
        if self.is_accepted
            && self.end.is_none()
            && self.out.can_write(node)
            && let Some(Pending { caught_up, .. }) = self.confirmations.0.as_deref_mut()
            && let Some(session) = self.session.session()
            && let Some(notices) = caught_up.take_due(&self.inbox, &*handle.mailbox, session)
        {
            let mut notices = notices.iter();
            notices.any(|it| self.out.send_notice(node, handle, &self.session, it));
            return true;
        }
        false
    }
}
