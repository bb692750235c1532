//! Recognizes a client that speaks another protocol than its listener, by its first bytes.

use magpie_framing::proxy_header;

use crate::peer::Transport;
use crate::sockets::Kind;

/// The number of bytes that tell the protocols apart.
pub(super) const PREFIX_BYTES: usize = proxy_header::SIGNATURE_BYTES;

/// The log line for a connection that begins with these bytes, if they belong to a protocol that
/// the listener will refuse.
pub(super) fn explain(kind: Kind, bytes: &[u8]) -> Option<&'static str> {
    let has_tls = kind.transport.has_tls();
    Some(match bytes {
        _ if !kind.has_proxy_header && proxy_header::begins(bytes) == Some(true) => {
            "wrong protocol: the connection begins with a PROXY header, but the listener has no proxy_protocol"
        }
        // A handshake record of TLS.
        [0x16, 3, ..] if !has_tls => {
            "wrong protocol: the client uses TLS, but the listener does not"
        }
        // A CONNECT packet, or an HTTP request.
        [0x10, ..] | [b'G', b'E', b'T', b' ', ..] if has_tls => {
            "wrong protocol: the listener uses TLS, but the client does not"
        }
        [0x10, ..] if kind.transport == Transport::Ws => {
            "wrong protocol: the listener uses WebSocket, but the client does not"
        }
        [b'G', b'E', b'T', b' ', ..] if kind.transport == Transport::Tcp => {
            "wrong protocol: the client uses HTTP or WebSocket, but the listener does not"
        }
        _ => return None,
    })
}
