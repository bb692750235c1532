//! The keys that verify tokens: secrets and a public key from files, and a key set that is reloaded periodically.

use std::path::PathBuf;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Weak};
use std::time::{Duration, Instant};

use jsonwebtoken::{Algorithm, Header};
use magpie_config::Problem;
use parking_lot::RwLock;
use tokio::sync::Mutex;
use tracing::{info, warn};

use super::key::{Key, Published};
use super::key_files::{Secrets, read_key_set, read_public_key, read_secrets};
use crate::web::{Web, is_url};
use crate::{AuthConfig, Error, Refusal};

/// How often the key set is reloaded, besides when a token names an unknown key.
const REFRESH_EVERY: Duration = Duration::from_secs(600);
/// How often it is reloaded while that fails.
const RETRY_EVERY: Duration = Duration::from_secs(60);
/// The timeout for loading the key set. A dead DNS server takes five seconds of it before the system tries the next.
const READ_WITHIN: Duration = Duration::from_secs(8);
/// The shortest time between two loads of the key set, which any client can trigger with an unknown key id.
const READ_AGAIN_AFTER: Duration = Duration::from_secs(10);

/// All keys of the node.
#[derive(Debug)]
pub(crate) struct Keys {
    secrets: RwLock<Secrets>,
    public_key: RwLock<Option<Arc<Key>>>,
    set: Option<KeySet>,
}

/// The key set that `auth.jwks` names.
#[derive(Debug)]
struct KeySet {
    source: Source,
    /// The setting that leads to it, which the metric of failed loads names.
    setting: &'static str,
    web: Web,
    checks_issuer_and_audience: bool,
    published: RwLock<Published>,
    /// Whether the last load failed.
    is_out_of_reach: AtomicBool,
    /// When the last load ended, successful or not. The lock is held during a load.
    read_at: Mutex<Option<Instant>>,
}

#[derive(Debug)]
enum Source {
    File(PathBuf),
    Url(String),
}

impl Keys {
    pub(super) fn new(
        config: &AuthConfig,
        web: &Web,
        setting: &'static str,
    ) -> Result<Arc<Self>, Error> {
        let secrets = read_secrets(config)?;
        for warning in &secrets.warnings {
            warn!("{warning}");
        }
        let (public_key, published) = (read_public_key(config)?, read_key_set(config)?);
        let set = config.jwks.as_ref().map(|jwks| KeySet {
            source: match is_url(jwks) {
                true => Source::Url(jwks.clone()),
                false => Source::File(jwks.into()),
            },
            setting,
            web: web.clone(),
            checks_issuer_and_audience: config.checks_issuer_and_audience(),
            published: RwLock::new(published),
            is_out_of_reach: AtomicBool::default(),
            read_at: Mutex::default(),
        });
        let keys = Arc::new(Self {
            secrets: RwLock::new(secrets),
            public_key: RwLock::new(public_key),
            set,
        });
        if keys.set.is_some() {
            tokio::spawn(refresh(Arc::downgrade(&keys)));
        }
        Ok(keys)
    }

    /// Reads both secrets again, and returns warnings.
    pub(crate) fn reload_secrets(&self, config: &AuthConfig) -> Result<Vec<Problem>, Error> {
        let secrets = read_secrets(config)?;
        let warnings = secrets.warnings.clone();
        *self.secrets.write() = secrets;
        Ok(warnings)
    }

    pub(crate) fn reload_public_key(&self, config: &AuthConfig) -> Result<(), Error> {
        let key = read_public_key(config)?;
        *self.public_key.write() = key;
        Ok(())
    }

    /// Loads the key set for the operator, even if that has just been done.
    pub(crate) async fn reload_set(&self) -> Result<(), Error> {
        let Some(set) = &self.set else {
            return Ok(());
        };
        let mut read_at = set.read_at.lock().await;
        let read = set.read().await;
        *read_at = Some(Instant::now());
        read.map_err(|what| Error::Value { key: "jwks", what })
    }

    /// The loaded keys that may have signed the token.
    pub(super) fn known(&self, header: &Header) -> Vec<Arc<Key>> {
        let (secrets, public_key) = (self.secrets.read(), self.public_key.read());
        let of_files = secrets.keys.iter().chain(&*public_key);
        let of_files = of_files.filter(|it| it.fits(header)).cloned();
        let of_set = self.set.iter().flat_map(|set| set.fitting(header));
        of_files.chain(of_set).collect()
    }

    /// Reloads the key set after none of `tried` verified the token, and returns the new keys that may have signed it. Tokens with a known
    /// key id never wait for a load.
    ///
    /// # Errors
    /// [`Refusal::Unavailable`] if there are none and the key set cannot be loaded: the token may be valid.
    pub(super) async fn newer(
        &self,
        header: &Header,
        tried: &[Arc<Key>],
    ) -> Result<Vec<Arc<Key>>, Refusal> {
        let Some(set) = &self.set else {
            return Ok(Vec::new());
        };
        let is_known = header.kid.is_some() && !set.fitting(header).is_empty();
        if is_known || header.alg == Algorithm::HS256 {
            return Ok(Vec::new());
        }
        set.read_again().await;
        let mut keys = set.fitting(header);
        keys.retain(|key| !tried.iter().any(|tried| Arc::ptr_eq(tried, key)));
        match keys.is_empty() && set.is_out_of_reach.load(Ordering::Relaxed) {
            true => Err(Refusal::Unavailable),
            false => Ok(keys),
        }
    }

