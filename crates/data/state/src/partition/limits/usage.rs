//! Lists the users who take most of each limit that users share.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BinaryHeap};

use super::heavy_users::HeavyUsers;
use crate::partition::PartitionState;

/// A limit of a partition that all users share.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum SharedLimit {
    /// The bytes added to history in the partition's current day, over all rules. Unless a rule has
    /// a quota, small messages without an idempotency key may be left out.
    HistoryBytes,
    /// The number of idempotency keys.
    Keys,
    /// The number of persistent sessions.
    Sessions,
    /// The number of topic memberships.
    Memberships,
    /// The number of retained messages.
    Retained,
    /// The size of the retained messages.
    RetainedBytes,
    /// The number of scheduled messages.
    Scheduled,
    /// The size of the scheduled messages.
    ScheduledBytes,
    /// The size of the wills and session ends that were added since the outbox has had a backlog.
    OutboxBytes,
}

impl SharedLimit {
    /// All limits, in the order in which they are listed.
    pub const ALL: [Self; 9] = [
        Self::HistoryBytes,
        Self::Keys,
        Self::Sessions,
        Self::Memberships,
        Self::Retained,
        Self::RetainedBytes,
        Self::Scheduled,
        Self::ScheduledBytes,
        Self::OutboxBytes,
    ];

    /// The limit's name in the API.
    pub const fn name(self) -> &'static str {
        match self {
            Self::HistoryBytes => "history_bytes",
            Self::Keys => "keys",
            Self::Sessions => "sessions",
            Self::Memberships => "memberships",
            Self::Retained => "retained",
            Self::RetainedBytes => "retained_bytes",
            Self::Scheduled => "scheduled",
            Self::ScheduledBytes => "scheduled_bytes",
            Self::OutboxBytes => "outbox_bytes",
        }
    }

    /// Whether its amounts are bytes.
    pub const fn counts_bytes(self) -> bool {
        matches!(
            self,
            Self::HistoryBytes | Self::RetainedBytes | Self::ScheduledBytes | Self::OutboxBytes
        )
    }
}

/// A user's part of a [`SharedLimit`].
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct HeavyUser {
    /// The empty name stands for all clients without a user name.
    pub user: String,
    /// It may be too low, but never too high.
    pub amount: u64,
}

impl PartitionState {
    /// Lists up to `count` users, the heaviest first. It may visit every user of the partition.
    pub fn heaviest(&self, limit: SharedLimit, count: usize) -> Vec<HeavyUser> {
        match limit {
            SharedLimit::HistoryBytes => top(sum(self.history_quota.users()), count),
            SharedLimit::Keys => top(sum(self.keys.users()), count),
            SharedLimit::Sessions => top(self.sessions.persistent_counts(), count),
            SharedLimit::Memberships => top(self.topic_memberships.counts(), count),
            SharedLimit::Retained => top(self.retained.holdings().counts(), count),
            SharedLimit::RetainedBytes => top(self.retained.holdings().sizes(), count),
            SharedLimit::Scheduled => top(self.scheduled.holdings().counts(), count),
            SharedLimit::ScheduledBytes => top(self.scheduled.holdings().sizes(), count),
            SharedLimit::OutboxBytes => {
                top(self.sessions.effects.outbox_space.users().iter(), count)
            }
        }
    }

    /// Removes names from all stored tables of heavy users.
    pub(crate) fn erase_heavy_users(&mut self, is_erased: impl Fn(&[u8]) -> bool) {
        let changed = &mut self.changed;
        self.history_quota.erase_users(&is_erased, changed);
        self.keys.erase_users(&is_erased, changed);
        self.sessions
            .effects
            .outbox_space
            .erase_users(&is_erased, changed);
    }
}

fn sum<'a>(tables: impl Iterator<Item = &'a HeavyUsers>) -> BTreeMap<&'a [u8], u64> {
    let mut sums = BTreeMap::new();
    for (user, amount) in tables.flat_map(HeavyUsers::iter) {
        *sums.entry(user).or_default() += amount;
    }
    sums
}

fn top<'a>(amounts: impl IntoIterator<Item = (&'a [u8], u64)>, count: usize) -> Vec<HeavyUser> {
    // The root of the heap is the lightest user in it.
    let mut heap = BinaryHeap::new();
    for (user, amount) in amounts.into_iter().filter(|(_, amount)| *amount > 0) {
        let entry = (Reverse(amount), user);
        if heap.len() < count {
            heap.push(entry);
        } else if let Some(mut lightest) = heap.peek_mut().filter(|it| entry < **it) {
            *lightest = entry;
        }
    }
    let describe = |(Reverse(amount), user)| HeavyUser {
        user: String::from_utf8_lossy(user).into_owned(),
        amount,
    };
    heap.into_sorted_vec().into_iter().map(describe).collect()
}
