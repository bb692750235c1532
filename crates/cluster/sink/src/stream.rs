//! Opens TCP and TLS connections to the servers of Kafka and MQTT destinations.

use std::io;
use std::sync::Arc;
use std::time::Duration;

use hyper::http::uri::Authority;
use magpie_client::ByteStream;
use magpie_clock::Clock;
use magpie_dial::Names;
use rustls::pki_types::ServerName;
use tokio_rustls::TlsConnector;

use crate::{Destination, Failure, FailureKind, Invalid, trust};

/// The timeout for connecting, after DNS resolution.
pub(crate) const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);
const SERVERS_MAX: usize = 16;

pub(crate) struct Dialer {
    names: Names,
    tls: Option<TlsConnector>,
}

impl Dialer {
    pub(crate) fn new(destination: &Destination, clock: &Clock) -> Result<Self, Invalid> {
        let config = destination
            .uses_tls()
            .then(|| trust::client_config(destination, clock));
        Ok(Self {
            names: Names::default(),
            tls: config.transpose()?.map(|it| Arc::new(it).into()),
        })
    }

    /// Connects to `HOST:PORT`. The caller limits the time of the TLS handshake.
    pub(crate) async fn connect(&self, address: &str) -> Result<Box<dyn ByteStream>, Failure> {
        let connecting = async {
            let socket = self.names.connect(address, CONNECT_TIMEOUT).await?;
            let Some(tls) = &self.tls else {
                return Ok(Box::new(socket) as Box<dyn ByteStream>);
            };
            let (host, _) = address.rsplit_once(':').unwrap_or_default();
            let name = ServerName::try_from(host.trim_matches(['[', ']']).to_owned());
            let stream = tls.connect(name.map_err(io::Error::other)?, socket).await;
            stream.map(|it| Box::new(it) as _).map_err(|error| match error.kind() {
                io::ErrorKind::UnexpectedEof | io::ErrorKind::ConnectionReset => {
                    io::Error::other("it closed the connection during the TLS handshake; check that it uses TLS on this port")
                }
                _ => error,
            })
        };
        connecting.await.map_err(|error: io::Error| {
            let why = trust::explain(&error).unwrap_or_else(|| error.to_string());
            FailureKind::Temporary.because(format!("cannot connect to {address}: {why}"))
        })
    }
}

/// The failure for an error on an open connection. With TLS 1.3, that is where a refused client certificate shows.
pub(crate) fn broken(error: &io::Error, closed: &str) -> Failure {
    match trust::explain(error) {
        Some(why) => FailureKind::Temporary.because(why),
        None => FailureKind::Closed.because(closed),
    }
}

/// Parses `HOST:PORT,...`, or says what is wrong with it. `form` is the message for a syntax error.
pub(crate) fn servers(
    text: &str,
    default_port: Option<u16>,
    form: &str,
) -> Result<Vec<String>, Invalid> {
    let parse = |server: &str| {
        let server: Authority = server.parse().ok()?;
        let port = if server.as_str() == server.host() {
            default_port?
        } else {
            server.port_u16()?
        };
        (port > 0 && !server.host().is_empty()).then(|| format!("{}:{port}", server.host()))
    };
    match text.split(',').map(parse).collect::<Option<Vec<_>>>() {
        Some(servers) if servers.len() <= SERVERS_MAX => Ok(servers),
        Some(_) => Err(Invalid::new(
            "url",
            "has more than 16 servers; a few are enough",
        )),
        None => Err(Invalid::new("url", format!("must have the form {form}"))),
    }
}
