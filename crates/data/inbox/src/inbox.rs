//! The half of an inbox that the connection's task owns: it chooses the next delivery, and requests the messages that are not in memory.
//!
//! It takes deliveries from the [`Queue`] in batches, passes them to the session, and reports completed ones back to the lanes. It knows no packets
//! or inflight window, and does no I/O: the task executes each [`ReadRequest`] and returns a [`ReadResult`].

use std::collections::{HashSet, VecDeque};
use std::mem;

use magpie_codec::{QoS, TopicFilter};
use magpie_failpoint::Size;
use magpie_session::{Delivery, Session, SubscriptionState, Token};
use magpie_state::{ClientId, PartitionId, Position, StoredSubscription};

use crate::assignments::ShareDone;
use crate::grant::{Grant, Now};
use crate::origin::{AssignmentId, Origin, Positions};
use crate::overlap::{self, FurtherCopies};
use crate::queue::{Queue, QueueLock};
use crate::replays::Replays;
use crate::request::{LogRead, Page, ReadRequest, ReadResult, SharedRead};
use crate::retained::PendingRetained;
use crate::retained_read::RetainedRead;
use crate::subscriptions::Subscriptions;
use crate::unchecked::Unchecked;
use crate::weight::{Weight, compact};

/// A lane is read only when the queue has this much free capacity.
pub(crate) const LOG_SPACE: Weight = Weight {
    messages: 1024,
    bytes: 2 * LogRead::BYTES,
};

/// A persistent session reads its next page when it has at most this many bytes left to send. Otherwise each session that returns to a long queue
/// would fill its whole mailbox. Other sessions read all that fits, because the log does not wait for them.
const READ_AHEAD_BYTES: Size<usize> = Size::new(LogRead::BYTES / 2, "queue page", 600);

/// The number of assignments in one read. Their size is unknown beforehand, so half of the queue's bytes must be free.
const SHARED_SPACE: Weight = Weight {
    messages: 64,
    bytes: usize::MAX,
};

/// Gives a connection its next delivery, and requests reads for messages that are not in memory. It reads only while the queue has capacity, so a
/// slow client's memory is bounded by the queue's limit plus one read of each kind.
///
/// In each round, the task calls [`exchange`](Self::exchange), then any `handle_*` methods, then [`poll_delivery`](Self::poll_delivery) and
/// [`poll_read`](Self::poll_read) until they return `None`. After a round without progress, it may sleep until an offer, a read result or an
/// acknowledgement arrives.
#[derive(Debug, Default)]
pub struct Inbox {
    /// Deliveries taken from the queue all at once, so that a burst needs the lock only once.
    pub(crate) batch: VecDeque<Delivery>,
    pub(crate) is_batch_compact: bool,
    /// Counts the batches, and wraps around.
    pub(crate) batch_number: u8,
    /// The weight of the deliveries passed to the session since the last exchange.
    pub(crate) freed: Weight,
    /// The messages from a log that were completed since the last exchange.
    pub(crate) finished: Positions,
    pub(crate) is_persistent: bool,
    /// A log may have unread messages. While this is false, `poll_read` does not take the lock.
    has_unread: bool,
    /// The bytes to send until the last page that was read is sent. Later live messages do not count, so they cannot keep a lane from reading.
    unsent_bytes: u32,
    is_reading_log: bool,
    is_reading_shared: bool,
    /// Counts subscription changes. A read that began before a change may lack messages, so it is repeated.
    version: u32,
    pub(crate) subscriptions: Subscriptions,
    /// Present while retained messages are being delivered.
    pub(crate) retained: Option<Box<PendingRetained>>,
    /// Present once the session has had a `$from/` subscription.
    pub(crate) replays: Option<Box<Replays>>,
    pub(crate) further_copies: FurtherCopies,
}

/// The follow-up that a completed delivery requires of the connection.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Done {
    /// Report the completion to the share group.
    Shared(ShareDone),
    /// Call [`Inbox::poll_retained_done`], because this may have been the last retained message.
    Retained,
}

