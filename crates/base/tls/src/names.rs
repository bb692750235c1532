//! What a client certificate says: the names from which an authenticator can take the user name,
//! and the details by which an operator finds the certificate and bans its key.

use std::fmt::Write as _;

use sha2::{Digest as _, Sha256};
use x509_parser::extensions::GeneralName;
use x509_parser::prelude::{FromDer as _, X509Certificate};
use x509_parser::public_key::PublicKey;

/// The maximum number of alternative names that are read. The handshake limits their size.
const NAMES_MAX: usize = 64;

/// The names in a client certificate; those that are not UTF-8 are left out.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct CertificateNames {
    /// The verified chain, by which later CAs and revocation lists judge the client.
    pub chain: crate::Chain,
    /// The Common Name of the subject, the last if there are several.
    pub common_name: Option<String>,
    /// Alternative names that are DNS names.
    pub dns_names: Vec<String>,
    /// Alternative names that are URIs.
    pub uris: Vec<String>,
    /// Alternative names that are email addresses.
    pub emails: Vec<String>,
    /// `None` if the node has not seen the certificate, because a proxy has ended TLS.
    pub details: Option<CertificateDetails>,
}

/// The fields that identify a certificate and its key.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct CertificateDetails {
    /// The serial number in upper-case hexadecimal, as `openssl x509 -serial` prints it.
    pub serial: String,
    /// The distinguished name of the CA, such as `O=Acme, CN=Devices`.
    pub issuer: String,
    /// The SHA-256 of the `SubjectPublicKeyInfo` in DER. A new signature does not change it.
    pub key_sha256: [u8; 32],
    /// The end of the validity, in Unix milliseconds.
    pub expires_ms: u64,
}

impl CertificateNames {
    /// Names the certificate for a log; `None` if the node has not seen it.
    pub fn describe(&self) -> Option<String> {
        let CertificateDetails { serial, issuer, .. } = self.details.as_ref()?;
        let name = self.common_name.as_deref().unwrap_or_default();
        Some(format!("CN={name}, serial {serial}, issued by {issuer}"))
    }
}

impl CertificateDetails {
    fn of(certificate: &X509Certificate<'_>) -> Self {
        let mut serial = String::new();
        for byte in certificate.serial.to_bytes_be() {
            let _ = write!(serial, "{byte:02X}");
        }
        // A time before 1970 counts as 1970.
        let expires_s = u64::try_from(certificate.validity().not_after.timestamp()).unwrap_or(0);
        Self {
            serial,
            issuer: certificate.issuer().to_string(),
            key_sha256: Sha256::digest(certificate.public_key().raw).into(),
            expires_ms: expires_s.saturating_mul(1000),
        }
    }
}

/// Extracts the names and details of a certificate; empty if it cannot be parsed.
pub fn names(der: &[u8]) -> CertificateNames {
    let mut names = CertificateNames::default();
    let Ok((_, certificate)) = X509Certificate::from_der(der) else {
        return names;
    };
    names.details = Some(CertificateDetails::of(&certificate));
    let common_name = certificate.subject().iter_common_name().last();
    names.common_name = common_name
        .and_then(|name| name.as_str().ok())
        .map(str::to_owned);
    let Ok(Some(alternatives)) = certificate.subject_alternative_name() else {
        return names;
    };
    for name in alternatives.value.general_names.iter().take(NAMES_MAX) {
        match name {
            GeneralName::DNSName(name) => names.dns_names.push((*name).to_owned()),
            GeneralName::URI(uri) => names.uris.push((*uri).to_owned()),
            GeneralName::RFC822Name(mail) => names.emails.push((*mail).to_owned()),
            _ => {}
        }
    }
    names
}

/// Whether the certificate is that of a CA, which the handshake accepts from no client.
pub fn is_ca(der: &[u8]) -> bool {
    X509Certificate::from_der(der).is_ok_and(|(_, certificate)| certificate.is_ca())
}

/// Whether a certificate has an RSA key that is too short for the crypto provider.
pub fn has_short_rsa_key(der: &[u8]) -> bool {
    X509Certificate::from_der(der).is_ok_and(|(_, certificate)| {
        let key = certificate.public_key().parsed();
        matches!(key, Ok(PublicKey::RSA(key)) if key.key_size() < 2048)
    })
}
