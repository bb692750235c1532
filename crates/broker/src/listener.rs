//! Accepts network connections, applies the connection limits and address bans, and runs the PROXY, TLS and WebSocket handshakes.
//!
//! It reads no MQTT. A connection that passes continues in `connection`, on the same task.

mod admission;
mod refusal;
pub(crate) mod ticket_sharing;

use std::io;
use std::net::{Ipv4Addr, SocketAddr};
use std::sync::Arc;
use std::time::{Duration, Instant};

use magpie_cluster::Attach;
use magpie_codec::ReasonCode;
use magpie_dial::TcpStream;
use magpie_transport::{Kind, Listener, Peer, Stream, Transport, UpgradeRefusal};
use tokio::time::timeout_at;
use tokio_util::sync::CancellationToken;
use tracing::warn;

use self::admission::{Admission, Turn};
use self::refusal::Denied;
use crate::auth::credentials::Anonymity;
use crate::connection::Opened;
use crate::context::{HalfOpen, NodeContext};
use crate::{connection, task};

/// Accepts connections until `stop` is cancelled.
pub(crate) async fn run(listener: Listener, node: Arc<NodeContext>, stop: CancellationToken) {
    let admission = Admission::new();
    let renewing = admission.renew(|| node.cluster.writes_in_flight());
    let work = async { tokio::join!(renewing, accept_all(&listener, &admission, &node)) };
    stop.run_until_cancelled(work).await;
}

async fn accept_all(listener: &Listener, admission: &Arc<Admission>, node: &Arc<NodeContext>) {
    let mut pause = Pause::default();
    loop {
        match listener.socket.accept().await {
            Ok((socket, remote)) => {
                pause = Pause::default();
                accept(socket, remote, listener.kind, admission, node);
            }
            Err(error) => {
                node.metrics.accept_errors.increment(1);
                pause.after(&error).await;
            }
        }
    }
}

// [MQTT-4.2.0-1], [MQTT-7.1.1-1 v3.1.1]: TCP, TLS and WebSocket. A client needs no extension of MQTT [MQTT-7.0.0-2 v3.1.1].
fn accept(
    socket: TcpStream,
    remote: SocketAddr,
    kind: Kind,
    admission: &Arc<Admission>,
    node: &Arc<NodeContext>,
) {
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
        admission: Arc::clone(admission),
        half_open,
        opened_at,
    };
    let node = Arc::clone(node);
    // The future is boxed, because only the start of the connection needs its memory.
    let opening = Box::pin(async move {
        let opened = open_in_time(&node, incoming).await?;
        Some(connection::run(node, opened))
    });
    task::spawn_in(connection::span(), async move {
        let _slot = slot;
        if let Some(running) = opening.await {
            running.await;
        }
    });
}

/// Serves a stream that has no socket. Of the limits, only the numbers of connections apply.
pub(crate) fn accept_in_memory(stream: Stream, node: &Arc<NodeContext>) {
    let (Some(slot), Some(half_open)) = (node.take_slot(), node.take_half_open()) else {
        return node.metrics.refused_connection_limit.increment(1);
    };
    node.metrics.connects.increment(1);
    let opened = Opened {
        stream,
        peer: Peer::tcp((Ipv4Addr::LOCALHOST, 0).into()),
        anonymity: Anonymity {
            allowed: node.config.listener.allow_anonymous,
            is_loopback: true,
        },
        half_open,
        opened_at: Instant::now(),
        refusal: None,
    };
    let span = connection::span();
    let running = span.in_scope(|| connection::run(Arc::clone(node), opened));
    task::spawn_in(span, async move {
        let _slot = slot;
        running.await;
    });
}

/// An accepted connection from which nothing has been read.
struct Incoming {
    socket: TcpStream,
    remote: SocketAddr,
    kind: Kind,
    admission: Arc<Admission>,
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
    let opening = timeout_at(deadline.into(), open_mqtt(node, incoming));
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
        admission,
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
    let turn = match wait_for_turn(node, &socket, remote, kind, &admission, opened_at).await {
        Ok(turn) => turn,
        Err(NoTurn::Busy) if can_send_refusal(kind.transport, node) => {
            refusal.get_or_insert(ReasonCode::ServerBusy);
            None
        }
        Err(_) => return None,
    };
    let (stream, peer) = if kind.transport == Transport::Tcp {
        (Stream::Tcp(socket), Peer::tcp(remote))
    } else {
        let mut client = remote;
        let admit = is_proxied.then_some(|forwarded| {
            client = forwarded;
            refusal::admit(node, &mut half_open, forwarded).map_err(UpgradeRefusal::from)
        });
        match magpie_transport::open(socket, remote, kind, websocket, node.tls(), admit, turn).await
        {
            Ok(opened) => opened,
            Err(error) => {
                refusal::handshake_failed(node, client, &error);
                return None;
            }
        }
    };
    match stream.is_resumed() {
        Some(true) => node.metrics.tls_resumed.increment(1),
        Some(false) => node.metrics.tls_full.increment(1),
        None => {}
    }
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

/// Why a connection got no turn. It has been counted.
enum NoTurn {
    Busy,
    Ended,
}

/// Waits for the client's first bytes, and then for its turn. A silent client on plain TCP needs none: its session times out at once.
async fn wait_for_turn(
    node: &NodeContext,
    socket: &TcpStream,
    remote: SocketAddr,
    kind: Kind,
    admission: &Arc<Admission>,
    opened_at: Instant,
) -> Result<Option<Turn>, NoTurn> {
    let within = node.config.session.connect_timeout;
    let begun = magpie_transport::begun(socket, kind, &node.config.websocket);
    if kind.transport != Transport::Tcp {
        begun.await.map_err(|error| {
            refusal::handshake_failed(node, remote, &error);
            NoTurn::Ended
        })?;
    } else if timeout_at((opened_at + within).into(), begun)
        .await
        .is_err()
    {
        return Ok(None);
    }
    let queued_at = Instant::now();
    // A client that is admitted has at least half of its time left, so the work is not wasted.
    let Some(turn) = admission.turn(opened_at + within / 2).await else {
        node.metrics.refused_busy.increment(1);
        let why = "connection refused: more clients are connecting than the node can admit";
        refusal::log(node, remote, why, None);
        return Err(NoTurn::Busy);
    };
    // An earlier end of stream may be a half-close by a client that sent everything at once.
    if queued_at.elapsed() >= Attach::GIVES_UP_AFTER && magpie_transport::has_closed(socket).await {
        node.metrics.refused_abandoned.increment(1);
        return Err(NoTurn::Ended);
    }
    Ok(Some(turn))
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
