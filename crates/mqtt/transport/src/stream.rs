//! The byte stream of a connection, over any transport.

use std::io::{self, IoSlice};
use std::pin::Pin;
use std::task::{Context, Poll};

use magpie_dial::TcpStream;
use magpie_framing::frames::Violation;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio_rustls::rustls::HandshakeKind;
use tokio_rustls::server::TlsStream;

use crate::websocket::WebSocket;

/// A connection to a client. Plain TCP is stored inline, because most clients use it and memory per connection matters. The others are boxed.
pub enum Stream {
    /// Plain TCP.
    Tcp(TcpStream),
    /// TLS over TCP, after the handshake.
    Tls(Box<TlsStream<TcpStream>>),
    /// WebSocket, over one of the others.
    Ws(Box<WebSocket>),
    /// A client within this process. It needs no file descriptor.
    InMemory(Box<dyn InMemory>),
}

/// A stream that buffers no writes.
pub trait InMemory: AsyncRead + AsyncWrite + Unpin + Send + Sync {}

impl Stream {
    /// Whether the stream has buffered output. If so, the caller must flush it, even if it has nothing more to write.
    pub fn needs_flush(&self) -> bool {
        match self {
            Self::Tcp(_) | Self::InMemory(_) => false,
            Self::Tls(it) => it.get_ref().1.wants_write(),
            Self::Ws(it) => it.needs_flush(),
        }
    }

    /// The socket below all layers; `None` for a client within this process.
    pub fn socket(&self) -> Option<&TcpStream> {
        match self {
            Self::Tcp(it) => Some(it),
            Self::Tls(it) => Some(it.get_ref().0),
            Self::Ws(it) => it.stream.socket(),
            Self::InMemory(_) => None,
        }
    }

    /// Whether its socket [has unread bytes](TcpStream::has_unread_bytes).
    pub fn has_unread_bytes(&self) -> bool {
        self.socket().is_some_and(TcpStream::has_unread_bytes)
    }

    /// Whether its TLS session was resumed; `None` without TLS.
    pub fn is_resumed(&self) -> Option<bool> {
        match self {
            Self::Tcp(_) | Self::InMemory(_) => None,
            Self::Tls(it) => Some(it.get_ref().1.handshake_kind() == Some(HandshakeKind::Resumed)),
            Self::Ws(it) => it.stream.is_resumed(),
        }
    }

    /// The text for the log, if the stream ended because the client broke a rule of WebSocket.
    pub fn violation(&self) -> Option<&'static str> {
        match self {
            Self::Tcp(_) | Self::Tls(_) | Self::InMemory(_) => None,
            Self::Ws(it) => it.violation.map(Violation::reason),
        }
    }
}

impl AsyncRead for Stream {
    fn poll_read(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        match self.get_mut() {
            Self::Tcp(it) => Pin::new(it).poll_read(cx, buffer),
            Self::Tls(it) => Pin::new(it).poll_read(cx, buffer),
            Self::Ws(it) => Pin::new(it).poll_read(cx, buffer),
            Self::InMemory(it) => Pin::new(it).poll_read(cx, buffer),
        }
    }
}

impl AsyncWrite for Stream {
    fn poll_write(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        match self.get_mut() {
            Self::Tcp(it) => Pin::new(it).poll_write(cx, bytes),
            Self::Tls(it) => Pin::new(it).poll_write(cx, bytes),
            Self::Ws(it) => Pin::new(it).poll_write(cx, bytes),
            Self::InMemory(it) => Pin::new(it).poll_write(cx, bytes),
        }
    }

    fn poll_write_vectored(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        slices: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        match self.get_mut() {
            Self::Tcp(it) => Pin::new(it).poll_write_vectored(cx, slices),
            Self::Tls(it) => Pin::new(it).poll_write_vectored(cx, slices),
            Self::Ws(it) => Pin::new(it).poll_write_vectored(cx, slices),
            Self::InMemory(it) => Pin::new(it).poll_write_vectored(cx, slices),
        }
    }

    fn is_write_vectored(&self) -> bool {
        match self {
            Self::Tcp(it) => it.is_write_vectored(),
            Self::Tls(it) => it.is_write_vectored(),
            Self::Ws(it) => it.is_write_vectored(),
            Self::InMemory(it) => it.is_write_vectored(),
        }
    }

    fn poll_flush(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        match self.get_mut() {
            // Plain TCP buffers nothing in this process.
            Self::Tcp(_) => Poll::Ready(Ok(())),
            Self::Tls(it) => Pin::new(it).poll_flush(cx),
            Self::Ws(it) => Pin::new(it).poll_flush(cx),
            Self::InMemory(it) => Pin::new(it).poll_flush(cx),
        }
    }

    fn poll_shutdown(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        match self.get_mut() {
            Self::Tcp(it) => Pin::new(it).poll_shutdown(cx),
            Self::Tls(it) => Pin::new(it).poll_shutdown(cx),
            Self::Ws(it) => Pin::new(it).poll_shutdown(cx),
            Self::InMemory(it) => Pin::new(it).poll_shutdown(cx),
        }
    }
}
