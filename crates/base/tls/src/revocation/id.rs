//! The ids by which a revoked certificate is recognized.

use sha2::{Digest as _, Sha256};
use x509_parser::prelude::{FromDer as _, ParsedExtension, X509Certificate, X509Name};

/// Identifies one certificate by its issuer and serial number, or all certificates of one CA.
/// Scheduled messages store these ids, so their computation must not change.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub struct CertificateId(pub [u8; 32]);

impl CertificateId {
    /// The own id of a certificate in DER, and the one that it shares with all of its CA. `None` if it cannot be parsed.
    #[must_use]
    pub fn of(der: &[u8]) -> Option<[Self; 2]> {
        let (_, certificate) = X509Certificate::from_der(der).ok()?;
        let key_id = certificate
            .iter_extensions()
            .find_map(|it| match it.parsed_extension() {
                ParsedExtension::AuthorityKeyIdentifier(it) => Some(it.key_identifier.as_ref()?.0),
                _ => None,
            });
        let issuer = certificate.issuer();
        Some([
            Self::of_serial(issuer, certificate.raw_serial()),
            Self::of_ca(issuer, key_id),
        ])
    }

    /// The shared ids of this CA's certificates: of those that name its key, and of those that do not.
    pub(super) fn issued_by(ca: &X509Certificate<'_>) -> [Self; 2] {
        let key_id = ca
            .iter_extensions()
            .find_map(|it| match it.parsed_extension() {
                ParsedExtension::SubjectKeyIdentifier(it) => Some(it.0),
                _ => None,
            });
        [key_id, None].map(|it| Self::of_ca(ca.subject(), it))
    }

    pub(super) fn of_serial(issuer: &X509Name<'_>, serial: &[u8]) -> Self {
        // CAs differ in whether they write a leading zero.
        let zeros = serial.iter().take_while(|byte| **byte == 0).count();
        Self::hash(b"serial", issuer, &serial[zeros..])
    }

    fn of_ca(name: &X509Name<'_>, key_id: Option<&[u8]>) -> Self {
        Self::hash(b"issuer", name, key_id.unwrap_or_default())
    }

    /// The input is unambiguous, because a name in DER includes its length.
    fn hash(kind: &[u8; 6], name: &X509Name<'_>, rest: &[u8]) -> Self {
        let hash = Sha256::new_with_prefix(kind).chain_update(name.as_raw());
        Self(hash.chain_update(rest).finalize().into())
    }
}
