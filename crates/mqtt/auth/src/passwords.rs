//! Checking passwords of users: costly on purpose.

use std::sync::{Arc, Weak};
use std::time::Instant;

use bytes::Bytes;
use magpie_access::{HashMemory, PasswordHash, SALT_BYTES, verify_nobody};
use parking_lot::Mutex;

use crate::password_cache::{Id, PasswordCache};
use crate::pool::Pool;
use crate::{AuthConfig, Refusal};

/// Passwords are checked in a pool of their own; those that were right are remembered.
#[derive(Debug)]
pub(crate) struct Passwords {
    pool: Pool,
    pub(crate) cache: Arc<PasswordCache>,
    /// The memory of the check that ended last, for the next one. It is freed when no check runs or waits.
    spare: Mutex<Weak<Mutex<HashMemory>>>,
}

impl Passwords {
    pub(crate) fn new(config: &AuthConfig) -> Self {
        Self {
            pool: Pool::new(config),
            cache: Arc::new(PasswordCache::new(config.password_memory)),
            spare: Mutex::default(),
        }
    }

    /// Whether this is the password of a user. `None`: there is no such user, which takes as long to find.
    ///
    /// # Errors
    /// [`Refusal::Busy`] when too many wait.
    pub(crate) async fn verify(
        &self,
        name: &str,
        hash: Option<&PasswordHash>,
        password: &Bytes,
    ) -> Result<bool, Refusal> {
        let id = hash.map(|hash| Id::of(name, hash));
        if is_cached(&self.cache, id, password) {
            return Ok(true);
        }
        let spare = {
            let mut known = self.spare.lock();
            let spare = known.upgrade().unwrap_or_default();
            *known = Arc::downgrade(&spare);
            spare
        };
        let bytes = hash.map_or(0, PasswordHash::memory_bytes);
        let (cache, hash, password) = (Arc::clone(&self.cache), hash.cloned(), password.clone());
        let check = move || {
            // Another client of this user may have been ahead in the queue.
            if is_cached(&cache, id, &password) {
                return true;
            }
            magpie_metrics::AUTH_PASSWORD_CHECKS_TOTAL
                .with("hash")
                .increment(1);
            let mut memory = std::mem::take(&mut *spare.lock());
            let is_right = match hash {
                Some(hash) => hash.verify(&password, &mut memory),
                None => verify_nobody(&password, &mut memory),
            };
            *spare.lock() = memory;
            if let (true, Some(id)) = (is_right, id) {
                cache.insert(id, &password, Instant::now());
            }
            is_right
        };
        self.pool.run_with_memory(bytes, check).await
    }

    /// See [`Authenticator::renewed`](crate::Authenticator::renewed).
    pub(crate) async fn renewed(
        &self,
        name: &str,
        was: &PasswordHash,
        password: &Bytes,
    ) -> Option<PasswordHash> {
        let (was, presented) = (was.clone(), password.clone());
        let renewed = self.pool.run(move || {
            let mut salt = [0; SALT_BYTES];
            getrandom::fill(&mut salt).ok()?;
            was.renewed(&presented, salt).ok()
        });
        let renewed = renewed.await.ok()??;
        self.cache
            .insert(Id::of(name, &renewed), password, Instant::now());
        Some(renewed)
    }
}

fn is_cached(cache: &PasswordCache, id: Option<Id>, password: &[u8]) -> bool {
    let is_cached = id.is_some_and(|id| cache.accepts(id, password, Instant::now()));
    if is_cached {
        magpie_metrics::AUTH_PASSWORD_CHECKS_TOTAL
            .with("cache")
            .increment(1);
    }
    is_cached
}

#[cfg(test)]
mod tests {
    #![expect(clippy::unwrap_used, reason = "tests")]
    use super::*;

    fn hash(password: &[u8]) -> PasswordHash {
        PasswordHash::of(password, [7; 16]).unwrap()
    }

    #[tokio::test]
    async fn a_password_is_right_or_wrong_and_remembered_when_right() {
        let passwords = Passwords::new(&AuthConfig::default());
        let hash = hash(b"secret");
        assert_eq!(hash.memory_bytes(), 19 << 20);
        let secret = Bytes::from_static(b"secret");
        let wrong = Bytes::from_static(b"wrong");
        let verify = async |password| passwords.verify("ann", Some(&hash), password).await;
        assert_eq!(verify(&wrong).await, Ok(false));
        assert_eq!(verify(&secret).await, Ok(true));
        let turns = passwords.pool.all_turns();
        assert_eq!(verify(&secret).await, Ok(true));
        assert_eq!(verify(&wrong).await, Err(Refusal::Busy));
        drop(turns);
        assert_eq!(verify(&wrong).await, Ok(false));
        // Of another user it says nothing, nor of another password of this one.
        let changed = self::hash(b"changed");
        assert_eq!(
            passwords.verify("ann", Some(&changed), &secret).await,
            Ok(false)
        );
        assert_eq!(passwords.verify("ann", None, &secret).await, Ok(false));
    }

    #[tokio::test]
    async fn too_many_are_told_to_come_again() {
        let passwords = Passwords::new(&AuthConfig {
            password_queue: 2,
            password_threads: 1,
            ..AuthConfig::default()
        });
        let hash = hash(b"secret");
        let wrong = Bytes::from_static(b"wrong");
        let verify = || passwords.verify("ann", Some(&hash), &wrong);
        let (a, b, c) = tokio::join!(verify(), verify(), verify());
        assert_eq!((a, b, c), (Ok(false), Ok(false), Err(Refusal::Busy)));
        assert_eq!(verify().await, Ok(false), "there is room again");
    }

    /// That its check costs as much as another is shown where the hashes are.
    #[tokio::test]
    async fn nobody_is_checked_like_a_wrong_password() {
        let passwords = Passwords::new(&AuthConfig::default());
        let wrong = Bytes::from_static(b"wrong");
        let verify = || passwords.verify("ann", None, &wrong);
        assert_eq!(verify().await, Ok(false));
        let _turns = passwords.pool.all_turns();
        assert_eq!(verify().await, Err(Refusal::Busy));
    }
}
