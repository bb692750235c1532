//! The weights of the estimate of [memory](super::memory). See ADR 68.
//!
//! The constants in each table belong to data format 8, and never change. From format 9 on, the
//! leader commits weights that correct them, so a release can tune the estimate without a format.

use std::ops::{Add, AddAssign, SubAssign};

use crate::wire::layout;

/// A level of at most this length needs no allocation in an index of filters.
const INLINE_LEVEL_BYTES: usize = 22;

/// Turns what the tables count into bytes. The default gives the estimate of data format 8.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct MemoryWeights {
    /// Scales [`StateMemory::sessions`](super::memory::StateMemory::sessions). The next five
    /// fields scale the other parts.
    sessions_percent: u16,
    memberships_percent: u16,
    retained_percent: u16,
    scheduled_percent: u16,
    keys_percent: u16,
    pending_percent: u16,
    /// The bytes for each of [`Extras::levels`]. The next seven fields weigh the other counts.
    level_bytes: u16,
    user_bytes: u16,
    scheduled_bytes: u16,
    group_bytes: u16,
    member_bytes: u16,
    batch_bytes: u16,
    unassigned_bytes: u16,
    topic_bytes: u16,
    /// Scales [`Extras::text_bytes`].
    text_percent: u16,
}

layout! {
    struct MemoryWeights {
        sessions_percent, memberships_percent, retained_percent, scheduled_percent, keys_percent,
        pending_percent, level_bytes, user_bytes, scheduled_bytes, group_bytes, member_bytes,
        batch_bytes, unassigned_bytes, topic_bytes, text_percent,
    }
}

/// The contents of a table that the constants of data format 8 leave out.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(crate) struct Extras {
    /// The levels of filters with a wildcard. Each can be a node of a trie.
    pub(crate) levels: u64,
    /// The entries of indexes by user or by client.
    pub(crate) users: u64,
    /// The scheduled messages.
    pub(crate) scheduled: u64,
    /// The share groups, and their members.
    pub(crate) groups: u64,
    pub(crate) members: u64,
    /// The batches in which members of share groups hold their messages.
    pub(crate) batches: u64,
    /// The open messages of share groups that no connected member has.
    pub(crate) unassigned: u64,
    /// The topics that ordered share groups remember.
    pub(crate) topics: u64,
    /// The length of the texts that belong to all of these.
    pub(crate) text_bytes: u64,
}

impl MemoryWeights {
    /// The weights of this release. `tests/memory` compares them with the allocations.
    pub const CURRENT: Self = Self {
        sessions_percent: 108,
        pending_percent: 130,
        level_bytes: 96,
        user_bytes: 112,
        scheduled_bytes: 144,
        group_bytes: 768,
        member_bytes: 576,
        batch_bytes: 256,
        unassigned_bytes: 128,
        topic_bytes: 256,
        text_percent: 130,
        ..Self::FORMAT_8
    };

    const FORMAT_8: Self = Self {
        sessions_percent: 100,
        memberships_percent: 100,
        retained_percent: 100,
        scheduled_percent: 100,
        keys_percent: 100,
        pending_percent: 100,
        level_bytes: 0,
        user_bytes: 0,
        scheduled_bytes: 0,
        group_bytes: 0,
        member_bytes: 0,
        batch_bytes: 0,
        unassigned_bytes: 0,
        topic_bytes: 0,
        text_percent: 0,
    };

    /// The weights that a leader commits. A test can make those of retained messages ten times too low.
    pub fn to_commit() -> Self {
        let mut weights = Self::CURRENT;
        if magpie_failpoint::lies("memory.retained") {
            weights.retained_percent /= 10;
        }
        weights
    }

    pub(crate) const fn of(&self, extras: Extras) -> u64 {
        extras.levels * self.level_bytes as u64
            + extras.users * self.user_bytes as u64
            + extras.scheduled * self.scheduled_bytes as u64
            + extras.groups * self.group_bytes as u64
            + extras.members * self.member_bytes as u64
            + extras.batches * self.batch_bytes as u64
            + extras.unassigned * self.unassigned_bytes as u64
            + extras.topics * self.topic_bytes as u64
            + scale(extras.text_bytes, self.text_percent)
    }

    pub(super) const fn sessions(&self, bytes: u64) -> u64 {
        scale(bytes, self.sessions_percent)
    }

    pub(super) const fn memberships(&self, bytes: u64) -> u64 {
        scale(bytes, self.memberships_percent)
    }

    pub(super) const fn retained(&self, bytes: u64) -> u64 {
        scale(bytes, self.retained_percent)
    }

    pub(super) const fn scheduled(&self, bytes: u64) -> u64 {
        scale(bytes, self.scheduled_percent)
    }

    pub(super) const fn keys(&self, bytes: u64) -> u64 {
        scale(bytes, self.keys_percent)
    }

    pub(super) const fn pending(&self, bytes: u64) -> u64 {
        scale(bytes, self.pending_percent)
    }

    /// The bytes, as the tables count them, that fit into `free` bytes in whichever table they go.
    pub(super) fn unscaled(&self, free: u64) -> u64 {
        let percents = [
            self.sessions_percent,
            self.memberships_percent,
            self.retained_percent,
            self.scheduled_percent,
            self.keys_percent,
        ];
        let highest = percents.into_iter().fold(100, u16::max);
        free.saturating_mul(100) / u64::from(highest)
    }
}

impl Default for MemoryWeights {
    fn default() -> Self {
        Self::FORMAT_8
    }
}

const fn scale(bytes: u64, percent: u16) -> u64 {
    bytes.saturating_mul(percent as u64) / 100
}

impl Extras {
    /// The counts that a filter without a share name adds to an index if it shares no level with another one.
    /// The estimate of every filter already includes one level.
    pub(crate) fn of_filter(filter: &str) -> Self {
        if !filter.contains(['+', '#']) {
            return Self::default();
        }
        let levels = filter.split('/').filter(|it| *it != "#");
        let lengths = levels.clone().map(str::len);
        Self {
            levels: levels.skip(1).count() as u64,
            text_bytes: lengths.filter(|it| *it > INLINE_LEVEL_BYTES).sum::<usize>() as u64,
            ..Self::default()
        }
    }

    fn combine(self, other: Self, with: impl Fn(u64, u64) -> u64) -> Self {
        Self {
            levels: with(self.levels, other.levels),
            users: with(self.users, other.users),
            scheduled: with(self.scheduled, other.scheduled),
            groups: with(self.groups, other.groups),
            members: with(self.members, other.members),
            batches: with(self.batches, other.batches),
            unassigned: with(self.unassigned, other.unassigned),
            topics: with(self.topics, other.topics),
            text_bytes: with(self.text_bytes, other.text_bytes),
        }
    }
}

impl Add for Extras {
    type Output = Self;

    fn add(self, other: Self) -> Self {
        self.combine(other, |one, other| one + other)
    }
}

impl AddAssign for Extras {
    fn add_assign(&mut self, other: Self) {
        *self = *self + other;
    }
}

impl SubAssign for Extras {
    fn sub_assign(&mut self, other: Self) {
        *self = self.combine(other, |one, other| one - other);
    }
}
