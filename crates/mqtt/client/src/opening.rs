//! Opens a network connection: a socket, optionally with TLS, and optionally with WebSocket on top.

use std::io;
use std::net::{IpAddr, Ipv6Addr, SocketAddr};

use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::{TcpSocket, TcpStream, UnixStream, lookup_host};

use crate::connection::limits;
use crate::websocket::WebSocket;
use crate::{Connection, Options};

/// The bytes of a network connection, whatever its transport. Writes must be flushed.
pub trait ByteStream: AsyncRead + AsyncWrite + Send + Sync + Unpin {}

impl<S: AsyncRead + AsyncWrite + Send + Sync + Unpin> ByteStream for S {}

/// Opens the connection that the options describe. It sends no MQTT packet.
pub(crate) async fn open(options: &Options) -> io::Result<Connection> {
    if let Some(path) = &options.unix_socket {
        let stream = add_websocket(UnixStream::connect(path).await?, options).await?;
        return Ok(Connection::over(stream, options.version, limits()));
    }
    let stream = connect(options).await?;
    stream.set_nodelay(true)?;
    if options.tls.is_none() && options.websocket_path.is_none() {
        return Connection::tcp(stream, options.version);
    }
    let stream = add_transport(stream, options).await?;
    Ok(Connection::over(stream, options.version, limits()))
}

/// Performs the handshakes of TLS and WebSocket on a socket, as far as the options ask for them.
///
/// # Errors
/// An I/O error, or the reason why a handshake has failed.
pub async fn add_transport(
    stream: TcpStream,
    options: &Options,
) -> io::Result<Box<dyn ByteStream>> {
    let Some(tls) = &options.tls else {
        return add_websocket(stream, options).await;
    };
    let is_web = options.websocket_path.is_some();
    add_websocket(tls.handshake(&options.host, stream, is_web).await?, options).await
}

async fn add_websocket(
    stream: impl ByteStream + 'static,
    options: &Options,
) -> io::Result<Box<dyn ByteStream>> {
    let Some(path) = &options.websocket_path else {
        return Ok(Box::new(stream));
    };
    let stream = WebSocket::upgrade(stream, &host_field(options), path).await?;
    Ok(Box::new(stream))
}

/// Tries all addresses of the server, from the local address if there is one.
async fn connect(options: &Options) -> io::Result<TcpStream> {
    let server = (options.host.as_str(), options.port);
    let Some(local) = options.local_address else {
        return TcpStream::connect(server).await;
    };
    let mut outcome = Err(io::Error::other(format!(
        "the server has no address that can be reached from {local}"
    )));
    for address in lookup_host(server).await? {
        if address.is_ipv4() != local.is_ipv4() {
            continue;
        }
        let socket = match local {
            IpAddr::V4(_) => TcpSocket::new_v4()?,
            IpAddr::V6(_) => TcpSocket::new_v6()?,
        };
        socket.bind(SocketAddr::new(local, 0))?;
        outcome = socket.connect(address).await;
        if outcome.is_ok() {
            break;
        }
    }
    outcome
}

/// The value of the `Host` header: the server as it is written in a URL.
fn host_field(options: &Options) -> String {
    let host = &options.host;
    let port = options.port;
    if options.unix_socket.is_some() {
        return "localhost".to_owned();
    }
    match host.parse::<Ipv6Addr>() {
        Ok(_) => format!("[{host}]:{port}"),
        Err(_) => format!("{host}:{port}"),
    }
}
