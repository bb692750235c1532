//! The crypto provider: AWS-LC, extended to RSA keys of 2041 to 2047 bits.
//!
//! Some key generators and secure elements multiply two primes of 1024 bits, and so often get a modulus of 2047. AWS-LC refuses the
//! signatures of such keys, and has no setting for that. `ring` accepts them, so it verifies these alone.

use std::sync::{Arc, LazyLock};

use rustls::crypto::{CryptoProvider, WebPkiSupportedAlgorithms, aws_lc_rs};
use rustls::pki_types::{
    AlgorithmIdentifier, InvalidSignature, SignatureVerificationAlgorithm, alg_id,
};
use x509_parser::prelude::FromDer as _;
use x509_parser::public_key::RSAPublicKey;

type Algorithm = &'static dyn SignatureVerificationAlgorithm;

/// The private keys that the provider can sign with, as advice to an operator.
pub const USABLE_KEYS: &str =
    "Use RSA with 2048 to 8192 bits, ECDSA with P-256, P-384 or P-521, or Ed25519";

const OF_RING: [Algorithm; 9] = [
    webpki::ring::RSA_PKCS1_2048_8192_SHA256,
    webpki::ring::RSA_PKCS1_2048_8192_SHA384,
    webpki::ring::RSA_PKCS1_2048_8192_SHA512,
    webpki::ring::RSA_PKCS1_2048_8192_SHA256_ABSENT_PARAMS,
    webpki::ring::RSA_PKCS1_2048_8192_SHA384_ABSENT_PARAMS,
    webpki::ring::RSA_PKCS1_2048_8192_SHA512_ABSENT_PARAMS,
    webpki::ring::RSA_PSS_2048_8192_SHA256_LEGACY_KEY,
    webpki::ring::RSA_PSS_2048_8192_SHA384_LEGACY_KEY,
    webpki::ring::RSA_PSS_2048_8192_SHA512_LEGACY_KEY,
];

/// The crypto provider of all connections.
pub fn provider() -> Arc<CryptoProvider> {
    static PROVIDER: LazyLock<Arc<CryptoProvider>> = LazyLock::new(|| {
        let mut provider = aws_lc_rs::default_provider();
        let WebPkiSupportedAlgorithms { all, mapping } = provider.signature_verification_algorithms;
        let mapping = mapping.iter().map(|(scheme, of)| (*scheme, extended(of)));
        provider.signature_verification_algorithms = WebPkiSupportedAlgorithms {
            all: extended(all),
            mapping: Vec::from_iter(mapping).leak(),
        };
        Arc::new(provider)
    });
    Arc::clone(&PROVIDER)
}

fn extended(algorithms: &[Algorithm]) -> &'static [Algorithm] {
    let extend = |&usual: &Algorithm| -> Algorithm {
        let is_twin = |it: &Algorithm| it.signature_alg_id() == usual.signature_alg_id();
        match OF_RING.into_iter().find(is_twin) {
            Some(short) => Box::leak(Box::new(Rsa { usual, short })),
            None => usual,
        }
    };
    Vec::from_iter(algorithms.iter().map(extend)).leak()
}

/// One kind of RSA signature, in both libraries.
#[derive(Debug)]
struct Rsa {
    usual: Algorithm,
    short: Algorithm,
}

impl SignatureVerificationAlgorithm for Rsa {
    fn verify_signature(
        &self,
        key: &[u8],
        message: &[u8],
        signature: &[u8],
    ) -> Result<(), InvalidSignature> {
        // A modulus of 2048 bits takes a further byte for its sign.
        let is_short = RSAPublicKey::from_der(key).is_ok_and(|(_, it)| it.modulus.len() == 256);
        let algorithm = if is_short { self.short } else { self.usual };
        algorithm.verify_signature(key, message, signature)
    }

    fn public_key_alg_id(&self) -> AlgorithmIdentifier {
        alg_id::RSA_ENCRYPTION
    }

    fn signature_alg_id(&self) -> AlgorithmIdentifier {
        self.usual.signature_alg_id()
    }
}