/// The log was trimmed before the client had read it. The connection must close, so that the loss is not silent.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Gap;

impl Inbox {
    /// Reports passed and completed deliveries to the queue, and takes its deliveries if `wants_deliveries` and the current batch is empty. Returns
    /// true if there is something new to deliver or to read.
    #[inline]
    pub fn exchange(&mut self, queue: &mut Queue, wants_deliveries: bool) -> bool {
        self.unsent_bytes = self.unsent_bytes.saturating_sub(self.freed.bytes as u32);
        queue.held -= mem::take(&mut self.freed);
        let mut has_unread = mem::take(&mut queue.has_deferred);
        for (partition, position) in self.finished.drain(..) {
            let lanes = queue.lanes.as_mut();
            has_unread |= lanes.is_some_and(|lanes| lanes.finish(partition, position));
        }
        self.has_unread |= has_unread;
        let takes = wants_deliveries
            && self.is_drained()
            && !queue.deliveries.is_empty()
            && !self.is_sifting();
        if takes {
            mem::swap(&mut queue.deliveries, &mut self.batch);
            (queue.compacted, self.is_batch_compact) = (0, false);
            self.batch_number = self.batch_number.wrapping_add(1);
        }
        takes || has_unread
    }

    /// Whether all deliveries taken from the queue have been passed to the session.
    #[inline]
    pub fn is_drained(&self) -> bool {
        self.batch.is_empty()
    }

    /// Returns the next delivery, if the client `accepts` its QoS now. Retained messages come first, because they are older than any other message of
    /// their subscription.
    #[inline]
    pub fn poll_delivery(
        &mut self,
        queue: &impl QueueLock,
        accepts: impl FnOnce(QoS) -> bool,
    ) -> Option<Unchecked> {
        if let Some(retained) = self.retained.as_mut().filter(|it| it.has_priority()) {
            return retained.next_if(accepts).map(Unchecked);
        }
        // Inspect it in place. Moving it out first makes the compiler split and reassemble the struct, which stalls the CPU.
        let next = self.batch.front().filter(|next| accepts(next.qos))?;
        // Record this immediately, because other tasks ask the queue which assignments the client may have received.
        if let Origin::Shared(id) = next.token.into()
            && !queue.with_queue(|queue| queue.shared.as_mut().is_none_or(|it| it.try_send(id)))
        {
            return None;
        }
        self.freed += Weight::of(next);
        self.batch.pop_front().map(Unchecked)
    }

    /// Splits a delivery into one copy per Subscription Identifier. A persistent session needs data format 4 for this.
    pub fn copies_of(&mut self, delivery: &Delivery) -> Vec<Delivery> {
        let copies = overlap::split(delivery);
        if let (Origin::Log(partition, position), true) =
            (delivery.token.into(), self.is_persistent)
        {
            for _ in copies.iter().filter(|it| it.qos > QoS::AtMostOnce).skip(1) {
                self.further_copies.add((partition, position));
            }
        }
        copies
    }

    /// Completes a QoS 1 or 2 delivery that was acknowledged or discarded [MQTT-4.8.2-6], or a QoS 0 assignment that was sent.
    #[inline]
    pub fn handle_done(&mut self, queue: &impl QueueLock, token: Token) -> Option<Done> {
        match token.into() {
            Origin::Log(partition, position) if self.is_persistent => {
                if self.further_copies.finish((partition, position)) {
                    self.finished.push((partition, position));
                }
                None
            }
            Origin::Log(..) | Origin::Nowhere => None,
            copy @ Origin::Retained(..) => {
                self.retained.as_mut()?.finish(copy);
                Some(Done::Retained)
            }
            replayed @ Origin::Replayed(..) => {
                self.replays.as_mut()?.finish(replayed);
                None
            }
            Origin::Shared(id) => queue
                .with_queue(|queue| queue.shared.as_mut()?.finish(id, self.is_persistent))
                .map(Done::Shared),
        }
    }

