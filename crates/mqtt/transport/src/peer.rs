//! The remote end of a connection, as far as the transport knows it.

use std::net::SocketAddr;
use std::sync::Arc;

use magpie_tls::CertificateNames;
use serde::{Deserialize, Serialize};

use crate::tls::{ALPN_HTTP, ALPN_MQTT};

/// The information that is available about a client before its CONNECT.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Peer {
    /// The client's address: from the socket, the PROXY header, or `X-Forwarded-For`, which may leave the port 0.
    pub remote: SocketAddr,
    /// The transport over which the client connected.
    pub transport: Transport,
    /// The [number](crate::Kind::listener) of its listener; `None` for a client within this process.
    pub listener: Option<u8>,
    /// The names in the client certificate, if a configured CA has signed it or a trusted proxy has verified it.
    pub certificate: Option<Arc<CertificateNames>>,
}

impl Peer {
    /// Creates the peer of a plain TCP connection.
    pub const fn tcp(remote: SocketAddr) -> Self {
        Self {
            remote,
            transport: Transport::Tcp,
            listener: None,
            certificate: None,
        }
    }
}

/// The protocol that carries the MQTT bytes.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Transport {
    /// Plain TCP.
    #[default]
    Tcp,
    /// TLS over TCP, without WebSocket.
    Tls,
    /// WebSocket over TCP.
    Ws,
    /// WebSocket over TLS.
    Wss,
}

impl Transport {
    /// Whether connections begin with an HTTP request.
    pub const fn is_websocket(self) -> bool {
        matches!(self, Self::Ws | Self::Wss)
    }

    /// Whether connections begin with a TLS handshake.
    pub const fn has_tls(self) -> bool {
        matches!(self, Self::Tls | Self::Wss)
    }

    /// The ALPN names that a listener with TLS accepts unless it is configured otherwise.
    pub fn default_alpn(self) -> Vec<String> {
        let name = if self.is_websocket() {
            ALPN_HTTP
        } else {
            ALPN_MQTT
        };
        vec![name.to_owned()]
    }

    /// The lower-case name, for display and for labels.
    pub const fn name(self) -> &'static str {
        match self {
            Self::Tcp => "tcp",
            Self::Tls => "tls",
            Self::Ws => "ws",
            Self::Wss => "wss",
        }
    }
}
