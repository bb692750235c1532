//! What all TLS connections share: PEM files, the validity and names of certificates, error messages, the crypto provider and the protocol versions.
//!
//! Listeners, connections between nodes, the command-line clients and HTTP authenticators each add their own rules: which side presents a
//! certificate, and which CAs are trusted. This crate knows no socket, no handshake and no setting.

mod chain;
mod failure;
mod files;
mod names;
mod validity;

use std::sync::Arc;

use rustls::crypto::{CryptoProvider, ring};
use rustls::{ClientConfig, ConfigBuilder, ServerConfig, WantsVerifier};

pub use chain::has_lost_intermediates;
pub use failure::explain;
pub use files::{Error, authorities, certificates, private_key};
pub use names::{CertificateNames, names};
pub use validity::Validity;

/// The crypto provider of all connections.
#[must_use]
pub fn provider() -> Arc<CryptoProvider> {
    Arc::new(ring::default_provider())
}

/// Starts a client configuration with TLS 1.2 and 1.3.
#[must_use]
pub fn client() -> ConfigBuilder<ClientConfig, WantsVerifier> {
    ClientConfig::builder_with_provider(provider())
        .with_safe_default_protocol_versions()
        .expect("the provider has TLS 1.2 and 1.3")
}

/// Starts a server configuration with TLS 1.2 and 1.3.
#[must_use]
pub fn server() -> ConfigBuilder<ServerConfig, WantsVerifier> {
    ServerConfig::builder_with_provider(provider())
        .with_safe_default_protocol_versions()
        .expect("the provider has TLS 1.2 and 1.3")
}
