//! The client side: a pool of gRPC channels, with one HTTP/2 connection per node and [`Purpose`].
//!
//! A channel connects at its first call and reconnects on demand, with exponential backoff. Each attempt takes the address from the
//! [`Directory`] and resolves it again. The pool does not know which nodes are members or alive: `cluster` reports that to it.

use std::collections::HashMap;
use std::io;
use std::sync::Arc;
use std::time::Duration;

use hyper_util::rt::TokioIo;
use magpie_dial::Names;
use magpie_state::NodeId;
use magpie_task::OpaqueArc;
use parking_lot::Mutex;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;
use tonic::service::interceptor::InterceptedService;
use tonic::transport::{Channel, Endpoint, Uri};
use tower::service_fn;

use super::cancellable_socket::CancellableSocket;
use super::directory::Directory;
use super::identity::{Credentials, Identity};
use super::serve::{
    CONNECTION_WINDOW_BYTES, KEEP_ALIVE_EVERY, KEEP_ALIVE_WITHIN, STREAM_WINDOW_BYTES,
};
use super::socket::Socket;
use super::tls::NodeTls;

/// The timeout of a TCP connect, not counting the DNS lookup.
const CONNECT_WITHIN: Duration = Duration::from_secs(2);
/// The backoff after the first failed dial. It doubles up to [`BACKOFF_MAX`]. Calls fail immediately during a backoff.
const BACKOFF_MIN: Duration = Duration::from_millis(50);
const BACKOFF_MAX: Duration = Duration::from_secs(1);

/// A channel that adds this node's credentials to every call. Cheap to clone; connects at the first call.
pub type PeerChannel = InterceptedService<Channel, Credentials>;

/// A class of traffic. Each class has its own connection, so that it cannot starve the others.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub enum Purpose {
    /// Heartbeats, votes, leadership transfers and small queries, which need low latency.
    Control,
    /// Long-polling requests, many of which may be open at a time.
    Waiting,
    /// Raft entries from a leader to its followers.
    Log,
    /// Raft snapshots, which are large and would delay entries.
    Snapshot,
    /// Message traffic: publish streams, tails and peer links.
    Forwarding,
    /// Operators' queries, whose large responses must not delay messages.
    Operators,
}

/// The pool of this node's channels. Cheap to clone. It must be used inside a tokio runtime, which then runs the connections.
#[derive(Clone)]
pub struct Channels {
    inner: OpaqueArc<ChannelPool>,
}

struct ChannelPool {
    identity: Arc<Identity>,
    directory: Directory,
    names: Names,
    tls: Option<Arc<NodeTls>>,
    open: Mutex<HashMap<(NodeId, Purpose), PooledChannel>>,
}

struct PooledChannel {
    channel: PeerChannel,
    dialler: Arc<Dialler>,
}

impl Channels {
    /// Creates a pool that connects to the addresses in `directory`, without TLS.
    #[must_use]
    pub fn new(identity: Arc<Identity>, directory: Directory) -> Self {
        Self::with_tls(identity, directory, None)
    }

    /// Like [`new`](Self::new), with mTLS if `tls` is given.
    #[must_use]
    pub fn with_tls(
        identity: Arc<Identity>,
        directory: Directory,
        tls: Option<Arc<NodeTls>>,
    ) -> Self {
        Self {
            inner: OpaqueArc::new(ChannelPool {
                identity,
                directory,
                names: Names::default(),
                tls,
                open: Mutex::default(),
            }),
        }
    }

    /// The directory in which the channels look up addresses.
    #[must_use]
    pub fn directory(&self) -> &Directory {
        &self.inner.directory
    }

    /// The identity that the channels present.
    #[must_use]
    pub fn identity(&self) -> &Arc<Identity> {
        &self.inner.identity
    }

    /// The channel to `node` for [`Purpose::Forwarding`].
    #[must_use]
    pub fn forwarding(&self, node: NodeId) -> PeerChannel {
        self.to(node, Purpose::Forwarding)
    }

    /// The channel to `node` for `purpose`, created on first use.
    #[must_use]
    pub fn to(&self, node: NodeId, purpose: Purpose) -> PeerChannel {
        let mut open = self.inner.open.lock();
        let pooled = open.entry((node, purpose)).or_insert_with(|| {
            let directory = self.inner.directory.clone();
            self.dial(Some(node), move || directory.address(node))
        });
        pooled.channel.clone()
    }

    /// All pooled channels.
    #[must_use]
    pub fn all(&self) -> Vec<PeerChannel> {
        let open = self.inner.open.lock();
        open.values().map(|pooled| pooled.channel.clone()).collect()
    }

    /// Reports that `node` is alive, and ends its backoff: the next call dials immediately. If the network works in one direction only,
    /// each report costs one more failed dial per channel.
    pub fn heard_from(&self, node: NodeId) {
        let open = self.inner.open.lock();
        let pooled = open.iter().filter(|((other, _), _)| *other == node);
        pooled.for_each(|(_, pooled)| pooled.dialler.end_backoff());
    }

    /// Sets the address of `node`. If it has changed, closes the connections to the old address, where another node may be listening by
    /// now.
    pub fn move_to(&self, node: NodeId, address: impl Into<String>) {
        if self.inner.directory.set(node, address) {
            let open = self.inner.open.lock();
            let pooled = open.iter().filter(|((other, _), _)| *other == node);
            pooled.for_each(|(_, pooled)| pooled.dialler.disconnect());
        }
    }

