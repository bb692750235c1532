//! mTLS between nodes: both sides present a certificate signed by the cluster's CA.
//!
//! `channels` and `serve` run the handshakes before HTTP/2 starts. A certificate does not identify a node: every call still carries the
//! node's identity and the cluster secret, which `guard` checks. While TLS is optional, a node also accepts plain text, and uses it with
//! nodes that do not speak TLS; that lets a cluster enable TLS one node at a time.

use std::fmt::Display;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use arc_swap::ArcSwap;
use magpie_dial::TcpStream;
use magpie_task::Throttle;
use magpie_tls::{Clock, Validity};
use tokio_rustls::rustls::pki_types::ServerName;
use tokio_rustls::rustls::server::WebPkiClientVerifier;
use tokio_rustls::rustls::{ClientConfig, Error, ServerConfig};
use tokio_rustls::{TlsAcceptor, TlsConnector};
use tracing::warn;

use super::socket::{Socket, Wire};

/// The timeout of a TLS handshake.
const HANDSHAKE_WITHIN: Duration = Duration::from_secs(5);

/// The minimum interval between warnings about failed handshakes, which nodes retry many times a second.
const HANDSHAKE_WARNING_EVERY: Duration = Duration::from_secs(10);

/// The setting that names the certificate file.
const CERTIFICATE_SETTING: &str = "cluster_tls_cert";

/// The PEM files for mTLS between nodes.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct TlsFiles {
    /// This node's certificate, followed by any intermediate certificates. It must be valid for both server and client authentication.
    pub certificate: PathBuf,
    /// The certificate's private key.
    pub key: PathBuf,
    /// The CA certificate against which the certificates of other nodes are verified.
    pub authority: PathBuf,
    /// Whether nodes without TLS are still served and called, in plain text.
    pub is_optional: bool,
}

/// A problem with one of the [`TlsFiles`].
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{key}: {problem}")]
pub struct TlsError {
    /// The setting that names the file.
    pub key: &'static str,
    /// The problem and its remedy, for the operator.
    pub problem: String,
}

/// This node's certificate and trusted CA. New connections use the files as they were last loaded.
pub struct NodeTls {
    files: TlsFiles,
    clock: Clock,
    configs: ArcSwap<Configs>,
    handshake_warnings: Throttle,
}

struct Configs {
    client: Arc<ClientConfig>,
    server: Arc<ServerConfig>,
    validity: Validity,
}

impl NodeTls {
    /// Loads the files. Certificates are checked against `clock`.
    ///
    /// # Errors
    /// The first problem found, with the setting that names the file.
    pub fn load(files: TlsFiles, clock: Clock) -> Result<Arc<Self>, TlsError> {
        let configs = read(&files, &clock)?;
        Ok(Arc::new(Self {
            files,
            clock,
            configs: ArcSwap::from_pointee(configs),
            handshake_warnings: Throttle::new(HANDSHAKE_WARNING_EVERY),
        }))
    }

    /// Loads the files again. Established connections are not affected.
    ///
    /// # Errors
    /// As [`load`](Self::load). The previous configuration then stays in use.
    pub fn reload(&self) -> Result<(), TlsError> {
        self.configs
            .store(Arc::new(read(&self.files, &self.clock)?));
        self.tell_validity();
        Ok(())
    }

    /// Problems with the certificate that do not prevent a start, such as a near expiry.
    pub fn warnings(&self) -> Vec<TlsError> {
        let configs = self.configs.load();
        let warnings = configs.validity.warnings.iter();
        let warnings = warnings.map(|warning| tls_error(CERTIFICATE_SETTING, warning));
        let optional = "other nodes may connect without TLS; set it to \"required\" once every node has a certificate";
        let optional = self
            .is_optional()
            .then(|| tls_error("cluster_tls_mode", &optional));
        warnings.chain(optional).collect()
    }

    /// Whether this node's own certificate is valid at the time that the node believes it to be.
    pub fn is_valid_now(&self) -> bool {
        self.configs.load().validity.contains(self.clock.now())
    }

    /// Whether this node also talks to others in plain text.
    pub const fn is_optional(&self) -> bool {
        self.files.is_optional
    }

