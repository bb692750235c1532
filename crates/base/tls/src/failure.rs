//! Explains to an operator why an outgoing TLS connection has failed.

use std::{io, iter};

use rustls::{AlertDescription as Alert, CertificateError, Error};

/// Describes the TLS error among the causes of `error`, with its remedy; `None` if there is none. `ca` names the setting for the trusted CAs,
/// and `identity` the one for the client certificate, if there is such a setting.
pub fn explain(
    error: &(dyn std::error::Error + 'static),
    ca: &str,
    identity: Option<&str>,
) -> Option<String> {
    // The `source` of an I/O error skips the error that it wraps.
    let mut causes = iter::successors(Some(error), |cause| {
        match cause.downcast_ref::<io::Error>() {
            Some(error) => error.get_ref().map(|it| it as _),
            None => cause.source(),
        }
    });
    Some(match causes.find_map(|it| it.downcast_ref::<Error>())? {
        Error::InvalidCertificate(error) => format!("the server's certificate {}", of_certificate(error, ca)),
        Error::InvalidMessage(_) => "the server does not use TLS on this port".to_owned(),
        Error::AlertReceived(
            Alert::CertificateRequired | Alert::BadCertificate | Alert::UnknownCA | Alert::CertificateUnknown
            | Alert::CertificateExpired | Alert::CertificateRevoked | Alert::UnsupportedCertificate | Alert::DecryptError,
        ) => match identity {
            Some(setting) => format!("the server needs a valid client certificate from a CA that it trusts; check {setting}"),
            None => "the server needs a client certificate, which this connection cannot present".to_owned(),
        },
        Error::AlertReceived(Alert::HandshakeFailure | Alert::ProtocolVersion | Alert::InsufficientSecurity)
        | Error::PeerIncompatible(_) => {
            "the TLS handshake failed: the server needs a client certificate, or has neither TLS 1.3 nor TLS 1.2 with ECDHE and an AEAD cipher".to_owned()
        }
        other => format!("TLS failed: {other}"),
    })
}

fn of_certificate(error: &CertificateError, ca: &str) -> String {
    // rustls has no variants for these errors of its verifier.
    let is =
        |name: &str| matches!(error, CertificateError::Other(other) if other.0.to_string() == name);
    match error {
        CertificateError::UnknownIssuer | CertificateError::BadSignature => format!(
            "is not signed by a trusted CA; set {ca} to its CA, and make sure that the server sends its intermediate certificates"
        ),
        CertificateError::Expired | CertificateError::ExpiredContext { .. } => {
            format!("has expired; renew it, or its CA in {ca}, and check this machine's clock")
        }
        CertificateError::NotValidYet | CertificateError::NotValidYetContext { .. } => {
            "is not valid yet; check this machine's clock".to_owned()
        }
        CertificateError::NotValidForNameContext { expected, .. } => format!(
            "does not have {} in its subjectAltName; use a name that it has in the address, or issue it again with this one",
            expected.to_str()
        ),
        CertificateError::InvalidPurpose | CertificateError::InvalidPurposeContext { .. } => {
            "is not for servers; issue it with extendedKeyUsage=serverAuth".to_owned()
        }
        _ if is("CaUsedAsEndEntity") => format!(
            "is marked as a CA, which `openssl req -x509` does by default; issue it with `-addext basicConstraints=CA:FALSE -addext subjectAltName=DNS:HOST`, and set {ca} to it"
        ),
        _ if is("UnsupportedCertVersion") => {
            "is not of X.509 version 3; issue it with a subjectAltName extension".to_owned()
        }
        other => format!("is not valid ({other}); issue it again, or check {ca}"),
    }
}
