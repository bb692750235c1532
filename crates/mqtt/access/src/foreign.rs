//! Password hashes of other brokers. They are weaker than argon2id, and [renewed](crate::PasswordHash::renewed) at the next login.
//!
//! ```text
//! $6$SALT$HASH                      Mosquitto before 2.0: one round of SHA-512
//! $7$ROUNDS$SALT$HASH               Mosquitto: PBKDF2 with SHA-512
//! $2b$COST$...                      EMQX: bcrypt
//! $sha256$WHERE$SALT$HASH           EMQX: one round; WHERE is the salt's position, prefix or suffix
//! $pbkdf2$sha256$ROUNDS$SALT$HASH   EMQX: PBKDF2
//! ```
//! The last two also exist with `sha512`. Except for bcrypt, salts and hashes are in padded base64.

use std::ops::RangeInclusive;

use base64::Engine;
use base64::engine::general_purpose::STANDARD as BASE64;
use sha2::{Digest, Sha256, Sha512};
use subtle::ConstantTimeEq;

use crate::PasswordError;

/// More iterations of PBKDF2 would take over a few tenths of a second of CPU.
pub(crate) const ROUNDS_MAX: u32 = 500_000;
/// The same limit for bcrypt, where each step doubles the time.
pub(crate) const COST_MAX: u32 = 13;
const COST_MIN: u32 = 4;

/// The accepted lengths of a PBKDF2 key (EMQX's `dk_length`). A shorter one would match too many passwords.
const KEY_BYTES: RangeInclusive<usize> = 16..=64;
/// bcrypt ignores the rest of a longer password.
const BCRYPT_BYTES_MAX: usize = 72;
/// With a shorter salt, a digest of the hash is enough to test guessed passwords.
const SALT_BYTES_MIN: usize = 8;

/// A parsed hash.
pub(crate) enum Foreign<'a> {
    Sha2 {
        is_sha512: bool,
        scheme: Scheme,
        salt: Vec<u8>,
        hash: Vec<u8>,
    },
    Bcrypt(&'a str),
}

/// How the password and the salt are hashed.
#[derive(Clone, Copy)]
pub(crate) enum Scheme {
    SaltPrefix,
    SaltSuffix,
    Pbkdf2 { rounds: u32 },
}

impl<'a> Foreign<'a> {
    pub(crate) fn parse(text: &'a str) -> Result<Self, PasswordError> {
        let decode = |text: &str| BASE64.decode(text).map_err(|_| PasswordError::Unknown);
        let number = |text: &str| text.parse::<u32>().map_err(|_| PasswordError::Unknown);
        let pbkdf2 = |rounds: &str| match number(rounds)? {
            rounds @ 1..=ROUNDS_MAX => Ok(Scheme::Pbkdf2 { rounds }),
            _ => Err(PasswordError::TooCostly),
        };
        let parts: Vec<&str> = text.split('$').collect();
        let (digest, scheme, salt, hash) = match parts[..] {
            ["", "6", salt, hash] => ("sha512", Scheme::SaltSuffix, salt, hash),
            ["", "7", rounds, salt, hash] => ("sha512", pbkdf2(rounds)?, salt, hash),
            ["", digest, "prefix", salt, hash] => (digest, Scheme::SaltPrefix, salt, hash),
            ["", digest, "suffix", salt, hash] => (digest, Scheme::SaltSuffix, salt, hash),
            ["", "pbkdf2", digest, rounds, salt, hash] => (digest, pbkdf2(rounds)?, salt, hash),
            ["", "2a" | "2b" | "2y", cost, rest] if rest.len() == 53 => {
                let is_digit =
                    |byte: u8| byte.is_ascii_alphanumeric() || matches!(byte, b'.' | b'/');
                return match number(cost)? {
                    cost if cost > COST_MAX => Err(PasswordError::TooCostly),
                    COST_MIN.. if rest.bytes().all(is_digit) => Ok(Self::Bcrypt(text)),
                    _ => Err(PasswordError::Unknown),
                };
            }
            _ => return Err(PasswordError::Unknown),
        };
        let (salt, hash) = (decode(salt)?, decode(hash)?);
        let is_key = parts[1] == "pbkdf2" && KEY_BYTES.contains(&hash.len());
        let is_sha512 = match digest {
            "sha256" if is_key || hash.len() == 32 => false,
            "sha512" if is_key || hash.len() == 64 => true,
            _ => return Err(PasswordError::Unknown),
        };
        Ok(Self::Sha2 {
            is_sha512,
            scheme,
            salt,
            hash,
        })
    }

