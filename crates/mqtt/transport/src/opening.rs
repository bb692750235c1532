//! The steps that precede MQTT on a new connection: the PROXY header, the TLS handshake, and the WebSocket upgrade.

mod mismatch;
mod waiting;

use std::io;
use std::net::SocketAddr;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, Waker};

use magpie_dial::TcpStream;
use magpie_framing::client_hello::{self, HELLO_BYTES_MAX};
use magpie_framing::forwarded;
use magpie_framing::proxy_header::{self, ProxyHeader};
use magpie_framing::upgrade::{self, HEAD_BYTES_MAX, Refusal};
use magpie_tls::CertificateNames;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio_rustls::TlsAcceptor;
use tokio_rustls::server::TlsStream;

use crate::peer::{Peer, Transport};
use crate::sockets::Kind;
use crate::stream::Stream;
use crate::tls::Tls;
use crate::websocket::WebSocket;
use crate::websocket_config::WebSocketConfig;

/// A longer WebSocket frame closes the connection with status 1009. Frames take no memory: MQTT packets are decoded as they arrive, and have their own
/// limit.
const FRAME_BYTES_MAX: u64 = 16 << 20;

/// The limit on outgoing bytes that TLS buffers until the socket accepts them. Further bytes stay in the connection's own buffer.
const TLS_BYTES_MAX: usize = 32 * 1024;

/// The initial buffer size, which fits a typical upgrade request.
const REQUEST_BYTES: usize = 512;

/// How many bytes of a PROXY header are peeked at a time.
const PEEK_BYTES: usize = 512;

/// Why a connection failed before MQTT started.
#[derive(Debug)]
pub enum OpeningError {
    /// The first bytes are not a PROXY header.
    ProxyHeader,
    /// The TLS handshake failed, possibly after the client has presented this certificate.
    Tls(io::Error, Option<Arc<CertificateNames>>),
    /// The upgrade request was refused. The text is the refused path or origin.
    Upgrade(Refusal, Option<String>),
    /// The caller refused the client behind a proxy.
    NotAdmitted,
    /// The client closed the connection, or it broke.
    Ended,
}

/// Waits until the first bytes show whether a PROXY header follows. It consumes nothing.
pub async fn begins_with_proxy_header(socket: &mut TcpStream) -> bool {
    let mut begins = None;
    let is_enough = |bytes: &[u8]| {
        begins = proxy_header::begins(bytes);
        Ok(begins.is_some())
    };
    // The caller's next read reports a failure of the socket.
    let _ = waiting::wait_for::<{ proxy_header::SIGNATURE_BYTES }>(socket, is_enough).await;
    begins.unwrap_or(false)
}

/// Reads exactly the PROXY header.
///
/// # Errors
/// The bytes are not a PROXY header, or the connection was closed.
pub async fn proxy_header(socket: &mut TcpStream) -> Result<ProxyHeader, OpeningError> {
    let mut header = Vec::new();
    loop {
        let taken = header.len();
        header.resize(taken + PEEK_BYTES, 0);
        let count = socket.peek(&mut header[taken..]).await.unwrap_or(0);
        if count == 0 {
            return Err(OpeningError::Ended);
        }
        header.truncate(taken + count);
        let complete = proxy_header::parse(&header).map_err(|_| OpeningError::ProxyHeader)?;
        // While the header is incomplete, all received bytes belong to it.
        let end = complete.as_ref().map_or(header.len(), |it| it.length);
        let of_header = &mut header[taken..end];
        socket
            .read_exact(of_header)
            .await
            .map_err(|_| OpeningError::Ended)?;
        if let Some(complete) = complete {
            return Ok(complete);
        }
    }
}

/// Runs the TLS handshake and the WebSocket upgrade, as far as the listener uses them. Call it once the client has [`begun`]. `turn` is dropped when
/// the expensive part is done, before anything waits for the client.
///
/// `peer` is what the socket and a PROXY header say about the client; the result completes it.
///
/// Pass `admit_forwarded` if its address is a [trusted proxy](WebSocketConfig::trusts). It receives the client's address before the upgrade request is
/// answered. Its refusal becomes an HTTP response, because a proxy takes a closed connection for a failure of the node.
///
/// # Errors
/// The reason for the failure. The client has received a TLS alert or an HTTP response where possible.
pub async fn open(
    socket: TcpStream,
    mut peer: Peer,
    kind: Kind,
    config: &WebSocketConfig,
    tls: Option<&Tls>,
    admit_forwarded: Option<impl FnOnce(SocketAddr) -> Result<(), Refusal>>,
    turn: impl Send + 'static,
) -> Result<(Stream, Peer), OpeningError> {
    let mut stream = match kind.transport {
        Transport::Tcp | Transport::Ws => {
            drop(turn);
            Stream::Tcp(socket)
        }
        Transport::Tls | Transport::Wss => {
            // The future is boxed, so that a connection that sends nothing does not hold the memory for a handshake.
            let (stream, certificate) = Box::pin(handshake(tls, socket, turn)).await?;
            peer.certificate = certificate.or(peer.certificate);
            Stream::Tls(Box::new(stream))
        }
    };
    if kind.transport.is_websocket() {
        let rules = config.rules(kind.is_loopback, peer.certificate.is_some());
        let upgrading = upgrade(&mut stream, peer.remote, config, rules, admit_forwarded);
        peer.remote = Box::pin(upgrading).await?;
        let web_socket = WebSocket::new(stream, FRAME_BYTES_MAX);
        stream = Stream::Ws(Box::new(web_socket));
    }
    Ok((stream, peer))
}

