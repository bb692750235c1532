//! Passwords, as argon2id hashes, and as those that [other brokers](crate::foreign) made.
//!
//! Hashing and verifying take some 20 ms of a processor and 19 MiB on purpose: callers do it where nothing waits for them.

use std::fmt;
use std::hint::black_box;

use argon2::password_hash::{ParamsString, SaltString};
use argon2::{KeyId, Params, ParamsBuilder, Version};
use serde::{Deserialize, Serialize};
use sha2::{Digest, Sha256};

use crate::foreign::Foreign;
use crate::hash_memory::HashMemory;

/// Longest password that can be set.
pub const PASSWORD_BYTES_MAX: usize = 1024;
/// Random bytes that go into a hash.
pub const SALT_BYTES: usize = 16;

/// What a hash that was made elsewhere may cost at most, so that nobody sets one that takes the node's memory.
const MEMORY_KIB_MAX: u32 = 256 << 10;
const PASSES_MAX: u32 = 16;
const LANES_MAX: u32 = 8;
const HASH_TEXT_BYTES_MAX: usize = 512;

/// How a hash of ours begins.
const OURS: &str = "$argon2id$";

/// What a wrong password is compared with when there is no such user: the hash of nothing in particular, as costly as any of ours.
const NOBODY: &str =
    "$argon2id$v=19$m=19456,t=2,p=1$bm9ib2R5aGFzdGhpcw$aU5JjsqyTnLEbTcPDWWVNOxJDCOwsPUo7WiZH9A0Jwg";

/// A hash: of ours, argon2id in PHC form (`$argon2id$v=19$m=...`), or of another broker, until the next login.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(into = "String", try_from = "String")]
pub struct PasswordHash(String);

/// Why a text is no password or no hash.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum PasswordError {
    /// The text has no characters.
    #[error("a password has at least one character")]
    Empty,
    /// More than [`PASSWORD_BYTES_MAX`].
    #[error("a password has at most {PASSWORD_BYTES_MAX} bytes")]
    TooLong,
    /// Another algorithm or a damaged text.
    #[error(
        "not a hash that is known: argon2id in PHC form, or one that Mosquitto or EMQX has made"
    )]
    Unknown,
    /// Verifying it would take too much.
    #[error(
        "the hash asks for more than {} MiB, {PASSES_MAX} passes or {LANES_MAX} lanes",
        MEMORY_KIB_MAX >> 10
    )]
    TooCostly,
}

impl PasswordHash {
    /// Hashes a password. `salt` is random.
    ///
    /// # Errors
    /// An empty or too long password.
    pub fn of(password: &[u8], salt: [u8; SALT_BYTES]) -> Result<Self, PasswordError> {
        if password.is_empty() {
            return Err(PasswordError::Empty);
        }
        if password.len() > PASSWORD_BYTES_MAX {
            return Err(PasswordError::TooLong);
        }
        // As OWASP recommends it: 19 MiB, two passes, one lane.
        Self::with(Params::DEFAULT, password, salt)
    }

    fn with(
        params: Params,
        password: &[u8],
        salt: [u8; SALT_BYTES],
    ) -> Result<Self, PasswordError> {
        let salt = SaltString::encode_b64(&salt).map_err(|_| PasswordError::Unknown)?;
        let params_text = ParamsString::try_from(&params).map_err(|_| PasswordError::Unknown)?;
        let output = HashMemory::default().hash(Version::V0x13, params, password, salt.as_salt());
        let hash = argon2::PasswordHash {
            algorithm: argon2::ARGON2ID_IDENT,
            version: Some(Version::V0x13.into()),
            params: params_text,
            salt: Some(salt.as_salt()),
            hash: Some(output.ok_or(PasswordError::Unknown)?),
        };
        Ok(Self(hash.to_string()))
    }

    /// Whether another broker made it: to be [renewed](Self::renewed) when the password is known. Since version 3 of the data.
    #[must_use]
    pub fn is_foreign(&self) -> bool {
        !self.0.starts_with(OURS)
    }

