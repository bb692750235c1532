//! The TCP sockets of a node. In a release they are tokio's; in a debug build they may belong to the simulation.

use std::io::{self, IoSlice};
use std::mem::MaybeUninit;
use std::net::SocketAddr;
use std::pin::Pin;
use std::task::{Context, Poll};
use std::time::Duration;

use hyper_util::client::legacy::connect::{Connected, Connection};
use socket2::SockRef;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};

#[cfg(debug_assertions)]
use crate::simulated;

/// A TCP connection.
#[derive(Debug)]
pub enum TcpStream {
    /// A socket of the operating system.
    Real(tokio::net::TcpStream),
    /// A socket of the simulation.
    #[cfg(debug_assertions)]
    Simulated(Box<simulated::Stream>),
}

/// Evaluates one expression for either kind of socket.
macro_rules! either {
    ($socket:expr, $it:ident => $call:expr) => {
        match $socket {
            Self::Real($it) => $call,
            #[cfg(debug_assertions)]
            Self::Simulated($it) => $call,
        }
    };
}

impl TcpStream {
    /// The socket of the operating system; `None` in a simulation.
    pub const fn real(&self) -> Option<&tokio::net::TcpStream> {
        match self {
            Self::Real(it) => Some(it),
            #[cfg(debug_assertions)]
            Self::Simulated(_) => None,
        }
    }

    /// Waits for bytes, and copies them without consuming them.
    ///
    /// # Errors
    /// Those of the socket.
    pub async fn peek(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        either!(self, it => it.peek(buffer).await)
    }

    /// Whether the kernel has bytes for it. A read finds them only after the runtime has reported
    /// the socket as readable, which may be later.
    pub fn has_unread_bytes(&self) -> bool {
        match self {
            Self::Real(it) => {
                let peeked = SockRef::from(it).peek(&mut [MaybeUninit::uninit()]);
                matches!(peeked, Ok(1..))
            }
            #[cfg(debug_assertions)]
            Self::Simulated(it) => it.has_unread_bytes(),
        }
    }

    /// The number of bytes that the kernel has received, and that were not read yet. 0 in a simulation.
    pub fn unread_bytes(&self) -> usize {
        let unread = self
            .real()
            .and_then(|it| rustix::io::ioctl_fionread(it).ok());
        unread.map_or(0, |it| it as usize)
    }

    /// Fixes the size of the kernel's receive buffer, which otherwise grows to megabytes.
    pub fn limit_receive_buffer(&self, bytes: usize) {
        if let Some(socket) = self.real() {
            // If this fails, the socket is already broken.
            let _ = SockRef::from(socket).set_recv_buffer_size(bytes);
        }
    }

    /// See [`magpie_platform::net::silence_if_closed`].
    pub fn silence_if_closed(&self) -> Option<Duration> {
        match self {
            Self::Real(it) => magpie_platform::net::silence_if_closed(it),
            #[cfg(debug_assertions)]
            Self::Simulated(it) => it.silence_if_closed(),
        }
    }

    /// The address of the other end.
    ///
    /// # Errors
    /// The other end has disconnected.
    pub fn peer_addr(&self) -> io::Result<SocketAddr> {
        either!(self, it => it.peer_addr())
    }

    /// Sets `TCP_NODELAY`.
    ///
    /// # Errors
    /// The socket is broken.
    pub fn set_nodelay(&self, is_on: bool) -> io::Result<()> {
        self.real().map_or(Ok(()), |it| it.set_nodelay(is_on))
    }
}

impl Connection for TcpStream {
    fn connected(&self) -> Connected {
        self.real()
            .map_or_else(Connected::new, Connection::connected)
    }
}

impl AsyncRead for TcpStream {
    #[inline]
    fn poll_read(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        either!(self.get_mut(), it => Pin::new(it).poll_read(cx, buffer))
    }
}

impl AsyncWrite for TcpStream {
    #[inline]
    fn poll_write(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        either!(self.get_mut(), it => it.pinned().poll_write(cx, bytes))
    }

    #[inline]
    fn poll_write_vectored(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        slices: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        either!(self.get_mut(), it => it.pinned().poll_write_vectored(cx, slices))
    }

    fn is_write_vectored(&self) -> bool {
        true
    }

    #[inline]
    fn poll_flush(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        either!(self.get_mut(), it => it.pinned().poll_flush(cx))
    }

    fn poll_shutdown(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        either!(self.get_mut(), it => it.pinned().poll_shutdown(cx))
    }
}

/// Gives tokio's stream the accessor that the simulated one has.
trait Pinned: Unpin + Sized {
    fn pinned(&mut self) -> Pin<&mut Self> {
        Pin::new(self)
    }
}

impl Pinned for tokio::net::TcpStream {}

/// A listening TCP socket.
#[derive(Debug)]
pub enum TcpListener {
    /// A socket of the operating system.
    Real(tokio::net::TcpListener),
    /// A socket of the simulation.
    #[cfg(debug_assertions)]
    Simulated(simulated::Listener),
}

impl From<tokio::net::TcpListener> for TcpListener {
    fn from(listener: tokio::net::TcpListener) -> Self {
        Self::Real(listener)
    }
}

impl TcpListener {
    /// Listens on `HOST:PORT`.
    ///
    /// # Errors
    /// Those of the operating system.
    pub async fn bind(address: &str) -> io::Result<Self> {
        #[cfg(debug_assertions)]
        if let Some(network) = simulated::network() {
            let address = address.parse().map_err(io::Error::other)?;
            return Ok(Self::Simulated(simulated::Listener::new(network, address)));
        }
        tokio::net::TcpListener::bind(address).await.map(Self::Real)
    }

    /// Listens on the socket that `open` makes for `address`, which must not block. A simulation does not call it.
    ///
    /// # Errors
    /// Those of `open`.
    pub fn bind_with(
        address: SocketAddr,
        open: impl FnOnce(SocketAddr) -> io::Result<std::net::TcpListener>,
    ) -> io::Result<Self> {
        #[cfg(debug_assertions)]
        if let Some(network) = simulated::network() {
            return Ok(Self::Simulated(simulated::Listener::new(network, address)));
        }
        tokio::net::TcpListener::from_std(open(address)?).map(Self::Real)
    }

    /// Waits for the next connection. Cancel safe.
    ///
    /// # Errors
    /// Those of the operating system, usually a lack of file descriptors.
    pub async fn accept(&self) -> io::Result<(TcpStream, SocketAddr)> {
        match self {
            Self::Real(it) => {
                let (stream, mut remote) = it.accept().await?;
                magpie_platform::net::inherit_keepalive(it, &stream);
                // A socket on [::] reports IPv4 clients as ::ffff:192.0.2.4.
                remote.set_ip(remote.ip().to_canonical());
                Ok((TcpStream::Real(stream), remote))
            }
            #[cfg(debug_assertions)]
            Self::Simulated(it) => it.accept().await,
        }
    }

    /// The bound address.
    ///
    /// # Errors
    /// Those of the operating system.
    pub fn local_addr(&self) -> io::Result<SocketAddr> {
        either!(self, it => it.local_addr())
    }
}
