//! The mailbox of a connection: the only way for other tasks to reach its task and wake it.
//!
//! One lock guards the inbox's [`Queue`], the pending events and the waker, so the task cannot miss anything between its last check and its sleep.
//! Events are few and never dropped. A burst of deliveries wakes the task once, at its end and outside the lock.
//!
//! On a message's path, the mailbox lies between `delivery` and the subscriber's task. The queueing policy is not here but in `magpie_inbox`.

mod event;
mod pending_appends;

use std::mem;
use std::sync::Arc;
use std::task::{Context, Poll, Waker};

use bytesize::ByteSize;
use magpie_cluster::Handover;
use magpie_inbox::{Compactor, Inbox, Offered, Queue, QueueLock, Weight};
use magpie_session::Eviction;
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};

pub use event::Outcome;
pub(crate) use event::{
    AttachResult, MailboxEvent, MembershipUpdate, OutcomeSender, Resumed, Settled, Stored, Watched,
};
pub(crate) use pending_appends::{HandoverSender, PendingAppend};

/// Limits on the messages that this node queues in memory for one client.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub struct MailboxConfig {
    /// The maximum number of queued messages, however small. With the defaults, `bytes_max` is reached first. Not a setting: only tests change it.
    #[serde(skip)]
    pub messages_max: usize,
    /// The most memory for messages queued for one connection: topic, payload and properties, plus about 300 bytes each. When the mailbox is full,
    /// QoS 0 messages are dropped and counted, and QoS 1 and 2 messages stay queued in the log; those of the direct class close the connection. One
    /// message is always accepted, whatever its size. Default 8 MiB.
    pub bytes_max: ByteSize,
}

impl Default for MailboxConfig {
    fn default() -> Self {
        Self {
            messages_max: 1_000_000,
            bytes_max: ByteSize::mib(8),
        }
    }
}

/// Any task may put in; only the connection's task takes out.
#[derive(Debug)]
pub(crate) struct Mailbox {
    contents: Mutex<Contents>,
}

#[derive(Debug)]
struct Contents {
    queue: Queue,
    events: Vec<MailboxEvent>,
    /// The reason for which the node closes this connection. Set once.
    eviction: Option<Eviction>,
    /// Present while the task waits.
    waker: Option<Waker>,
    /// Whether a queued delivery should wake the task.
    waits_for_deliveries: bool,
    /// The task is closing, and the mailbox accepts nothing more.
    closed: bool,
    /// The number of live [`PendingAppend`] guards.
    appends: u32,
    /// Takeovers that wait until the connection is closed and has no pending appends.
    gone: Vec<Arc<HandoverSender>>,
    /// The session progress that the task left for the next connection.
    left: Option<Box<Handover>>,
}

/// The events and the eviction that the task has taken from its mailbox. Deliveries go to its inbox instead.
#[derive(Debug, Default)]
pub(crate) struct Taken {
    pub(crate) events: Vec<MailboxEvent>,
    pub(crate) eviction: Option<Eviction>,
}

impl Mailbox {
    pub(crate) fn new(config: &MailboxConfig) -> Self {
        let queue = Queue::new(Weight {
            messages: config.messages_max.max(1),
            bytes: usize::try_from(config.bytes_max.as_u64()).unwrap_or(usize::MAX),
        });
        let contents = Mutex::new(Contents {
            queue,
            events: Vec::new(),
            eviction: None,
            waker: None,
            waits_for_deliveries: false,
            closed: false,
            appends: 0,
            gone: Vec::new(),
            left: None,
        });
        Self { contents }
    }

    /// Offers something to the queue. If the task has to act on it, it is woken when `wakes` is flushed.
    pub(crate) fn offer(
        &self,
        wakes: &mut Wakes,
        offer: impl FnOnce(&mut Queue, &mut Compactor) -> Offered,
    ) -> Offered {
        let mut contents = self.contents.lock();
        let offered = offer(&mut contents.queue, &mut wakes.compactor);
        let waker = match offered {
            Offered::Queued if contents.waits_for_deliveries => contents.waker.take(),
            Offered::Deferred => contents.waker.take(),
            // The eviction happens under the same lock, so that no later message overtakes the lost one.
            Offered::Overflowed => contents.evict(Eviction::QuotaExceeded),
            Offered::Queued | Offered::Ignored | Offered::Dropped => None,
        };
        wakes.wakers.extend(waker);
        offered
    }

