//! A host name or an IP address, in one spelling.

use std::fmt;
use std::net::IpAddr;
use std::str::FromStr;

use rustls::pki_types::{DnsName, ServerName};
use serde::{Deserialize, Serialize};

/// A host has only lower-case letters, digits and `.-_:`, and does not begin with `.` or `-`. It
/// therefore needs no escaping as a file name, in a script or in a configuration file.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(try_from = "String")]
pub(super) struct Host(String);

impl Host {
    /// `HOST:PORT`, with an IPv6 address in brackets.
    pub(super) fn with_port(&self, port: u16) -> String {
        if self.is_ipv6() {
            format!("[{self}]:{port}")
        } else {
            format!("{self}:{port}")
        }
    }

    pub(super) fn is_address(&self) -> bool {
        self.0.parse::<IpAddr>().is_ok()
    }

    pub(super) fn is_ipv6(&self) -> bool {
        self.0.contains(':')
    }

    pub(super) fn is_loopback(&self) -> bool {
        self.0 == "localhost" || self.0.parse().is_ok_and(|it: IpAddr| it.is_loopback())
    }

    pub(super) fn as_str(&self) -> &str {
        &self.0
    }

    pub(super) fn server_name(&self) -> ServerName<'_> {
        ServerName::try_from(self.as_str()).expect("a host is a DNS name or an IP address")
    }
}

impl FromStr for Host {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let text = text.trim();
        let in_brackets = text.strip_prefix('[').and_then(|it| it.strip_suffix(']'));
        if let Ok(address) = in_brackets.unwrap_or(text).parse::<IpAddr>() {
            let address = address.to_canonical();
            if address.is_unspecified() || address.is_multicast() {
                return Err(format!("{address} is not the address of one machine"));
            }
            return Ok(Self(address.to_string()));
        }
        if text.is_empty() {
            return Err("a host is empty; separate the hosts with single commas".to_owned());
        }
        if text.contains([':', '/', '@']) {
            return Err(
                "give only a host name or an IP address, without a port, a scheme or a user"
                    .to_owned(),
            );
        }
        let name = text.strip_suffix('.').unwrap_or(text).to_ascii_lowercase();
        if name.ends_with('.') || DnsName::try_from(name.as_str()).is_err() {
            let confusable = magpie_config::confusable::find(text);
            let hint = confusable
                .as_deref()
                .unwrap_or("a name has only ASCII letters, digits, hyphens and dots");
            return Err(format!(
                "this is neither a host name nor an IP address; {hint}"
            ));
        }
        Ok(Self(name))
    }
}

impl TryFrom<String> for Host {
    type Error = String;

    fn try_from(text: String) -> Result<Self, String> {
        text.parse()
    }
}

impl fmt::Display for Host {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.write_str(&self.0)
    }
}
