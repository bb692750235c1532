//! The shared half of an inbox: a bounded queue to which other tasks offer messages for one client.
//!
//! Tails, share groups and direct publishers offer messages; the connection's [`Inbox`](crate::Inbox) takes them out. When the queue is full, a QoS 1
//! or 2 message stays in the log to be read later, and a QoS 0 message is dropped. The queue does no topic matching, and does not own the lock that
//! guards it.

use std::collections::VecDeque;

use magpie_codec::{QoS, TopicFilter};
use magpie_session::Delivery;
use magpie_state::partition::Assigned;
use magpie_state::{Cursor, PartitionId, Position};

use crate::assignments::{Assignments, ShareProgress};
use crate::lanes::{Lanes, Verdict};
use crate::origin::{AssignmentId, Origin};
use crate::weight::{Compactor, SLICE_BYTES_MIN, SLICES_MAX, Weight, compact};

/// The [share](Queue::set_share) of a queue while memory is ample.
pub const NO_SHARE: u32 = u32::MAX;

/// A queue may hold this much, however small its share is.
pub const SHARE_BYTES_MIN: usize = 32 << 10;

/// Messages from a log may fill only one in this many bytes of a share, because deferring them loses nothing.
const LOGGED_PART: usize = 4;

/// The messages queued in memory for one client, and the client's position in each partition's log.
///
/// Both must change under one lock. Otherwise the tail could queue a message after a read has made a lane live but before that read's messages are
/// queued. A progress report could also count a message as done that is neither queued nor recorded as missed.
#[derive(Debug)]
pub struct Queue {
    pub(crate) limit: Weight,
    /// The weight of `deliveries`, plus those that the [`Inbox`](crate::Inbox) has taken and not yet reported as passed to the session.
    pub(crate) held: Weight,
    pub(crate) deliveries: VecDeque<Delivery>,
    /// The number of deliveries at the front that are already compacted.
    pub(crate) compacted: u16,
    /// `None` for a non-persistent session until it first falls behind.
    pub(crate) lanes: Option<Box<Lanes>>,
    /// `None` until a share group assigns a message to this connection.
    pub(crate) shared: Option<Box<Assignments>>,
    /// A message was left in the log since the last [`Inbox::exchange`](crate::Inbox::exchange).
    pub(crate) has_deferred: bool,
    is_stopped: bool,
    /// See [`set_share`](Self::set_share).
    share: u32,
}

/// Gives an [`Inbox`](crate::Inbox) access to its queue. The inbox does slow work, such as matching filters, outside the lock, because a tail that
/// waits for it delays all clients of the node.
pub trait QueueLock {
    /// Runs `with` with exclusive access to the queue. Calls are never nested.
    fn with_queue<T>(&self, with: impl FnOnce(&mut Queue) -> T) -> T;
}

/// The result of offering a message.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Offered {
    /// The message is queued in memory.
    Queued,
    /// The message stays in the log, and the inbox will read it later.
    Deferred,
    /// The client already has the message or is no longer subscribed, or the connection is closing.
    Ignored,
    /// The queue is full, and the message has QoS 0.
    Dropped,
    /// The queue has used its share of the node's memory, and the message has QoS 0.
    Shed,
    /// The queue is full, and the QoS 1 or 2 message is in no log. The connection must close.
    Overflowed,
}

impl Queue {
    /// Creates a queue that holds up to `limit`. An empty queue accepts one message of any size.
    pub fn new(limit: Weight) -> Self {
        // A replay raises the limit by its pages, which must not overflow.
        let [messages, bytes] = [limit.messages, limit.bytes].map(|it| it.min(usize::MAX / 2));
        Self {
            limit: Weight { messages, bytes },
            held: Weight::default(),
            deliveries: VecDeque::new(),
            compacted: 0,
            lanes: None,
            shared: None,
            has_deferred: false,
            is_stopped: false,
            share: NO_SHARE,
        }
    }

    /// Sets the bytes that the node can spare for this queue; it applies to the following offers and reads. At 0, even an empty queue accepts no
    /// large message. A QoS 1 or 2 message of the direct class is refused only then, because that closes the connection.
    #[inline]
    pub const fn set_share(&mut self, bytes: u32) {
        self.share = bytes;
    }

    /// Offers a message from a log or of the direct class. The messages of one partition must be offered in log order.
    #[inline]
    pub fn offer(&mut self, mut delivery: Delivery, compactor: &mut Compactor) -> Offered {
        let weight = Weight::of(&delivery);
        let has_space = self.has_space_for(weight);
        match delivery.token.into() {
            Origin::Log(partition, position) if delivery.qos > QoS::AtMostOnce => {
                let has_space = has_space && self.is_within_share(weight, LOGGED_PART);
                if !has_space && self.lanes.is_none() {
                    if self.is_stopped {
                        return Offered::Ignored;
                    }
                    self.lanes = Some(Box::new(Lanes::non_persistent()));
                }
                let lanes = self.lanes.as_mut();
                match lanes.map(|lanes| lanes.offer(partition, position, has_space)) {
                    None | Some(Verdict::Taken) => {}
                    Some(Verdict::Known) => return Offered::Ignored,
                    Some(Verdict::Deferred) => return self.defer(),
                }
            }
            _ if has_space && self.is_within_share(weight, 1) => {}
            _ if has_space && delivery.qos == QoS::AtMostOnce => return Offered::Shed,
            _ if has_space && (self.share > 0 || self.held.messages == 0) => {}
            _ if self.is_stopped => return Offered::Ignored,
            _ if delivery.qos == QoS::AtMostOnce => return Offered::Dropped,
            _ => return Offered::Overflowed,
        }
        if self.held.messages >= SLICES_MAX && delivery.message.payload.len() < SLICE_BYTES_MIN {
            delivery.message = compactor.compact(&delivery.message);
        }
        self.held += weight;
        self.deliveries.push_back(delivery);
        Offered::Queued
    }