    /// Queues an event and wakes the task. If the mailbox is closed, the event is returned, so that the caller can undo its effects. At most one
    /// `RulesChanged` is queued at a time.
    pub(crate) fn post(&self, event: MailboxEvent) -> Result<(), MailboxEvent> {
        let waker = {
            let mut contents = self.contents.lock();
            if contents.closed {
                return Err(event);
            }
            let is_of_rules = |event: &MailboxEvent| matches!(event, MailboxEvent::RulesChanged);
            if is_of_rules(&event) && contents.events.iter().any(is_of_rules) {
                return Ok(());
            }
            contents.events.push(event);
            contents.waker.take()
        };
        wake(waker);
        Ok(())
    }

    /// Orders the task to close the connection. The first reason wins.
    pub(crate) fn evict(&self, why: Eviction) {
        let waker = self.contents.lock().evict(why);
        wake(waker);
    }

    /// Whether the connection is closing or closed.
    pub(crate) fn is_evicted(&self) -> bool {
        let contents = self.contents.lock();
        contents.closed || contents.eviction.is_some()
    }

    /// Takes the pending events and deliveries, or registers the task's waker. Deliveries wake the task only if it `wants_deliveries`, or a
    /// replay has to sift them.
    pub(crate) fn poll_take(
        &self,
        cx: &Context<'_>,
        taken: &mut Taken,
        inbox: &mut Inbox,
        wants_deliveries: bool,
    ) -> Poll<()> {
        let mut contents = self.contents.lock();
        let mut found = inbox.exchange(&mut contents.queue, wants_deliveries);
        if !contents.events.is_empty() && taken.events.is_empty() {
            mem::swap(&mut contents.events, &mut taken.events);
            found = true;
        }
        if taken.eviction.is_none() && contents.eviction.is_some() {
            taken.eviction = contents.eviction;
            found = true;
        }
        if found {
            return Poll::Ready(());
        }
        contents.waits_for_deliveries =
            wants_deliveries && inbox.is_drained() || inbox.is_sifting();
        match &mut contents.waker {
            Some(waker) => waker.clone_from(cx.waker()),
            empty @ None => *empty = Some(cx.waker().clone()),
        }
        Poll::Pending
    }

    /// Like [`poll_take`](Self::poll_take), for a task without subscriptions.
    pub(crate) fn poll_events(&self, cx: &Context<'_>, taken: &mut Taken) -> Poll<()> {
        self.poll_take(cx, taken, &mut Inbox::default(), false)
    }

    /// Closes the mailbox, and returns the events that the task has not taken.
    pub(crate) fn close(&self) -> Vec<MailboxEvent> {
        let mut contents = self.contents.lock();
        contents.closed = true;
        contents.queue.stop();
        mem::take(&mut contents.events)
    }

    /// Frees the capacity of the event list. The task calls this when idle.
    pub(crate) fn shrink(&self) {
        self.contents.lock().events.shrink_to(0);
    }

    /// Whether [`close`](Self::close) was called.
    pub(crate) fn is_closed(&self) -> bool {
        self.contents.lock().closed
    }

    /// The messages and bytes queued in memory for this connection.
    pub(crate) fn held(&self) -> Weight {
        self.contents.lock().queue.held()
    }
}

impl QueueLock for Mailbox {
    fn with_queue<T>(&self, with: impl FnOnce(&mut Queue) -> T) -> T {
        with(&mut self.contents.lock().queue)
    }
}

impl Contents {
    fn evict(&mut self, why: Eviction) -> Option<Waker> {
        self.eviction.get_or_insert(why);
        self.queue.stop();
        self.waker.take()
    }
}

fn wake(waker: Option<Waker>) {
    if let Some(waker) = waker {
        waker.wake();
    }
}

/// Collects the tasks to wake at the end of a burst, so that each finds all its messages at once.
#[derive(Debug, Default)]
pub(crate) struct Wakes {
    wakers: Vec<Waker>,
    compactor: Compactor,
}

impl Wakes {
    pub(crate) fn flush(&mut self) {
        self.compactor = Compactor::default();
        for waker in self.wakers.drain(..) {
            waker.wake();
        }
        self.wakers.shrink_to(64);
    }
}

impl Drop for Wakes {
    fn drop(&mut self) {
        self.flush();
    }
}

#[cfg(test)]
mod tests;
