//! A socket that can be closed from outside.
//!
//! tonic owns its connections and cannot be asked to close one. `channels` needs that when a node's address or route changes, and `admitted` when a
//! secret is removed.

use std::io;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};

use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio_util::sync::{CancellationToken, WaitForCancellationFutureOwned};
use tonic::transport::server::Connected;

use super::admitted::Connection;
use super::socket::Socket;

/// A socket whose reads fail once its token is cancelled. HTTP/2 always has a read pending, so this closes the connection immediately.
pub(super) struct CancellableSocket {
    socket: Socket,
    cancel: CancellationToken,
    cancelled: Pin<Box<WaitForCancellationFutureOwned>>,
}

impl CancellableSocket {
    pub(super) fn new(socket: Socket, cancel: CancellationToken) -> Self {
        Self {
            socket,
            cancelled: Box::pin(cancel.clone().cancelled_owned()),
            cancel,
        }
    }

    fn socket(self: Pin<&mut Self>) -> Pin<&mut Socket> {
        Pin::new(&mut self.get_mut().socket)
    }
}

impl Connected for CancellableSocket {
    type ConnectInfo = Arc<Connection>;

    /// The server calls this once per connection.
    fn connect_info(&self) -> Arc<Connection> {
        Connection::new(self.cancel.clone(), self.socket.remote())
    }
}

impl AsyncRead for CancellableSocket {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        if self.cancelled.as_mut().poll(cx).is_ready() {
            let reason = "the other node has changed its address, its route or its cluster secret";
            return Poll::Ready(Err(io::Error::new(
                io::ErrorKind::ConnectionAborted,
                reason,
            )));
        }
        self.socket().poll_read(cx, buffer)
    }
}

impl AsyncWrite for CancellableSocket {
    fn poll_write(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        self.socket().poll_write(cx, bytes)
    }

    fn poll_write_vectored(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        slices: &[io::IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        self.socket().poll_write_vectored(cx, slices)
    }

    fn is_write_vectored(&self) -> bool {
        self.socket.is_write_vectored()
    }

    fn poll_flush(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.socket().poll_flush(cx)
    }

    fn poll_shutdown(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.socket().poll_shutdown(cx)
    }
}
