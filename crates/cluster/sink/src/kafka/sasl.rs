//! The client's side of SASL: PLAIN (RFC 4616) and SCRAM (RFC 5802). Like Kafka, it does not normalize names and passwords.

use std::num::NonZeroU32;

use aws_lc_rs::rand::{SystemRandom, generate};
use aws_lc_rs::{digest, hmac, pbkdf2};
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;

use crate::{Failure, FailureKind, Mechanism, Sasl};

/// Kafka allows up to 16,384. The limit keeps a wrong broker from blocking a worker thread.
const ITERATIONS_MAX: u32 = 65_536;

/// One exchange, by the message that it expects next.
pub(super) enum Login<'a> {
    Challenge {
        sasl: &'a Sasl,
        nonce: String,
    },
    /// The broker proves that it knows the password too.
    Signature(String),
    End,
}

impl<'a> Login<'a> {
    /// Returns the first message too.
    pub(super) fn begin(sasl: &'a Sasl) -> Result<(Self, String), Failure> {
        if sasl.mechanism == Mechanism::Plain {
            return Ok((Self::End, format!("\0{}\0{}", sasl.username, sasl.password)));
        }
        let random = generate::<[u8; 24]>(&SystemRandom::new());
        let random = random
            .map_err(|_| FailureKind::Temporary.because("the system has no random numbers"))?;
        let nonce = STANDARD.encode(random.expose());
        let first = format!("n,,{}", first_bare(sasl, &nonce));
        Ok((Self::Challenge { sasl, nonce }, first))
    }

    /// Takes the broker's message, and returns the next one; `None` at the end.
    pub(super) fn answer(&mut self, message: &[u8]) -> Result<Option<String>, Failure> {
        let invalid = || {
            FailureKind::Refused.because("the broker's SCRAM message is not valid; check the sink's SASL user name and password")
        };
        let message = std::str::from_utf8(message).unwrap_or_default();
        match std::mem::replace(self, Self::End) {
            Self::Challenge { sasl, nonce } => {
                let (answer, signature) = prove(sasl, &nonce, message).ok_or_else(invalid)?;
                *self = Self::Signature(signature);
                Ok(Some(answer))
            }
            Self::Signature(expected) if attribute(message, "v=") != Some(&expected) => {
                Err(invalid())
            }
            Self::Signature(_) | Self::End => Ok(None),
        }
    }
}

fn first_bare(sasl: &Sasl, nonce: &str) -> String {
    let name = sasl.username.replace('=', "=3D").replace(',', "=2C");
    format!("n={name},r={nonce}")
}

fn attribute<'a>(message: &'a str, name: &str) -> Option<&'a str> {
    message.split(',').find_map(|it| it.strip_prefix(name))
}

/// The client's final message, and the signature that the broker must answer it with.
fn prove(sasl: &Sasl, own_nonce: &str, challenge: &str) -> Option<(String, String)> {
    let (derivation, algorithm) = match sasl.mechanism {
        Mechanism::ScramSha512 => (pbkdf2::PBKDF2_HMAC_SHA512, hmac::HMAC_SHA512),
        Mechanism::ScramSha256 | Mechanism::Plain => {
            (pbkdf2::PBKDF2_HMAC_SHA256, hmac::HMAC_SHA256)
        }
    };
    let nonce = attribute(challenge, "r=").filter(|it| it.starts_with(own_nonce))?;
    let salt = STANDARD.decode(attribute(challenge, "s=")?).ok()?;
    let iterations = attribute(challenge, "i=")?.parse::<NonZeroU32>().ok();
    let iterations = iterations.filter(|it| it.get() <= ITERATIONS_MAX)?;
    let mut salted = vec![0; algorithm.digest_algorithm().output_len()];
    pbkdf2::derive(
        derivation,
        iterations,
        &salt,
        sasl.password.as_bytes(),
        &mut salted,
    );

    let sign =
        |key: &[u8], text: &str| hmac::sign(&hmac::Key::new(algorithm, key), text.as_bytes());
    let without_proof = format!("c=biws,r={nonce}");
    let transcript = format!(
        "{},{challenge},{without_proof}",
        first_bare(sasl, own_nonce)
    );
    let client_key = sign(&salted, "Client Key");
    let stored_key = digest::digest(algorithm.digest_algorithm(), client_key.as_ref());
    let client_signature = sign(stored_key.as_ref(), &transcript);
    let pairs = client_key.as_ref().iter().zip(client_signature.as_ref());
    let proof = STANDARD.encode(Vec::from_iter(pairs.map(|(a, b)| a ^ b)));
    let server_signature = sign(sign(&salted, "Server Key").as_ref(), &transcript);
    Some((
        format!("{without_proof},p={proof}"),
        STANDARD.encode(server_signature),
    ))
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The exchange is the example of RFC 7677.
    #[test]
    fn scram_proves_the_password_and_checks_the_broker() {
        let sasl = Sasl {
            mechanism: Mechanism::ScramSha256,
            username: "user".to_owned(),
            password: "pencil".to_owned(),
        };
        let begun = || Login::Challenge {
            sasl: &sasl,
            nonce: "rOprNGfwEbeRWgbNEkqO".to_owned(),
        };
        let nonce = "rOprNGfwEbeRWgbNEkqO%hvYDpWUa2RaTCAfuxFIlj)hNlF$k0";
        let challenge = format!("r={nonce},s=W22ZaJ0SNY7soEsUEjb6gQ==,i=4096");
        let proof = format!("c=biws,r={nonce},p=dHzbZapWIk4jUhN+Ute9ytag9zjfMHgsqmmiz7AndVQ=");
        for (signature, is_valid) in [
            ("v=6rriTRBi23WpRR/wtup+mMhUZUn/dB5nLTJRsjl95G4=", true),
            ("v=AAAA", false),
            ("", false),
        ] {
            let mut login = begun();
            assert_eq!(login.answer(challenge.as_bytes()), Ok(Some(proof.clone())));
            assert_eq!(
                login.answer(signature.as_bytes()).ok(),
                is_valid.then_some(None)
            );
        }
        for wrong in [
            challenge.replace("r=rO", "r=xO"),
            challenge.replace("4096", "4096000"),
        ] {
            assert!(begun().answer(wrong.as_bytes()).is_err(), "{wrong}");
        }
    }
}
