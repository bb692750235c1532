//! Limits each member's part of a chat's notices, so that one member cannot use up the chat's rate.

use std::collections::BTreeMap;
use std::time::Duration;

use magpie_codec::Text;
use tokio::time::Instant;

/// Counts the notices of the members that were active in the current second.
pub(super) struct MemberRate {
    per_s: u64,
    began: Instant,
    counts: BTreeMap<Text, u64>,
}

impl MemberRate {
    pub(super) const fn new(per_s: u64, now: Instant) -> Self {
        Self {
            per_s,
            began: now,
            counts: BTreeMap::new(),
        }
    }

    /// Counts a notice, and returns whether it is within the member's rate.
    pub(super) fn admit(&mut self, user: &Text, now: Instant) -> bool {
        if now >= self.began + Duration::from_secs(1) {
            *self = Self::new(self.per_s, now);
        }
        let count = self.counts.entry(user.clone()).or_default();
        *count += 1;
        *count <= self.per_s
    }
}
