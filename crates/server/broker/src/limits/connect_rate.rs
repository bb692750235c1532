//! Rate limits on new connections, for the node and for each source address.
//!
//! The listener checks them before any handshake, so they know nothing of TLS or MQTT.

use std::net::{IpAddr, Ipv6Addr};
use std::time::Instant;

use parking_lot::Mutex;

use crate::limits::recent_map::RecentMap;
use crate::limits::token_bucket::TokenBucket;

/// The most addresses in each generation of the table.
const ADDRESSES_MAX: usize = 16 * 1024;

/// The limits on connections per second, for the node and for each address.
pub(crate) struct ConnectRates {
    of_node: Option<Mutex<TokenBucket>>,
    of_addresses: Option<Mutex<Addresses>>,
}

/// The limit that a connection exceeded.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Exceeded {
    /// `listener.max_connect_rate`.
    Node,
    /// `listener.max_connect_rate_per_address`.
    Address,
}

impl ConnectRates {
    /// Both rates are connections per second; 0 means unlimited.
    pub(crate) fn new(of_node: u32, of_address: u32) -> Self {
        let now = Instant::now();
        Self {
            of_node: (of_node > 0).then(|| Mutex::new(TokenBucket::new(of_node.into(), now))),
            of_addresses: (of_address > 0).then(|| Mutex::new(Addresses::new(of_address))),
        }
    }

    /// Counts a connection against the node's limit.
    pub(crate) fn admit(&self, now: Instant) -> Result<(), Exceeded> {
        match &self.of_node {
            Some(bucket) if !bucket.lock().try_take(1, now) => Err(Exceeded::Node),
            _ => Ok(()),
        }
    }

    /// Counts a connection against the limit of its source address.
    pub(crate) fn admit_address(&self, address: IpAddr, now: Instant) -> Result<(), Exceeded> {
        match &self.of_addresses {
            Some(addresses) if !addresses.lock().take(address, now) => Err(Exceeded::Address),
            _ => Ok(()),
        }
    }
}

/// A client with enough addresses to overflow the table is still bounded by the node's limit.
struct Addresses {
    per_second: u32,
    buckets: RecentMap<IpAddr, TokenBucket, ADDRESSES_MAX>,
}

impl Addresses {
    fn new(per_second: u32) -> Self {
        Self {
            per_second,
            buckets: RecentMap::default(),
        }
    }

    fn take(&mut self, address: IpAddr, now: Instant) -> bool {
        let full = || TokenBucket::new(self.per_second.into(), now);
        let bucket = self.buckets.of(address_key(address), full);
        bucket.try_take(1, now)
    }
}

/// The key under which an address is counted. An IPv6 address counts as its /64 network, because one host usually has all of it.
pub(crate) fn address_key(address: IpAddr) -> IpAddr {
    match address.to_canonical() {
        IpAddr::V6(address) => {
            let network = u128::from(address) & !u128::from(u64::MAX);
            IpAddr::V6(Ipv6Addr::from(network))
        }
        address => address,
    }
}

#[cfg(test)]
mod tests {
    #![expect(clippy::unwrap_used, reason = "tests")]

    use std::time::Duration;

    use super::*;

    fn address(text: &str) -> IpAddr {
        text.parse().unwrap()
    }

    #[test]
    fn a_burst_is_admitted_and_then_the_rate() {
        let rates = ConnectRates::new(10, 0);
        let now = Instant::now();
        let admitted = |at: Instant| (0..100).filter(|_| rates.admit(at).is_ok()).count();
        assert_eq!(admitted(now), 10);
        assert_eq!(admitted(now), 0);
        assert_eq!(admitted(now + Duration::from_millis(550)), 5);
        assert_eq!(admitted(now + Duration::from_secs(3600)), 10);
    }

    #[test]
    fn each_address_has_its_own_rate() {
        let now = Instant::now();
        let rates = ConnectRates::new(0, 1);
        let check = |text: &str, expected: Result<(), Exceeded>| {
            assert_eq!(rates.admit_address(address(text), now), expected, "{text}");
        };
        check("192.0.2.1", Ok(()));
        check("192.0.2.1", Err(Exceeded::Address));
        check("::ffff:192.0.2.1", Err(Exceeded::Address));
        check("192.0.2.2", Ok(()));
        check("2001:db8::1", Ok(()));
        check("2001:db8::ffff:1", Err(Exceeded::Address));
        check("2001:db8:0:1::1", Ok(()));
    }

    #[test]
    fn the_table_is_bounded() {
        let now = Instant::now();
        let mut addresses = Addresses::new(1);
        assert!(addresses.take(address("192.0.2.1"), now));
        for number in 0..5 * ADDRESSES_MAX as u32 {
            addresses.take(std::net::Ipv4Addr::from(number).into(), now);
            assert!(addresses.buckets.largest_generation() <= ADDRESSES_MAX);
        }
    }

    #[test]
    fn no_bound_is_no_bound() {
        let rates = ConnectRates::new(0, 0);
        for _ in 0..1000 {
            let now = Instant::now();
            assert_eq!(rates.admit(now), Ok(()));
            assert_eq!(rates.admit_address(address("192.0.2.1"), now), Ok(()));
        }
    }
}
