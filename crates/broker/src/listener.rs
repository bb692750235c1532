//! Accepts network connections, applies the connection limits and address bans, and runs the PROXY, TLS and WebSocket handshakes.
//!
//! It reads no MQTT. A connection that passes continues in `connection`, on the same task.

mod refusal;

use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::{Duration, Instant};

use magpie_codec::ReasonCode;
use magpie_dial::TcpStream;
use magpie_transport::{Kind, Listener, Peer, Stream, Transport, UpgradeRefusal};
use tokio_util::sync::CancellationToken;
use tracing::warn;

use self::refusal::Denied;
use crate::auth::credentials::Anonymity;
use crate::connection::Opened;
use crate::context::{HalfOpen, NodeContext};
use crate::{connection, task};

/// Accepts connections until `stop` is cancelled.
pub(crate) async fn run(listener: Listener, node: Arc<NodeContext>, stop: CancellationToken) {
    let mut pause = Pause::default();
    loop {
        let accepted = tokio::select! {
            biased;
            () = stop.cancelled() => return,
            accepted = listener.socket.accept() => accepted,
        };
        match accepted {
            Ok((socket, remote)) => {
                pause = Pause::default();
                accept(socket, remote, listener.kind, &node);
            }
            Err(error) => {
                node.metrics.accept_errors.increment(1);
                pause.after(&error).await;
            }
        }
    }
}

// [MQTT-4.2.0-1], [MQTT-7.1.1-1 v3.1.1]: TCP, TLS and WebSocket. A client needs no extension of MQTT [MQTT-7.0.0-2 v3.1.1].
fn accept(socket: TcpStream, remote: SocketAddr, kind: Kind, node: &Arc<NodeContext>) {
    let opened_at = Instant::now();
    let metrics = &node.metrics;
    let Some(slot) = node.take_slot() else {
        metrics.refused_connection_limit.increment(1);
        let why = "connection refused: max_connections reached";
        refusal::log(node, remote, why, None);
        return;
    };
    let Some(half_open) = node.take_half_open() else {
        metrics.refused_half_open_limit.increment(1);
        let why = "connection refused: max_half_open reached";
        refusal::log(node, remote, why, None);
        return;
    };
    metrics.connects.increment(1);
    // Nagle's algorithm would delay small packets. If this call fails, the socket is already broken.
    let _ = socket.set_nodelay(true);
    let incoming = Incoming {
        socket,
        remote,
        kind,
        half_open,
        opened_at,
    };
    let node = Arc::clone(node);
    task::spawn_in(connection::span(), async move {
        let _slot = slot;
        // The future is boxed, because only the start of the connection needs its memory.
        let opened = Box::pin(open_in_time(&node, incoming)).await;
        if let Some(opened) = opened {
            connection::run(node, opened).await;
        }
    });
}

/// An accepted connection from which nothing has been read.
struct Incoming {
    socket: TcpStream,
    remote: SocketAddr,
    kind: Kind,
    half_open: HalfOpen,
    opened_at: Instant,
}

/// Whether it is cheap enough to refuse this client with a CONNACK instead of closing its socket.
fn can_send_refusal(transport: Transport, node: &NodeContext) -> bool {
    transport == Transport::Tcp && node.half_open() < node.config.listener.max_half_open / 2
}

/// Runs the steps before MQTT within the CONNECT timeout. `None` means that the connection was refused and counted.
async fn open_in_time(node: &NodeContext, incoming: Incoming) -> Option<Opened> {
    let (remote, transport) = (incoming.remote, incoming.kind.transport);
    if transport == Transport::Tcp && !incoming.kind.has_proxy_header {
        // Plain TCP has no handshake to time out; the session enforces the CONNECT timeout.
        return open_mqtt(node, incoming).await;
    }
    let deadline = incoming.opened_at + node.config.session.connect_timeout;
    let opening = tokio::time::timeout_at(deadline.into(), open_mqtt(node, incoming));
    opening.await.unwrap_or_else(|_| {
        node.metrics.refused_too_slow.increment(1);
        let why = "connection refused: the handshake exceeded session.connect_timeout";
        refusal::log(node, remote, why, None);
        None
    })
}

async fn open_mqtt(node: &NodeContext, incoming: Incoming) -> Option<Opened> {
    let Incoming {
        mut socket,
        mut remote,
        kind,
        mut half_open,
        opened_at,
    } = incoming;
    let websocket = &node.config.websocket;
    let mut is_source_known = true;
    if kind.has_proxy_header {
        match magpie_transport::proxy_header(&mut socket).await {
            Ok(Some(source)) => remote = source,
            Ok(None) => is_source_known = false,
            Err(error) => {
                node.metrics.refused_proxy_header.increment(1);
                refusal::handshake_failed(node, remote, &error);
                return None;
            }
        }
    }
    // Bans and limits come before the expensive handshakes. Behind an HTTP proxy, they must wait for the request that names the client.
    let is_proxied =
        kind.transport.is_websocket() && is_source_known && websocket.trusts(remote.ip());
    let mut refusal = None;
    if !is_proxied && let Err(denied) = refusal::admit(node, &mut half_open, remote) {
        if !matches!(denied, Denied::Rate(_)) || !can_send_refusal(kind.transport, node) {
            return None;
        }
        refusal = Some(ReasonCode::ConnectionRateExceeded);
    }
    let (stream, peer) = if kind.transport == Transport::Tcp {
        (Stream::Tcp(socket), Peer::tcp(remote))
    } else {
        let mut client = remote;
        let admit = is_proxied.then_some(|forwarded| {
            client = forwarded;
            refusal::admit(node, &mut half_open, forwarded).map_err(UpgradeRefusal::from)
        });
        match magpie_transport::open(socket, remote, kind, websocket, node.tls(), admit).await {
            Ok(opened) => opened,
            Err(error) => {
                refusal::handshake_failed(node, client, &error);
                return None;
            }
        }
    };
    Some(Opened {
        stream,
        peer,
        anonymity: Anonymity {
            allowed: node.config.listener.allow_anonymous,
            is_loopback: kind.is_loopback,
        },
        half_open,
        opened_at,
        refusal,
    })
}

/// Backs off after failed accepts, so that a lack of file descriptors does not cause a busy loop.
#[derive(Default)]
struct Pause {
    failures: u32,
}

impl Pause {
    async fn after(&mut self, error: &io::Error) {
        // These errors concern one connection only, so the next accept may succeed.
        if matches!(
            error.kind(),
            io::ErrorKind::ConnectionAborted | io::ErrorKind::ConnectionReset
        ) {
            return;
        }
        if self.failures == 0 {
            warn!(%error, "cannot accept connections");
        }
        self.failures = (self.failures + 1).min(5);
        tokio::time::sleep(Duration::from_millis(25) * (1 << self.failures)).await;
    }
}
