//! How clients reach a node: listening sockets, and what comes before MQTT on a new connection. That is the header of a balancer, the handshake of
//! TLS, and the upgrade to WebSocket.
//!
//! What comes out is a [`Stream`] of MQTT's bytes, and the [`Peer`] at its other end. Who is admitted, and what a client may do, is the broker's affair.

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

pub use https::Https;
pub use listener_config::{ClientCertificate, ListenerConfig};
pub use magpie_framing::upgrade::Refusal as UpgradeRefusal;
pub use network::TrustedNetwork;
pub use opening::{OpeningError, begun, has_closed, open, proxy_header};
pub use peer::{Peer, Transport};
pub use sockets::{BindError, Kind, Listener, Listening, bind, check_can_bind};
pub use stream::{InMemory, Stream};
pub use tls::{Loaded, TicketKeys, Tls, load_tls, why_certificate_refused};
pub use websocket_config::WebSocketConfig;