    /// A hash of ours in the place of this one, of the password that it was just compared with. It has the same [mark](Self::mark), if that gives
    /// nothing away.
    ///
    /// # Errors
    /// As [`of`](Self::of); or the kind of the hash takes another password for the same.
    pub fn renewed(&self, password: &[u8], salt: [u8; SALT_BYTES]) -> Result<Self, PasswordError> {
        let before = Foreign::parse(&self.0)?;
        if !before.knows_all_of(password) {
            return Err(PasswordError::TooLong);
        }
        if !before.is_salted() {
            return Self::of(password, salt);
        }
        let known = KeyId::new(&self.mark()).map_err(|_| PasswordError::Unknown)?;
        let params = ParamsBuilder::new().keyid(known).build();
        Self::with(params.map_err(|_| PasswordError::Unknown)?, password, salt)
    }

    /// Changes with the password, and not when the hash is [renewed](Self::renewed).
    #[must_use]
    pub fn mark(&self) -> [u8; 8] {
        let params = argon2::PasswordHash::new(&self.0).and_then(|it| Params::try_from(&it));
        let before = params.ok().and_then(|it| it.keyid().try_into().ok());
        before.unwrap_or_else(|| {
            let digest = Sha256::digest(&self.0);
            std::array::from_fn(|at| digest[at])
        })
    }

    /// Whether this is the hash of `password`.
    #[must_use]
    pub fn verify(&self, password: &[u8], memory: &mut HashMemory) -> bool {
        if self.is_foreign() {
            // Not quicker than others: a weak hash must not be told by the time. One that costs much can be, until it is renewed.
            let _ = verify_nobody(password, memory);
            return Foreign::parse(&self.0).is_ok_and(|hash| hash.verify(password));
        }
        let mut is_equal = || {
            let hash = argon2::PasswordHash::new(&self.0).ok()?;
            let version = hash.version.map(Version::try_from).transpose().ok()?;
            let params = Params::try_from(&hash).ok()?;
            let output = memory.hash(version.unwrap_or_default(), params, password, hash.salt?)?;
            // `Output` compares in constant time.
            Some(output == hash.hash?)
        };
        is_equal().unwrap_or(false)
    }

    /// The PHC text. A secret: it goes into the replicated state and nowhere else.
    #[must_use]
    pub fn as_str(&self) -> &str {
        &self.0
    }
}

/// Takes as long as verifying a password of ours, and says no: whoever asks cannot tell an unknown user from a wrong password.
#[must_use]
pub fn verify_nobody(password: &[u8], memory: &mut HashMemory) -> bool {
    black_box(PasswordHash(String::from(NOBODY)).verify(black_box(password), memory));
    false
}

impl TryFrom<String> for PasswordHash {
    type Error = PasswordError;

    fn try_from(text: String) -> Result<Self, PasswordError> {
        if text.len() > HASH_TEXT_BYTES_MAX {
            return Err(PasswordError::Unknown);
        }
        if !text.starts_with(OURS) {
            Foreign::parse(&text)?;
            return Ok(Self(text));
        }
        let hash = argon2::PasswordHash::new(&text).map_err(|_| PasswordError::Unknown)?;
        let is_whole = hash.salt.is_some() && hash.hash.is_some();
        if hash.algorithm != argon2::ARGON2ID_IDENT || !is_whole {
            return Err(PasswordError::Unknown);
        }
        let params = Params::try_from(&hash).map_err(|_| PasswordError::Unknown)?;
        if params.m_cost() > MEMORY_KIB_MAX
            || params.t_cost() > PASSES_MAX
            || params.p_cost() > LANES_MAX
        {
            return Err(PasswordError::TooCostly);
        }
        Ok(Self(text))
    }
}

impl From<PasswordHash> for String {
    fn from(hash: PasswordHash) -> Self {
        hash.0
    }
}

impl fmt::Debug for PasswordHash {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("PasswordHash")
    }
}

#[cfg(test)]
mod tests {
    #![expect(clippy::unwrap_used, reason = "tests")]
    use super::*;

