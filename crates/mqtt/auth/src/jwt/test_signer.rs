//! Signs the tokens of the tests, by `aws-lc-rs` too.

use aws_lc_rs::hmac;
use aws_lc_rs::rand::SystemRandom;
use aws_lc_rs::signature::{
    ECDSA_P256_SHA256_FIXED_SIGNING, EcdsaKeyPair, KeyPair as _, RSA_PKCS1_SHA256,
    RSA_PKCS1_SHA384, RSA_PSS_SHA256, RsaEncoding, RsaKeyPair,
};
use jsonwebtoken::crypto::{JwtSigner, KeyUtils};
use jsonwebtoken::errors::{Error, ErrorKind, Result};
use jsonwebtoken::jwk::EllipticCurve;
use jsonwebtoken::signature::{Error as NotSigned, Signer};
use jsonwebtoken::{Algorithm, EncodingKey};
use x509_parser::prelude::FromDer as _;
use x509_parser::public_key::RSAPublicKey;

struct Pen {
    algorithm: Algorithm,
    key: Vec<u8>,
}

pub(super) fn signer(algorithm: &Algorithm, key: &EncodingKey) -> Result<Box<dyn JwtSigner>> {
    Ok(Box::new(Pen {
        algorithm: *algorithm,
        key: key.as_bytes().to_vec(),
    }))
}

impl JwtSigner for Pen {
    fn algorithm(&self) -> Algorithm {
        self.algorithm
    }
}

impl Signer<Vec<u8>> for Pen {
    fn try_sign(&self, message: &[u8]) -> std::result::Result<Vec<u8>, NotSigned> {
        let hmac = |algorithm| {
            let key = hmac::Key::new(algorithm, &self.key);
            Ok(hmac::sign(&key, message).as_ref().to_vec())
        };
        match self.algorithm {
            Algorithm::HS256 => hmac(hmac::HMAC_SHA256),
            Algorithm::HS384 => hmac(hmac::HMAC_SHA384),
            Algorithm::HS512 => hmac(hmac::HMAC_SHA512),
            Algorithm::ES256 => {
                let pair = elliptic(&self.key).map_err(|_| NotSigned::new())?;
                let signed = pair.sign(&SystemRandom::new(), message);
                Ok(signed.map_err(|_| NotSigned::new())?.as_ref().to_vec())
            }
            Algorithm::RS256 | Algorithm::RS384 | Algorithm::PS256 => {
                let padding: &dyn RsaEncoding = match self.algorithm {
                    Algorithm::RS384 => &RSA_PKCS1_SHA384,
                    Algorithm::PS256 => &RSA_PSS_SHA256,
                    _ => &RSA_PKCS1_SHA256,
                };
                let pair = RsaKeyPair::from_der(&self.key).map_err(|_| NotSigned::new())?;
                let mut signed = vec![0; pair.public_modulus_len()];
                pair.sign(padding, &SystemRandom::new(), message, &mut signed)
                    .map_err(|_| NotSigned::new())?;
                Ok(signed)
            }
            _ => Err(NotSigned::new()),
        }
    }
}

fn elliptic(key: &[u8]) -> Result<EcdsaKeyPair> {
    EcdsaKeyPair::from_pkcs8(&ECDSA_P256_SHA256_FIXED_SIGNING, key)
        .map_err(|_| Error::from(ErrorKind::InvalidEcdsaKey))
}

pub(super) fn key_utils() -> KeyUtils {
    KeyUtils {
        rsa_pub_components_from_private_key: |key| {
            let pair = RsaKeyPair::from_der(key);
            let pair = pair.map_err(|_| Error::from(ErrorKind::InvalidKeyFormat))?;
            let public = RSAPublicKey::from_der(pair.public_key().as_ref());
            let (_, public) = public.map_err(|_| Error::from(ErrorKind::InvalidKeyFormat))?;
            // DER puts a zero before the modulus, as its sign.
            Ok((public.modulus[1..].to_vec(), public.exponent.to_vec()))
        },
        ec_pub_components_from_private_key: |key, _| {
            let pair = elliptic(key)?;
            // Behind the mark of a point that is not compressed.
            let (x, y) = pair.public_key().as_ref()[1..].split_at(32);
            Ok((EllipticCurve::P256, x.to_vec(), y.to_vec()))
        },
        ..KeyUtils::new_unimplemented()
    }
}
