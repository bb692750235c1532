//! The section `[websocket]` of the configuration.

use std::net::IpAddr;

use magpie_config::Problem;
use magpie_framing::upgrade::{LOCAL_ORIGINS, Rules};
use serde::{Deserialize, Serialize};

use crate::network::TrustedNetwork;

magpie_config::settings! {
    section = "websocket";

    /// The settings of MQTT over WebSocket.
    #[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
    #[serde(deny_unknown_fields, default)]
    pub struct WebSocketConfig {
        /// URL path of the WebSocket endpoint.
        #[setting(Local, visibility = Public)]
        pub path: String = "/mqtt".to_owned(),
        /// Origins of the web pages that may connect, as in `["https://app.example.com"]`; `local`
        /// stands for pages on this machine. An empty list allows all, but only local pages on a
        /// loopback listener. With a client certificate, it allows only local pages and those on
        /// the broker's host name.
        ///
        /// Local pages are those on `localhost` and loopback addresses. Clients that send no
        /// `Origin` header, as is usual outside browsers, are not checked.
        #[serde(deserialize_with = "magpie_config::list")]
        #[setting(Local, visibility = Public)]
        pub origins: Vec<String> = Vec::new(),
        /// Addresses or CIDR networks of HTTP proxies whose `X-Forwarded-For` gives the client's
        /// address. If set, WebSocket listeners on loopback count as public.
        ///
        /// An example is `["10.0.0.0/24"]`. The client's address is the rightmost one in the header
        /// that is not in this list.
        #[serde(deserialize_with = "magpie_config::list")]
        #[setting(Local, visibility = Public)]
        pub trusted_proxies: Vec<TrustedNetwork> = Vec::new(),
    }
}

impl WebSocketConfig {
    /// Whether `address` is in `trusted_proxies`.
    pub fn trusts(&self, address: IpAddr) -> bool {
        self.trusted_proxies.iter().any(|it| it.contains(address))
    }

    /// The rules for upgrade requests.
    pub(crate) fn rules(&self, is_loopback: bool, has_certificate: bool) -> Rules<'_> {
        Rules {
            path: &self.path,
            origins: &self.origins,
            is_loopback,
            has_certificate,
        }
    }

    /// Adds the problems of these settings to `problems`.
    pub fn check(&self, problems: &mut Vec<Problem>) {
        let mut check = |key: &str, holds: bool, what: &str| {
            if !holds {
                problems.push(Problem::new(format!("websocket.{key}"), what));
            }
        };
        let is_path = |c: char| c.is_ascii_graphic() && c != '?' && c != '#';
        check(
            "path",
            self.path.starts_with('/') && self.path.chars().all(is_path),
            "must begin with / and have neither spaces nor a query",
        );
        for origin in &self.origins {
            let host = origin.split_once("://").map(|(_, host)| host);
            check(
                "origins",
                origin == LOCAL_ORIGINS
                    || host.is_some_and(|host| !host.is_empty() && !host.contains('/')),
                "must be like https://app.example.com, without a path, or the word local",
            );
        }
    }
}
