//! The options that a subscription had before it was replaced.
//!
//! A queued message is delivered with the options that applied when it was published. Otherwise, a client that lowers a subscription to QoS
//! 0 or sets No Local, and then disconnects, would lose the messages that were still queued.

use magpie_codec::{RetainHandling, SubscriptionOptions};

use super::session::{Session, Subscription};
use super::{Sessions, cursors};
use crate::partition::limits::memory::Headroom;
use crate::{Basis, PartitionId, Position, StoredSubscription};

/// The most bytes of earlier options in a session's row. Further changes also apply to queued messages. All replicas must use the same
/// value.
const BYTES_MAX: usize = 1 << 20;
/// At the ceiling of memory, a session may keep this many periods for each subscription, on average.
const PERIODS_AT_CEILING: usize = 4;

/// The earlier options of one subscription, oldest first. Almost every subscription has none, so this takes a single pointer.
#[derive(Debug, Default)]
#[expect(clippy::box_collection, reason = "a thin pointer")]
pub(super) struct Earlier(Option<Box<Vec<Period>>>);

#[derive(Debug)]
struct Period {
    options: SubscriptionOptions,
    id: Option<u32>,
    /// The options applied to messages up to these positions.
    upto: Box<[(PartitionId, Position)]>,
}

impl Earlier {
    pub(super) const fn is_empty(&self) -> bool {
        self.0.is_none()
    }

    /// Appends a period in the form of [`StoredSession::earlier`](crate::partition::StoredSession::earlier).
    pub(super) fn push(&mut self, stored: &StoredSubscription) {
        self.0.get_or_insert_default().push(Period {
            options: stored.options,
            id: stored.id,
            upto: stored.since.as_slice().into(),
        });
    }

    /// The positions at which each period ends.
    pub(super) fn ends_mut(&mut self) -> impl Iterator<Item = &mut Box<[(PartitionId, Position)]>> {
        let periods = self.0.iter_mut().flat_map(|periods| periods.iter_mut());
        periods.map(|period| &mut period.upto)
    }

    fn iter(&self) -> impl Iterator<Item = &Period> {
        self.0.iter().flat_map(|periods| periods.iter())
    }
}

impl Subscription {
    /// The size of its earlier options.
    pub(super) fn earlier_bytes(&self) -> usize {
        let periods = self.earlier.iter();
        periods.map(|it| bytes(&self.filter, &it.upto)).sum()
    }

    /// Takes the earlier options for the replacement `new`, and adds the current ones if they differ. `room` is the part of [`BYTES_MAX`]
    /// that the session has left.
    pub(super) fn take_earlier(&mut self, new: &StoredSubscription, room: &mut usize) -> Earlier {
        // The messages queued for a suspended subscription are dropped.
        if !self.holds_messages() || new.suspended_qos().is_some() {
            return Earlier::default();
        }
        let mut earlier = std::mem::take(&mut self.earlier);
        // Stored Retain Handling does not affect messages from the log.
        let plain = |options| SubscriptionOptions {
            retain_handling: RetainHandling::DoNotSend,
            ..options
        };
        let was = StoredSubscription {
            options: plain(self.options),
            id: self.id,
            ..new.clone()
        };
        if (was.options, was.id) != (plain(new.options), new.id)
            && let Some(left) = room.checked_sub(bytes(&self.filter, &was.since))
        {
            *room = left;
            earlier.push(&was);
        }
        earlier
    }
}

impl Session {
    /// The bytes that are left for earlier options.
    pub(super) fn room_for_earlier(&self, headroom: Headroom) -> usize {
        let all = self.subscriptions.iter();
        let mut limit = BYTES_MAX;
        if !headroom.admits(1) {
            let one_each: usize = all.clone().map(|it| bytes(&it.filter, &it.since)).sum();
            limit = limit.min(PERIODS_AT_CEILING * one_each);
        }
        limit.saturating_sub(all.map(Subscription::earlier_bytes).sum())
    }

    /// All earlier options, in the form of [`StoredSession::earlier`](crate::partition::StoredSession::earlier).
    pub(super) fn earlier_subscriptions(&self) -> Vec<StoredSubscription> {
        let all = self.subscriptions.iter().flat_map(|it| {
            it.earlier.iter().map(|period| StoredSubscription {
                filter: it.topic_filter(),
                options: period.options,
                id: period.id,
                since: period.upto.to_vec(),
                basis: Basis::Own,
            })
        });
        all.collect()
    }
}

impl Sessions {
    /// Forgets the earlier options that no queued message needs, by the session's own cursors.
    pub(super) fn forget_earlier(&mut self, number: u32) {
        let session = self.table.at_mut(number);
        for subscription in session.subscriptions.iter_mut() {
            let Some(mut periods) = subscription.earlier.0.take() else {
                continue;
            };
            let is_unread = |(partition, upto): &(PartitionId, Position)| {
                let since = subscription.since(*partition).unwrap_or(*upto);
                *upto > since.max(cursors::floor(&session.cursors, *partition))
            };
            periods.retain(|period| period.upto.iter().any(is_unread));
            subscription.earlier.0 = Some(periods).filter(|it| !it.is_empty());
            if !subscription.holds_messages() {
                self.interest.remove(&subscription.topic_filter(), number);
            }
        }
    }
}

/// An upper bound on a period's size in a row.
const fn bytes(filter: &str, upto: &[(PartitionId, Position)]) -> usize {
    64 + filter.len() + 10 * upto.len()
}
