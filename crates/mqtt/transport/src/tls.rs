//! TLS for one listener. Its certificate and its client CAs are loaded separately, so that a broken
//! certificate does not keep a new revocation list out, and several listeners can share each.

mod certificate;
mod client_ca;
mod refusal;
mod tickets;
mod unsupported;

use std::ops::RangeInclusive;
use std::sync::Arc;

use bytesize::ByteSize;
use magpie_config::Problem;
use magpie_tls::{Clock, Issuers};
use parking_lot::RwLock;
use tokio_rustls::rustls::ServerConfig;
use tokio_rustls::rustls::server::NoServerSessionStorage;
use tokio_rustls::rustls::sign::SingleCertAndKey;

pub use certificate::{CertificateFiles, ServerCertificate};
pub(crate) use client_ca::Verification;
pub use client_ca::{ClientCaFiles, ClientVerifier};
pub use refusal::{is_alpn_refused, why_certificate_refused};
pub use tickets::TicketKeys;
pub use unsupported::why_unsupported;

/// The [ALPN](https://www.rfc-editor.org/rfc/rfc7301) name of MQTT.
pub(crate) const ALPN_MQTT: &str = "mqtt";

/// The ALPN name for HTTPS, and for WebSocket, which starts as HTTP.
pub(crate) const ALPN_HTTP: &str = "http/1.1";

/// A TLS 1.3 client may use each ticket only once, also on an attempt that fails, and a failover can take several.
const TICKETS_PER_HANDSHAKE: usize = 4;

/// The largest size is the limit of TLS.
const RECORD_BYTES: RangeInclusive<u64> = 256..=16 << 10;

/// The most that encryption adds to a record: the nonce and the tag of AES-GCM in TLS 1.2. The
/// fragment size of rustls includes only the header.
const ENCRYPTION_BYTES_MAX: u64 = 8 + 16;

/// The TLS settings of one listener.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct TlsConfig {
    /// The server's certificate and key.
    pub certificate: CertificateFiles,
    /// `None` if the listener asks for no client certificate.
    pub client_ca: Option<ClientCaFiles>,
    /// The accepted ALPN names. A client that offers only others meant to reach another server, so the handshake refuses it.
    pub alpn: Vec<String>,
    /// The largest outgoing record, as it is on the wire.
    pub record_size: Option<ByteSize>,
}

/// Checks the settings `tls_alpn` and `tls_record_size`, whose keys begin with `section`.
pub fn check_tls_options(
    section: &str,
    alpn: &[String],
    record_size: Option<ByteSize>,
    problems: &mut Vec<Problem>,
) {
    if alpn.iter().any(|name| !(1..=255).contains(&name.len())) {
        let what = "each name must have 1 to 255 bytes";
        problems.push(Problem::new(format!("{section}tls_alpn"), what));
    }
    if alpn
        .iter()
        .any(|name| name.contains(|it: char| it == ',' || it.is_whitespace()))
    {
        let what = r#"a name has a comma or a space; quote each name separately, as in ["mqtt", "x-amzn-mqtt-ca"]"#;
        problems.push(Problem::new(format!("{section}tls_alpn"), what));
    }
    if record_size.is_some_and(|it| !RECORD_BYTES.contains(&it.as_u64())) {
        let what = "must be from 256B to 16KiB";
        problems.push(Problem::new(format!("{section}tls_record_size"), what));
    }
}

/// The TLS side of a listener. It accepts no connection until it has the content of all its files.
pub struct Tls {
    config: TlsConfig,
    tickets: Arc<TicketKeys>,
    clock: Clock,
    loaded: RwLock<Loaded>,
    issuers: Issuers,
}

#[derive(Default)]
struct Loaded {
    certificate: Option<ServerCertificate>,
    verifier: Option<Arc<ClientVerifier>>,
    /// For new connections, unless they need a verifier. An existing connection keeps the one that it started with.
    server: Option<Arc<ServerConfig>>,
}

impl Tls {
    /// Session tickets use `tickets`, so they outlive a reload. Client certificates are checked against `clock`.
    pub fn new(config: TlsConfig, tickets: Arc<TicketKeys>, clock: Clock) -> Self {
        Self {
            config,
            tickets,
            clock,
            loaded: RwLock::default(),
            issuers: Issuers::default(),
        }
    }

    /// The settings that name its files.
    pub const fn config(&self) -> &TlsConfig {
        &self.config
    }

    /// Uses this certificate for new connections.
    pub fn set_certificate(&self, certificate: ServerCertificate) {
        let mut loaded = self.loaded.write();
        loaded.certificate = Some(certificate);
        loaded.server = self.build(&loaded, None);
    }

    /// Uses these CAs and revocation lists from now on.
    pub fn set_verifier(&self, verifier: Arc<ClientVerifier>) {
        self.loaded.write().verifier = Some(verifier);
    }

    /// The current CAs and revocation lists, if the listener has any.
    pub fn verifier(&self) -> Option<Arc<ClientVerifier>> {
        self.loaded.read().verifier.clone()
    }

    /// The CAs of the clients' certificates.
    pub const fn issuers(&self) -> &Issuers {
        &self.issuers
    }

    /// The configuration for one handshake. rustls does not tell which path it has verified, so each handshake has its own verifier.
    pub(crate) fn server(&self) -> Option<(Arc<ServerConfig>, Option<Arc<Verification>>)> {
        let loaded = self.loaded.read();
        let verification = (loaded.verifier.clone()).map(|it| Arc::new(Verification::new(it)));
        let server = loaded.server.clone();
        let server = server.or_else(|| self.build(&loaded, verification.clone()))?;
        Some((server, verification))
    }

    fn build(
        &self,
        loaded: &Loaded,
        verification: Option<Arc<Verification>>,
    ) -> Option<Arc<ServerConfig>> {
        let builder = magpie_tls::server(&self.clock);
        let builder = match self.config.client_ca {
            Some(_) => builder.with_client_cert_verifier(verification?),
            None => builder.with_no_client_auth(),
        };
        let resolver = SingleCertAndKey::from(Arc::clone(&loaded.certificate.as_ref()?.key));
        let mut server = builder.with_cert_resolver(Arc::new(resolver));
        let alpn = self.config.alpn.iter();
        server.alpn_protocols = alpn.map(|name| name.as_bytes().to_vec()).collect();
        let record_bytes = self.config.record_size.map(|it| it.as_u64());
        server.max_fragment_size =
            record_bytes.map(|it| it.saturating_sub(ENCRYPTION_BYTES_MAX) as usize);
        if self.config.client_ca.is_some() {
            // A client that resumes a session does not present its certificate again, so an expired or revoked one would be accepted forever.
            server.send_tls13_tickets = 0;
            server.session_storage = Arc::new(NoServerSessionStorage {});
        } else {
            // Use stateless tickets instead of a session table.
            server.ticketer = Arc::clone(&self.tickets) as _;
            server.send_tls13_tickets = TICKETS_PER_HANDSHAKE;
        }
        Some(Arc::new(server))
    }
}
