//! A user name from the certificate that a client showed, and that the listener has verified.

use magpie_tls::CertificateNames;
use serde::{Deserialize, Serialize};

/// Which name is the user name.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum NameSource {
    /// Common Name of the subject.
    Cn,
    /// The first host name.
    Dns,
    /// The first URI.
    Uri,
    /// The first mail address.
    Email,
}

impl NameSource {
    /// The user name; never empty.
    pub(crate) fn username(self, names: &CertificateNames) -> Option<&str> {
        let name = match self {
            Self::Cn => names.common_name.as_ref(),
            Self::Dns => names.dns_names.first(),
            Self::Uri => names.uris.first(),
            Self::Email => names.emails.first(),
        };
        name.map(String::as_str).filter(|name| !name.is_empty())
    }
}