    /// Whether verification depends on the whole password.
    pub(crate) fn covers(&self, password: &[u8]) -> bool {
        !matches!(self, Self::Bcrypt(_)) || password.len() <= BCRYPT_BYTES_MAX
    }

    /// Whether the salt is long enough that a digest of the hash reveals nothing about the password.
    pub(crate) fn is_salted(&self) -> bool {
        match self {
            Self::Sha2 { salt, .. } => salt.len() >= SALT_BYTES_MIN,
            Self::Bcrypt(_) => true,
        }
    }

    pub(crate) fn verify(&self, password: &[u8]) -> bool {
        match self {
            Self::Sha2 {
                is_sha512,
                scheme,
                salt,
                hash,
            } => {
                let digest = |text: &[u8]| match is_sha512 {
                    true => Sha512::digest(text).to_vec(),
                    false => Sha256::digest(text).to_vec(),
                };
                let found = match *scheme {
                    Scheme::SaltPrefix => digest(&[salt, password].concat()),
                    Scheme::SaltSuffix => digest(&[password, salt].concat()),
                    Scheme::Pbkdf2 { rounds } => {
                        let mut key = vec![0; hash.len()];
                        match is_sha512 {
                            true => pbkdf2::pbkdf2_hmac::<Sha512>(password, salt, rounds, &mut key),
                            false => {
                                pbkdf2::pbkdf2_hmac::<Sha256>(password, salt, rounds, &mut key)
                            }
                        }
                        key
                    }
                };
                found.ct_eq(hash).into()
            }
            Self::Bcrypt(hash) => bcrypt::verify(password, hash).unwrap_or(false),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Hashes of "secret". The first two are from mosquitto_passwd 2.0.11; the others were computed as EMQX does.
    const KNOWN: [&str; 7] = [
        "$7$101$LaQyvPilsSHd8ZNf$0GkJK0nTKvSPF0gj8G3owp7G27KkipJfJR1ir55gkR0bkAz/aG9m36DKa68BoZ7s+EDosJvev1Ixfbs/f6fQBg==",
        "$6$Hzp4bqdEkbnMuq5S$Qu9NhkmnGi1OU03LFt8TWAnXE5iEZ4jAPI1jUO6JuIbpb30uNMISIELUu9bq8A7uq7EHGHhWOBHVIH96rCoEsw==",
        "$2b$04$abcdefghijklmnopqrstuu2r9OfJnfCsdneAXAGHnS4UpFFP8WIrW",
        "$sha256$suffix$ZjNhMWM0$HL6mt3fC7W5xZLvj99zKQe8Rya1dllQoORGFJE+yY40=",
        "$sha512$prefix$ZjNhMWM0$Zj3gWKVXbLNYLWG7mb2fpsqIRZvTzu1n9fLzflv+c7OCraknWPlv6kdk50lCJwJI/MNBQnKw7lYLmRHv9xaR1g==",
        "$pbkdf2$sha256$40$ZjNhMWM0$486sLpMO/oKK64yQxUYgSnaESDvTWN5u806hu1pRcac=",
        "$pbkdf2$sha512$40$ZjNhMWM0$QQH+WtNHP/+TfA3e5mW1xc8qfvs=",
    ];

    #[test]
    fn hashes_of_other_brokers_verify_their_passwords() {
        for known in KNOWN {
            let hash = Foreign::parse(known).unwrap_or_else(|error| panic!("{known}: {error}"));
            assert!(hash.verify(b"secret"), "{known}");
            assert!(!hash.verify(b"Secret"), "{known}");
        }
    }

    #[test]
    fn damaged_or_costly_hashes_are_refused() {
        for (text, why) in [
            ("$7$101$c2FsdA==$aGFzaA==", PasswordError::Unknown),
            ("$7$0$c2FsdA==$aGFzaA==", PasswordError::TooCostly),
            ("$7$4000000000$c2FsdA==$aGFzaA==", PasswordError::TooCostly),
            ("$6$c2FsdA==", PasswordError::Unknown),
            ("$2b$31$", PasswordError::Unknown),
            ("$md5$suffix$c2FsdA==$aGFzaA==", PasswordError::Unknown),
            ("$pbkdf2$sha256$40$c2FsdA==$", PasswordError::Unknown),
            ("$pbkdf2$sha256$500001$c2FsdA==$", PasswordError::TooCostly),
            ("", PasswordError::Unknown),
        ] {
            assert_eq!(Foreign::parse(text).err(), Some(why), "{text}");
        }
        let costly = KNOWN[2].replace("$2b$04$", "$2b$31$");
        assert_eq!(
            Foreign::parse(&costly).err(),
            Some(PasswordError::TooCostly)
        );
    }
}