    /// Drops the share groups' unsent messages, so that other members can get them. Returns the assignments that stay with this connection.
    ///
    /// Does nothing and returns `None` while assignments are being read: if they were assigned here again, that read could reorder them.
    pub fn withdraw_shared(&mut self, queue: &mut Queue) -> Option<Vec<AssignmentId>> {
        if self.is_reading_shared {
            return None;
        }
        let Some(shared) = &mut queue.shared else {
            return Some(Vec::new());
        };
        let kept = shared.withdraw_unsent();
        let mut stays = |delivery: &Delivery| match delivery.token.into() {
            Origin::Shared(id) if !shared.contains(id) => {
                queue.held -= Weight::of(delivery);
                false
            }
            _ => true,
        };
        self.batch.retain(&mut stays);
        queue.deliveries.retain(stays);
        queue.compacted = 0;
        Some(kept)
    }

    /// Returns the next read to start. `is_subscribing` means that the tails know of a subscription change that `session` does not have yet. Lanes
    /// are not read then, because the read would use the wrong filters.
    pub fn poll_read(
        &mut self,
        queue: &impl QueueLock,
        session: &Session,
        partitions: u16,
        is_subscribing: bool,
    ) -> Option<ReadRequest> {
        if let Some(read) = self.retained.as_mut().and_then(|it| it.next_read(session)) {
            return Some(ReadRequest::Retained(read));
        }
        if !self.has_unread {
            return None;
        }
        let mut request = queue.with_queue(|queue| {
            self.has_unread = queue.has_unread();
            match self.request_shared(queue, session) {
                None if !is_subscribing => self.request_lane(queue),
                request => request,
            }
        })?;
        if let ReadRequest::Log(read) = &mut request {
            let from = (read.partition, read.after);
            read.filters = self.subscriptions.filters(session, from, partitions);
        }
        Some(request)
    }

    fn request_shared(&mut self, queue: &mut Queue, session: &Session) -> Option<ReadRequest> {
        if self.is_reading_shared || !queue.has_space_to_read(SHARED_SPACE) {
            return None;
        }
        let is_subscribed = |filter: &_| session.subscription(filter).is_some();
        let shared = queue.shared.as_mut()?;
        let (partition, deferred) = shared.next_to_read(SHARED_SPACE.messages, is_subscribed)?;
        self.is_reading_shared = true;
        Some(ReadRequest::Shared(SharedRead {
            partition,
            deferred,
        }))
    }

    fn request_lane(&mut self, queue: &mut Queue) -> Option<ReadRequest> {
        // Messages may also have been withdrawn, or be held back by a replay.
        let has_unsent = !self.batch.is_empty() || !queue.deliveries.is_empty();
        let is_ahead = has_unsent && self.unsent_bytes as usize > READ_AHEAD_BYTES.get();
        if self.is_reading_log || is_ahead || !queue.has_space_to_read(LOG_SPACE) {
            return None;
        }
        let (partition, unread) = queue.lanes.as_mut()?.next_to_read()?;
        self.is_reading_log = true;
        Some(ReadRequest::Log(LogRead {
            partition,
            filters: Vec::new(),
            after: unread.start,
            expected: unread.end,
            version: self.version,
        }))
    }

    /// Handles the result of a read. Returns the assignments whose messages a limit has evicted; the caller must report them to their groups as done.
    ///
    /// # Errors
    /// [`Gap`] if unread messages of a non-persistent session were trimmed.
    pub fn handle_read(
        &mut self,
        queue: &impl QueueLock,
        answer: ReadResult,
        client: &ClientId,
        session: &Session,
        now: Now,
    ) -> Result<Vec<AssignmentId>, Gap> {
        self.has_unread = true;
        match answer {
            ReadResult::Log(read, page) => {
                self.is_reading_log = false;
                if let Some(page) = page.filter(|_| read.version == self.version) {
                    if !page.is_whole && !self.is_persistent {
                        return Err(Gap);
                    }
                    let (subscriptions, partition) = (&self.subscriptions, read.partition);
                    let found =
                        subscriptions.deliveries(client, session, partition, &page.items, now);
                    queue.with_queue(|queue| self.take_lane(queue, partition, found, &page));
                }
            }
            ReadResult::Shared(read, page) => {
                self.is_reading_shared = false;
                if let Some(page) = page {
                    return Ok(queue.with_queue(|it| take_shared(it, &read, &page, session, now)));
                }
            }
            ReadResult::Retained(mut read) => {
                self.remove_live(queue, &mut read);
                if let Some(retained) = &mut self.retained {
                    retained.take(read);
                }
            }
        }
        Ok(Vec::new())
    }

