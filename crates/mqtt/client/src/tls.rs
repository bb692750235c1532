//! TLS on the client's side.

use std::fmt;
use std::io;
use std::path::Path;
use std::sync::Arc;

use magpie_tls::{authorities, certificates, private_key, provider};
use tokio::net::TcpStream;
use tokio_rustls::TlsConnector;
use tokio_rustls::client::TlsStream;
use tokio_rustls::rustls::client::danger::{
    HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier,
};
use tokio_rustls::rustls::client::{Resumption, WebPkiServerVerifier};
use tokio_rustls::rustls::crypto::{
    CryptoProvider, verify_tls12_signature, verify_tls13_signature,
};
use tokio_rustls::rustls::pki_types::{CertificateDer, ServerName, UnixTime};
use tokio_rustls::rustls::{
    CertificateError, ClientConfig, DigitallySignedStruct, Error, RootCertStore, SignatureScheme,
};

/// rustls keeps eight tickets per server, and evicts a server as soon as its cache is full.
const OWN_SESSIONS_MAX: usize = 32;

/// The server certificates that a client accepts.
#[derive(Clone, Copy, Debug)]
pub enum Trust<'a> {
    /// Accept certificates that one of these CAs has signed.
    Signed {
        /// PEM files with CA certificates, or directories of such files.
        by: &'a [&'a Path],
        /// Also trust the system's CAs.
        or_by_trusted: bool,
        /// Skip the verification of the host name.
        for_any_host: bool,
    },
    /// Accept any certificate. This protects against passive eavesdropping only.
    Anybody,
}

/// The client's TLS settings. Cloning is cheap.
#[derive(Clone)]
pub struct Tls {
    mqtt: TlsConnector,
    /// For WebSocket, which begins as HTTP.
    web: TlsConnector,
}

impl Tls {
    /// Creates the settings. `own` has the PEM files of the client certificate and its key, if the client presents one.
    ///
    /// # Errors
    /// A file cannot be used. The text describes the problem.
    pub fn new(trust: Trust<'_>, own: Option<(&Path, &Path)>) -> Result<Self, String> {
        let builder = magpie_tls::client(&magpie_tls::Clock::default());
        let builder = match trust {
            Trust::Signed {
                by,
                or_by_trusted,
                for_any_host,
            } => {
                let mut authorities = RootCertStore::empty();
                for path in by {
                    authorities.roots.extend(authorities_at(path)?.roots);
                }
                if or_by_trusted {
                    authorities.roots.extend(system_authorities()?.roots);
                }
                if for_any_host {
                    let verifier = Arc::new(LenientVerifier::any_host(authorities)?);
                    builder
                        .dangerous()
                        .with_custom_certificate_verifier(verifier)
                } else {
                    builder.with_root_certificates(authorities)
                }
            }
            Trust::Anybody => builder
                .dangerous()
                .with_custom_certificate_verifier(Arc::new(LenientVerifier::anybody())),
        };
        let mut config = match own {
            None => builder.with_no_client_auth(),
            Some((certificate, key)) => {
                let files = || Ok((certificates(certificate)?, private_key(key)?));
                let (chain, der) = files().map_err(|error: magpie_tls::Error| error.to_string())?;
                builder.with_client_auth_cert(chain, der).map_err(|error| {
                    let (certificate, key) = (certificate.display(), key.display());
                    format!("{certificate} and {key} cannot be used together: {error}")
                })?
            }
        };
        let mut web = config.clone();
        config.alpn_protocols = vec![b"mqtt".to_vec()];
        web.alpn_protocols = vec![b"http/1.1".to_vec()];
        Ok(Self {
            mqtt: TlsConnector::from(Arc::new(config)),
            web: TlsConnector::from(Arc::new(web)),
        })
    }

    /// Returns the same settings with a separate session cache, as another device would have. Clones share their cache.
    pub fn with_own_sessions(&self) -> Self {
        let own = |connector: &TlsConnector| {
            let mut config = ClientConfig::clone(connector.config());
            config.resumption = Resumption::in_memory_sessions(OWN_SESSIONS_MAX);
            TlsConnector::from(Arc::new(config))
        };
        Self {
            mqtt: own(&self.mqtt),
            web: own(&self.web),
        }
    }

