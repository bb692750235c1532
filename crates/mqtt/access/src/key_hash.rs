//! The hash by which a ban names the public key of a client certificate.

use std::fmt;
use std::str::FromStr;

use crate::Error;

/// The SHA-256 of a `SubjectPublicKeyInfo` in DER. Its text form is 64 hexadecimal digits.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct KeyHash(pub [u8; 32]);

impl fmt::Display for KeyHash {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.iter().try_for_each(|byte| write!(f, "{byte:02x}"))
    }
}

impl fmt::Debug for KeyHash {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "KeyHash({self})")
    }
}

impl FromStr for KeyHash {
    type Err = Error;

    /// Colons are refused on purpose: tools print them in a certificate's fingerprint. A ban of
    /// that hash would match no client.
    fn from_str(text: &str) -> Result<Self, Error> {
        let invalid = || Error::KeyHash(text.to_owned());
        let mut hash = [0; 32];
        if text.len() != 2 * hash.len() || !text.bytes().all(|it| it.is_ascii_hexdigit()) {
            return Err(invalid());
        }
        for (at, byte) in hash.iter_mut().enumerate() {
            *byte = u8::from_str_radix(&text[2 * at..][..2], 16).map_err(|_| invalid())?;
        }
        Ok(Self(hash))
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    proptest! {
        #[test]
        fn a_hash_is_read_in_either_case(bytes in any::<[u8; 32]>()) {
            let text = KeyHash(bytes).to_string();
            prop_assert_eq!(text.parse(), Ok(KeyHash(bytes)));
            prop_assert_eq!(text.to_uppercase().parse(), Ok(KeyHash(bytes)));
        }
    }

    #[test]
    fn other_texts_are_refused() {
        let fingerprint = ["AB"; 32].join(":");
        let others = ["ab".repeat(20), "+a".repeat(32), "é".repeat(32)];
        for text in others.into_iter().chain([fingerprint, String::new()]) {
            assert_eq!(text.parse::<KeyHash>(), Err(Error::KeyHash(text.clone())));
        }
    }
}
