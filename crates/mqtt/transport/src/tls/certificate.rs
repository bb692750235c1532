//! Loads a server's certificate and its key.

use std::path::{Path, PathBuf};
use std::sync::Arc;

use magpie_config::Problem;
use magpie_tls::{Clock, USABLE_KEYS, Validity, certificates, private_key, provider};
use tokio_rustls::rustls::sign::CertifiedKey;
use tokio_rustls::rustls::{Error, InconsistentKeys};

/// The settings `tls_cert` and `tls_key` of one section of the configuration.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct CertificateFiles {
    /// The beginning of their keys: empty at the top level, or else like `listeners.devices.`.
    pub section: String,
    /// The file with the certificate chain.
    pub chain: Option<PathBuf>,
    /// The file with the private key.
    pub key: Option<PathBuf>,
}

/// A certificate chain with its matching private key.
#[derive(Clone)]
pub struct ServerCertificate {
    pub(super) key: Arc<CertifiedKey>,
    /// The validity period of the chain.
    pub validity: Validity,
}

impl CertificateFiles {
    /// Reads the files. `clock` decides the warnings about their validity.
    ///
    /// # Errors
    /// All problems found in the files, each with the key of its setting.
    pub fn load(&self, clock: &Clock) -> Result<ServerCertificate, Vec<Problem>> {
        let chain = self.read("tls_cert", self.chain.as_deref(), certificates);
        let key = self.read("tls_key", self.key.as_deref(), private_key);
        let ((chain_path, chain), (key_path, key)) = match (chain, key) {
            (Ok(chain), Ok(key)) => (chain, key),
            (chain, key) => return Err(chain.err().into_iter().chain(key.err()).collect()),
        };
        let validity = Validity::of(&chain, "clients", clock.now());
        let (chain_path, key_path) = (chain_path.display(), key_path.display());
        let key = CertifiedKey::from_der(chain, key, &provider()).map_err(|error| {
            vec![match error {
                Error::InconsistentKeys(InconsistentKeys::KeyMismatch) => {
                    let what =
                        format!("{key_path} is not the key of the certificate in {chain_path}");
                    self.problem("tls_key", what)
                }
                Error::InvalidCertificate(error) => {
                    self.problem("tls_cert", format!("{chain_path} cannot be used: {error}"))
                }
                _ => {
                    let what = format!("{key_path} cannot be used: the key is damaged, or of an unsupported type or size. {USABLE_KEYS}");
                    self.problem("tls_key", what)
                }
            }]
        })?;
        Ok(ServerCertificate {
            key: Arc::new(key),
            validity,
        })
    }

    /// A problem with the setting `name` of this section.
    pub fn problem(&self, name: &str, what: impl Into<String>) -> Problem {
        Problem::new(format!("{}{name}", self.section), what)
    }

    fn read<'a, T>(
        &self,
        name: &str,
        path: Option<&'a Path>,
        read: fn(&Path) -> Result<T, magpie_tls::Error>,
    ) -> Result<(&'a Path, T), Problem> {
        let path =
            path.ok_or_else(|| self.problem(name, "must be set, for the listeners with TLS"))?;
        let content = read(path).map_err(|error| self.problem(name, error.to_string()))?;
        Ok((path, content))
    }
}
