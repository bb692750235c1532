//! Recognizes the handshakes of old devices that our TLS library refuses, but OpenSSL accepts.

use std::io;

use tokio_rustls::rustls::{CertificateError, Error, PeerIncompatible, PeerMisbehaved};

/// Completes a cause to a line for the log.
macro_rules! with_remedy {
    ($cause:literal) => {
        concat!(
            "connection refused: ",
            $cause,
            ". HAProxy can end TLS for such devices: see docs/guides/tls.md#accept-old-devices-through-haproxy"
        )
    };
}

/// Names the unsupported feature that has made a handshake fail, and the remedy.
pub fn why_unsupported(error: &io::Error) -> Option<&'static str> {
    match error.get_ref()?.downcast_ref::<Error>()? {
        Error::InvalidCertificate(error) => of_certificate(error),
        Error::PeerIncompatible(error) => of_hello(error),
        // A client may send only a certificate whose key fits a signature scheme of the server.
        Error::NoCertificatesPresented => Some(with_remedy!(
            "the client sent no certificate. If it has one, its key may be of an unsupported type, such as a Brainpool curve"
        )),
        Error::PeerMisbehaved(PeerMisbehaved::SignedHandshakeWithUnadvertisedSigScheme) => {
            Some(with_remedy!(
                "the client signed the handshake with an unsupported scheme, such as one with SHA-1"
            ))
        }
        _ => None,
    }
}

fn of_certificate(error: &CertificateError) -> Option<&'static str> {
    Some(match error {
        // rustls has no variants for these errors of its verifier.
        CertificateError::Other(other) => match other.0.to_string().as_str() {
            "UnsupportedCertVersion" => {
                with_remedy!("the client certificate is of X.509 version 1, and not version 3")
            }
            "CaUsedAsEndEntity" => {
                with_remedy!("the client certificate is marked as a CA (CA:TRUE)")
            }
            _ => return None,
        },
        CertificateError::UnsupportedSignatureAlgorithmContext { .. } => {
            with_remedy!(
                "the client certificate is signed with an unsupported algorithm, such as SHA-1"
            )
        }
        CertificateError::UnsupportedSignatureAlgorithmForPublicKeyContext { .. } => {
            with_remedy!("the client certificate or its CA has a key of an unsupported type")
        }
        _ => return None,
    })
}

const fn of_hello(error: &PeerIncompatible) -> Option<&'static str> {
    Some(match error {
        PeerIncompatible::NoCipherSuitesInCommon => with_remedy!(
            "the client offers no supported cipher suite, for example only CBC ciphers, or none with ECDHE for the key of tls_cert"
        ),
        PeerIncompatible::NoKxGroupsInCommon => {
            with_remedy!("the client offers only unsupported curves, such as P-521")
        }
        PeerIncompatible::NoSignatureSchemesInCommon => with_remedy!(
            "the client accepts only unsupported signatures, such as those with SHA-1, or none that fits the key of tls_cert"
        ),
        PeerIncompatible::Tls12NotOffered
        | PeerIncompatible::Tls12NotOfferedOrEnabled
        | PeerIncompatible::SignatureAlgorithmsExtensionRequired => {
            with_remedy!(
                "the client offers only TLS 1.1 or older, or names no signature algorithms"
            )
        }
        _ => return None,
    })
}
