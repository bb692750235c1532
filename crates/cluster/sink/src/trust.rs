//! The CAs that a receiver's certificate is checked against, and the sink's own certificate.

use std::sync::Arc;

use magpie_clock::Clock;
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, PrivateKeyDer};
use rustls::sign::{CertifiedKey, SingleCertAndKey};
use rustls::{ClientConfig, RootCertStore};

use crate::{Destination, Invalid};

/// The CAs of a PEM text.
pub(crate) fn parse(pem: &str) -> Result<RootCertStore, Invalid> {
    // The parser's errors can quote the text, which may be a private key by mistake.
    let invalid = || Invalid::new("ca", "must be CA certificates in PEM (BEGIN CERTIFICATE)");
    let mut roots = RootCertStore::empty();
    for certificate in CertificateDer::pem_slice_iter(&clean("ca", pem)?) {
        let certificate = certificate.map_err(|_| invalid())?;
        roots.add(certificate).map_err(|_| invalid())?;
    }
    match roots.is_empty() {
        true => Err(invalid()),
        false => Ok(roots),
    }
}

/// The TLS settings of a destination. Without a CA of its own, it trusts those of the system.
pub(crate) fn client_config(
    destination: &Destination,
    clock: &Clock,
) -> Result<ClientConfig, Invalid> {
    let roots = match &destination.ca {
        Some(pem) => parse(pem)?,
        None if destination.uses_tls() => system_roots()?,
        None => RootCertStore::empty(),
    };
    let builder = magpie_tls::client(clock).with_root_certificates(roots);
    Ok(match identity(destination)? {
        Some(identity) => {
            builder.with_client_cert_resolver(Arc::new(SingleCertAndKey::from(identity)))
        }
        None => builder.with_no_client_auth(),
    })
}

/// The client certificate with its key, if the destination has one.
pub(crate) fn identity(destination: &Destination) -> Result<Option<CertifiedKey>, Invalid> {
    let invalid_key = |what| Invalid::new("client_key", what);
    let (chain, key) = match (&destination.client_certificate, &destination.client_key) {
        (None, None) => return Ok(None),
        (Some(chain), Some(key)) => (chain, key),
        (Some(_), None) => return Err(invalid_key("a client certificate needs its private key")),
        (None, Some(_)) => return Err(invalid_key("needs its client certificate")),
    };
    let invalid_chain = || {
        Invalid::new(
            "client_certificate",
            "must be X.509 version 3 certificates in PEM (BEGIN CERTIFICATE)",
        )
    };
    let chain = clean("client_certificate", chain)?;
    let chain: Result<Vec<_>, _> = CertificateDer::pem_slice_iter(&chain).collect();
    let chain = chain
        .ok()
        .filter(|it| !it.is_empty())
        .ok_or_else(invalid_chain)?;
    let key = PrivateKeyDer::from_pem_slice(&clean("client_key", key)?)
        .map_err(|_| invalid_key("must be a private key in PEM, without a passphrase"))?;
    match CertifiedKey::from_der(chain, key, &magpie_tls::provider()) {
        Ok(identity) => Ok(Some(identity)),
        Err(rustls::Error::InconsistentKeys(_)) => {
            Err(invalid_key("does not belong to the client certificate"))
        }
        Err(rustls::Error::InvalidCertificate(_)) => Err(invalid_chain()),
        Err(_) => Err(invalid_key(
            "must be an RSA key of at least 2048 bits, or a P-256, P-384 or Ed25519 key",
        )),
    }
}

/// Describes an error, if TLS caused it.
pub(crate) fn explain(error: &(dyn std::error::Error + 'static)) -> Option<String> {
    magpie_tls::explain(error, "--receiver-ca (API: ca)", Some("--client-cert"))
}

fn system_roots() -> Result<RootCertStore, Invalid> {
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

fn clean(field: &'static str, pem: &str) -> Result<Vec<u8>, Invalid> {
    let clean = magpie_tls::clean_pem(pem.as_bytes()).map(String::into_bytes);
    clean.map_err(|error| Invalid::new(field, error.to_string()))
}
