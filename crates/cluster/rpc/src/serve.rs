//! The server side: one listener and one gRPC server for all services of the node.
//!
//! This module accepts connections, completes their TLS handshakes, and sets the HTTP/2 limits. It does not
//! check calls: [`Handlers`] does that.

use std::convert::Infallible;
use std::io;
use std::sync::Arc;
use std::time::Duration;

use futures::FutureExt as _;
use futures::future::BoxFuture;
use magpie_dial::{TcpListener, TcpStream};
use magpie_task::Backoff;
use tokio::sync::{Semaphore, mpsc};
use tokio_stream::wrappers::ReceiverStream;
use tokio_util::sync::CancellationToken;
use tonic::transport::Server;
use tracing::debug;

use super::cancellable_socket::CancellableSocket;
use super::handlers::Handlers;
use super::limits::{
    CONNECTION_WINDOW_BYTES, FRAME_BYTES_MAX, KEEP_ALIVE_EVERY, KEEP_ALIVE_WITHIN,
    STREAM_WINDOW_BYTES,
};
use super::socket::{Socket, Wire};
use super::tls::NodeTls;

/// The limit on accepted connections that have sent nothing yet or are in their TLS handshake. Further ones wait in the listen backlog.
const OPENING_MAX: usize = 64;
/// A plain TCP connection that sends nothing for this long is closed. Nodes send the HTTP/2 preface immediately.
const FIRST_BYTE_WITHIN: Duration = Duration::from_secs(5);
/// The first byte of a TLS handshake. The HTTP/2 preface begins with `P`.
const TLS_HANDSHAKE: u8 = 0x16;
/// The limit on concurrent HTTP/2 streams per connection.
const STREAMS_MAX: u32 = 4096;

/// Serves calls, with mTLS if `tls` is given, until `stop` is cancelled. Then it shuts down gracefully: it sends GOAWAY and waits for the
/// calls in progress. Handlers must therefore end their streams, as a Raft group does when it stops.
///
/// # Errors
/// The gRPC server fails. A failed accept is only retried.
pub fn serve(
    listener: TcpListener,
    tls: Option<Arc<NodeTls>>,
    handlers: Arc<Handlers>,
    stop: CancellationToken,
) -> BoxFuture<'static, Result<(), tonic::transport::Error>> {
    let service =
        tower::service_fn(move |request| handlers.route(request).map(Ok::<_, Infallible>));
    let server = Server::builder()
        .initial_stream_window_size(STREAM_WINDOW_BYTES)
        .initial_connection_window_size(CONNECTION_WINDOW_BYTES)
        .max_frame_size(FRAME_BYTES_MAX)
        .http2_keepalive_interval(Some(KEEP_ALIVE_EVERY))
        .http2_keepalive_timeout(Some(KEEP_ALIVE_WITHIN))
        .max_concurrent_streams(STREAMS_MAX);
    let (sender, incoming) = mpsc::channel(OPENING_MAX);
    magpie_task::spawn(accept(listener, tls, sender));
    let incoming = ReceiverStream::new(incoming);
    Box::pin(server.serve_with_incoming_shutdown(service, incoming, stop.cancelled_owned()))
}

/// Accepts connections and opens them concurrently, until the server drops the receiver. tonic's own accept loop would stop at the first
/// error.
async fn accept(
    listener: TcpListener,
    tls: Option<Arc<NodeTls>>,
    sender: mpsc::Sender<io::Result<CancellableSocket>>,
) {
    let opening = Arc::new(Semaphore::new(OPENING_MAX));
    loop {
        let Ok(permit) = Arc::clone(&opening).acquire_owned().await else {
            return;
        };
        let accepted = tokio::select! {
            () = sender.closed() => return,
            accepted = listener.accept() => accepted,
        };
        let Ok((stream, remote)) = accepted else {
            // The usual cause is a lack of file descriptors.
            Backoff::Background.pause().await;
            continue;
        };
        let tls = tls.clone();
        let sender = sender.clone();
        magpie_task::spawn(async move {
            let _permit = permit;
            let _ = stream.set_nodelay(true);
            match open(stream, tls.as_deref()).await {
                Ok(Some(socket)) => {
                    let socket = CancellableSocket::new(socket, CancellationToken::new());
                    drop(sender.send(Ok(socket)).await);
                }
                Ok(None) => debug!(%remote, "closed a cluster connection that sent nothing"),
                Err(error) => match tls {
                    Some(tls) => tls.warn_handshake_failed(&remote, &error),
                    None => debug!(%remote, %error, "an incoming cluster connection failed"),
                },
            }
        });
    }
}

/// Completes the TLS handshake. Unless TLS is required, the first byte decides whether there is one. Returns `None` if that byte does not arrive in time.
async fn open(mut stream: TcpStream, tls: Option<&NodeTls>) -> io::Result<Option<Socket>> {
    if let Some(tls) = tls.filter(|tls| !tls.is_optional()) {
        return tls.accept(stream).await.map(Some);
    }
    let mut first = [0];
    let Ok(peeked) = tokio::time::timeout(FIRST_BYTE_WITHIN, stream.peek(&mut first)).await else {
        return Ok(None);
    };
    match (peeked?, tls) {
        (0, _) => Ok(None),
        (_, Some(tls)) if first == [TLS_HANDSHAKE] => tls.accept(stream).await.map(Some),
        _ => Ok(Some(Socket::Plain(Wire::Left(stream)))),
    }
}