    /// Offers a message that a share group has assigned to this connection. Without a `delivery`, it is read from the log later.
    pub fn offer_shared(
        &mut self,
        partition: PartitionId,
        assigned: &Assigned,
        delivery: Option<Delivery>,
    ) -> Offered {
        // The group reassigns the message once the connection has closed.
        if self.is_stopped {
            return Offered::Ignored;
        }
        let id = (partition, assigned.join_id, assigned.position);
        let delivery = delivery.filter(|it| {
            let weight = Weight::of(it);
            self.has_space_for(weight) && self.is_within_share(weight, LOGGED_PART)
        });
        let shared = self.shared.get_or_insert_default();
        if !shared.offer(id, assigned) {
            return Offered::Ignored;
        }
        match delivery {
            // It must not overtake assignments that are still to be read from the log.
            Some(delivery) if !shared.has_deferred() => {
                self.push(delivery);
                Offered::Queued
            }
            _ => {
                shared.defer(id);
                self.defer()
            }
        }
    }

    /// Records a gap: the tail cannot offer the positions above `after`, up to and including `upto`. A persistent session will read them from the
    /// log. A non-persistent session ignores the gap, because the log keeps nothing for it; if it has subscriptions, the caller must close its
    /// connection.
    pub fn miss(&mut self, partition: PartitionId, after: Position, upto: Position) -> Offered {
        let Some(lanes) = self.lanes.as_mut().filter(|lanes| lanes.is_persistent()) else {
            return Offered::Ignored;
        };
        lanes.miss(partition, after, upto);
        self.defer()
    }

    /// Makes the queue count as full, because the connection is closing. The lanes still record missed messages, which would otherwise count as done.
    pub const fn stop(&mut self) {
        self.is_stopped = true;
    }

    /// Opens the lanes for a QoS 1 or 2 subscription. Call it before the tails learn of the subscription; `begun` holds their current log indexes. A
    /// read may be ahead of the tails and is not repeated, so this raises `since`, the start of the subscription, to what was already read.
    pub fn open_lanes(&mut self, begun: &[(PartitionId, u64)], since: &mut [(PartitionId, u64)]) {
        if let Some(lanes) = &mut self.lanes {
            lanes.raise(since);
            for (partition, index) in begun {
                lanes.insert(*partition, Position::end_of(*index));
            }
        }
    }

    /// Lets the lanes of a restored session become live. The tails now know all its subscriptions, and offer every message above `after`.
    pub fn activate(&mut self, after: &[(PartitionId, Position)]) {
        self.activate_except(after, &[]);
    }

    /// As [`activate`](Self::activate). The lanes of the `unavailable` partitions keep their cursors, and need another call.
    pub fn activate_except(
        &mut self,
        after: &[(PartitionId, Position)],
        unavailable: &[PartitionId],
    ) {
        if let Some(lanes) = &mut self.lanes {
            lanes.activate(after, unavailable);
            self.has_deferred |= lanes.must_read();
        }
    }

    /// Stops reading the log of an unavailable partition, until [`unpark`](Self::unpark).
    pub fn park(&mut self, partition: PartitionId) {
        if let Some(lanes) = &mut self.lanes {
            lanes.park(partition);
        }
    }

    /// Lets all lanes read again.
    pub fn unpark(&mut self) -> Offered {
        if self.lanes.as_mut().is_some_and(|it| it.unpark()) {
            return self.defer();
        }
        Offered::Ignored
    }

    /// Whether no message up to `ends` remains to be read from the logs. The tails must have passed these positions.
    pub fn has_read(&self, ends: &[(PartitionId, Position)]) -> bool {
        let lanes = self.lanes.as_ref();
        lanes.is_none_or(|lanes| lanes.are_past(ends, |_| Position(u64::MAX)))
    }

    /// The positions from which a non-persistent session still has to read. The log is not retained for it, so its connection must close if the log
    /// is trimmed beyond one of them.
    pub fn at_risk(&self) -> impl Iterator<Item = (PartitionId, Position)> {
        let lanes = self.lanes.iter().filter(|lanes| !lanes.is_persistent());
        lanes.flat_map(|lanes| lanes.behind())
    }

    /// Whether all lanes are live and every message up to `floors` is done. The tails must have passed `floors`.
    pub fn is_done_upto(&self, floors: impl Fn(PartitionId) -> Position) -> bool {
        let lanes = self.lanes.as_ref();
        lanes.is_some_and(|lanes| lanes.are_clear_of(floors))
    }

