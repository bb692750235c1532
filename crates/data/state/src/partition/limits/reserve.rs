//! The reserve of a counted limit, which keeps one user from locking the others out.
//!
//! At the limit, the amount of the heaviest user does not count against *light* users, who hold at
//! most half as much. The heaviest user is refused exactly at the limit, and the total never
//! exceeds twice the limit. All clients without a user name count as one user.

use crate::Version;

/// The most that a user may hold and still be light, if the heaviest user holds `heaviest`.
///
/// The counted limits, the ceiling of memory and the index of queued messages all use this rule.
/// `apply` decides by it, so a change needs a new data format.
pub const fn light_amount_max(heaviest: u64) -> u64 {
    heaviest / 2
}

/// The use of one limit, as it concerns one user.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Usage {
    /// The amount of all users.
    pub(crate) total: u64,
    /// The amount of this user.
    pub(crate) own: u64,
    /// The largest amount of any user.
    pub(crate) heaviest: u64,
}

impl Usage {
    /// Whether the user may add `more`, within the limit or its reserve.
    pub(crate) fn admits(self, more: u64, limit: u64, version: Version) -> bool {
        let excess = (self.total + more).saturating_sub(limit);
        if excess == 0 {
            return true;
        }
        let is_light = self.own + more <= light_amount_max(self.heaviest);
        let reserve = self.heaviest.min(limit);
        version >= Version::FAIR_SHARES && is_light && excess <= reserve
    }
}