    pub(crate) async fn handshake(
        &self,
        host: &str,
        stream: TcpStream,
        is_web: bool,
    ) -> io::Result<TlsStream<TcpStream>> {
        let name = ServerName::try_from(host.to_owned())
            .map_err(|error| io::Error::new(io::ErrorKind::InvalidInput, error))?;
        let connector = if is_web { &self.web } else { &self.mqtt };
        connector.connect(name, stream).await.map_err(|error| {
            let words = magpie_tls::explain(&error, "--cafile", Some("--cert"));
            let kind = error.kind();
            words.map_or(error, |words| io::Error::new(kind, words))
        })
    }
}

impl fmt::Debug for Tls {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Tls")
    }
}

/// Loads the CA certificates from a file, or from all files of a directory that contain any.
fn authorities_at(path: &Path) -> Result<RootCertStore, String> {
    if !path.is_dir() {
        return authorities(path).map_err(|error| error.to_string());
    }
    let told = |error: io::Error| format!("{}: {error}", path.display());
    let mut all = RootCertStore::empty();
    for entry in std::fs::read_dir(path).map_err(told)? {
        // Other files, such as keys and revocation lists, are skipped.
        if let Ok(found) = authorities(&entry.map_err(told)?.path()) {
            all.roots.extend(found.roots);
        }
    }
    if all.is_empty() {
        return Err(format!("{}: no certificate file found", path.display()));
    }
    Ok(all)
}

fn system_authorities() -> Result<RootCertStore, String> {
    let mut roots = RootCertStore::empty();
    let found = rustls_native_certs::load_native_certs();
    roots.add_parsable_certificates(found.certs);
    match found.errors.first() {
        Some(error) if roots.is_empty() => Err(error.to_string()),
        None if roots.is_empty() => Err("this system has no trusted CA certificates".to_owned()),
        _ => Ok(roots),
    }
}

/// Verifies less of a certificate than usual, but always checks that the server holds its private key.
#[derive(Debug)]
struct LenientVerifier {
    /// Verifies the certificate chain; `None` accepts every certificate.
    chain: Option<Arc<WebPkiServerVerifier>>,
    provider: Arc<CryptoProvider>,
}

impl LenientVerifier {
    /// Verifies everything except the certificate's host name.
    fn any_host(roots: RootCertStore) -> Result<Self, String> {
        let provider = provider();
        let builder =
            WebPkiServerVerifier::builder_with_provider(Arc::new(roots), Arc::clone(&provider));
        let chain = Some(builder.build().map_err(|error| error.to_string())?);
        Ok(Self { chain, provider })
    }

    /// Accepts every certificate.
    fn anybody() -> Self {
        Self {
            chain: None,
            provider: provider(),
        }
    }
}

impl ServerCertVerifier for LenientVerifier {
    fn verify_server_cert(
        &self,
        end_entity: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        server_name: &ServerName<'_>,
        ocsp_response: &[u8],
        now: UnixTime,
    ) -> Result<ServerCertVerified, Error> {
        let Some(chain) = &self.chain else {
            return Ok(ServerCertVerified::assertion());
        };
        match chain.verify_server_cert(end_entity, intermediates, server_name, ocsp_response, now) {
            // The name is checked last, so the signatures and dates are already known to be valid.
            Err(Error::InvalidCertificate(
                CertificateError::NotValidForName | CertificateError::NotValidForNameContext { .. },
            )) => Ok(ServerCertVerified::assertion()),
            other => other,
        }
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        let algorithms = &self.provider.signature_verification_algorithms;
        verify_tls12_signature(message, certificate, signature, algorithms)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        let algorithms = &self.provider.signature_verification_algorithms;
        verify_tls13_signature(message, certificate, signature, algorithms)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.provider
            .signature_verification_algorithms
            .supported_schemes()
    }
}
