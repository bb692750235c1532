//! Decides whether a node's address means HTTPS, and which CAs to trust.

use std::path::Path;

use anyhow::{Context as _, bail};
use rustls::RootCertStore;

/// The trusted CAs for an address, or `None` for plain HTTP. A CA file implies HTTPS.
///
/// # Errors
/// The CA file is unusable or contradicts the address, or the system has no CA certificates.
pub(super) fn roots(address: &str, cafile: Option<&Path>) -> anyhow::Result<Option<RootCertStore>> {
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
    let mut store = RootCertStore::empty();
    store.add_parsable_certificates(roots);
    Ok(Some(store))
}
