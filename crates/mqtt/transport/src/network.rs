//! An IP network in a setting.

use std::net::{IpAddr, SocketAddr};
use std::str::FromStr;

use ipnet::IpNet;
use serde::{Deserialize, Serialize};

/// A network of trusted hosts, written in CIDR notation (`10.0.0.0/24`) or as a single address.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(into = "String", try_from = "String")]
pub struct TrustedNetwork(IpNet);

impl TrustedNetwork {
    /// A dual-stack listener reports IPv4 peers as IPv4-mapped IPv6 addresses; these count as IPv4.
    pub(crate) fn contains(self, address: IpAddr) -> bool {
        self.0.contains(&address.to_canonical())
    }
}

/// The client behind `peer`, by the values of `X-Forwarded-For`; `peer` itself unless it is trusted.
pub fn forwarded_client<'a>(
    peer: SocketAddr,
    values: impl DoubleEndedIterator<Item = &'a [u8]>,
    proxies: &[TrustedNetwork],
) -> SocketAddr {
    let is_trusted = |address| proxies.iter().any(|it| it.contains(address));
    if !is_trusted(peer.ip()) {
        return peer;
    }
    magpie_framing::forwarded::client_in(values, peer, is_trusted)
}

impl FromStr for TrustedNetwork {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let single = || text.parse::<IpAddr>().map(IpNet::from);
        let network: IpNet = text.parse().or_else(|_| single()).map_err(|_| {
            format!("{text:?} is neither an IP address nor a network like 10.0.0.0/24")
        })?;
        if network.prefix_len() == 0 {
            return Err(format!(
                "{text:?} would let every client choose its address; list only the networks of your proxies"
            ));
        }
        if network.addr() != network.addr().to_canonical() {
            return Err(format!("{text:?} must be written as IPv4"));
        }
        Ok(Self(network))
    }
}

impl TryFrom<String> for TrustedNetwork {
    type Error = String;

    fn try_from(text: String) -> Result<Self, String> {
        text.parse()
    }
}

impl From<TrustedNetwork> for String {
    fn from(network: TrustedNetwork) -> Self {
        network.0.to_string()
    }
}

#[cfg(test)]
mod tests {
    #![expect(clippy::unwrap_used, reason = "tests")]

    use super::*;

    #[test]
    fn a_network_contains_its_addresses_only() {
        for (network, inside, outside) in [
            ("10.0.0.0/24", "10.0.0.255", "10.0.1.0"),
            ("10.0.0.5", "10.0.0.5", "10.0.0.4"),
            ("10.0.0.0/8", "::ffff:10.1.2.3", "::10.1.2.3"),
            ("fd00::/8", "fd12::1", "fe00::1"),
            ("::1", "::1", "127.0.0.1"),
        ] {
            let network: TrustedNetwork = network.parse().unwrap();
            assert!(network.contains(inside.parse().unwrap()), "{inside}");
            assert!(!network.contains(outside.parse().unwrap()), "{outside}");
        }
    }

    #[test]
    fn invalid_networks_are_refused_with_the_reason() {
        for (text, reason) in [
            ("proxy.example.com", "neither an IP address"),
            ("10.0.0.0/33", "neither an IP address"),
            ("10.0.0.5:80", "neither an IP address"),
            ("0.0.0.0/0", "every client"),
            ("::/0", "every client"),
            ("::ffff:10.0.0.0/104", "as IPv4"),
        ] {
            let error = text.parse::<TrustedNetwork>().unwrap_err();
            assert!(error.contains(text) && error.contains(reason), "{error}");
        }
    }
}