    fn take_lane(
        &mut self,
        queue: &mut Queue,
        partition: PartitionId,
        mut found: Vec<(Position, Delivery)>,
        page: &Page,
    ) {
        let Some(lanes) = &mut queue.lanes else {
            return;
        };
        found.retain(|(position, _)| lanes.take_read(partition, *position));
        lanes.read_upto(partition, page.upto, page.items.is_empty());
        if !lanes.must_read() {
            // A restored session has a timeline per subscription. Those of live lanes without traffic remain until `shrink`.
            let are_past = |positions: &Positions| lanes.are_past(positions, |_| Position::START);
            self.subscriptions.forget(are_past);
        }
        let counts = self.is_persistent && !found.is_empty();
        for (_, delivery) in found {
            queue.push(delivery);
        }
        if counts {
            self.unsent_bytes = u32::try_from(queue.held().bytes).unwrap_or(u32::MAX);
        }
    }

    /// Records that the tails now offer messages for a subscription. `replaced` is the previous subscription with the same filter.
    pub fn handle_subscribed(
        &mut self,
        queue: &impl QueueLock,
        new: &StoredSubscription,
        replaced: Option<SubscriptionState>,
    ) {
        // A client without lanes has taken every message so far, and will never read older ones.
        if queue.with_queue(|queue| queue.lanes.is_none()) {
            return;
        }
        self.version = self.version.wrapping_add(1);
        match replaced {
            None => self.subscriptions.begin(&new.filter, new.since.clone()),
            // Many clients resubscribe with the same options on every connect.
            Some(old) if (old.options, old.id) == (new.options, new.id) => {}
            Some(old) => self
                .subscriptions
                .change(&new.filter, old, new.since.clone()),
        }
    }

    /// Records that the tails no longer offer messages for a subscription.
    pub fn handle_unsubscribed(&mut self, filter: &TopicFilter) {
        self.version = self.version.wrapping_add(1);
        self.subscriptions.end(filter);
        self.remove_replay(filter);
    }

    /// Where a subscription began, unless the session has long read past that.
    pub fn start_of(&self, filter: &TopicFilter) -> Option<&[(PartitionId, Position)]> {
        self.subscriptions.start_of(filter)
    }

    /// Drops the unsent messages that match one of the `ended` filters, and no subscription that `session` still has. They count as done.
    pub fn withdraw_unsubscribed(
        &mut self,
        queue: &impl QueueLock,
        session: &Session,
        ended: &[TopicFilter],
    ) {
        // Filters are matched outside the lock. The tails offer nothing more for the ended ones, so no topic is missed.
        let topic_of = |delivery: &Delivery| delivery.message.topic.clone();
        let mut topics: HashSet<_> =
            queue.with_queue(|queue| queue.deliveries.iter().map(topic_of).collect());
        topics.extend(self.batch.iter().map(topic_of));
        topics.retain(|topic| {
            ended.iter().any(|filter| filter.matches(topic))
                && !session
                    .subscriptions()
                    .any(|(filter, _)| filter.matches(topic))
        });
        if topics.is_empty() {
            return;
        }
        let mut stays = |delivery: &Delivery| {
            let origin = Origin::from(delivery.token);
            if !topics.contains(&delivery.message.topic)
                || matches!(origin, Origin::Shared(_) | Origin::Replayed(..))
            {
                return true;
            }
            self.freed += Weight::of(delivery);
            if let (Origin::Log(partition, position), true) = (origin, self.is_persistent) {
                self.finished.push((partition, position));
            }
            false
        };
        self.batch.retain(&mut stays);
        queue.with_queue(|queue| {
            queue.deliveries.retain(stays);
            queue.compacted = 0;
        });
        self.has_unread = true;
    }

