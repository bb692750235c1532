//! Tracks a connection's pending appends to the logs, and returns the result of each to the connection.
//!
//! A takeover must wait until the older connection is closed and can append nothing more. Only then may the newer connection resume the session. On a
//! message's path, a [`PendingAppend`] carries the partition's result to the publisher's mailbox; `publish` turns it into the PUBACK.

use std::sync::Arc;
use std::task::{Context, Poll};

use magpie_cluster::{Handover, Submitted};
use magpie_session::Ticket;
use magpie_state::PartitionId;
use parking_lot::Mutex;
use tokio::sync::oneshot;

use super::{Mailbox, MailboxEvent, wake};

/// The state that a connection passes on to its client's next one.
#[derive(Debug, Default)]
pub(super) struct Succession {
    /// Takeovers that wait until the connection is closed and has no pending appends.
    gone: Vec<Arc<HandoverSender>>,
    /// The session progress that the task left.
    left: Option<Handover>,
}

impl Mailbox {
    /// Registers a pending append. It ends when the guard is answered or dropped.
    pub(crate) fn begin_append(self: &Arc<Self>) -> PendingAppend {
        let mut contents = self.contents.lock();
        debug_assert!(!contents.closed, "a closed connection begins no append");
        contents.appends += 1;
        PendingAppend {
            mailbox: Arc::clone(self),
            partition: PartitionId(0),
            tickets: Vec::new(),
            has_will_topic: false,
            is_answered: false,
        }
    }

    /// Holds `gone` until the connection is closed and has no pending appends.
    pub(crate) fn when_gone(&self, gone: Arc<HandoverSender>) {
        let mut contents = self.contents.lock();
        let is_gone = contents.closed && contents.appends == 0;
        let succession = contents.succession.get_or_insert_default();
        if let Some(left) = &succession.left {
            gone.leave(left);
        }
        if !is_gone {
            succession.gone.push(gone);
        }
    }

    /// Stores the session's progress for a newer connection. The task calls this after [`close`](Self::close).
    pub(crate) fn leave(&self, handover: Handover) {
        let mut contents = self.contents.lock();
        debug_assert!(
            contents.closed,
            "only a closed connection has its final progress"
        );
        let succession = contents.succession.get_or_insert_default();
        succession
            .gone
            .iter()
            .for_each(|gone| gone.leave(&handover));
        succession.left = Some(handover);
    }

    /// Waits until no append is pending. The task calls this after [`close`](Self::close).
    pub(crate) fn poll_appended(&self, cx: &Context<'_>) -> Poll<()> {
        let mut contents = self.contents.lock();
        debug_assert!(contents.closed, "an open connection could append again");
        if contents.appends == 0 {
            return Poll::Ready(());
        }
        contents.waker = Some(cx.waker().clone());
        Poll::Pending
    }

    /// Notes that a PUBLISH to the topic of the client's will was discarded.
    pub(crate) fn keep_will(&self) {
        self.contents.lock().keeps_will = true;
    }

    /// Whether the will is published despite a DISCONNECT. It is final once no append is pending.
    pub(crate) fn keeps_will(&self) -> bool {
        self.contents.lock().keeps_will
    }

    fn end_append(&self, event: Option<MailboxEvent>) {
        let (waker, gone) = {
            let mut contents = self.contents.lock();
            contents.appends -= 1;
            if !contents.closed {
                contents.events.extend(event);
            }
            let is_gone = contents.closed && contents.appends == 0;
            let succession = contents.succession.as_mut().filter(|_| is_gone);
            let gone = succession.map(|it| std::mem::take(&mut it.gone));
            (contents.waker.take(), gone)
        };
        drop(gone);
        wake(waker);
    }
}

/// A guard for something that may still append messages for a connection: an unanswered submission, or the connection task itself, which may publish
/// the Will Message. A takeover waits for all of them.
#[derive(Debug)]
pub(crate) struct PendingAppend {
    mailbox: Arc<Mailbox>,
    /// The partition of the submission.
    partition: PartitionId,
    tickets: Vec<Ticket>,
    /// The submission has a message to the topic of the client's will.
    has_will_topic: bool,
    is_answered: bool,
}

impl PendingAppend {
    /// Sets the tickets that wait for the submission's outcome, in the order of its records.
    pub(crate) fn with_tickets(self, partition: PartitionId, tickets: Vec<Ticket>) -> Self {
        let mut append = self;
        append.partition = partition;
        append.tickets = tickets;
        append
    }

    /// Sets whether the submission has a message to the topic of the client's will.
    pub(crate) const fn with_will_topic(mut self, has_will_topic: bool) -> Self {
        self.has_will_topic = has_will_topic;
        self
    }

    /// Posts the submission's outcome to the connection.
    pub(crate) fn answer(mut self, submitted: Submitted) {
        // An open connection reports the refusal, so that its client can retry.
        if self.has_will_topic
            && matches!(
                submitted,
                Submitted::NotProposed | Submitted::Unavailable(_)
            )
            && self.mailbox.contents.lock().closed
        {
            self.mailbox.keep_will();
        }
        self.end(submitted);
    }

    fn end(&mut self, submitted: Submitted) {
        self.is_answered = true;
        let tickets = std::mem::take(&mut self.tickets);
        let event = (!tickets.is_empty()).then_some(MailboxEvent::Published {
            partition: self.partition,
            tickets,
            submitted,
        });
        self.mailbox.end_append(event);
    }
}

impl Drop for PendingAppend {
    fn drop(&mut self) {
        // A submission is dropped unanswered only when the node stops, or when its connection
        // closes before it is queued. The client gets no acknowledgement.
        if !self.is_answered {
            if self.has_will_topic {
                self.mailbox.keep_will();
            }
            self.end(Submitted::Unknown);
        }
    }
}

/// Completes a takeover when its last reference is dropped: signals that the older connections are gone, and sends the session progress of the newest
/// of them.
#[derive(Debug)]
pub(crate) struct HandoverSender {
    sender: Option<oneshot::Sender<Option<Handover>>>,
    left: Mutex<Option<Handover>>,
}

impl HandoverSender {
    pub(crate) fn new(sender: oneshot::Sender<Option<Handover>>) -> Arc<Self> {
        Arc::new(Self {
            sender: Some(sender),
            left: Mutex::default(),
        })
    }

    fn leave(&self, handover: &Handover) {
        let mut left = self.left.lock();
        if left.as_ref().is_none_or(|left| left.epoch < handover.epoch) {
            *left = Some(handover.clone());
        }
    }
}

impl Drop for HandoverSender {
    fn drop(&mut self) {
        let left = self.left.get_mut();
        if let Some(sender) = self.sender.take() {
            // The cluster may have stopped waiting.
            let _ = sender.send(left.take());
        }
    }
}
