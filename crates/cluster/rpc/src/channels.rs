//! The client side: a pool of gRPC channels, with one HTTP/2 connection per node and [`Purpose`].
//!
//! A channel connects at its first call and reconnects on demand, with exponential backoff. Each attempt takes the address from the
//! [`Directory`] and resolves it again. The pool does not know which nodes are members or alive: `control` reports that to it.

mod dialler;

use std::collections::HashMap;
use std::fmt::Display;
use std::io;
use std::pin::Pin;
use std::sync::Arc;
use std::time::Duration;

use hyper_util::rt::TokioIo;
use magpie_dial::{Names, TcpStream};
use magpie_state::NodeId;
use magpie_task::{OpaqueArc, Throttle};
use parking_lot::Mutex;
use tokio::io::DuplexStream;
use tonic::service::interceptor::InterceptedService;
use tonic::transport::{Channel, Endpoint, Uri};
use tower::service_fn;

use super::call_error::CallError;
use super::directory::Directory;
use super::identity::{Credentials, Identity};
use super::limits::{
    CONNECTION_WINDOW_BYTES, FRAME_BYTES_MAX, KEEP_ALIVE_EVERY, KEEP_ALIVE_WITHIN,
    STREAM_WINDOW_BYTES,
};
use super::tls::NodeTls;
use dialler::{CONNECT_WITHIN, Dialler};

const LOG: &str = "magpie_cluster::calls";

/// A channel that adds this node's credentials to every call. Cheap to clone; connects at the first call.
pub type PeerChannel = InterceptedService<Channel, Credentials>;

/// Opens a byte stream to the cluster port of a node, through another node. TLS and authentication remain end to end.
pub type Tunnel =
    Arc<dyn Fn() -> Pin<Box<dyn Future<Output = io::Result<DuplexStream>> + Send>> + Send + Sync>;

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
    /// [Tunnels](Tunnel) to other nodes.
    Relay,
    /// Padded pings. On a link that loses large packets, they would block any other traffic.
    Probe,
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
    /// The nodes that are not dialled directly. Locked after `open`.
    tunnels: Mutex<HashMap<NodeId, Tunnel>>,
    /// By the path of the call.
    failures: Throttle<&'static str>,
}

struct PooledChannel {
    channel: PeerChannel,
    dialler: Arc<Dialler>,
}

impl Channels {
    /// Creates a pool that connects to the addresses in `directory`, without TLS.
    pub fn new(identity: Arc<Identity>, directory: Directory) -> Self {
        Self::with_tls(identity, directory, None)
    }

