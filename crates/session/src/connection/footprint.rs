//! Estimates the memory that a client makes its node keep for as long as it is connected.

use super::{Connection, State};

/// The memory of one subscription in all tables of a node, without its filter.
pub const SUBSCRIPTION_BYTES: usize = 1024;

/// The copies of a filter in those tables.
const FILTER_COPIES: usize = 4;

/// The memory of a connection's subscriptions and topic aliases, in bytes.
#[derive(Debug, Default, Clone, Copy, PartialEq, Eq)]
pub struct Footprint {
    /// The part that the client has asked for.
    pub own: usize,
    /// The subscriptions that are [exempt](Connection::exempt_subscriptions) from its limit.
    pub memberships: usize,
}

impl Connection {
    /// Zero unless the connection is established.
    #[inline]
    pub fn footprint(&self) -> Footprint {
        let State::Established(established) = &self.state else {
            return Footprint::default();
        };
        let count = established.session.subscriptions.len();
        let all = count * SUBSCRIPTION_BYTES + established.session.filter_bytes * FILTER_COPIES;
        // Only the number of exempt subscriptions is known, so they count as average ones.
        let memberships = match count.min(established.exempt_subscriptions as usize) {
            0 => 0,
            exempt => all / count * exempt,
        };
        let aliases = established.aliases_in.bytes() + established.aliases_out.bytes();
        Footprint {
            own: all - memberships + aliases,
            memberships,
        }
    }

    /// The size of the messages that the client has not acknowledged.
    #[inline]
    pub fn inflight_bytes(&self) -> usize {
        self.session().map_or(0, |it| it.inflight.bytes())
    }
}