    /// Reports that a different node responded at the address of `node`. Closes its connections and backs off before the next dial, by
    /// which time DNS may return another address.
    pub fn mistaken(&self, node: NodeId) {
        let Some(address) = self.inner.directory.address(node) else {
            return;
        };
        let open = self.inner.open.lock();
        let pooled = open.iter().filter(|((other, _), _)| *other == node);
        for (_, pooled) in pooled {
            *pooled.dialler.backoff.lock() = Backoff::after(BACKOFF_MAX, address.clone());
            pooled.dialler.disconnect();
        }
    }

    /// Probes `node` with a TCP connect. `Some(true)` means that the connection was refused: the machine is up, but nothing listens.
    /// `Some(false)` means that it was accepted. `None` means a timeout, any other error, or an unknown address.
    pub async fn is_refused(&self, node: NodeId, within: Duration) -> Option<bool> {
        let address = self.inner.directory.address(node)?;
        let dial = self.inner.names.connect(&address, within);
        match tokio::time::timeout(within, dial).await.ok()? {
            Ok(_) => Some(false),
            Err(error) if error.kind() == io::ErrorKind::ConnectionRefused => Some(true),
            Err(_) => None,
        }
    }

    /// Creates an unpooled channel to `host:port`, for calls to a node whose id is not known.
    #[must_use]
    pub fn stranger(&self, address: &str) -> PeerChannel {
        let address = address.to_owned();
        self.dial(None, move || Some(address.clone())).channel
    }

    /// Removes the channels to a former member from the pool. Each connection closes when its last user and call are gone.
    pub fn forget(&self, node: NodeId) {
        self.inner
            .open
            .lock()
            .retain(|(other, _), _| *other != node);
    }

    /// Makes calls on a channel fail for `length`, as if a dial had just failed. For the tests of other crates.
    ///
    /// # Panics
    /// If the node has no address.
    #[doc(hidden)]
    pub fn pause(&self, node: NodeId, purpose: Purpose, length: Duration) {
        let _ = self.to(node, purpose);
        let address = self.inner.directory.address(node).expect("a known node");
        *self.inner.open.lock()[&(node, purpose)]
            .dialler
            .backoff
            .lock() = Backoff::after(length, address);
    }

    fn dial(
        &self,
        target: Option<NodeId>,
        address: impl Fn() -> Option<String> + Send + Sync + 'static,
    ) -> PooledChannel {
        let dialler = Arc::new(Dialler {
            address: Box::new(address),
            names: self.inner.names.clone(),
            tls: self.inner.tls.clone(),
            backoff: Mutex::default(),
            cancel: Mutex::default(),
        });
        let dials = Arc::clone(&dialler);
        let connector = service_fn(move |_: Uri| {
            let dialler = Arc::clone(&dials);
            async move { dialler.dial().await.map(TokioIo::new) }
        });
        let channel = Endpoint::from_static("http://peer")
            .initial_stream_window_size(STREAM_WINDOW_BYTES)
            .initial_connection_window_size(CONNECTION_WINDOW_BYTES)
            .http2_keep_alive_interval(KEEP_ALIVE_EVERY)
            .keep_alive_timeout(KEEP_ALIVE_WITHIN)
            .keep_alive_while_idle(true)
            .connect_with_connector_lazy(connector);
        let credentials = Credentials::new(Arc::clone(&self.inner.identity), target);
        PooledChannel {
            channel: InterceptedService::new(channel, credentials),
            dialler,
        }
    }
}

/// Opens the connections of one channel, and backs off after each failure.
struct Dialler {
    address: Box<dyn Fn() -> Option<String> + Send + Sync>,
    names: Names,
    tls: Option<Arc<NodeTls>>,
    backoff: Mutex<Backoff>,
    /// Cancelling this token closes the current connection.
    cancel: Mutex<CancellationToken>,
}

#[derive(Default)]
struct Backoff {
    length: Duration,
    until: Option<Instant>,
    /// The address that failed. A different address is dialled without waiting.
    address: String,
    /// The error of the failed dial, which calls receive during the backoff.
    error: String,
}

impl Backoff {
    fn after(length: Duration, address: String) -> Self {
        Self {
            length,
            until: Some(Instant::now() + length),
            address,
            error: String::new(),
        }
    }
}

impl Dialler {
    async fn dial(&self) -> io::Result<CancellableSocket> {
        // Take the token before reading the address, so that a concurrent address change also cancels this connection.
        let cancel = self.cancel.lock().clone();
        let Some(address) = (self.address)() else {
            return Err(io::Error::other("the node's address is unknown"));
        };
        {
            let backoff = self.backoff.lock();
            if backoff.address == address
                && backoff.until.is_some_and(|until| Instant::now() < until)
            {
                return Err(io::Error::other(backoff.error.clone()));
            }
        }
        let outcome = self.open(&address).await;
        let mut backoff = self.backoff.lock();
        *backoff = match &outcome {
            Ok(_) => Backoff::default(),
            Err(error) => Backoff {
                error: error.to_string(),
                ..Backoff::after(
                    (backoff.length * 2).clamp(BACKOFF_MIN, BACKOFF_MAX),
                    address,
                )
            },
        };
        outcome.map(|socket| CancellableSocket::new(socket, cancel))
    }

    async fn open(&self, address: &str) -> io::Result<Socket> {
        let connect = || self.names.connect(address, CONNECT_WITHIN);
        if let Some(tls) = &self.tls {
            match tls.connect(address, connect().await?).await {
                Ok(socket) => return Ok(socket),
                Err(error) if tls.falls_back_after(&error) => {}
                Err(error) => {
                    tls.warn_handshake_failed(&address, &error);
                    return Err(error);
                }
            }
        }
        connect().await.map(Socket::Tcp)
    }

    fn disconnect(&self) {
        std::mem::take(&mut *self.cancel.lock()).cancel();
    }

    fn end_backoff(&self) {
        self.backoff.lock().until = None;
    }
}
