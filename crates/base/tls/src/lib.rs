//! What all TLS connections share: PEM files, the validity and names of certificates, revocation lists, error messages, the crypto provider and the protocol versions.
//!
//! Listeners, connections between nodes, the command-line clients and HTTP authenticators each add their own rules: which side presents a
//! certificate, and which CAs are trusted. This crate knows no socket, no handshake and no setting.

mod chain;
mod failure;
mod files;
mod issuers;
mod names;
mod pem;
mod provider;
mod revocation;
mod validity;

use std::sync::Arc;
use std::time::Duration;

use rustls::pki_types::UnixTime;
use rustls::time_provider::TimeProvider;
use rustls::{ClientConfig, ConfigBuilder, ServerConfig, WantsVerifier};

pub use chain::has_lost_intermediates;
pub use failure::explain;
pub use files::{Error, authorities, certificates, private_key, read_pem};
pub use issuers::{Chain, IssuerUse, Issuers};
pub use magpie_clock::Clock;
pub use names::{CertificateDetails, CertificateNames, has_short_rsa_key, is_ca, names};
pub use pem::{PemError, clean_pem};
pub use provider::{USABLE_KEYS, provider};
pub use revocation::{ClientCas, Distrust, Unverified};
pub use validity::Validity;

/// Starts a client configuration with TLS 1.2 and 1.3, which checks certificates against `clock`.
pub fn client(clock: &Clock) -> ConfigBuilder<ClientConfig, WantsVerifier> {
    ClientConfig::builder_with_details(provider(), Arc::new(Time(clock.clone())))
        .with_safe_default_protocol_versions()
        .expect("the provider has TLS 1.2 and 1.3")
}

/// Starts a server configuration with TLS 1.2 and 1.3, which checks certificates against `clock`.
pub fn server(clock: &Clock) -> ConfigBuilder<ServerConfig, WantsVerifier> {
    ServerConfig::builder_with_details(provider(), Arc::new(Time(clock.clone())))
        .with_safe_default_protocol_versions()
        .expect("the provider has TLS 1.2 and 1.3")
}

#[derive(Debug)]
struct Time(Clock);

impl TimeProvider for Time {
    fn current_time(&self) -> Option<UnixTime> {
        let since_1970 = Duration::from_millis(self.0.now_ms());
        Some(UnixTime::since_unix_epoch(since_1970))
    }
}