    /// Whether to dial again without TLS after [`connect`](Self::connect) failed: TLS is optional, and the peer answered in plain text or
    /// closed the connection. A certificate that either side rejects never leads to plain text.
    pub(super) fn falls_back_after(&self, error: &io::Error) -> bool {
        use io::ErrorKind::{BrokenPipe, ConnectionReset, UnexpectedEof};
        let cause = error.get_ref().and_then(|it| it.downcast_ref::<Error>());
        let is_closed = matches!(error.kind(), BrokenPipe | ConnectionReset | UnexpectedEof);
        self.is_optional() && (is_closed || matches!(cause, Some(Error::InvalidMessage(_))))
    }

    /// Logs the [warnings](Self::warnings), and sets the metric of the certificate's expiry.
    #[expect(
        clippy::cast_precision_loss,
        reason = "a gauge needs no more than 52 bits"
    )]
    pub fn tell_validity(&self) {
        for warning in self.warnings() {
            warn!("{warning}");
        }
        let ends_s = self.configs.load().validity.ends_s();
        magpie_metrics::CLUSTER_TLS_CERTIFICATE_EXPIRES_SECONDS.set(ends_s as f64);
    }

    /// Logs a failed handshake with `address`, subject to a rate limit.
    pub(super) fn warn_handshake_failed(&self, address: &impl Display, error: &io::Error) {
        if self.handshake_warnings.admits() {
            warn!(%address, %error, "TLS handshake with another node failed; check cluster_tls_cert, cluster_tls_ca and cluster_tls_mode on both nodes");
        }
    }

    /// Runs the client handshake. The server's certificate must be valid for the host in `address`, which is `host:port`.
    pub(super) async fn connect(&self, address: &str, stream: Wire) -> io::Result<Socket> {
        let host = address.rsplit_once(':').map_or(address, |(host, _)| host);
        let host = host.trim_start_matches('[').trim_end_matches(']');
        let name = ServerName::try_from(host.to_owned()).map_err(io::Error::other)?;
        let connector = TlsConnector::from(Arc::clone(&self.configs.load().client));
        let stream = with_timeout(connector.connect(name, stream)).await?;
        Ok(Socket::Tls(Box::new(stream.into())))
    }

    /// Runs the server handshake, which requires a client certificate.
    pub(super) async fn accept(&self, stream: TcpStream) -> io::Result<Socket> {
        let acceptor = TlsAcceptor::from(Arc::clone(&self.configs.load().server));
        let stream = with_timeout(acceptor.accept(Wire::Left(stream))).await?;
        Ok(Socket::Tls(Box::new(stream.into())))
    }
}

async fn with_timeout<T>(handshake: impl Future<Output = io::Result<T>>) -> io::Result<T> {
    tokio::time::timeout(HANDSHAKE_WITHIN, handshake)
        .await
        .unwrap_or_else(|_| Err(io::ErrorKind::TimedOut.into()))
}

fn read(files: &TlsFiles, clock: &Clock) -> Result<Configs, TlsError> {
    let chain = magpie_tls::certificates(&files.certificate);
    let chain = chain.map_err(|error| tls_error(CERTIFICATE_SETTING, &error))?;
    let validity = Validity::of(&chain, "other nodes", clock.now());
    let key = magpie_tls::private_key(&files.key);
    let key = key.map_err(|error| tls_error("cluster_tls_key", &error))?;
    let roots = magpie_tls::authorities(&files.authority);
    let roots = Arc::new(roots.map_err(|error| tls_error("cluster_tls_ca", &error))?);
    let verifier =
        WebPkiClientVerifier::builder_with_provider(Arc::clone(&roots), magpie_tls::provider())
            .build()
            .map_err(|error| unusable("cluster_tls_ca", &files.authority, &error))?;
    let unusable = |error: Error| unusable("cluster_tls_key", &files.key, &error);
    let server = magpie_tls::server(clock)
        .with_client_cert_verifier(verifier)
        .with_single_cert(chain.clone(), key.clone_key())
        .map_err(unusable)?;
    let client = magpie_tls::client(clock)
        .with_root_certificates(roots)
        .with_client_auth_cert(chain, key)
        .map_err(unusable)?;
    Ok(Configs {
        client: Arc::new(client),
        server: Arc::new(server),
        validity,
    })
}

fn unusable(key: &'static str, path: &Path, error: &impl Display) -> TlsError {
    tls_error(key, &format!("{} cannot be used: {error}", path.display()))
}

fn tls_error(key: &'static str, problem: &impl ToString) -> TlsError {
    TlsError {
        key,
        problem: problem.to_string(),
    }
}