    /// The progress of a persistent session; `None` for any other. `passed` gives the position up to which each tail has offered every message.
    /// Unless the node `has_lease` afterwards, only the client's acknowledgements count as progress.
    pub fn cursors(
        &self,
        passed: impl Fn(PartitionId) -> Position,
        has_lease: impl Fn() -> bool,
    ) -> Option<Vec<Cursor>> {
        let lanes = self.lanes.as_ref().filter(|lanes| lanes.is_persistent())?;
        Some(lanes.cursors(passed, has_lease))
    }

    /// Ends a shared subscription. Returns the QoS 2 assignments that the group must not give to another member, or `None` if this connection has
    /// never had an assignment.
    pub fn leave_group(&mut self, filter: &TopicFilter) -> Option<Vec<AssignmentId>> {
        Some(self.shared.as_mut()?.leave(filter))
    }

    /// The QoS 2 assignments that the client may have received.
    pub fn sent_shared(&self) -> Vec<AssignmentId> {
        self.shared
            .as_deref()
            .map_or_else(Vec::new, Assignments::sent)
    }

    /// The client's progress with the messages of its share groups.
    pub fn share_progress(&self) -> ShareProgress {
        self.shared
            .as_deref()
            .map(Assignments::progress)
            .unwrap_or_default()
    }

    /// The number of connections that have ended while they had an assignment's message.
    pub fn failures_of(&self, id: AssignmentId) -> u8 {
        self.shared.as_ref().map_or(0, |it| it.failures_of(id))
    }

    /// Whether a share group's message waits for an acknowledgement, because it or a sent one has
    /// failed repeatedly.
    pub fn holds_back_shared(&self) -> bool {
        self.shared
            .as_deref()
            .is_some_and(Assignments::is_held_back)
    }

    /// Forgets an assignment that the connection has returned to its group.
    pub fn decline_shared(&mut self, id: AssignmentId) {
        if let Some(shared) = &mut self.shared {
            shared.forget(id);
        }
    }

    /// The QoS 2 assignments that are done but not yet [settled](Self::settle_shared).
    pub fn unsettled_shared(&self) -> Vec<AssignmentId> {
        let shared = self.shared.as_deref();
        shared.map_or_else(Vec::new, Assignments::unsettled)
    }

    /// Whether an earlier connection sent this assignment, and this one has [settled](Self::settle_shared) it.
    pub fn is_settled_shared(&self, id: AssignmentId) -> bool {
        self.shared.as_ref().is_some_and(|it| it.is_settled(id))
    }

    /// Forgets assignments whose completion both their groups and the session's partition have recorded.
    pub fn settle_shared(&mut self, settled: &[AssignmentId]) {
        if let Some(shared) = &mut self.shared {
            settled.iter().for_each(|id| shared.settled(*id));
        }
    }

    /// The weight of the messages in memory. A read from the log may push it above the limit.
    pub const fn held(&self) -> Weight {
        self.held
    }

    pub(crate) fn push(&mut self, delivery: Delivery) {
        self.held += Weight::of(&delivery);
        self.deliveries.push_back(delivery);
    }

    /// Whether a read is worthwhile: there is capacity for `wanted`, or at least half of the queue is free.
    pub(crate) fn has_space_to_read(&self, wanted: Weight) -> bool {
        let Self { held, limit, .. } = self;
        let bytes_max = limit.bytes.min(self.share_bytes(LOGGED_PART));
        held.messages + wanted.messages.min(limit.messages / 2).max(1) <= limit.messages
            && held.bytes + wanted.bytes.min(bytes_max / 2) <= bytes_max
    }

    pub(crate) fn has_unread(&self) -> bool {
        self.lanes.as_deref().is_some_and(Lanes::must_read)
            || self
                .shared
                .as_deref()
                .is_some_and(Assignments::has_deferred)
    }

    pub(crate) fn shrink(&mut self) {
        compact(self.deliveries.iter_mut().skip(self.compacted.into()));
        self.compacted = self.deliveries.len().min(SLICES_MAX) as u16;
        self.deliveries.shrink_to(0);
        if let Some(lanes) = &mut self.lanes {
            lanes.shrink();
        }
    }

    #[inline]
    const fn has_space_for(&self, weight: Weight) -> bool {
        let Self { held, limit, .. } = self;
        let fits = held.messages < limit.messages && held.bytes + weight.bytes <= limit.bytes;
        !self.is_stopped && (fits || held.messages == 0)
    }

    #[inline]
    fn is_within_share(&self, weight: Weight, part: usize) -> bool {
        self.held.bytes + weight.bytes <= self.share_bytes(part)
            || (self.held.messages == 0 && self.share > 0)
    }

    #[inline]
    fn share_bytes(&self, part: usize) -> usize {
        match self.share {
            NO_SHARE => usize::MAX,
            share => SHARE_BYTES_MIN.max(share as usize / part),
        }
    }

    const fn defer(&mut self) -> Offered {
        self.has_deferred = true;
        Offered::Deferred
    }
}