    /// Takes the first retained messages of a SUBSCRIBE that was answered. The inbox requests the remaining pages itself.
    pub fn handle_retained(&mut self, queue: &impl QueueLock, mut read: RetainedRead) {
        self.remove_live(queue, &mut read);
        if !read.is_empty() {
            self.retained.get_or_insert_default().add(read);
        }
    }

    /// Removes retained messages that are already queued as live messages of the direct class, so that they are not sent twice.
    fn remove_live(&self, queue: &impl QueueLock, read: &mut RetainedRead) {
        if read.may_repeat() {
            queue.with_queue(|queue| read.remove_live(self.batch.iter().chain(&queue.deliveries)));
        }
    }

    /// The memory of the retained messages that were read and not yet sent. The queue does not count them.
    #[inline]
    pub fn retained_bytes(&self) -> usize {
        self.retained.as_ref().map_or(0, |it| it.ready_bytes)
    }

    /// The filters whose stored subscriptions still wait for retained messages.
    pub fn pending_retained(&self) -> HashSet<TopicFilter> {
        let retained = self.retained.iter();
        retained.flat_map(|it| it.pending()).cloned().collect()
    }

    /// Once all retained messages are acknowledged, returns the subscriptions to store with that fact. Call it only while no SUBSCRIBE or UNSUBSCRIBE
    /// is pending, because storing them would undo that change. Confirm the commit with [`handle_retained_stored`](Self::handle_retained_stored).
    pub fn poll_retained_done(&mut self, session: &Session) -> Vec<StoredSubscription> {
        let delivered = self.retained.as_ref().filter(|it| it.are_delivered());
        let stored = delivered.map_or_else(Vec::new, |retained| retained.to_store(session));
        if stored.is_empty() {
            self.handle_retained_stored();
        }
        stored
    }

    /// Forgets the acknowledged retained messages. Until the commit is confirmed, the next connection can overtake it, and must be told of them.
    pub fn handle_retained_stored(&mut self) {
        self.retained.take_if(|retained| retained.are_delivered());
    }

    /// Whether [`shrink`](Self::shrink) may free something.
    #[inline]
    pub fn has_capacity(&self) -> bool {
        self.batch.capacity() > 0
    }

    /// Frees memory that an idle connection does not need. `passed` gives the position up to which each tail has offered every message.
    pub fn shrink(&mut self, queue: &impl QueueLock, passed: impl Fn(PartitionId) -> Position) {
        if !mem::replace(&mut self.is_batch_compact, true) {
            compact(self.batch.iter_mut());
        }
        self.batch.shrink_to(0);
        self.finished.shrink_to(0);
        queue.with_queue(|queue| {
            queue.shrink();
            if let Some(lanes) = &queue.lanes {
                self.subscriptions.forget(|it| lanes.are_past(it, &passed));
            }
        });
    }
}

/// Queues the assignments that were read, and returns those whose messages are no longer in the log.
fn take_shared(
    queue: &mut Queue,
    read: &SharedRead,
    page: &Page,
    session: &Session,
    now: Now,
) -> Vec<AssignmentId> {
    let mut removed = Vec::new();
    for wanted in read.deferred.iter().filter(|it| it.position() <= page.upto) {
        let Some(shared) = &mut queue.shared else {
            break;
        };
        let items = &page.items;
        let Ok(at) = items.binary_search_by_key(&wanted.position(), |item| item.position) else {
            removed.extend(shared.finish(wanted.id, false).map(|_| wanted.id));
            continue;
        };
        // If the client has unsubscribed since, the group has already taken the message back.
        if let Some(grant) = Grant::of(session.subscription(&wanted.filter).copied())
            && shared.queue(wanted.id)
        {
            queue.push(grant.delivery(&items[at], wanted.qos, Origin::Shared(wanted.id), now));
        }
    }
    removed
}
