//! Password hashes: argon2id, and those imported from [other brokers](crate::foreign).
//!
//! Hashing and verifying deliberately take about 20 ms of CPU and 19 MiB, so callers run them on a blocking thread.

use std::fmt;
use std::hint::black_box;

use argon2::password_hash::{ParamsString, Salt, SaltString};
use argon2::{KeyId, Params, ParamsBuilder, Version};
use base64::Engine;
use base64::engine::general_purpose::STANDARD_NO_PAD as BASE64;
use serde::{Deserialize, Serialize};
use sha2::{Digest, Sha256};

use crate::foreign::{COST_MAX, Foreign, ROUNDS_MAX};
use crate::hash_memory::HashMemory;

/// Longest password that can be set.
pub const PASSWORD_BYTES_MAX: usize = 1024;
/// The length of the random salt.
pub const SALT_BYTES: usize = 16;

/// The highest cost of an imported argon2id hash, so that verifying it cannot exhaust the node's memory.
const MEMORY_KIB_MAX: u32 = 256 << 10;
const PASSES_MAX: u32 = 16;
const LANES_MAX: u32 = 8;
const HASH_TEXT_BYTES_MAX: usize = 512;

/// The prefix of a native hash.
const OURS: &str = "$argon2id$";

/// The dummy hash for unknown users, as costly as a real one.
const NOBODY: &str =
    "$argon2id$v=19$m=19456,t=2,p=1$bm9ib2R5aGFzdGhpcw$aU5JjsqyTnLEbTcPDWWVNOxJDCOwsPUo7WiZH9A0Jwg";

/// An argon2id hash in PHC form (`$argon2id$v=19$m=...`), or another broker's hash until the user's next login.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(into = "String", try_from = "String")]
pub struct PasswordHash(String);

/// Why a password or a hash is invalid.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum PasswordError {
    /// The password is empty.
    #[error("a password has at least one character")]
    Empty,
    /// More than [`PASSWORD_BYTES_MAX`].
    #[error("a password has at most {PASSWORD_BYTES_MAX} bytes")]
    TooLong,
    /// The algorithm is not supported, or the hash is damaged.
    #[error("not a supported hash: expected argon2id in PHC form, or a hash of Mosquitto or EMQX")]
    Unknown,
    /// Verifying the hash would take too much CPU or memory.
    #[error(
        "the hash is too costly: the limits are {} MiB, {PASSES_MAX} passes and {LANES_MAX} lanes for argon2id, {ROUNDS_MAX} iterations for PBKDF2, \
         and cost {COST_MAX} for bcrypt",
        MEMORY_KIB_MAX >> 10
    )]
    TooCostly,
}

impl PasswordHash {
    /// Hashes a password. `salt` is random.
    ///
    /// # Errors
    /// The password is empty or too long.
    pub fn of(password: &[u8], salt: [u8; SALT_BYTES]) -> Result<Self, PasswordError> {
        if password.is_empty() {
            return Err(PasswordError::Empty);
        }
        if password.len() > PASSWORD_BYTES_MAX {
            return Err(PasswordError::TooLong);
        }
        // These are the parameters that OWASP recommends: 19 MiB, two passes, one lane.
        Self::with(Params::DEFAULT, password, salt)
    }

    fn with(
        params: Params,
        password: &[u8],
        salt: [u8; SALT_BYTES],
    ) -> Result<Self, PasswordError> {
        let params_text = ParamsString::try_from(&params).map_err(|_| PasswordError::Unknown)?;
        let output = HashMemory::default().hash(Version::V0x13, params, password, &salt);
        let salt = SaltString::encode_b64(&salt).map_err(|_| PasswordError::Unknown)?;
        let hash = argon2::PasswordHash {
            algorithm: argon2::ARGON2ID_IDENT,
            version: Some(Version::V0x13.into()),
            params: params_text,
            salt: Some(salt.as_salt()),
            hash: Some(output.ok_or(PasswordError::Unknown)?),
        };
        Ok(Self(hash.to_string()))
    }

    /// Whether this is not argon2id, and should be [renewed](Self::renewed) at the next login.
    pub fn is_foreign(&self) -> bool {
        !self.0.starts_with(OURS)
    }

    /// The argon2id hash that replaces this foreign one, for a password that was just verified. It keeps the [fingerprint](Self::fingerprint), unless the
    /// mark would help to guess the password.
    ///
    /// # Errors
    /// As [`of`](Self::of); or the foreign hash verified only part of the password.
    pub fn renewed(&self, password: &[u8], salt: [u8; SALT_BYTES]) -> Result<Self, PasswordError> {
        let before = Foreign::parse(&self.0)?;
        if !before.covers(password) {
            return Err(PasswordError::TooLong);
        }
        if !before.is_salted() {
            return Self::of(password, salt);
        }
        let known = KeyId::new(&self.fingerprint()).map_err(|_| PasswordError::Unknown)?;
        let params = ParamsBuilder::new().keyid(known).build();
        Self::with(params.map_err(|_| PasswordError::Unknown)?, password, salt)
    }

