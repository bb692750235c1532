//! Loads the CAs and the revocation lists for client certificates, and verifies those certificates.

use std::path::PathBuf;
use std::sync::Arc;

use magpie_config::Problem;
use magpie_tls::{CertificateId, ClientCas, provider};
use tokio_rustls::rustls::client::danger::HandshakeSignatureValid;
use tokio_rustls::rustls::pki_types::{CertificateDer, UnixTime};
use tokio_rustls::rustls::server::WebPkiClientVerifier;
use tokio_rustls::rustls::server::danger::{ClientCertVerified, ClientCertVerifier};
use tokio_rustls::rustls::{
    CertificateError, DigitallySignedStruct, DistinguishedName, Error, SignatureScheme,
};

use super::refusal::blame_key;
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

/// The verifier of rustls, followed by a lookup in the revocation lists.
#[derive(Debug)]
pub struct ClientVerifier {
    chains: Arc<dyn ClientCertVerifier>,
    cas: ClientCas,
}

impl ClientCaFiles {
    /// Reads the files.
    ///
    /// # Errors
    /// The first problem found in the files, with the key of its setting.
    pub fn load(&self) -> Result<ClientVerifier, Problem> {
        let mut cas = ClientCas::read(&self.ca)
            .map_err(|error| self.problem("tls_client_ca", error.to_string()))?;
        if let Some(path) = &self.crl {
            cas = cas
                .with_lists(path)
                .map_err(|error| self.problem("tls_client_crl", error.to_string()))?;
        }
        let roots = Arc::new(cas.roots().clone());
        let builder = WebPkiClientVerifier::builder_with_provider(roots, provider());
        let builder = match self.presence {
            ClientCertificate::Required => builder,
            ClientCertificate::Optional => builder.allow_unauthenticated(),
        };
        let chains = builder.build().map_err(|error| {
            let what = format!("{} cannot be used: {error}", self.ca.display());
            self.problem("tls_client_ca", what)
        })?;
        Ok(ClientVerifier { chains, cas })
    }

    /// A problem with the setting `name` of this section.
    pub fn problem(&self, name: &str, what: impl Into<String>) -> Problem {
        Problem::new(format!("{}{name}", self.section), what)
    }
}

impl ClientVerifier {
    /// The content of its files.
    #[must_use]
    pub const fn cas(&self) -> &ClientCas {
        &self.cas
    }
}

impl ClientCertVerifier for ClientVerifier {
    fn verify_client_cert(
        &self,
        end_entity: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        now: UnixTime,
    ) -> Result<ClientCertVerified, Error> {
        let verified = self
            .chains
            .verify_client_cert(end_entity, intermediates, now)?;
        if self.cas.has_lists() {
            for certificate in std::iter::once(end_entity).chain(intermediates) {
                let ids = CertificateId::of(certificate).ok_or(CertificateError::BadEncoding)?;
                if ids.iter().any(|id| self.cas.is_revoked(id)) {
                    return Err(CertificateError::Revoked.into());
                }
            }
        }
        Ok(verified)
    }

    fn client_auth_mandatory(&self) -> bool {
        self.chains.client_auth_mandatory()
    }

    fn root_hint_subjects(&self) -> &[DistinguishedName] {
        self.chains.root_hint_subjects()
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        self.chains
            .verify_tls12_signature(message, certificate, signature)
            .map_err(|error| blame_key(error, certificate))
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        self.chains
            .verify_tls13_signature(message, certificate, signature)
            .map_err(|error| blame_key(error, certificate))
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.chains.supported_verify_schemes()
    }
}
