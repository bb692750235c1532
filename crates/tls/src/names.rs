//! The names in a client certificate, from which an authenticator can take the user name.

use x509_parser::extensions::GeneralName;
use x509_parser::prelude::{FromDer as _, X509Certificate};

/// The maximum number of alternative names that are read. The handshake limits their size.
const NAMES_MAX: usize = 64;

/// The names in a client certificate; those that are not UTF-8 are left out.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct CertificateNames {
    /// The ids of all certificates that the client has presented, by which a later revocation list finds it.
    pub chain: Vec<crate::CertificateId>,
    /// The Common Name of the subject, the last if there are several.
    pub common_name: Option<String>,
    /// Alternative names that are DNS names.
    pub dns_names: Vec<String>,
    /// Alternative names that are URIs.
    pub uris: Vec<String>,
    /// Alternative names that are email addresses.
    pub emails: Vec<String>,
}

/// Extracts the names of a verified certificate; empty if it cannot be parsed.
#[must_use]
pub fn names(der: &[u8]) -> CertificateNames {
    let mut names = CertificateNames::default();
    let Ok((_, certificate)) = X509Certificate::from_der(der) else {
        return names;
    };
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
