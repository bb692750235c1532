//! Signatures as [Standard Webhooks](https://www.standardwebhooks.com) specifies: HMAC-SHA256 over the id, the time and the body.

use aws_lc_rs::hmac;
use base64::Engine as _;
use base64::engine::general_purpose::{STANDARD, STANDARD_NO_PAD};

use crate::Invalid;

/// The old and the new secret of a rotation.
const SECRETS_MAX: usize = 2;
const KEY_BYTES_MIN: usize = 16;

/// The keys of a destination's secrets.
pub(crate) struct Signer(Vec<hmac::Key>);

impl Signer {
    /// A secret is Base64, with or without the prefix `whsec_`, as the receivers' libraries read it.
    pub(crate) fn new(secrets: &[String]) -> Result<Self, Invalid> {
        if secrets.len() > SECRETS_MAX {
            return Err(Invalid::new(
                "secrets",
                "a sink has one secret, or two during a rotation",
            ));
        }
        let keys: Option<_> = secrets.iter().map(|secret| key(secret)).collect();
        keys.map(Self).ok_or_else(|| {
            let what = format!(
                "a secret is at least {KEY_BYTES_MIN} bytes in Base64; make one with `echo whsec_$(openssl rand -base64 32)`"
            );
            Invalid::new("secrets", what)
        })
    }

    /// The value of the header `webhook-signature`, with one signature for each secret. `None` without a secret.
    pub(crate) fn sign(&self, id: &str, timestamp_s: u64, body: &[u8]) -> Option<String> {
        let signatures = self.0.iter().map(|key| {
            let mut context = hmac::Context::with_key(key);
            context.update(format!("{id}.{timestamp_s}.").as_bytes());
            context.update(body);
            format!("v1,{}", STANDARD.encode(context.sign()))
        });
        signatures.reduce(|first, second| format!("{first} {second}"))
    }
}

fn key(secret: &str) -> Option<hmac::Key> {
    let secret = secret.trim();
    let text = secret.strip_prefix("whsec_").unwrap_or(secret);
    let bytes = STANDARD_NO_PAD.decode(text.trim_end_matches('=')).ok()?;
    (bytes.len() >= KEY_BYTES_MIN).then(|| hmac::Key::new(hmac::HMAC_SHA256, &bytes))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn sign(secrets: &[&str]) -> Option<String> {
        let secrets: Vec<_> = secrets.iter().map(|&secret| secret.to_owned()).collect();
        let signer = Signer::new(&secrets).expect("valid secrets");
        let body = br#"{"test": 2432232314}"#;
        signer.sign("msg_p5jXN8AQM9LWM0D4loKWxJek", 1_614_265_330, body)
    }

    /// The vector is from the tests of the Standard Webhooks libraries.
    #[test]
    fn the_published_signature_is_reproduced() {
        let secret = "whsec_MfKQ9r8GKYqrTwjUPD8ILPZIo2LaLaSw";
        let expected = "v1,g0hM9SsE+OTPJTGt/tmIKtSyZlE3uFJELVlNIOLJ1OE=";
        assert_eq!(sign(&[secret]).as_deref(), Some(expected));
        let bare = "MfKQ9r8GKYqrTwjUPD8ILPZIo2LaLaSw\r\n";
        assert_eq!(sign(&[bare]).as_deref(), Some(expected));

        let other = "whsec_MDEyMzQ1Njc4OWFiY2RlZg==";
        let second = sign(&[other]).expect("a signature");
        assert_ne!(second, expected);
        assert_eq!(sign(&[secret, other]), Some(format!("{expected} {second}")));
        assert_eq!(sign(&[]), None);
    }
}