/// Waits for the client's first bytes: all of a ClientHello or of an upgrade request, or any of plain MQTT. Until then, a connection costs only its socket.
///
/// If those bytes belong to another protocol, `on_mismatch` gets a line for the log. The next steps refuse such a client.
///
/// # Errors
/// The ClientHello is too long, or the socket failed.
pub async fn begun(
    socket: &mut TcpStream,
    kind: Kind,
    config: &WebSocketConfig,
    on_mismatch: impl FnOnce(&'static str),
) -> Result<(), OpeningError> {
    let mut on_mismatch = Some(on_mismatch);
    let mut inspect = move |bytes: &[u8]| {
        if let Some(why) = mismatch::explain(kind, bytes)
            && let Some(report) = on_mismatch.take()
        {
            report(why);
        }
    };
    match kind.transport {
        Transport::Tcp => {
            // Readiness is not enough: the runtime assumes that an accepted socket is readable.
            let is_enough = |bytes: &[u8]| {
                inspect(bytes);
                Ok(true)
            };
            let waiting = waiting::wait_for::<{ mismatch::PREFIX_BYTES }>(socket, is_enough);
            waiting.await.map_err(|_| OpeningError::Ended)
        }
        Transport::Tls | Transport::Wss => {
            let is_enough = |bytes: &[u8]| {
                inspect(bytes);
                let complete = client_hello::is_complete(bytes);
                complete.map_err(|error| io::Error::new(io::ErrorKind::InvalidData, error))
            };
            let waiting = waiting::wait_for::<HELLO_BYTES_MAX>(socket, is_enough);
            waiting.await.map_err(|it| OpeningError::Tls(it, None))
        }
        Transport::Ws => {
            // Only the request's completeness matters here.
            let rules = config.rules(kind.is_loopback, false);
            let is_enough = |bytes: &[u8]| {
                inspect(bytes);
                Ok(upgrade::answer(bytes, rules).is_some())
            };
            let waiting = waiting::wait_for::<HEAD_BYTES_MAX>(socket, is_enough);
            waiting.await.map_err(|_| OpeningError::Ended)
        }
    }
}

async fn handshake(
    tls: Option<&Tls>,
    socket: TcpStream,
    turn: impl Send + 'static,
) -> Result<(TlsStream<TcpStream>, Option<Arc<CertificateNames>>), OpeningError> {
    // A TLS listener is never opened without its certificate.
    let tls = tls.ok_or(OpeningError::Ended)?;
    let (server, verification) = tls.server().ok_or(OpeningError::Ended)?;
    let mut accept = TlsAcceptor::from(server).accept_with(socket, |session| {
        session.set_buffer_limit(Some(TLS_BYTES_MAX));
    });
    // The first poll answers the ClientHello. Its signature takes up to a millisecond, and established clients come first.
    let first = magpie_task::spawn_background(move || {
        let polled = Pin::new(&mut accept).poll(&mut Context::from_waker(Waker::noop()));
        drop(turn);
        (polled, accept)
    });
    let outcome = match first.await.map_err(|_| OpeningError::Ended)? {
        (Poll::Ready(outcome), _) => outcome,
        (Poll::Pending, accept) => accept.await,
    };
    let mut certificate = verification.and_then(|it| it.take_presented());
    if let (Ok(_), Some(certificate)) = (&outcome, &mut certificate) {
        tls.issuers().share(&mut certificate.chain);
    }
    let certificate = certificate.map(Arc::new);
    match outcome {
        Ok(stream) => Ok((stream, certificate)),
        Err(error) => Err(OpeningError::Tls(error, certificate)),
    }
}

/// Reads and answers the upgrade request. Returns the client's address.
async fn upgrade(
    stream: &mut Stream,
    mut remote: SocketAddr,
    config: &WebSocketConfig,
    rules: upgrade::Rules<'_>,
    admit_forwarded: Option<impl FnOnce(SocketAddr) -> Result<(), Refusal>>,
) -> Result<SocketAddr, OpeningError> {
    let mut request = Vec::with_capacity(REQUEST_BYTES);
    let verdict = loop {
        if let Some(verdict) = upgrade::answer(&request, rules) {
            break verdict;
        }
        // Grow to at most twice the received bytes, so that a short request never gets the buffer of a long one.
        if request.len() == request.capacity() {
            let most = HEAD_BYTES_MAX - request.len();
            request.reserve_exact(request.len().max(REQUEST_BYTES).min(most));
        }
        let room = request.capacity() - request.len();
        let mut more = (&mut *stream).take(room as u64);
        match more.read_buf(&mut request).await {
            Ok(0) | Err(_) => return Err(OpeningError::Ended),
            Ok(_) => {}
        }
    };
    if let Some(admit) = admit_forwarded {
        remote = forwarded::client(&request, remote, |address| config.trusts(address));
        if let Err(refusal) = admit(remote) {
            refuse(stream, &refusal.response()).await;
            return Err(OpeningError::NotAdmitted);
        }
    }
    if let Err(refusal) = verdict.upgraded {
        refuse(stream, &verdict.response).await;
        return Err(OpeningError::Upgrade(refusal, verdict.detail));
    }
    let responded = respond(stream, &verdict.response).await;
    responded.map_err(|_| OpeningError::Ended)?;
    // RFC 6455, 4.1: the client waits for the response before it sends more.
    if request.len() > verdict.length {
        return Err(OpeningError::Upgrade(Refusal::Malformed, None));
    }
    Ok(remote)
}

async fn respond(stream: &mut Stream, response: &str) -> io::Result<()> {
    stream.write_all(response.as_bytes()).await?;
    stream.flush().await
}

/// Sends a refusal and closes the stream. Errors are ignored: the connection ends either way.
async fn refuse(stream: &mut Stream, response: &str) {
    if respond(stream, response).await.is_ok() {
        let _ = stream.shutdown().await;
    }
}
