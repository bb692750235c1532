//! Loads the CAs and the revocation lists for client certificates, and verifies those certificates.

use std::path::PathBuf;
use std::sync::Arc;

use magpie_config::Problem;
use magpie_tls::{CertificateNames, ClientCas, Unverified, provider};
use parking_lot::Mutex;
use tokio_rustls::rustls::client::danger::HandshakeSignatureValid;
use tokio_rustls::rustls::pki_types::{CertificateDer, UnixTime};
use tokio_rustls::rustls::server::WebPkiClientVerifier;
use tokio_rustls::rustls::server::danger::{ClientCertVerified, ClientCertVerifier};
use tokio_rustls::rustls::{
    CertificateError, DigitallySignedStruct, DistinguishedName, Error, SignatureScheme,
};

use super::refusal::{blame_key, signer_is_no_ca};
use crate::listener_config::ClientCertificate;

/// The settings for client certificates of one section of the configuration.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ClientCaFiles {
    /// The beginning of their keys: empty at the top level, or else like `listeners.devices.`.
    pub section: String,
    /// The file of `tls_client_ca`.
    pub ca: PathBuf,
    /// The file of `tls_client_crl`.
    pub crl: Option<PathBuf>,
    /// Whether a client must present a certificate.
    pub presence: ClientCertificate,
}

/// The CAs and the revocation lists of a listener.
#[derive(Debug)]
pub struct ClientVerifier {
    chains: Arc<dyn ClientCertVerifier>,
    cas: ClientCas,
    digest: u32,
}

/// Verifies the client of one handshake, and keeps what its certificate says, also if it is refused.
#[derive(Debug)]
pub(crate) struct Verification {
    verifier: Arc<ClientVerifier>,
    presented: Mutex<Option<CertificateNames>>,
}

impl ClientCaFiles {
    /// Reads the files.
    ///
    /// # Errors
    /// The first problem found in the files, with the key of its setting.
    pub fn load(&self) -> Result<ClientVerifier, Problem> {
        let of_cas = |error: magpie_tls::Error| self.problem("tls_client_ca", error.to_string());
        let cas = ClientCas::read(&self.ca).map_err(of_cas)?;
        // These include the revoked CAs, because rustls only explains a refusal.
        let roots = Arc::new(cas.roots().clone());
        let mut cas = cas.with_any_lists(&self.ca).map_err(of_cas)?;
        if let Some(path) = &self.crl {
            cas = cas
                .with_lists(path)
                .map_err(|error| self.problem("tls_client_crl", error.to_string()))?;
        }
        let builder = WebPkiClientVerifier::builder_with_provider(roots, provider());
        let builder = match self.presence {
            ClientCertificate::Required => builder,
            ClientCertificate::Optional => builder.allow_unauthenticated(),
        };
        let chains = builder.build().map_err(|error| {
            let what = format!("{} cannot be used: {error}", self.ca.display());
            self.problem("tls_client_ca", what)
        })?;
        let digest = cas.digest();
        Ok(ClientVerifier {
            chains,
            cas,
            digest,
        })
    }

    /// A problem with the setting `name` of this section.
    pub fn problem(&self, name: &str, what: impl Into<String>) -> Problem {
        Problem::new(format!("{}{name}", self.section), what)
    }
}

impl ClientVerifier {
    /// The content of its files.
    pub const fn cas(&self) -> &ClientCas {
        &self.cas
    }

    /// See [`ClientCas::digest`].
    pub const fn digest(&self) -> u32 {
        self.digest
    }
}

impl Verification {
    pub(super) fn new(verifier: Arc<ClientVerifier>) -> Self {
        Self {
            verifier,
            presented: Mutex::default(),
        }
    }

    /// It is proven to be the client's only once the handshake is complete.
    pub(crate) fn take_presented(&self) -> Option<CertificateNames> {
        self.presented.lock().take()
    }
}

impl ClientCertVerifier for Verification {
    fn verify_client_cert(
        &self,
        end_entity: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        now: UnixTime,
    ) -> Result<ClientCertVerified, Error> {
        let ClientVerifier { chains, cas, .. } = &*self.verifier;
        let chain = cas.verify(end_entity, intermediates, now);
        let refusal = chain.as_ref().err().copied();
        *self.presented.lock() = Some(CertificateNames {
            chain: chain.unwrap_or_default(),
            ..magpie_tls::names(end_entity)
        });
        match refusal {
            None => return Ok(ClientCertVerified::assertion()),
            Some(Unverified::SignerIsNoCa) => return Err(signer_is_no_ca()),
            Some(Unverified::Other) => {}
        }
        // rustls names the cause for the client's alert. If it finds none, every path is revoked.
        chains.verify_client_cert(end_entity, intermediates, now)?;
        Err(CertificateError::Revoked.into())
    }

    fn client_auth_mandatory(&self) -> bool {
        self.verifier.chains.client_auth_mandatory()
    }

    fn root_hint_subjects(&self) -> &[DistinguishedName] {
        self.verifier.chains.root_hint_subjects()
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        self.verifier
            .chains
            .verify_tls12_signature(message, certificate, signature)
            .map_err(|error| blame_key(error, certificate))
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        self.verifier
            .chains
            .verify_tls13_signature(message, certificate, signature)
            .map_err(|error| blame_key(error, certificate))
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.verifier.chains.supported_verify_schemes()
    }
}
