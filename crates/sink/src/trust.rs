//! The CAs that a receiver's certificate is checked against.

use rustls::pki_types::CertificateDer;
use rustls::pki_types::pem::PemObject;
use rustls::{ClientConfig, RootCertStore};

use crate::Invalid;

/// The CAs of a PEM text.
pub(crate) fn parse(pem: &str) -> Result<RootCertStore, Invalid> {
    // The parser's errors can quote the text, which may be a private key by mistake.
    let invalid = || Invalid::new("ca", "must be CA certificates in PEM (BEGIN CERTIFICATE)");
    let mut roots = RootCertStore::empty();
    let pem = pem.trim_start_matches('\u{feff}');
    for certificate in CertificateDer::pem_slice_iter(pem.as_bytes()) {
        let certificate = certificate.map_err(|_| invalid())?;
        roots.add(certificate).map_err(|_| invalid())?;
    }
    match roots.is_empty() {
        true => Err(invalid()),
        false => Ok(roots),
    }
}

/// The CAs of `pem`, or else those of the system.
pub(crate) fn roots(pem: Option<&str>) -> Result<RootCertStore, Invalid> {
    if let Some(pem) = pem {
        return parse(pem);
    }
    let mut roots = RootCertStore::empty();
    roots.add_parsable_certificates(rustls_native_certs::load_native_certs().certs);
    match roots.is_empty() {
        true => Err(Invalid::new(
            "ca",
            "this node's system has no CA certificates; install them, or give the sink a CA",
        )),
        false => Ok(roots),
    }
}

pub(crate) fn client_config(roots: RootCertStore) -> ClientConfig {
    magpie_tls::client()
        .with_root_certificates(roots)
        .with_no_client_auth()
}

/// Adds advice to the text of a failed connection, if TLS caused it.
pub(crate) fn with_advice(failure: &str) -> String {
    if failure.contains("UnknownIssuer") {
        format!("{failure}; give the sink the CA that signed the receiver's certificate")
    } else if failure.contains("InvalidContentType") {
        format!("{failure}; the receiver does not use TLS on this port")
    } else {
        failure.to_owned()
    }
}
