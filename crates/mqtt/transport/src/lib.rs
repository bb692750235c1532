//! The listening sockets of a node, and the steps that precede MQTT on a new connection: a load balancer's PROXY header, the TLS handshake, and the
//! WebSocket upgrade.
//!
//! The result is a [`Stream`] of MQTT bytes, and the [`Peer`] at its other end. The broker decides which clients are accepted and what they may do.

mod endpoint;
mod https;
mod listener_config;
mod network;
mod opening;
mod peer;
mod sockets;
mod stream;
mod tls;
mod websocket;
mod websocket_config;

pub use endpoint::Endpoint;
pub use https::Https;
pub use listener_config::{ClientCertificate, ListenerConfig};
pub use magpie_framing::upgrade::Refusal as UpgradeRefusal;
pub use magpie_tls::{Chain, Distrust};
pub use network::{TrustedNetwork, forwarded_client};
pub use opening::{OpeningError, begins_with_proxy_header, begun, open, proxy_header};
pub use peer::{Peer, Transport};
pub use sockets::{BindError, Kind, Listener, Listening, bind, check_can_bind};
pub use stream::{InMemory, Stream};
pub use tls::{
    CertificateFiles, ClientCaFiles, ClientVerifier, ServerCertificate, TicketKeys, Tls, TlsConfig,
    check_tls_options, is_alpn_refused, why_certificate_refused, why_unsupported,
};
pub use websocket_config::WebSocketConfig;
