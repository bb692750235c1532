//! The TLS options of `pub`, `sub` and `rr`, named as in `mosquitto_pub`.

use std::path::{Path, PathBuf};

use anyhow::Context;
use clap::Args;
use magpie_client::{Tls, Trust};

/// Each of these options enables TLS.
#[derive(Args, Debug)]
pub(crate) struct TlsArgs {
    /// Use TLS, and trust the CA certificates in this PEM file
    #[arg(long, value_name = "FILE")]
    cafile: Option<PathBuf>,
    /// Use TLS, and trust the CA certificates in the PEM files of this directory
    #[arg(long, value_name = "DIR")]
    capath: Option<PathBuf>,
    /// Use TLS, and trust the system's CA certificates
    #[arg(long)]
    tls_use_os_certs: bool,
    /// Use TLS without verifying the server's certificate; for testing only. With --cafile, --capath or --tls-use-os-certs, only the host name check
    /// is skipped
    #[arg(long)]
    insecure: bool,
    /// PEM file with the client certificate, for mutual TLS (mTLS)
    #[arg(long, value_name = "FILE", requires = "key")]
    cert: Option<PathBuf>,
    /// PEM file with the private key of the client certificate
    #[arg(long, value_name = "FILE", requires = "cert")]
    key: Option<PathBuf>,
}

impl TlsArgs {
    /// Whether any of these options is set.
    pub(crate) const fn is_on(&self) -> bool {
        self.cafile.is_some()
            || self.capath.is_some()
            || self.tls_use_os_certs
            || self.insecure
            || self.cert.is_some()
    }

    /// The TLS configuration, if these options enable TLS or the URL or port implies it.
    ///
    /// # Errors
    /// When a file cannot be used.
    pub(crate) fn tls(&self, is_implied: bool) -> anyhow::Result<Option<Tls>> {
        if !self.is_on() && !is_implied {
            return Ok(None);
        }
        let ca_paths: Vec<&Path> = self
            .cafile
            .iter()
            .chain(&self.capath)
            .map(|it| &**it)
            .collect();
        let trust = match ca_paths.is_empty() && !self.tls_use_os_certs {
            true if self.insecure => Trust::Anybody,
            is_default => Trust::Signed {
                by: &ca_paths,
                or_by_trusted: is_default || self.tls_use_os_certs,
                for_any_host: self.insecure,
            },
        };
        let identity = self.cert.as_deref().zip(self.key.as_deref());
        let tls = Tls::new(trust, identity).map_err(anyhow::Error::msg);
        tls.context("TLS").map(Some)
    }
}
