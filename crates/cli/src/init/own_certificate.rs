//! The certificate for clients that an operator brings, in place of one from the private CA.

use std::path::{Path, PathBuf};
use std::time::{Duration, SystemTime};

use anyhow::{anyhow, ensure};
use base64::prelude::{BASE64_STANDARD, Engine as _};
use magpie_tls::Validity;
use rustls::client::{verify_server_cert_signed_by_trust_anchor, verify_server_name};
use rustls::pki_types::{CertificateDer, PrivateKeyDer, UnixTime};
use rustls::server::ParsedCertificate;
use rustls::sign::CertifiedKey;
use rustls::{Error, RootCertStore};

use super::files::{Files, Mode};
use super::host::Host;
use super::plan::Issuer;

pub(super) struct OwnCertificate {
    path: PathBuf,
    chain: Vec<CertificateDer<'static>>,
    key: PrivateKeyDer<'static>,
    /// `None` stands for the CAs of the system.
    roots: Option<Vec<CertificateDer<'static>>>,
}

impl OwnCertificate {
    pub(super) fn read(chain: &Path, key: &Path, roots: Option<&Path>) -> anyhow::Result<Self> {
        let own = Self {
            path: chain.to_owned(),
            chain: magpie_tls::certificates(chain)?,
            key: magpie_tls::private_key(key)?,
            roots: roots.map(magpie_tls::certificates).transpose()?,
        };
        CertifiedKey::from_der(
            own.chain.clone(),
            own.key.clone_key(),
            &magpie_tls::provider(),
        )
        .map_err(|error| {
            let advice = match error {
                Error::InconsistentKeys(_) => "Check that the files belong together, and that the server's certificate comes before its CAs",
                Error::InvalidCertificate(_) => "The certificate must be X.509 v3; issue it with a subjectAltName extension",
                _ => magpie_tls::USABLE_KEYS,
            };
            anyhow!(
                "{} is not a usable key for the first certificate in {}. {advice}",
                key.display(),
                chain.display()
            )
        })?;
        Ok(own)
    }

    /// Reads the files that [`add_to`](Self::add_to) added in an earlier run.
    pub(super) fn read_copy(directory: &Path, issuer: Issuer) -> anyhow::Result<Self> {
        let roots = (issuer == Issuer::Own).then(|| directory.join("server-ca.pem"));
        Self::read(
            &directory.join("server.pem"),
            &directory.join("server.key"),
            roots.as_deref(),
        )
    }

    /// Checks the certificate as a client would that connects to each of these names.
    pub(super) fn verify(&self, names: &[Host]) -> anyhow::Result<()> {
        let path = self.path.display();
        let certificate = ParsedCertificate::try_from(&self.chain[0])?;
        for name in names {
            ensure!(
                verify_server_name(&certificate, &name.server_name()).is_ok(),
                "{path} is not valid for {name}; each --public-name must be among its Subject Alternative Names. \
                 With --from, --remove drops an earlier name"
            );
        }
        let mut roots = RootCertStore::empty();
        roots.add_parsable_certificates(match &self.roots {
            Some(roots) => roots.clone(),
            None => rustls_native_certs::load_native_certs().certs,
        });
        let now = UnixTime::since_unix_epoch(Duration::from_millis(magpie_failpoint::wall_ms()));
        let algorithms = magpie_tls::provider().signature_verification_algorithms.all;
        verify_server_cert_signed_by_trust_anchor(
            &certificate,
            &roots,
            &self.chain[1..],
            now,
            algorithms,
        )
        .map_err(|error| {
            let reason = magpie_tls::explain(&error, "--tls-ca", None);
            anyhow!(
                "clients would refuse {path}: {}",
                reason.unwrap_or_default()
            )
        })
    }

    pub(super) fn warnings(&self, now: SystemTime) -> Vec<String> {
        let warnings = Validity::of(&self.chain, "clients", now).warnings;
        Vec::from_iter(
            warnings
                .iter()
                .map(|it| format!("{}: {it}", self.path.display())),
        )
    }

    /// The files are encoded again, because the originals may hold other keys too.
    pub(super) fn add_to(&self, files: &mut Files) {
        let all = |chain: &[CertificateDer<'_>]| {
            String::from_iter(chain.iter().map(|it| pem("CERTIFICATE", it)))
        };
        files.add("server.pem", Mode::Public, all(&self.chain));
        let label = match self.key {
            PrivateKeyDer::Pkcs1(_) => "RSA PRIVATE KEY",
            PrivateKeyDer::Sec1(_) => "EC PRIVATE KEY",
            _ => "PRIVATE KEY",
        };
        files.add(
            "server.key",
            Mode::Secret,
            pem(label, self.key.secret_der()),
        );
        if let Some(roots) = &self.roots {
            files.add("server-ca.pem", Mode::Public, all(roots));
        }
    }
}

fn pem(label: &str, der: &[u8]) -> String {
    // 48 bytes make a line of 64 characters.
    let lines = String::from_iter(der.chunks(48).map(|it| BASE64_STANDARD.encode(it) + "\n"));
    format!("-----BEGIN {label}-----\n{lines}-----END {label}-----\n")
}
