//! The caller's side of a running node: its status and addresses, and requests to stop or to reload.

use std::fmt;
use std::net::SocketAddr;
use std::time::Duration;

use magpie_admin::api::reload::{ReloadRequest, Reloaded};
use magpie_broker::Listening;
use magpie_transport::{InMemory, Stream};
use tokio::sync::{mpsc, oneshot, watch};

/// Each request skips one stage of the shutdown, and there are fewer stages than this.
const STOP_REQUESTS_MAX: usize = 4;
/// Requests that wait for a reload. One reload answers them all, and further callers wait for capacity.
const RELOAD_REQUESTS_MAX: usize = 16;
/// Streams that wait to be accepted. Further callers wait for capacity.
const STREAMS_MAX: usize = 64;

/// Observes and controls a [`Node`](crate::Node). Cheap to clone. Dropping it does not stop the node.
#[derive(Debug, Clone)]
pub struct Handle {
    stops: mpsc::Sender<Stop>,
    streams: mpsc::Sender<Stream>,
    pub(crate) reloads: mpsc::Sender<ReloadRequest>,
    status: watch::Receiver<Status>,
    log_level: watch::Receiver<String>,
    addresses: watch::Receiver<Option<Addresses>>,
}

/// How a node stops.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Stop {
    /// Transfers leaderships and disconnects clients gradually first.
    Drain,
    /// Shuts down cleanly, without draining.
    Now,
}

/// How far a node has started, and whether it is ready.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Status {
    /// It is opening its data directory.
    Starting,
    /// It waits for free disk space, for this reason.
    WaitingForDisk(String),
    /// It runs but fails its readiness check, for this reason.
    NotReady(String),
    /// It can serve clients.
    Ready,
}

/// The addresses that a node has bound. A configured port 0 has been replaced by the real port.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Addresses {
    /// The MQTT listeners.
    pub clients: Listening,
    /// The HTTP server: API, dashboard, metrics and health checks.
    pub http: SocketAddr,
}

impl Handle {
    /// Asks the node to stop; [`Node::run`](crate::Node::run) returns when it has. Each further request skips the stage of the shutdown that is
    /// in progress.
    pub fn stop(&self, how: Stop) {
        // Fails only if the node has stopped, or has enough requests queued to skip every stage.
        let _ = self.stops.try_send(how);
    }

    /// Reloads the configuration file, the TLS certificates and the secrets, and reopens the audit log. A part that has not started yet reloads as soon as it has. A failure raises an alarm.
    pub fn reload(&self) {
        // Fails only if the node has stopped, or a reload is about to begin anyway.
        let _ = self.reloads.try_send(oneshot::channel().0);
    }

    /// Does the same as [`reload`](Self::reload), and waits for the result. `None` if the node has stopped.
    pub async fn reload_and_report(&self) -> Option<Reloaded> {
        Reloaded::request(&self.reloads).await
    }

    /// Connects an MQTT client over a stream within this process. The node drops the stream if it does not accept clients.
    pub async fn connect(&self, stream: impl InMemory + 'static) {
        // Fails only if the node has stopped.
        let _ = self.streams.send(Stream::InMemory(Box::new(stream))).await;
    }

    /// The current status and its changes. The channel closes when the node has stopped.
    pub fn status(&self) -> watch::Receiver<Status> {
        self.status.clone()
    }

    /// The setting `log_level` and its reloads, for the caller that owns the log subscriber.
    pub fn log_level(&self) -> watch::Receiver<String> {
        self.log_level.clone()
    }

    /// Waits until the node accepts clients, which it does from its first readiness on. `None` if it stopped before that.
    pub async fn listening(&self) -> Option<Addresses> {
        let mut addresses = self.addresses.clone();
        addresses.wait_for(Option::is_some).await.ok()?.clone()
    }
}

impl fmt::Display for Status {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Starting => f.write_str("starting"),
            Self::WaitingForDisk(why) => write!(f, "the node is waiting for disk space: {why}"),
            Self::NotReady(why) => write!(f, "not ready: {why}"),
            Self::Ready => f.write_str("ready"),
        }
    }
}

/// The node's ends of the channels of a [`Handle`].
pub(crate) struct Channels {
    pub(crate) stops: StopRequests,
    pub(crate) streams: mpsc::Receiver<Stream>,
    pub(crate) status: watch::Sender<Status>,
    pub(crate) addresses: watch::Sender<Option<Addresses>>,
}

impl Channels {
    pub(crate) fn new(
        log_level: watch::Receiver<String>,
    ) -> (Self, mpsc::Receiver<ReloadRequest>, Handle) {
        let (stop_sender, receiver) = mpsc::channel(STOP_REQUESTS_MAX);
        let (reload_sender, reloads) = mpsc::channel(RELOAD_REQUESTS_MAX);
        let (stream_sender, streams) = mpsc::channel(STREAMS_MAX);
        let channels = Self {
            streams,
            stops: StopRequests {
                receiver,
                was_requested: false,
            },
            status: watch::Sender::new(Status::Starting),
            addresses: watch::Sender::new(None),
        };
        let handle = Handle {
            stops: stop_sender,
            streams: stream_sender,
            reloads: reload_sender,
            log_level,
            status: channels.status.subscribe(),
            addresses: channels.addresses.subscribe(),
        };
        (channels, reloads, handle)
    }
}

/// Receives the calls of [`Handle::stop`].
pub(crate) struct StopRequests {
    receiver: mpsc::Receiver<Stop>,
    was_requested: bool,
}

impl StopRequests {
    /// Waits for the next request. Cancel safe.
    pub(crate) async fn next(&mut self) -> Stop {
        let Some(stop) = self.receiver.recv().await else {
            return std::future::pending().await;
        };
        self.was_requested = true;
        stop
    }

    /// Whether a stop has been requested, or is requested within `time`.
    pub(crate) async fn any_within(&mut self, time: Duration) -> bool {
        self.was_requested || tokio::time::timeout(time, self.next()).await.is_ok()
    }
}
