//! TLS for the listeners. It loads the files that the configuration names, and loads them again on a reload.

mod refusal;
mod tickets;

use std::path::Path;
use std::sync::Arc;

use arc_swap::ArcSwap;
use magpie_tls::{Clock, Validity, authorities, certificates, private_key, provider};
use tokio_rustls::rustls::crypto::CryptoProvider;
use tokio_rustls::rustls::pki_types::{CertificateDer, PrivateKeyDer};
use tokio_rustls::rustls::server::danger::ClientCertVerifier;
use tokio_rustls::rustls::server::{NoServerSessionStorage, WebPkiClientVerifier};
use tokio_rustls::rustls::sign::CertifiedKey;
use tokio_rustls::rustls::{Error, InconsistentKeys, ServerConfig};

use crate::listener_config::{ClientCertificate, ListenerConfig};
use magpie_config::Problem;
pub use refusal::why_certificate_refused;
pub use tickets::TicketKeys;

/// The [ALPN](https://www.rfc-editor.org/rfc/rfc7301) name of MQTT. A client that offers only other protocols meant to reach another server, so the
/// handshake refuses it.
const ALPN_MQTT: &[u8] = b"mqtt";

/// The ALPN name for WebSocket, which starts as HTTP.
const ALPN_HTTP: &[u8] = b"http/1.1";

/// A TLS 1.3 client may use each ticket only once, also on an attempt that fails, and a failover can take several.
const TICKETS_PER_HANDSHAKE: usize = 4;

/// The TLS configuration for new connections. Existing connections keep the one that they started with.
pub struct Tls {
    mqtt: ArcSwap<ServerConfig>,
    http: ArcSwap<ServerConfig>,
}

/// A TLS configuration that was loaded from the files.
pub struct Loaded {
    mqtt: Arc<ServerConfig>,
    http: Arc<ServerConfig>,
    /// The validity period of the certificate.
    pub validity: Validity,
}

impl Tls {
    /// Starts with the `loaded` configuration.
    #[must_use]
    pub fn new(loaded: Loaded) -> Self {
        Self {
            mqtt: ArcSwap::new(loaded.mqtt),
            http: ArcSwap::new(loaded.http),
        }
    }

    /// Replaces the configuration for new connections.
    pub fn replace(&self, loaded: Loaded) {
        self.mqtt.store(loaded.mqtt);
        self.http.store(loaded.http);
    }

    /// The configuration for MQTT over TLS, or for HTTP over TLS, which includes WebSocket.
    pub(crate) fn config(&self, is_http: bool) -> Arc<ServerConfig> {
        match is_http {
            false => self.mqtt.load_full(),
            true => self.http.load_full(),
        }
    }
}

/// Reads the files. Session tickets use `tickets`, so they outlive a reload. Client
/// certificates are checked against `clock`.
///
/// # Errors
/// All problems found in the files, each with the key of its setting.
pub fn load_tls(
    config: &ListenerConfig,
    tickets: &Arc<TicketKeys>,
    clock: &Clock,
) -> Result<Loaded, Vec<Problem>> {
    let provider = provider();
    let mut problems = Vec::new();
    let mut of = |key: &str, result: Result<Option<_>, String>| {
        result.unwrap_or_else(|what| {
            problems.push(Problem::new(key, what));
            None
        })
    };
    let chain = of(
        "tls_cert",
        required(config.tls_cert.as_deref(), certificates),
    );
    let key = match required(config.tls_key.as_deref(), private_key) {
        Ok(key) => key,
        Err(what) => of("tls_key", Err(what)).and(None),
    };
    let verifier = match client_verifier(config, &provider) {
        Ok(verifier) => verifier,
        Err(what) => of("tls_client_ca", Err(what)).and(None),
    };
    let (Some(chain), Some(key), true) = (chain, key, problems.is_empty()) else {
        return Err(problems);
    };
    let validity = Validity::of(&chain, "clients", clock.now());
    let certified = certified(chain, key, &provider, config).map_err(|problem| vec![problem])?;
    let certified = Arc::new(certified);
    let server = |protocol: &[u8]| {
        let builder = magpie_tls::server(clock);
        let builder = match &verifier {
            Some(verifier) => builder.with_client_cert_verifier(Arc::clone(verifier)),
            None => builder.with_no_client_auth(),
        };
        let resolver = tokio_rustls::rustls::sign::SingleCertAndKey::from(Arc::clone(&certified));
        let mut server = builder.with_cert_resolver(Arc::new(resolver));
        server.alpn_protocols = vec![protocol.to_vec()];
        if verifier.is_some() {
            // A client that resumes a session does not present its certificate again, so an expired certificate would be accepted forever.
            server.send_tls13_tickets = 0;
            server.session_storage = Arc::new(NoServerSessionStorage {});
        } else {
            // Use stateless tickets instead of a session table.
            server.ticketer = Arc::clone(tickets) as _;
            server.send_tls13_tickets = TICKETS_PER_HANDSHAKE;
        }
        Arc::new(server)
    };
    Ok(Loaded {
        mqtt: server(ALPN_MQTT),
        http: server(ALPN_HTTP),
        validity,
    })
}

fn required<T>(
    path: Option<&Path>,
    read: impl Fn(&Path) -> Result<T, magpie_tls::Error>,
) -> Result<Option<T>, String> {
    let path = path.ok_or("must be set, for the listeners with TLS")?;
    read(path).map(Some).map_err(|error| error.to_string())
}

fn client_verifier(
    config: &ListenerConfig,
    provider: &Arc<CryptoProvider>,
) -> Result<Option<Arc<dyn ClientCertVerifier>>, String> {
    let Some(path) = config.tls_client_ca.as_deref() else {
        return Ok(None);
    };
    let roots = authorities(path).map_err(|error| error.to_string())?;
    let builder =
        WebPkiClientVerifier::builder_with_provider(Arc::new(roots), Arc::clone(provider));
    let builder = match config.tls_client_cert {
        ClientCertificate::Required => builder,
        ClientCertificate::Optional => builder.allow_unauthenticated(),
    };
    builder
        .build()
        .map(Some)
        .map_err(|error| format!("{} cannot be used: {error}", path.display()))
}

/// Pairs a certificate chain with its private key, and checks that they match.
fn certified(
    chain: Vec<CertificateDer<'static>>,
    key: PrivateKeyDer<'static>,
    provider: &CryptoProvider,
    config: &ListenerConfig,
) -> Result<CertifiedKey, Problem> {
    let shown = |path: &Option<std::path::PathBuf>| {
        path.as_ref()
            .map(|path| path.display().to_string())
            .unwrap_or_default()
    };
    CertifiedKey::from_der(chain, key, provider).map_err(|error| match error {
        Error::InconsistentKeys(InconsistentKeys::KeyMismatch) => {
            let what = format!(
                "{} is not the key of the certificate in {}",
                shown(&config.tls_key),
                shown(&config.tls_cert)
            );
            Problem::new("tls_key", what)
        }
        Error::InvalidCertificate(error) => {
            let what = format!("{} cannot be used: {error}", shown(&config.tls_cert));
            Problem::new("tls_cert", what)
        }
        error => {
            let what = format!("{} cannot be used: {error}", shown(&config.tls_key));
            Problem::new("tls_key", what)
        }
    })
}
