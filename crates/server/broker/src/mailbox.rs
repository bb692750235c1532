//! The mailbox of a connection: the only way for other tasks to reach its task and wake it.
//!
//! One lock guards the inbox's [`Queue`], the pending events and the waker, so the task cannot miss anything between its last check and its sleep.
//! Events are few and never dropped. A burst of deliveries wakes the task once, at its end and outside the lock.
//!
//! On a message's path, the mailbox lies between `delivery` and the subscriber's task. The queueing policy is not here but in `magpie_inbox`.

mod event;
mod pending_appends;
mod wakes;

use std::mem;
use std::sync::Arc;
use std::task::{Context, Poll, Waker};

use bytesize::ByteSize;
use magpie_inbox::{Compactor, Inbox, Offered, Queue, QueueLock, Weight};
use magpie_session::Eviction;
use magpie_state::Position;
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};

pub use event::Outcome;
pub(crate) use event::{
    AttachRefusal, AttachResult, MailboxEvent, MembershipUpdate, OutcomeSender, Resumed, Settled,
    Stored, Watched,
};
use pending_appends::Succession;
pub(crate) use pending_appends::{HandoverSender, PendingAppend};
pub(crate) use wakes::Wakes;

magpie_config::settings! {
    section = "mailbox";

    /// Limits on the messages that this node queues in memory for one client.
    #[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
    #[serde(deny_unknown_fields, default)]
    pub struct MailboxConfig {
        /// The maximum number of queued messages, however small. With the defaults, `bytes_max` is reached first. Not a setting: only tests change it.
        #[serde(skip)]
        pub messages_max: usize = 1_000_000,
        /// The most memory for the messages on their way to one connection. Beyond it, QoS 0
        /// messages are dropped, replicated messages wait in the log, and those of the direct class
        /// close the connection.
        ///
        /// A message counts with its topic, payload and properties, plus about 300 bytes. One
        /// message is always accepted, whatever its size.
        #[setting(Local)]
        pub bytes_max: ByteSize = ByteSize::mib(8),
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
    /// A PUBLISH to the topic of the client's will was discarded.
    keeps_will: bool,
    /// The number of live [`PendingAppend`] guards.
    appends: u32,
    /// Present from a takeover or the close on.
    succession: Option<Box<Succession>>,
    /// Present only while the queue is [settled](Contents::is_settled). The change that ends that adds the number to the list.
    watcher: Option<(BusyList, u64)>,
}

/// The numbers of connections that may have unacknowledged messages. No other lock is taken while its lock is held.
pub(crate) type BusyList = Arc<Mutex<Vec<u64>>>;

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
            keeps_will: false,
            appends: 0,
            succession: None,
            watcher: None,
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
        contents.notify_watcher();
        let waker = match offered {
            Offered::Queued if contents.waits_for_deliveries && wakes.is_for_many => {
                contents.waits_for_deliveries = false;
                contents.waker.clone()
            }
            Offered::Queued if contents.waits_for_deliveries => contents.waker.take(),
            Offered::Deferred => contents.waker.take(),
            // The eviction happens under the same lock, so that no later message overtakes the lost one.
            Offered::Overflowed => contents.evict(Eviction::QuotaExceeded),
            Offered::Queued | Offered::Ignored | Offered::Dropped | Offered::Shed => None,
        };
        wakes.add(waker);
        offered
    }

    /// Queues an event and wakes the task. If the mailbox is closed, the event is returned, so that the caller can undo its effects.
    pub(crate) fn post(&self, event: MailboxEvent) -> Result<(), MailboxEvent> {
        let waker = {
            let mut contents = self.contents.lock();
            if contents.closed {
                return Err(event);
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

    /// Like [`evict`](Self::evict), for one of many connections.
    pub(crate) fn evict_among(&self, wakes: &mut Wakes, why: Eviction) {
        let mut contents = self.contents.lock();
        if contents.eviction.is_none() {
            contents.waker = contents.evict(why);
            wakes.add(contents.waker.clone());
        }
    }

    /// Asks the task to check its subscriptions against the ACL again, unless it has been asked already.
    pub(crate) fn post_rules_changed(&self, wakes: &mut Wakes) {
        let mut contents = self.contents.lock();
        let is_of_rules = |event: &MailboxEvent| matches!(event, MailboxEvent::RulesChanged);
        if !contents.closed && !contents.events.iter().any(is_of_rules) {
            // Most connections have no other events, and a million of them would each reserve space for four.
            contents.events.reserve_exact(1);
            contents.events.push(MailboxEvent::RulesChanged);
            wakes.add(contents.waker.clone());
        }
    }

    /// Adds the connection's task to `wakes`, without an event.
    pub(crate) fn wake_among(&self, wakes: &mut Wakes) {
        wakes.add(self.contents.lock().waker.clone());
    }

    /// Whether the connection is closing or closed.
    pub(crate) fn is_evicted(&self) -> bool {
        let contents = self.contents.lock();
        contents.closed || contents.eviction.is_some()
    }

    /// The reason of the first eviction.
    pub(crate) fn eviction(&self) -> Option<Eviction> {
        self.contents.lock().eviction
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
        contents.notify_watcher();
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

    /// Adds `number` to `list` as soon as the session has a message to acknowledge. Returns false, and does nothing, if it has one now.
    pub(crate) fn watch(&self, list: &BusyList, number: u64) -> bool {
        let mut contents = self.contents.lock();
        contents.watcher = contents.is_settled().then(|| (Arc::clone(list), number));
        contents.watcher.is_some()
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
        let mut contents = self.contents.lock();
        let result = with(&mut contents.queue);
        contents.notify_watcher();
        result
    }
}

impl Contents {
    /// Whether a persistent session has acknowledged all that it was offered, and has nothing to read from a log.
    fn is_settled(&self) -> bool {
        self.queue.is_done_upto(|_| Position(u64::MAX))
    }

    /// Call it after each change of the queue, before the lock is released. A tail must not pass a message whose receiver is not listed yet.
    #[inline]
    fn notify_watcher(&mut self) {
        if self.watcher.is_some()
            && !self.is_settled()
            && let Some((list, number)) = self.watcher.take()
        {
            list.lock().push(number);
        }
    }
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

#[cfg(test)]
mod tests;