    /// Like [`new`](Self::new), with mTLS if `tls` is given.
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
                tunnels: Mutex::default(),
                failures: Throttle::default(),
            }),
        }
    }

    /// The directory in which the channels look up addresses.
    pub fn directory(&self) -> &Directory {
        &self.inner.directory
    }

    /// The identity that the channels present.
    pub fn identity(&self) -> &Arc<Identity> {
        &self.inner.identity
    }

    /// The channel to `node` for [`Purpose::Forwarding`].
    pub fn forwarding(&self, node: NodeId) -> PeerChannel {
        self.to(node, Purpose::Forwarding)
    }

    /// The channel to `node` for `purpose`, created on first use.
    pub fn to(&self, node: NodeId, purpose: Purpose) -> PeerChannel {
        let mut open = self.inner.open.lock();
        let pooled = open.entry((node, purpose)).or_insert_with(|| {
            let tunnel = self.inner.tunnels.lock().get(&node).cloned();
            self.dial_node(node, tunnel)
        });
        pooled.channel.clone()
    }

    /// Logs why the call with this path has failed, at most twice a minute for each path.
    pub fn log_failure(&self, call: &'static str, to: &dyn Display, cause: &CallError) {
        if self.inner.failures.admits_about(call) {
            tracing::info!(target: LOG, %to, call, %cause, "a call between nodes has failed");
        }
    }

    /// All pooled channels.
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

    /// Connects to `node` through `tunnel` from now on, or directly with `None`. Closes the existing connections.
    pub fn route(&self, node: NodeId, tunnel: Option<Tunnel>) {
        let open = self.inner.open.lock();
        let pooled = open.iter().filter(|((other, _), _)| *other == node);
        pooled.for_each(|(_, pooled)| pooled.dialler.route(tunnel.clone()));
        let mut tunnels = self.inner.tunnels.lock();
        match tunnel {
            Some(tunnel) => tunnels.insert(node, tunnel),
            None => tunnels.remove(&node),
        };
    }

    /// Creates an unpooled channel to `node`, to try a [route](Self::route).
    pub fn probe(&self, node: NodeId, tunnel: Option<Tunnel>) -> PeerChannel {
        self.dial_node(node, tunnel).channel
    }

    /// Opens a TCP connection to `node`, for the far end of another node's [`Tunnel`].
    ///
    /// # Errors
    /// The node has no address, or the connect failed.
    pub async fn connect(&self, node: NodeId) -> io::Result<TcpStream> {
        let address = self.inner.directory.address(node);
        let address = address.ok_or_else(|| io::Error::other("the node's address is unknown"))?;
        self.inner.names.connect(&address, CONNECT_WITHIN).await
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
            pooled
                .dialler
                .back_off(dialler::BACKOFF_MAX, address.clone());
            pooled.dialler.disconnect();
        }
    }

    /// Probes `node` with a TCP connect. `Some(true)` means that the connection was refused: the machine is up, but nothing listens.
    /// `Some(false)` means that it was accepted. `None` means a timeout, any other error, an unknown address, or a node behind a tunnel.
    pub async fn is_refused(&self, node: NodeId, within: Duration) -> Option<bool> {
        if self.inner.tunnels.lock().contains_key(&node) {
            return None;
        }
        let address = self.inner.directory.address(node)?;
        let dial = self.inner.names.connect(&address, within);
        match tokio::time::timeout(within, dial).await.ok()? {
            Ok(_) => Some(false),
            Err(error) if error.kind() == io::ErrorKind::ConnectionRefused => Some(true),
            Err(_) => None,
        }
    }

    /// Creates an unpooled channel to `host:port`, for calls to a node whose id is not known.
    pub fn stranger(&self, address: &str) -> PeerChannel {
        let address = address.to_owned();
        self.dial(None, None, move || Some(address.clone())).channel
    }

    /// Removes the channels to a former member from the pool. Each connection closes when its last user and call are gone.
    pub fn forget(&self, node: NodeId) {
        self.inner
            .open
            .lock()
            .retain(|(other, _), _| *other != node);
        self.inner.tunnels.lock().remove(&node);
    }

    /// Makes calls on a channel fail for `length`, as if a dial had just failed. For the tests of other crates.
    ///
    /// # Panics
    /// If the node has no address.
    #[doc(hidden)]
    pub fn pause(&self, node: NodeId, purpose: Purpose, length: Duration) {
        let _ = self.to(node, purpose);
        let address = self.inner.directory.address(node).expect("a known node");
        self.inner.open.lock()[&(node, purpose)]
            .dialler
            .back_off(length, address);
    }

    fn dial_node(&self, node: NodeId, tunnel: Option<Tunnel>) -> PooledChannel {
        let directory = self.inner.directory.clone();
        self.dial(Some(node), tunnel, move || directory.address(node))
    }

    fn dial(
        &self,
        target: Option<NodeId>,
        tunnel: Option<Tunnel>,
        address: impl Fn() -> Option<String> + Send + Sync + 'static,
    ) -> PooledChannel {
        let (names, tls) = (self.inner.names.clone(), self.inner.tls.clone());
        let dialler = Arc::new(Dialler::new(Box::new(address), names, tls, tunnel));
        let dials = Arc::clone(&dialler);
        let connector = service_fn(move |_: Uri| {
            let dialler = Arc::clone(&dials);
            async move { dialler.dial().await.map(TokioIo::new) }
        });
        let channel = Endpoint::from_static("http://peer")
            .initial_stream_window_size(STREAM_WINDOW_BYTES)
            .initial_connection_window_size(CONNECTION_WINDOW_BYTES)
            .max_frame_size(FRAME_BYTES_MAX)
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
