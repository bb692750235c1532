//! The configuration of this crate.

use std::collections::BTreeMap;
use std::fmt;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use magpie_transport::TrustedNetwork;
use parking_lot::RwLock;
use serde::{Deserialize, Serialize};
use subtle::ConstantTimeEq;

/// How the API is served.
#[derive(Debug, Clone)]
pub struct Config {
    /// The node's budget for memory, which large requests and responses need a part of.
    pub memory: magpie_broker::Memory,
    /// Address and port.
    pub listen: SocketAddr,
    /// The API tokens. Without one, a listener that is not on loopback serves only health checks, metrics, and requests with an API key.
    pub tokens: Tokens,
    /// Whether a listener on loopback needs no credential, although there are API keys or single sign-on.
    pub trusts_loopback: bool,
    /// Resource limits.
    pub limits: Limits,
    /// The provider of single sign-on, if any.
    pub sso: magpie_auth::SsoConfig,
    /// This node's values of the settings that must be equal on all nodes, by key.
    pub shared_settings: BTreeMap<String, String>,
}

magpie_config::settings! {
    section = "http";

    /// Resource limits and trusted proxies of the HTTP server.
    #[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
    #[serde(deny_unknown_fields, default)]
    pub struct Limits {
        /// Maximum number of open connections, and of running API requests. A further request gets
        /// 503.
        ///
        /// There are 16 spare connections. At the limit, a new connection displaces the longest
        /// idle one, so health checks always get through. Capped at an eighth of the open file
        /// limit.
        #[setting(Local)]
        #[bounds(1.., "must be at least 1")]
        pub max_connections: usize = 256,
        /// Addresses or CIDR networks of HTTP proxies whose `X-Forwarded-For` gives the caller's
        /// address for the audit log.
        ///
        /// An example is `["10.0.0.5"]`. The log records the rightmost address in the header that
        /// is not in this list.
        #[serde(deserialize_with = "magpie_config::list")]
        #[setting(Local, visibility = Public)]
        pub trusted_proxies: Vec<TrustedNetwork> = Vec::new(),
        /// The timeout for the headers of a request, and for an idle connection. Not a setting: only tests change it.
        #[serde(skip)]
        pub header_timeout: Duration = Duration::from_secs(30),
        /// The timeout of a whole request, after which the response is 504. Not a setting: only tests change it.
        #[serde(skip)]
        pub request_timeout: Duration = Duration::from_secs(15),
    }
}

/// The accepted API tokens: none, one, or two during a rotation. Clones share them, so a replacement reaches the running server.
#[derive(Clone, Default)]
pub struct Tokens(Arc<RwLock<Vec<String>>>);

impl Tokens {
    /// Accepts these tokens, as [`replace`](Self::replace) does.
    pub fn new<'a>(texts: impl IntoIterator<Item = &'a str>) -> Self {
        let tokens = Self::default();
        tokens.replace(texts);
        tokens
    }

    /// Accepts these tokens from now on. Each is trimmed, since surrounding spaces are invisible in a file and a header drops them. A blank token
    /// matches nothing.
    pub fn replace<'a>(&self, texts: impl IntoIterator<Item = &'a str>) {
        let trimmed = texts.into_iter().map(|text| text.trim_ascii().to_owned());
        *self.0.write() = trimmed.collect();
    }

    /// Whether there is a token.
    pub fn is_set(&self) -> bool {
        !self.0.read().is_empty()
    }

    /// Takes the same time wherever the first difference is, so that a token cannot be guessed byte by byte.
    pub(crate) fn matches(&self, offered: &[u8]) -> bool {
        let is_equal = |token: &String| bool::from(token.as_bytes().ct_eq(offered));
        !offered.is_empty() && self.0.read().iter().any(is_equal)
    }
}

impl fmt::Debug for Tokens {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Tokens")
    }
}
