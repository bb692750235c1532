//! The hook by which the simulation replaces the network. It exists only in debug builds.

use std::io;
use std::net::SocketAddr;
use std::pin::Pin;
use std::sync::OnceLock;
use std::task::{Context, Poll};
use std::time::{Duration, Instant};

use futures::future::BoxFuture;
use tokio::io::{AsyncBufReadExt as _, AsyncRead, BufReader, DuplexStream, ReadBuf};
use tokio::sync::{Mutex, mpsc, watch};

use crate::TcpStream;

static NETWORK: OnceLock<&'static dyn Network> = OnceLock::new();

/// The network of the simulated machine on which the calling thread runs.
pub trait Network: Sync {
    /// Accepts connections until the receiver is dropped.
    fn listen(&self, port: u16) -> mpsc::Receiver<Stream>;

    /// Connects to `HOST:PORT`.
    fn connect(&self, address: &str) -> BoxFuture<'static, io::Result<Stream>>;
}

/// Makes all later sockets of this process simulated. Only the first call counts.
pub fn install(network: &'static dyn Network) {
    NETWORK.get_or_init(|| network);
}

pub(crate) fn network() -> Option<&'static dyn Network> {
    NETWORK.get().copied()
}

/// The input of a connection as the simulated kernel knows it, even while the node is frozen.
#[derive(Debug)]
pub struct Received {
    /// The total, including the bytes that the node has read.
    pub bytes: usize,
    /// When the last bytes arrived, or else the connection.
    pub last_at: Instant,
    /// The peer has closed or reset the connection.
    pub is_closed: bool,
}

/// The node's end of a simulated connection.
#[derive(Debug)]
pub struct Stream {
    pipe: BufReader<DuplexStream>,
    peer: SocketAddr,
    received: watch::Receiver<Received>,
    read_bytes: usize,
}

impl Stream {
    /// The simulation carries the bytes between the other end of `pipe` and `peer`.
    pub fn new(pipe: DuplexStream, peer: SocketAddr, received: watch::Receiver<Received>) -> Self {
        let pipe = BufReader::new(pipe);
        Self {
            pipe,
            peer,
            received,
            read_bytes: 0,
        }
    }

    pub(crate) fn has_unread_bytes(&self) -> bool {
        self.received.borrow().bytes > self.read_bytes
    }

    pub(crate) fn silence_if_closed(&self) -> Option<Duration> {
        let received = self.received.borrow();
        received.is_closed.then(|| received.last_at.elapsed())
    }

    pub(crate) async fn peek(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        io::Read::read(&mut self.pipe.fill_buf().await?, buffer)
    }

    pub(crate) const fn peer_addr(&self) -> io::Result<SocketAddr> {
        Ok(self.peer)
    }

    pub(crate) const fn pinned(&mut self) -> Pin<&mut BufReader<DuplexStream>> {
        Pin::new(&mut self.pipe)
    }
}

impl AsyncRead for Stream {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let before = buffer.filled().len();
        let read = self.pinned().poll_read(cx, buffer);
        self.read_bytes += buffer.filled().len() - before;
        read
    }
}

/// A simulated listening socket.
#[derive(Debug)]
pub struct Listener {
    address: SocketAddr,
    accepted: Mutex<mpsc::Receiver<Stream>>,
}

impl Listener {
    pub(crate) fn new(network: &dyn Network, address: SocketAddr) -> Self {
        let accepted = Mutex::new(network.listen(address.port()));
        Self { address, accepted }
    }

    pub(crate) async fn accept(&self) -> io::Result<(TcpStream, SocketAddr)> {
        let stream = self.accepted.lock().await.recv().await;
        let stream = stream.ok_or(io::ErrorKind::NetworkDown)?;
        let peer = stream.peer;
        Ok((TcpStream::Simulated(Box::new(stream)), peer))
    }

    pub(crate) const fn local_addr(&self) -> io::Result<SocketAddr> {
        Ok(self.address)
    }
}
