//! Listening sockets.

use std::collections::BTreeMap;
use std::io;
use std::net::SocketAddr;
use std::time::Duration;

use magpie_dial::TcpListener;
use socket2::{Domain, Protocol, Socket, TcpKeepalive, Type};

use crate::endpoint::Endpoint;
use crate::peer::Transport;
use crate::websocket_config::WebSocketConfig;

/// The number of unanswered TCP keepalive probes after which the connection is closed.
const TCP_PROBES: u32 = 5;
const TCP_PROBE_EVERY: Duration = Duration::from_secs(60);

/// A socket accepts writes while it has fewer unsent bytes than this. Bytes in flight do not count, so a fast link stays busy.
const UNSENT_BYTES_MAX: u32 = 16 * 1024;

/// The addresses that a node listens on, as bound: a configured port 0 has become a real one.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Listening {
    /// The bound address of `mqtt_listen`.
    pub mqtt: Option<SocketAddr>,
    /// The bound address of `mqtt_plain_listen`.
    pub plain: Option<SocketAddr>,
    /// The bound address of `mqtts_listen`.
    pub mqtts: Option<SocketAddr>,
    /// The bound address of `ws_listen`.
    pub ws: Option<SocketAddr>,
    /// The bound address of `wss_listen`.
    pub wss: Option<SocketAddr>,
    /// The bound addresses of the named listeners.
    pub named: BTreeMap<String, SocketAddr>,
}

impl Listening {
    fn insert(&mut self, name: &str, address: SocketAddr) {
        match name {
            "mqtt" => self.mqtt = Some(address),
            "mqtt_plain" => self.plain = Some(address),
            "mqtts" => self.mqtts = Some(address),
            "ws" => self.ws = Some(address),
            "wss" => self.wss = Some(address),
            _ => _ = self.named.insert(name.to_owned(), address),
        }
    }
}

/// Checks that a listener could be opened on `address` now.
///
/// # Errors
/// The operating system refused to open the listener.
pub fn check_can_bind(address: SocketAddr) -> io::Result<()> {
    TcpListener::bind_with(address, |it| open(it, Duration::ZERO)).map(drop)
}

/// A bound socket on which no connection has been accepted yet.
#[derive(Debug)]
pub struct Listener {
    /// The socket to accept connections from.
    pub socket: TcpListener,
    /// How its connections begin.
    pub kind: Kind,
}

/// How connections of one listener begin.
#[derive(Debug, Clone, Copy)]
pub struct Kind {
    /// The position of the listener among the endpoints that were bound.
    pub listener: u8,
    /// The protocol that carries the MQTT bytes.
    pub transport: Transport,
    /// Each connection starts with a load balancer's PROXY header.
    pub has_proxy_header: bool,
    /// Only this machine can reach the listener: it is on loopback, and no load balancer or HTTP proxy is configured in front of it.
    pub is_loopback: bool,
}

/// A listener cannot be opened.
#[derive(Debug, thiserror::Error)]
#[error("cannot listen for MQTT on {address}: {why}")]
pub struct BindError {
    address: SocketAddr,
    why: String,
}

/// Binds all endpoints, of which there are at most 256, or none.
///
/// # Errors
/// An address cannot be bound. The error is one sentence for the operator.
pub fn bind(
    endpoints: &[Endpoint],
    tcp_keepalive: Duration,
    websocket: &WebSocketConfig,
) -> Result<(Vec<Listener>, Listening), BindError> {
    let mut listeners = Vec::new();
    let mut listening = Listening::default();
    for (number, endpoint) in (0..=u8::MAX).zip(endpoints) {
        let address = endpoint.address;
        let socket = TcpListener::bind_with(address, |it| open(it, tcp_keepalive));
        let socket = socket.map_err(|error| BindError {
            address,
            why: explain(&error),
        })?;
        listening.insert(&endpoint.name, socket.local_addr().unwrap_or(address));
        let kind = Kind {
            listener: number,
            transport: endpoint.transport,
            has_proxy_header: endpoint.has_proxy_header,
            is_loopback: endpoint.is_loopback(websocket),
        };
        listeners.push(Listener { socket, kind });
    }
    Ok((listeners, listening))
}

fn open(address: SocketAddr, keepalive: Duration) -> io::Result<std::net::TcpListener> {
    let socket = Socket::new(
        Domain::for_address(address),
        Type::STREAM,
        Some(Protocol::TCP),
    )?;
    // This lets a restarted node listen again at once, although connections of its previous incarnation are still in TIME_WAIT.
    socket.set_reuse_address(true)?;
    if !keepalive.is_zero() {
        // Accepted sockets inherit this option, which saves system calls per connection.
        let keepalive = TcpKeepalive::new().with_time(keepalive);
        let keepalive = keepalive.with_interval(TCP_PROBE_EVERY);
        socket.set_tcp_keepalive(&keepalive.with_retries(TCP_PROBES))?;
    }
    // Accepted sockets inherit this too. Without it the kernel queues megabytes for a slow link, and later packets wait behind them.
    magpie_platform::net::limit_unsent_bytes(&socket, UNSENT_BYTES_MAX)?;
    socket.set_nonblocking(true)?;
    socket.bind(&address.into())?;
    socket.listen(4096)?;
    Ok(socket.into())
}

fn explain(error: &io::Error) -> String {
    match error.kind() {
        io::ErrorKind::AddrInUse => "another process listens there already".to_owned(),
        io::ErrorKind::PermissionDenied => {
            "this user may not open that port (below 1024 it takes a privilege)".to_owned()
        }
        io::ErrorKind::AddrNotAvailable => "this machine has no such address".to_owned(),
        _ => error.to_string(),
    }
}

#[cfg(test)]
mod tests {
    #![expect(clippy::unwrap_used, reason = "tests")]

    use socket2::SockRef;
    use tokio::net::TcpStream;

    use super::*;
    use crate::ListenerConfig;

    /// [MQTT-3.1.2-22] does not help with a client that vanished and had no Keep Alive.
    #[tokio::test]
    async fn accepted_connections_are_asked_whether_the_client_is_there() {
        let address = SocketAddr::from(([127, 0, 0, 1], 0));
        for (keepalive, expected) in [
            (ListenerConfig::default().tcp_keepalive, true),
            (Duration::ZERO, false),
        ] {
            let listener = TcpListener::bind_with(address, |it| open(it, keepalive)).unwrap();
            let connecting = TcpStream::connect(listener.local_addr().unwrap());
            let (accepted, _client) = tokio::join!(listener.accept(), connecting);
            let (accepted, _) = accepted.unwrap();
            let socket = SockRef::from(accepted.real().unwrap());
            assert_eq!(socket.keepalive().unwrap(), expected);
            if expected {
                assert_eq!(socket.tcp_keepalive_time().unwrap(), keepalive);
            }
        }
    }

    #[test]
    fn a_keepalive_that_the_system_does_not_take_is_a_problem() {
        for (keepalive, expected) in [(0, 0), (1, 0), (32_767, 0), (32_768, 1)] {
            let config = ListenerConfig {
                tcp_keepalive: Duration::from_secs(keepalive),
                ..ListenerConfig::default()
            };
            let mut problems = Vec::new();
            config.check(&mut problems);
            assert_eq!(problems.len(), expected, "{keepalive}");
        }
    }
}
