//! The remote end of a connection, as far as the transport knows it.

use std::net::SocketAddr;
use std::sync::Arc;

use magpie_tls::CertificateNames;

/// The information that is available about a client before its CONNECT.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Peer {
    /// The client's address: from the socket, the PROXY header, or `X-Forwarded-For`, which may leave the port 0.
    pub remote: SocketAddr,
    /// The transport over which the client connected.
    pub transport: Transport,
    /// The names in the client certificate, if the client presented one that a configured CA has signed.
    pub certificate: Option<Arc<CertificateNames>>,
}

impl Peer {
    /// Creates the peer of a plain TCP connection.
    #[must_use]
    pub const fn tcp(remote: SocketAddr) -> Self {
        Self {
            remote,
            transport: Transport::Tcp,
            certificate: None,
        }
    }
}

/// The protocol that carries the MQTT bytes.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub enum Transport {
    /// Plain TCP.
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
    #[must_use]
    pub const fn is_websocket(self) -> bool {
        matches!(self, Self::Ws | Self::Wss)
    }

    /// The lower-case name, for display and for labels.
    #[must_use]
    pub const fn name(self) -> &'static str {
        match self {
            Self::Tcp => "tcp",
            Self::Tls => "tls",
            Self::Ws => "ws",
            Self::Wss => "wss",
        }
    }
}
