//! Estimates the memory that a client makes its node keep for as long as it is connected.

use super::{Connection, State};
use crate::established::OUTPUTS_KEPT;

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
        let all = established.session.subscription_bytes;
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

    /// Frees the capacity that a burst of SUBSCRIBE packets has left, which is about half of what
    /// their subscriptions take. Call it after polling the outputs.
    #[inline]
    pub fn shrink_after_subscribes(&mut self) {
        if let State::Established(established) = &mut self.state
            && established.shrink_subscribes()
        {
            self.outputs.shrink_to(OUTPUTS_KEPT);
        }
    }

    /// The size of the messages that the client has not acknowledged.
    #[inline]
    pub fn inflight_bytes(&self) -> usize {
        self.session().map_or(0, |it| it.inflight.bytes())
    }
}

#[cfg(test)]
mod tests {
    use magpie_codec::{ProtocolVersion, ReasonCode, SubscriptionOptions};

    use super::*;
    use crate::Answer;
    use crate::tests::subscribe::subscribe;
    use crate::tests::{Driver, ticket_of};

    #[test]
    fn a_burst_of_subscribes_leaves_no_capacity_once_all_are_answered() {
        let mut driver = Driver::connected(ProtocolVersion::V5);
        let ask = |number| {
            let filter = format!("a/{number}/+");
            let packet = subscribe(number, &[(&filter, SubscriptionOptions::default())]);
            ticket_of(&driver.packet(packet))
        };
        let tickets: Vec<_> = (1..=100).map(ask).collect();
        // The last answer releases all SUBACKs at once.
        let mut acknowledged = 0;
        for ticket in tickets.into_iter().rev() {
            driver.connection.shrink_after_subscribes();
            let granted = Answer::Subscribed(vec![ReasonCode::Success]);
            acknowledged += driver.answer(ticket, granted).len();
        }
        assert_eq!(acknowledged, 100);
        assert!(driver.connection.outputs.capacity() >= 100);
        driver.connection.shrink_after_subscribes();
        assert_eq!(driver.connection.outputs.capacity(), OUTPUTS_KEPT);
        let State::Established(established) = &mut driver.connection.state else {
            panic!("the connection has closed");
        };
        assert!(!established.shrink_subscribes());
    }
}
