//! Explains to the operator why a client certificate or a handshake was refused. TLS gives the client almost no detail.

use std::io;
use std::sync::Arc;

use tokio_rustls::rustls::{CertificateError, Error, OtherError};

/// The reason as text for the audit log. `None` if the handshake failed for another reason, such as a port scan.
pub fn why_certificate_refused(error: &io::Error) -> Option<&'static str> {
    let error = error.get_ref()?.downcast_ref::<Error>()?;
    let error = match error {
        Error::NoCertificatesPresented => return Some("no client certificate"),
        Error::InvalidCertificate(error) => error,
        _ => return None,
    };
    Some(match error {
        CertificateError::Expired | CertificateError::ExpiredContext { .. } => {
            "the client certificate has expired"
        }
        CertificateError::NotValidYet | CertificateError::NotValidYetContext { .. } => {
            "the client certificate is not valid yet"
        }
        CertificateError::Revoked => "the client certificate is revoked",
        CertificateError::UnknownIssuer => {
            "the client certificate is not signed by a CA of tls_client_ca"
        }
        CertificateError::BadSignature => {
            "the client certificate's signature does not fit the CA of that name in tls_client_ca: another CA with the same name has issued it, or the CA has an RSA key below 2048 bits"
        }
        CertificateError::Other(OtherError(other)) if other.is::<ShortKey>() => {
            "the client certificate has an RSA key below 2048 bits"
        }
        CertificateError::Other(OtherError(other)) if other.is::<WrongKey>() => {
            "the client's private key does not belong to its certificate"
        }
        CertificateError::Other(OtherError(other)) if other.is::<SignerIsNoCa>() => {
            "the client certificate is signed by a certificate of tls_client_ca that is not a CA"
        }
        CertificateError::InvalidPurpose | CertificateError::InvalidPurposeContext { .. } => {
            "the client certificate is not for clients"
        }
        CertificateError::Other(other) if other.0.to_string() == "UnsupportedCertVersion" => {
            "the client certificate is not of X.509 version 3"
        }
        _ => "the client certificate is not valid",
    })
}

/// Whether the client has offered only ALPN names that the listener does not accept.
pub fn is_alpn_refused(error: &io::Error) -> bool {
    let error = error.get_ref().and_then(|it| it.downcast_ref::<Error>());
    matches!(error, Some(Error::NoApplicationProtocol))
}

/// Refines the error for the client's signature of the handshake, which rustls reports like a
/// CA's wrong signature of the certificate.
pub(super) fn blame_key(error: Error, certificate: &[u8]) -> Error {
    if !matches!(
        error,
        Error::InvalidCertificate(CertificateError::BadSignature)
    ) {
        return error;
    }
    let cause = if magpie_tls::has_short_rsa_key(certificate) {
        OtherError(Arc::new(ShortKey))
    } else {
        OtherError(Arc::new(WrongKey))
    };
    CertificateError::Other(cause).into()
}

pub(super) fn signer_is_no_ca() -> Error {
    CertificateError::Other(OtherError(Arc::new(SignerIsNoCa))).into()
}

#[derive(Debug, thiserror::Error)]
#[error("its issuer is not a CA")]
struct SignerIsNoCa;

#[derive(Debug, thiserror::Error)]
#[error("the RSA key is too short")]
struct ShortKey;

#[derive(Debug, thiserror::Error)]
#[error("another key has signed the handshake")]
struct WrongKey;

#[cfg(test)]
mod tests {
    #![expect(clippy::unwrap_used, reason = "tests")]

    use tokio_rustls::rustls::pki_types::pem::PemObject as _;
    use tokio_rustls::rustls::pki_types::{CertificateDer, UnixTime};
    use tokio_rustls::rustls::server::WebPkiClientVerifier;
    use tokio_rustls::rustls::{AlertDescription, RootCertStore};

    use super::*;

    /// A certificate as `openssl x509 -req` creates it without extensions.
    const VERSION_1: &str = "\
-----BEGIN CERTIFICATE-----
MIHaMIGNAhQVTOSaM1gE1JS6XGqRl1V9529JgTAFBgMrZXAwDzENMAsGA1UEAwwE
cHVtcDAgFw0yNjEyMTgwMjM2MTNaGA8yMTI2MTEyNDAyMzYxM1owDzENMAsGA1UE
AwwEcHVtcDAqMAUGAytlcAMhALTfttluBVrgqxqu/XpiULZm00hM+FUL7XZzIy2V
1Yg3MAUGAytlcANBAFd/lLQSskpaYFOUYz1Wz49BGZjj97GfO12mmz2sJoChQJLC
wTmFm/Fc0hI8jdjJrnQSE/4Us+z8xY/oX82SIg4=
-----END CERTIFICATE-----
";

    #[test]
    fn a_certificate_of_version_1_is_named_as_such() {
        let certificate = CertificateDer::from_pem_slice(VERSION_1.as_bytes()).unwrap();
        let mut roots = RootCertStore::empty();
        roots.add(certificate.clone()).unwrap();
        let provider = magpie_tls::provider();
        let verifier = WebPkiClientVerifier::builder_with_provider(Arc::new(roots), provider);
        let verifier = verifier.build().unwrap();
        let verified = verifier.verify_client_cert(&certificate, &[], UnixTime::now());
        let error = io::Error::new(io::ErrorKind::InvalidData, verified.unwrap_err());
        assert_eq!(
            why_certificate_refused(&error),
            Some("the client certificate is not of X.509 version 3")
        );
    }

    #[test]
    fn who_speaks_no_tls_has_no_certificate_that_was_refused() {
        let alert = Error::AlertReceived(AlertDescription::UnknownCA);
        for error in [io::Error::other(alert), io::ErrorKind::UnexpectedEof.into()] {
            assert_eq!(why_certificate_refused(&error), None);
        }
    }
}