    #[test]
    fn a_hash_knows_its_password() {
        let memory = &mut HashMemory::default();
        let hash = PasswordHash::of(b"correct horse", [7; 16]).unwrap();
        assert!(hash.verify(b"correct horse", memory));
        assert!(!hash.verify(b"battery staple", memory));
        assert!(hash.as_str().starts_with("$argon2id$v=19$m=19456,t=2,p=1$"));
        assert_eq!(PasswordHash::try_from(String::from(hash.clone())), Ok(hash));
    }

    #[test]
    fn reused_memory_gives_the_hashes_of_the_library() {
        use argon2::{Algorithm, Argon2, PasswordHasher as _};
        let salt = SaltString::encode_b64(&[7; 16]).unwrap();
        let library = |version, params| {
            let argon2 = Argon2::new(Algorithm::Argon2id, version, params);
            PasswordHash(argon2.hash_password(b"secret", &salt).unwrap().to_string())
        };
        let ours = PasswordHash::of(b"secret", [7; 16]).unwrap();
        assert_eq!(ours, library(Version::V0x13, Params::DEFAULT));
        let small = library(Version::V0x10, Params::new(64, 3, 2, Some(20)).unwrap());
        let large = library(Version::V0x13, Params::new(40 << 10, 1, 1, None).unwrap());
        let memory = &mut HashMemory::default();
        for hash in [&ours, &small, &large, &ours] {
            assert!(!hash.verify(b"wrong", memory) && hash.verify(b"secret", memory));
        }
    }

    #[test]
    fn a_foreign_hash_is_renewed_under_its_mark() {
        let memory = &mut HashMemory::default();
        let text = "$7$101$LaQyvPilsSHd8ZNf$0GkJK0nTKvSPF0gj8G3owp7G27KkipJfJR1ir55gkR0bkAz/aG9m36DKa68BoZ7s+EDosJvev1Ixfbs/f6fQBg==";
        let foreign = PasswordHash::try_from(text.to_owned()).unwrap();
        assert!(
            foreign.is_foreign()
                && foreign.verify(b"secret", memory)
                && !foreign.verify(b"x", memory)
        );
        let ours = foreign.renewed(b"secret", [7; 16]).unwrap();
        assert!(!ours.is_foreign() && ours.verify(b"secret", memory) && !ours.verify(b"x", memory));
        assert_eq!(ours.mark(), foreign.mark());
        assert_eq!(PasswordHash::try_from(String::from(ours.clone())), Ok(ours));
        let new = PasswordHash::of(b"secret", [7; 16]).unwrap();
        assert_ne!(new.mark(), foreign.mark());
    }

    #[test]
    fn no_hash_shows_itself() {
        let hash = PasswordHash::of(b"x", [7; 16]).unwrap();
        assert_eq!(format!("{hash:?}"), "PasswordHash");
    }

    #[test]
    fn nobody_is_a_hash_like_ours_and_never_right() {
        let memory = &mut HashMemory::default();
        let nobody = PasswordHash::try_from(String::from(NOBODY)).unwrap();
        let ours = PasswordHash::of(b"x", [7; 16]).unwrap();
        let costs = |hash: &PasswordHash| {
            let hash = argon2::PasswordHash::new(&hash.0).unwrap();
            let size = hash.hash.unwrap().len();
            (Params::try_from(&hash).unwrap(), size)
        };
        assert_eq!(costs(&nobody).0.m_cost(), costs(&ours).0.m_cost());
        assert_eq!(costs(&nobody).0.t_cost(), costs(&ours).0.t_cost());
        assert_eq!(costs(&nobody).0.p_cost(), costs(&ours).0.p_cost());
        assert_eq!(costs(&nobody).1, costs(&ours).1);
        assert!(!verify_nobody(b"anything", memory));
    }

    #[test]
    fn foreign_hashes_are_looked_at() {
        let parse = |text: &str| PasswordHash::try_from(text.to_owned()).unwrap_err();
        assert_eq!(parse("secret"), PasswordError::Unknown);
        let costly = NOBODY.replace("m=19456", "m=4194304");
        assert_eq!(parse(&costly), PasswordError::TooCostly);
        let other = NOBODY.replace("argon2id", "argon2i");
        assert_eq!(parse(&other), PasswordError::Unknown);
        assert_eq!(PasswordHash::of(b"", [0; 16]), Err(PasswordError::Empty));
    }
}
