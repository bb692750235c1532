//! Accepts network connections, applies the connection limits and address bans, and runs the PROXY, TLS and WebSocket handshakes.
//!
//! It reads no MQTT. A connection that passes continues in `connection`, on the same task.

mod admission;
mod refusal;
pub(crate) mod ticket_sharing;
mod tls_files;

use std::io;
use std::net::{Ipv4Addr, SocketAddr};
use std::sync::Arc;
use std::time::{Duration, Instant};

use magpie_cluster::CertificateCheck;
use magpie_codec::ReasonCode;
use magpie_dial::TcpStream;
use magpie_task::{Backoff, Live};
use magpie_transport::{Kind, Listener, Peer, Stream, Transport, UpgradeRefusal};
use tokio::time::timeout_at;
use tokio_util::sync::CancellationToken;
use tracing::warn;

use self::admission::{Admission, Turn};
use self::refusal::{Denied, Gate};
use self::tls_files::TlsFiles;
use crate::config::Config;
use crate::connection::{self, Opened, Shared};
use crate::limits::connect_rate::ConnectRates;
use crate::limits::slots::{HalfOpen, Slots};
use crate::memory::Action;
use crate::{abandoned, task};

/// The state that a node's listeners share.
pub(crate) struct Acceptor {
    config: Arc<Config>,
    pub(crate) slots: Arc<Slots>,
    gate: Gate,
    pub(crate) tls_files: TlsFiles,
    /// Each accepted connection gets this pointer.
    shared: Arc<Shared>,
}

impl Acceptor {
    pub(crate) fn new(shared: Arc<Shared>) -> Self {
        let config = &shared.config.listener;
        let gate = Gate {
            rates: Live::new(connect_rates(&shared.config)),
            access: Arc::clone(&shared.access),
            metrics: Arc::clone(&shared.metrics),
        };
        Self {
            config: Arc::clone(&shared.config),
            slots: Arc::new(Slots::new(config)),
            gate,
            tls_files: TlsFiles::new(Arc::clone(&shared)),
            shared,
        }
    }

    pub(crate) fn set_rates(&self, config: &Config) {
        self.gate.rates.set(connect_rates(config));
    }
}

/// Lets the scheduler look certificates up in this node's revocation lists.
pub(crate) fn revocation_check(acceptor: &Arc<Acceptor>) -> CertificateCheck {
    // The acceptor holds the cluster, which holds the check.
    let acceptor = Arc::downgrade(acceptor);
    Arc::new(move |clients| acceptor.upgrade()?.tls_files.are_revoked(clients).ok())
}

fn connect_rates(Config { listener, .. }: &Config) -> ConnectRates {
    ConnectRates::new(
        listener.max_connect_rate,
        listener.max_connect_rate_per_address,
    )
}

/// Accepts connections until `stop` is cancelled.
pub(crate) async fn run(listener: Listener, acceptor: Arc<Acceptor>, stop: CancellationToken) {
    let admission = Admission::new();
    let Shared {
        cluster, sessions, ..
    } = &*acceptor.shared;
    let renewing = admission.renew(
        || cluster.members.idle_commit_time(),
        || async {
            tokio::join!(cluster.writes_in_flight(), sessions.startups.done());
            cluster.memberships.are_used()
        },
    );
    let accepting = accept_all(&listener, &admission, &acceptor);
    let work = async { tokio::join!(renewing, accepting) };
    stop.run_until_cancelled(work).await;
}

