//! How short memory is, and what that leaves for each connection.

use magpie_inbox::{NO_SHARE, SHARE_BYTES_MIN};

use super::Sample;

/// From this percentage of the limit, there is no time to wait for a backlog to stall.
pub(super) const URGENT_PERCENT: u64 = 95;

/// Each level adds its measures to those of the levels below it.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Level {
    /// Only the fixed limits apply.
    Ample,
    /// Each connection has a share. Beyond it, replicated messages stay in the log, and QoS 0
    /// messages are dropped.
    Tight,
    /// The heaviest user's connections and large sets of subscriptions are refused.
    Low,
    /// No memory is left to share. The heaviest user's stalled connections are closed.
    Full,
    /// Heavy publishers and reads are paused, and new connections are refused.
    Critical,
}

impl Level {
    const ALL: [Self; 5] = [
        Self::Ample,
        Self::Tight,
        Self::Low,
        Self::Full,
        Self::Critical,
    ];

    /// The use at which the level begins.
    pub(super) const fn begins_at(self, limit_bytes: u64) -> u64 {
        let percent = match self {
            Self::Ample => 0,
            Self::Tight => 70,
            Self::Low => 85,
            Self::Full => 90,
            Self::Critical => 93,
        };
        limit_bytes / 100 * percent
    }
}

/// The consequences of one sample.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Pressure {
    pub(crate) level: Level,
    /// See [`magpie_inbox::Queue::set_share`].
    pub(crate) share: u32,
    /// Memory is short, and the kernel has a large part of it.
    pub(crate) limits_sockets: bool,
}

impl Pressure {
    pub(crate) const NONE: Self = Self {
        level: Level::Ample,
        share: NO_SHARE,
        limits_sockets: false,
    };

    /// `holders` is the number of connections with a backlog. As they grow, their shares shrink, so
    /// together they take only half of the memory that was free.
    pub(super) fn new(sample: Sample, limit_bytes: u64, holders: u64) -> Self {
        let has_begun = |level: &Level| sample.used_bytes >= level.begins_at(limit_bytes);
        let level = Level::ALL.into_iter().rfind(has_begun);
        let Some(level) = level.filter(|it| *it > Level::Ample) else {
            return Self::NONE;
        };
        let full = Level::Full.begins_at(limit_bytes);
        let share = full.saturating_sub(sample.used_bytes);
        Self {
            level,
            share: share.div_ceil(holders.max(1)).min(u64::from(NO_SHARE - 1)) as u32,
            limits_sockets: sample.kernel_bytes > limit_bytes / 8,
        }
    }

    #[inline]
    pub(crate) fn is_short(self) -> bool {
        self.level != Level::Ample
    }

    /// The share, or the least that every connection may have.
    #[inline]
    pub(crate) fn connection_bytes_max(self) -> usize {
        if self.is_short() {
            SHARE_BYTES_MIN.max(self.share as usize)
        } else {
            usize::MAX
        }
    }

    /// Encodes it for one atomic.
    pub(super) const fn pack(self) -> u64 {
        (self.share as u64) << 32 | (self.limits_sockets as u64) << 8 | self.level as u64
    }

    #[inline]
    pub(super) fn unpack(packed: u64) -> Self {
        Self {
            level: Level::ALL[usize::from(packed as u8)],
            share: (packed >> 32) as u32,
            limits_sockets: packed >> 8 & 1 == 1,
        }
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    proptest! {
        #[test]
        fn the_shares_fit_into_the_free_memory(
            limit_bytes in 64_u64 << 20..1 << 40,
            permille in 0_u64..1100,
            kernel_bytes in 0_u64..1 << 38,
            holders in 0_u64..100_000,
        ) {
            let used_bytes = limit_bytes / 100 * permille / 10;
            let pressure = Pressure::new(Sample { used_bytes, kernel_bytes }, limit_bytes, holders);
            prop_assert_eq!(Pressure::unpack(pressure.pack()), pressure);
            prop_assert_eq!(pressure == Pressure::NONE, permille < 700);
            prop_assert_eq!(pressure.share == 0, permille >= 900);
            prop_assert_eq!(pressure.level == Level::Critical, permille >= 930);
            if (700..900).contains(&permille) {
                let all = u64::from(pressure.share - 1) * holders;
                prop_assert!(used_bytes + all <= limit_bytes / 10 * 9);
            }
        }
    }
}