    /// Why no key verified the token, for the audit log.
    pub(super) fn why_unverified(&self, header: &Header) -> &'static str {
        let fits = !self.known(header).is_empty();
        if let Some(set) = self.set.as_ref().filter(|_| header.alg != Algorithm::HS256) {
            let Published { keys, ignored } = &*set.published.read();
            // A token without a key id may mean any entry.
            let is_meant = |id: &Option<String>| match header.kid {
                Some(_) => *id == header.kid,
                None => keys.is_empty() && !fits,
            };
            let is_named = keys.iter().any(|key| key.is_named_by(header));
            match ignored.iter().find(|(id, _)| is_meant(id)) {
                Some((_, why)) if !is_named => return why,
                _ if fits || is_named => {}
                _ if keys.is_empty() => return "the key set has no usable key",
                _ => return "the key set has no key with the token's key id (kid)",
            }
        }
        let is_padded = header.alg == Algorithm::HS256 && !self.secrets.read().warnings.is_empty();
        match fits {
            true if is_padded => {
                "no known key has signed the token; this node's JWT secret begins or ends with whitespace"
            }
            true => "no known key has signed the token",
            false => "the token's algorithm (alg) does not match the key",
        }
    }
}

impl KeySet {
    fn fitting(&self, header: &Header) -> Vec<Arc<Key>> {
        let published = self.published.read();
        published
            .keys
            .iter()
            .filter(|key| key.fits(header))
            .cloned()
            .collect()
    }

    /// Loads the key set, unless that has just been done. If the load fails, the previous keys stay.
    async fn read_again(&self) {
        let mut read_at = self.read_at.lock().await;
        if read_at.is_some_and(|at| at.elapsed() < READ_AGAIN_AFTER) {
            return;
        }
        // A failure has been logged and counted.
        let _ = self.read().await;
        *read_at = Some(Instant::now());
    }

    async fn read(&self) -> Result<(), String> {
        let read = async {
            match &self.source {
                Source::Url(url) => self.web.get(url).await.map(Vec::from),
                Source::File(path) => {
                    let path = path.clone();
                    let read = tokio::task::spawn_blocking(move || magpie_config::read_file(&path));
                    let read = read.await.unwrap_or_else(|error| Err(error.into()));
                    read.map_err(|error| error.to_string())
                }
            }
        };
        let read = tokio::time::timeout(READ_WITHIN, read).await;
        let read = read.unwrap_or_else(|_| Err("timed out".to_owned()));
        let parsed =
            read.and_then(|bytes| Published::parse(bytes, self.checks_issuer_and_audience));
        self.is_out_of_reach
            .store(parsed.is_err(), Ordering::Relaxed);
        magpie_metrics::RELOAD_FAILED
            .with(self.setting)
            .set(u8::from(parsed.is_err()));
        match parsed {
            Ok(published) => {
                let Published { keys, ignored } = &published;
                if keys.is_empty() {
                    warn!(?ignored, source = ?self.source, "the key set has no usable key; tokens that need one are refused");
                } else {
                    info!(keys = keys.len(), ?ignored, "key set loaded");
                }
                *self.published.write() = published;
                Ok(())
            }
            Err(what) => {
                magpie_metrics::AUTH_JWKS_ERRORS_TOTAL.increment(1);
                warn!(%what, source = ?self.source, "cannot load the key set; the previous keys stay in use");
                Err(what)
            }
        }
    }
}

async fn refresh(keys: Weak<Keys>) {
    let mut loaded_at: Option<tokio::time::Instant> = None;
    loop {
        if let Some(keys) = keys.upgrade()
            && let Some(set) = &keys.set
        {
            let is_due = loaded_at.is_none_or(|at| at.elapsed() >= REFRESH_EVERY);
            if is_due || set.is_out_of_reach.load(Ordering::Relaxed) {
                set.read_again().await;
                loaded_at = Some(tokio::time::Instant::now());
            }
        } else {
            return;
        }
        tokio::time::sleep(RETRY_EVERY).await;
    }
}

#[cfg(test)]
impl Keys {
    /// Ends the pause after the last load.
    pub(super) async fn forget_reading(&self) {
        if let Some(set) = &self.set {
            *set.read_at.lock().await = None;
        }
    }

    /// Simulates a load that hangs until the result is dropped.
    pub(super) async fn read_for_ever(&self) -> Option<impl Drop> {
        let set = self.set.as_ref()?;
        let mut reading = set.read_at.lock().await;
        *reading = None;
        Some(reading)
    }
}