    /// A fingerprint that changes with the password, but not when the hash is [renewed](Self::renewed).
    pub fn fingerprint(&self) -> [u8; 8] {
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
            // Timing must not reveal which users have a weak hash. It can reveal a costly one, until that is renewed.
            let _ = verify_nobody(password, memory);
            return Foreign::parse(&self.0).is_ok_and(|hash| hash.verify(password));
        }
        let mut is_equal = || {
            let long = split_long_salt(&self.0);
            let hash = argon2::PasswordHash::new(long.as_ref().map_or(&self.0, |it| &it.0)).ok()?;
            let version = hash.version.map(Version::try_from).transpose().ok()?;
            let params = Params::try_from(&hash).ok()?;
            let mut buffer = [0; Salt::MAX_LENGTH];
            let salt = match &long {
                Some((_, salt)) => salt.as_slice(),
                None => hash.salt?.decode_b64(&mut buffer).ok()?,
            };
            let output = memory.hash(version.unwrap_or_default(), params, password, salt)?;
            // `Output` compares in constant time.
            Some(output == hash.hash?)
        };
        is_equal().unwrap_or(false)
    }

    /// The memory that a verification takes; 0 unless the hash is argon2id.
    pub fn memory_bytes(&self) -> u64 {
        let mut fields = self.0.split(['$', ',']);
        let kib = fields.find_map(|it| it.strip_prefix("m=")?.parse::<u32>().ok());
        u64::from(kib.unwrap_or(0)) << 10
    }

    /// The PHC text. A secret: it goes into the replicated state and nowhere else.
    pub fn as_str(&self) -> &str {
        &self.0
    }
}

/// Mosquitto 2.1 uses salts of 64 bytes, and the PHC parser accepts at most 48. For a hash with such a salt, returns the text with a short
/// placeholder instead, and the salt.
fn split_long_salt(text: &str) -> Option<(String, Vec<u8>)> {
    let (rest, output) = text.rsplit_once('$')?;
    let (head, salt) = rest
        .rsplit_once('$')
        .filter(|(_, salt)| salt.len() > Salt::MAX_LENGTH)?;
    Some((
        format!("{head}$AAAAAAAAAAAA${output}"),
        BASE64.decode(salt).ok()?,
    ))
}

/// Takes as long as a real verification and returns false, so that timing does not distinguish an unknown user from a wrong password.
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
        let long = split_long_salt(&text);
        let hash = argon2::PasswordHash::new(long.as_ref().map_or(&text, |it| &it.0));
        let hash = hash.map_err(|_| PasswordError::Unknown)?;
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
    fn a_hash_verifies_its_password() {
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
        assert_eq!(ours.fingerprint(), foreign.fingerprint());
        assert_eq!(PasswordHash::try_from(String::from(ours.clone())), Ok(ours));
        let new = PasswordHash::of(b"secret", [7; 16]).unwrap();
        assert_ne!(new.fingerprint(), foreign.fingerprint());
    }

    #[test]
    fn argon2id_may_have_the_long_salt_of_mosquitto() {
        let (salt, mut output) = ([7; 64], [0; 64]);
        let argon2 = argon2::Argon2::from(Params::new(64, 1, 1, Some(64)).unwrap());
        argon2
            .hash_password_into(b"secret", &salt, &mut output)
            .unwrap();
        let (salt, output) = (BASE64.encode(salt), BASE64.encode(output));
        let text = format!("$argon2id$v=19$m=64,t=1,p=1${salt}${output}");
        let hash = PasswordHash::try_from(text.clone()).unwrap();
        let memory = &mut HashMemory::default();
        assert!(hash.verify(b"secret", memory) && !hash.verify(b"wrong", memory));
        let costly = PasswordHash::try_from(text.replace("m=64", "m=4194304"));
        assert_eq!(costly, Err(PasswordError::TooCostly));
    }

    #[test]
    fn debug_output_hides_the_hash() {
        let hash = PasswordHash::of(b"x", [7; 16]).unwrap();
        assert_eq!(format!("{hash:?}"), "PasswordHash");
    }

    #[test]
    fn the_dummy_hash_costs_as_much_as_a_real_one() {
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
    fn invalid_input_is_refused() {
        let parse = |text: &str| PasswordHash::try_from(text.to_owned()).unwrap_err();
        assert_eq!(parse("secret"), PasswordError::Unknown);
        let costly = NOBODY.replace("m=19456", "m=4194304");
        assert_eq!(parse(&costly), PasswordError::TooCostly);
        let other = NOBODY.replace("argon2id", "argon2i");
        assert_eq!(parse(&other), PasswordError::Unknown);
        assert_eq!(PasswordHash::of(b"", [0; 16]), Err(PasswordError::Empty));
    }
}
