//! Bans, which keep clients, users, addresses and keys from connecting.

// The address types of `core` are plain numbers, and involve no socket.
use core::net::{IpAddr, Ipv4Addr, Ipv6Addr};
use std::fmt;
use std::str::FromStr;

use serde::{Deserialize, Serialize};

use crate::name::check_name;
use crate::{Error, KeyHash};

/// A ban with a longer reason is refused.
pub(crate) const REASON_BYTES_MAX: usize = 256;

/// The reason and duration of a ban.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Ban {
    /// The reason, for operators. Clients do not see it.
    pub reason: String,
    /// The Unix time in milliseconds at which the ban expires, or `None` for a permanent ban.
    pub until_ms: Option<u64>,
}

/// The target of a ban. Its text form is `client:ID`, `user:NAME`, `address:IP`, `network:IP/BITS` or `key:SHA256`.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(into = "String", try_from = "String")]
pub enum BanTarget {
    /// Any client with this client id.
    Client(String),
    /// Any client that authenticates as this user.
    User(String),
    /// Any client from this address. An IPv4-mapped IPv6 address counts as the IPv4 address.
    Address(IpAddr),
    /// Any client from this network.
    Network(Network),
    /// Any client whose certificate has this public key, however the client authenticates.
    Key(KeyHash),
}

/// An IP network: all addresses with a common prefix.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Network {
    /// The bits after the prefix are zero.
    address: IpAddr,
    bits: u8,
}

impl Ban {
    /// Whether the ban is still in effect at `now_ms`.
    pub fn holds(&self, now_ms: u64) -> bool {
        self.until_ms.is_none_or(|until| now_ms < until)
    }
}

impl Network {
    /// The network with a prefix length of `bits` that contains `address`. `None` if the address has fewer bits.
    pub fn of(address: IpAddr, bits: u8) -> Option<Self> {
        let address = match address {
            IpAddr::V4(v4) => {
                let mask = u32::MAX.checked_shl(32_u32.checked_sub(bits.into())?);
                IpAddr::V4(Ipv4Addr::from(u32::from(v4) & mask.unwrap_or(0)))
            }
            IpAddr::V6(v6) => {
                let mask = u128::MAX.checked_shl(128_u32.checked_sub(bits.into())?);
                IpAddr::V6(Ipv6Addr::from(u128::from(v6) & mask.unwrap_or(0)))
            }
        };
        Some(Self { address, bits })
    }

    /// The prefix length in bits.
    pub const fn bits(&self) -> u8 {
        self.bits
    }

    /// Whether these are IPv4 addresses.
    pub const fn is_v4(&self) -> bool {
        self.address.is_ipv4()
    }
}

impl BanTarget {
    pub(crate) fn check(&self) -> Result<(), Error> {
        match self {
            Self::Client(name) | Self::User(name) => Ok(check_name(name)?),
            Self::Address(_) | Self::Network(_) | Self::Key(_) => Ok(()),
        }
    }
}

impl fmt::Display for Network {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}/{}", self.address, self.bits)
    }
}

impl fmt::Display for BanTarget {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Client(id) => write!(f, "client:{id}"),
            Self::User(name) => write!(f, "user:{name}"),
            Self::Address(address) => write!(f, "address:{address}"),
            Self::Network(network) => write!(f, "network:{network}"),
            Self::Key(key) => write!(f, "key:{key}"),
        }
    }
}

impl FromStr for BanTarget {
    type Err = Error;

    fn from_str(text: &str) -> Result<Self, Error> {
        let wrong = || Error::BanTarget(text.to_owned());
        let (kind, what) = text.split_once(':').ok_or_else(wrong)?;
        let address = |address: &str| {
            let address: Result<IpAddr, _> = address.parse();
            address.map_err(|_| wrong())
        };
        let target = match kind.to_ascii_lowercase().as_str() {
            "client" => Self::Client(what.to_owned()),
            "user" => Self::User(what.to_owned()),
            "address" => Self::Address(address(what)?.to_canonical()),
            "network" => {
                let (begin, bits) = what.split_once('/').ok_or_else(wrong)?;
                let bits = bits.parse().map_err(|_| wrong())?;
                let begin = address(begin)?;
                // Convert an IPv4-mapped network to IPv4, as the lookup does with addresses.
                let (begin, bits) = match begin.to_canonical() {
                    canonical if canonical == begin => (begin, bits),
                    canonical if bits >= 96 => (canonical, bits - 96),
                    _ => return Err(wrong()),
                };
                Self::Network(Network::of(begin, bits).ok_or_else(wrong)?)
            }
            "key" => Self::Key(what.parse()?),
            _ => return Err(wrong()),
        };
        target.check()?;
        Ok(target)
    }
}

impl From<BanTarget> for String {
    fn from(target: BanTarget) -> Self {
        target.to_string()
    }
}

impl TryFrom<String> for BanTarget {
    type Error = Error;

    fn try_from(text: String) -> Result<Self, Error> {
        text.parse()
    }
}
