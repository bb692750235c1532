//! The settings of one MQTT listener, whether they come from the top level or from a section.

use std::net::{IpAddr, SocketAddr};

use crate::network::TrustedNetwork;
use crate::peer::Transport;
use crate::tls::TlsConfig;
use crate::websocket_config::WebSocketConfig;

/// Where a listener accepts connections, and how they begin.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Endpoint {
    /// The listener's name in metrics and in the API.
    pub name: String,
    /// The key of the setting that has the address.
    pub key: String,
    /// The configured address.
    pub address: SocketAddr,
    /// The protocol that carries the MQTT bytes.
    pub transport: Transport,
    /// Each connection starts with a load balancer's PROXY header.
    pub has_proxy_header: bool,
    /// The proxies whose headers may name a client certificate.
    pub proxy_certificates_from: Vec<TrustedNetwork>,
    /// Present if the transport uses TLS.
    pub tls: Option<TlsConfig>,
}

impl Endpoint {
    /// Whether only this machine can reach the listener: it is on loopback, and no load balancer or HTTP proxy is configured in front of it.
    pub fn is_loopback(&self, websocket: &WebSocketConfig) -> bool {
        let has_http_proxy = self.transport.is_websocket() && !websocket.trusted_proxies.is_empty();
        self.address.ip().is_loopback() && !self.has_proxy_header && !has_http_proxy
    }

    /// Whether to believe the certificate name in a PROXY header from this address.
    pub fn takes_certificates_from(&self, proxy: IpAddr) -> bool {
        let mut networks = self.proxy_certificates_from.iter();
        networks.any(|it| it.contains(proxy))
    }
}
