//! Decides whether a node's address means HTTPS, and which CAs to trust.

use std::path::Path;

use anyhow::{Context as _, bail};
use ureq::tls::{Certificate, TlsConfig};

/// The TLS configuration for an address, or `None` for plain HTTP. A CA file implies HTTPS.
///
/// # Errors
/// The CA file is unusable or contradicts the address, or the system has no CA certificates.
pub(super) fn config(address: &str, cafile: Option<&Path>) -> anyhow::Result<Option<TlsConfig>> {
    let roots = match cafile {
        Some(_) if address.starts_with("http://") => {
            bail!("--cafile is for HTTPS, but the address begins with http://")
        }
        Some(path) => magpie_tls::certificates(path).context("--cafile")?,
        None if address.starts_with("https://") => rustls_native_certs::load_native_certs().certs,
        None => return Ok(None),
    };
    if roots.is_empty() {
        bail!("this system has no trusted CA certificates: name the node's CA with --cafile");
    }
    let roots = roots.iter().map(|it| Certificate::from_der(it).to_owned());
    Ok(Some(trusting(&roots.collect::<Vec<_>>())))
}

/// Even a client for plain HTTP needs this: with the default configuration, ureq panics at a redirect to HTTPS.
pub(super) fn trusting(roots: &[Certificate<'static>]) -> TlsConfig {
    TlsConfig::builder()
        .unversioned_rustls_crypto_provider(magpie_tls::provider())
        .root_certs(roots.iter().cloned().into())
        .build()
}

/// Whether the server was reached, but TLS failed.
pub(super) fn is_failure(error: &ureq::Error) -> bool {
    match error {
        ureq::Error::Tls(_) | ureq::Error::Rustls(_) => true,
        ureq::Error::Io(error) => error.kind() == std::io::ErrorKind::InvalidData,
        _ => false,
    }
}

/// The cause of a TLS failure in words, with its remedy.
pub(super) fn explain(error: &ureq::Error) -> Option<String> {
    match error {
        ureq::Error::Rustls(error) => magpie_tls::explain(error, "--cafile", None),
        ureq::Error::Io(error) => magpie_tls::explain(error, "--cafile", None),
        _ => None,
    }
}