async fn accept_all(listener: &Listener, admission: &Arc<Admission>, acceptor: &Arc<Acceptor>) {
    let mut pause = Pause::default();
    loop {
        match listener.socket.accept().await {
            Ok((socket, remote)) => {
                pause = Pause::default();
                accept(socket, remote, listener.kind, admission, acceptor);
            }
            Err(error) => {
                acceptor.gate.metrics.accept_errors.increment(1);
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
    acceptor: &Arc<Acceptor>,
) {
    let opened_at = Instant::now();
    let gate = &acceptor.gate;
    let metrics = &acceptor.gate.metrics;
    let listener = gate.access.listeners.get(kind.listener);
    let refuse = |counter, why| {
        listener.refused.increment(1);
        gate.refuse(counter, kind, remote, why);
    };
    let Some(listener_slot) = listener.take_slot() else {
        listener.refused.increment(1);
        metrics.refused_connection_limit.increment(1);
        let why = "connection refused: the listener's max_connections reached";
        return gate.log(kind, remote, why, None);
    };
    let Some(slot) = acceptor.slots.take() else {
        let why = "connection refused: max_connections reached";
        return refuse(&metrics.refused_connection_limit, why);
    };
    let Some(half_open) = acceptor.slots.take_half_open() else {
        let why = "connection refused: max_half_open reached";
        return refuse(&metrics.refused_half_open_limit, why);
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
    let acceptor = Arc::clone(acceptor);
    // The future is boxed, because only the start of the connection needs its memory.
    let opening = Box::pin(async move {
        let opened = open_in_time(&acceptor, incoming).await;
        if opened.as_ref().is_none_or(|it| it.refusal.is_some()) {
            let listeners = &acceptor.shared.access.listeners;
            listeners.get(kind.listener).refused.increment(1);
        }
        Some(connection::run(Arc::clone(&acceptor.shared), opened?))
    });
    task::spawn_in(connection::span(), async move {
        let _slots = (slot, listener_slot);
        if let Some(running) = opening.await {
            running.await;
        }
    });
}

/// Serves a stream that has no socket. Of the limits, only the numbers of connections apply.
pub(crate) fn accept_in_memory(stream: Stream, acceptor: &Acceptor) {
    let slots = &acceptor.slots;
    let metrics = &acceptor.gate.metrics;
    let (Some(slot), Some(half_open)) = (slots.take(), slots.take_half_open()) else {
        return metrics.refused_connection_limit.increment(1);
    };
    metrics.connects.increment(1);
    let opened = Opened {
        stream,
        peer: Peer::tcp((Ipv4Addr::LOCALHOST, 0).into()),
        half_open,
        opened_at: Instant::now(),
        refusal: None,
    };
    let span = connection::span();
    let running = span.in_scope(|| connection::run(Arc::clone(&acceptor.shared), opened));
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
fn can_send_refusal(transport: Transport, acceptor: &Acceptor) -> bool {
    transport == Transport::Tcp
        && acceptor.slots.half_open() < acceptor.config.listener.max_half_open / 2
}

/// Runs the steps before MQTT within the CONNECT timeout. `None` means that the connection was refused and counted.
async fn open_in_time(acceptor: &Acceptor, incoming: Incoming) -> Option<Opened> {
    let remote = incoming.remote;
    let kind = incoming.kind;
    if kind.transport == Transport::Tcp && !kind.has_proxy_header {
        // Plain TCP has no handshake to time out; the session enforces the CONNECT timeout.
        return open_mqtt(acceptor, incoming).await;
    }
    let deadline =
        magpie_task::deadline(incoming.opened_at, acceptor.config.session.connect_timeout);
    let opening = timeout_at(deadline.into(), open_mqtt(acceptor, incoming));
    opening.await.unwrap_or_else(|_| {
        let gate = &acceptor.gate;
        let why = "connection refused: the handshake exceeded session.connect_timeout";
        gate.refuse(&gate.metrics.refused_too_slow, kind, remote, why);
        None
    })
}

async fn open_mqtt(acceptor: &Acceptor, incoming: Incoming) -> Option<Opened> {
    let Incoming {
        mut socket,
        mut remote,
        kind,
        admission,
        mut half_open,
        opened_at,
    } = incoming;
    let websocket = &acceptor.config.websocket;
    let listener = acceptor.shared.access.listeners.get(kind.listener);
    let mut is_source_known = true;
    let mut proxied_certificate = None;
    let config = &acceptor.config.listener;
    if kind.has_proxy_header
        && (!config.is_proxy_header_optional(&listener.endpoint)
            || magpie_transport::begins_with_proxy_header(&mut socket).await)
    {
        match magpie_transport::proxy_header(&mut socket).await {
            Ok(header) => {
                proxied_certificate = header
                    .verified_name
                    .and_then(|name| acceptor.gate.certificate_of_proxy(kind, remote, name));
                is_source_known = header.client.is_some();
                remote = header.client.unwrap_or(remote);
            }
            Err(error) => {
                acceptor.gate.metrics.refused_proxy_header.increment(1);
                acceptor.gate.handshake_failed(kind, remote, &error);
                return None;
            }
        }
    }
    // Bans and limits come before the expensive handshakes. Behind an HTTP proxy, they must wait for the request that names the client.
    let is_proxied =
        kind.transport.is_websocket() && is_source_known && websocket.trusts(remote.ip());
    let admitted = if is_proxied {
        Ok(())
    } else {
        acceptor.gate.admit(&mut half_open, kind, remote)
    };
    let mut refusal = match admitted {
        Ok(()) => refusal_for_memory(acceptor, kind, remote),
        Err(Denied::Rate(_)) => Some(ReasonCode::ConnectionRateExceeded),
        Err(_) => return None,
    };
    if refusal.is_some() && !can_send_refusal(kind.transport, acceptor) {
        return None;
    }
    let mut turn = None;
    if refusal.is_none() {
        match wait_for_turn(acceptor, &mut socket, remote, kind, &admission, opened_at).await {
            Ok(taken) => turn = taken,
            Err(NoTurn::Busy) if can_send_refusal(kind.transport, acceptor) => {
                refusal = Some(ReasonCode::ServerBusy);
            }
            Err(_) => return None,
        }
    }
    let peer = Peer {
        remote,
        transport: kind.transport,
        listener: Some(kind.listener),
        certificate: proxied_certificate,
    };
    let (stream, peer) = if kind.transport == Transport::Tcp {
        (Stream::Tcp(socket), peer)
    } else {
        let mut client = remote;
        let admit = is_proxied.then_some(|forwarded| {
            client = forwarded;
            let admitted = acceptor.gate.admit(&mut half_open, kind, forwarded);
            admitted.map_err(UpgradeRefusal::from)
        });
        let tls = listener.tls.as_ref();
        match magpie_transport::open(socket, peer, kind, websocket, tls, admit, turn).await {
            Ok(opened) => opened,
            Err(error) => {
                acceptor.gate.handshake_failed(kind, client, &error);
                return None;
            }
        }
    };
    match stream.is_resumed() {
        Some(true) => acceptor.gate.metrics.tls_resumed.increment(1),
        Some(false) => acceptor.gate.metrics.tls_full.increment(1),
        None => {}
    }
    Some(Opened {
        stream,
        peer,
        half_open,
        opened_at,
        refusal,
    })
}

/// Refuses and counts a new connection if the node is short of memory.
fn refusal_for_memory(acceptor: &Acceptor, kind: Kind, remote: SocketAddr) -> Option<ReasonCode> {
    let memory = &acceptor.shared.memory;
    if !memory.refuses_connections(acceptor.slots.connections()) {
        return None;
    }
    memory.note(Action::RefuseConnection, 1);
    let gate = &acceptor.gate;
    let why = "connection refused: the node is short of memory";
    gate.refuse(&gate.metrics.refused_memory, kind, remote, why);
    Some(ReasonCode::ServerBusy)
}

/// Why a connection got no turn. It has been counted.
enum NoTurn {
    Busy,
    Ended,
}

/// Waits for the client's first bytes, and then for its turn. A silent client on plain TCP needs none: its session times out at once.
async fn wait_for_turn(
    acceptor: &Acceptor,
    socket: &mut TcpStream,
    remote: SocketAddr,
    kind: Kind,
    admission: &Arc<Admission>,
    opened_at: Instant,
) -> Result<Option<Turn>, NoTurn> {
    let deadline = magpie_task::deadline(opened_at, acceptor.config.session.connect_timeout);
    let log = |why| acceptor.gate.log(kind, remote, why, None);
    let begun = magpie_transport::begun(socket, kind, &acceptor.config.websocket, log);
    if kind.transport != Transport::Tcp {
        begun.await.map_err(|error| {
            acceptor.gate.handshake_failed(kind, remote, &error);
            NoTurn::Ended
        })?;
    } else if timeout_at(deadline.into(), begun).await.is_err() {
        return Ok(None);
    }
    let queued_at = Instant::now();
    // A client that is admitted has at least half of its remaining time left, so the work is not wasted.
    let remaining = deadline.saturating_duration_since(queued_at);
    let Some(turn) = admission.turn(queued_at + remaining / 2).await else {
        let gate = &acceptor.gate;
        let why = "connection refused: more clients are connecting than the node can admit";
        gate.refuse(&gate.metrics.refused_busy, kind, remote, why);
        return Err(NoTurn::Busy);
    };
    if abandoned::before_reading(socket, queued_at.elapsed()) {
        acceptor.gate.metrics.refused_abandoned.increment(1);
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
        tokio::time::sleep(Backoff::Prompt.after(self.failures, Duration::from_secs(1))).await;
        self.failures = self.failures.saturating_add(1);
    }
}
