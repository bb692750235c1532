//! Verifies signatures with `aws-lc-rs`. The provider that `jsonwebtoken` has for it would turn on that library's default features.

use std::sync::Once;

use aws_lc_rs::hmac;
use aws_lc_rs::signature::{
    self as schemes, RsaPublicKeyComponents, UnparsedPublicKey, VerificationAlgorithm,
};
use jsonwebtoken::crypto::{CryptoProvider, JwtVerifier};
use jsonwebtoken::errors::Error;
use jsonwebtoken::signature::{Error as NotSigned, Verifier};
use jsonwebtoken::{Algorithm, DecodingKey, DecodingKeyKind};
#[cfg(not(test))]
use jsonwebtoken::{crypto::KeyUtils, errors::ErrorKind};

/// Installs this module as the provider of `jsonwebtoken`. Call it before the first token is verified; further calls do nothing.
pub(super) fn install() {
    static INSTALLED: Once = Once::new();
    INSTALLED.call_once(|| {
        let installed = provider().install_default();
        installed.expect("nobody else in this process sets it");
    });
}

#[cfg(not(test))]
fn provider() -> &'static CryptoProvider {
    static PROVIDER: CryptoProvider = CryptoProvider {
        signer_factory: |_, _| Err(ErrorKind::InvalidAlgorithm.into()),
        verifier_factory: verify,
        key_utils: KeyUtils::new_unimplemented(),
    };
    &PROVIDER
}

/// Tests sign, too.
#[cfg(test)]
fn provider() -> &'static CryptoProvider {
    use super::test_signer::{key_utils, signer};
    Box::leak(Box::new(CryptoProvider {
        signer_factory: signer,
        verifier_factory: verify,
        key_utils: key_utils(),
    }))
}

fn verify(algorithm: &Algorithm, key: &DecodingKey) -> Result<Box<dyn JwtVerifier>, Error> {
    Ok(Box::new(Check {
        algorithm: *algorithm,
        key: key.clone(),
    }))
}

/// A verifier for the algorithms that a [`Key`](super::key::Key) can have.
struct Check {
    algorithm: Algorithm,
    key: DecodingKey,
}

impl JwtVerifier for Check {
    fn algorithm(&self) -> Algorithm {
        self.algorithm
    }
}

impl Verifier<Vec<u8>> for Check {
    fn verify(&self, message: &[u8], signature: &Vec<u8>) -> Result<(), NotSigned> {
        let checked = match self.key.kind() {
            DecodingKeyKind::SecretOrDer(secret) if self.algorithm == Algorithm::HS256 => {
                let key = hmac::Key::new(hmac::HMAC_SHA256, secret);
                hmac::verify(&key, message, signature)
            }
            DecodingKeyKind::SecretOrDer(point) => {
                let algorithm: &dyn VerificationAlgorithm = match self.algorithm {
                    Algorithm::ES256 => &schemes::ECDSA_P256_SHA256_FIXED,
                    Algorithm::ES384 => &schemes::ECDSA_P384_SHA384_FIXED,
                    Algorithm::EdDSA => &schemes::ED25519,
                    _ => return Err(NotSigned::new()),
                };
                UnparsedPublicKey::new(algorithm, point).verify(message, signature)
            }
            DecodingKeyKind::RsaModulusExponent { n, e } if n.len() == 256 && n[0] < 0x80 => {
                return verify_short_rsa(self.algorithm, (n, e), message, signature);
            }
            DecodingKeyKind::RsaModulusExponent { n, e } => {
                let parameters = match self.algorithm {
                    Algorithm::RS256 => &schemes::RSA_PKCS1_2048_8192_SHA256,
                    Algorithm::RS384 => &schemes::RSA_PKCS1_2048_8192_SHA384,
                    Algorithm::RS512 => &schemes::RSA_PKCS1_2048_8192_SHA512,
                    Algorithm::PS256 => &schemes::RSA_PSS_2048_8192_SHA256,
                    Algorithm::PS384 => &schemes::RSA_PSS_2048_8192_SHA384,
                    Algorithm::PS512 => &schemes::RSA_PSS_2048_8192_SHA512,
                    _ => return Err(NotSigned::new()),
                };
                RsaPublicKeyComponents { n, e }.verify(parameters, message, signature)
            }
        };
        checked.map_err(|_| NotSigned::new())
    }
}

/// Verifies with a key of 2041 to 2047 bits, which `aws-lc-rs` refuses. The crypto provider of TLS does the same.
fn verify_short_rsa(
    algorithm: Algorithm,
    (n, e): (&[u8], &[u8]),
    message: &[u8],
    signature: &[u8],
) -> Result<(), NotSigned> {
    use ring::signature as schemes;
    let parameters = match algorithm {
        Algorithm::RS256 => &schemes::RSA_PKCS1_2048_8192_SHA256,
        Algorithm::RS384 => &schemes::RSA_PKCS1_2048_8192_SHA384,
        Algorithm::RS512 => &schemes::RSA_PKCS1_2048_8192_SHA512,
        Algorithm::PS256 => &schemes::RSA_PSS_2048_8192_SHA256,
        Algorithm::PS384 => &schemes::RSA_PSS_2048_8192_SHA384,
        Algorithm::PS512 => &schemes::RSA_PSS_2048_8192_SHA512,
        _ => return Err(NotSigned::new()),
    };
    let checked = schemes::RsaPublicKeyComponents { n, e }.verify(parameters, message, signature);
    checked.map_err(|_| NotSigned::new())
}

#[cfg(test)]
mod tests {
    #![expect(clippy::unwrap_used, reason = "tests")]

    use super::*;

    /// The examples of RFC 7515, A.2 and A.3, and a signature by OpenSSL: tokens that we sign ourselves would not show a mistake made on both sides.
    #[test]
    fn signatures_of_others_are_good() {
        install();
        let payload = "eyJpc3MiOiJqb2UiLA0KICJleHAiOjEzMDA4MTkzODAsDQogImh0dHA6Ly9leGFtcGxlLmNvbS9pc19yb290Ijp0cnVlfQ";
        let rsa = DecodingKey::from_rsa_components(
            "ofgWCuLjybRlzo0tZWJjNiuSfb4p4fAkd_wWJcyQoTbji9k0l8W26mPddxHmfHQp-Vaw-4qPCJrcS2mJPMEzP1Pt0Bm4d4QlL-yRT-SFd2lZS-pCgNMsD1W_YpRPEwOWvG6b32690r2jZ47soMZo9wGzjb_7OMg0LOL-bSf63kpaSHSXndS5z5rexMdbBYUsLA9e-KXBdQOS-UTo7WTBEMa2R2CapHg665xsmtdVMTBQY4uDZlxvb3qCo5ZwKh9kG4LT6_I5IhlJH7aGhyxXFvUK-DWNmoudF8NAco9_h9iaGNj8q2ethFkMLs91kzk2PAcDTW9gb54h4FRWyuXpoQ",
            "AQAB",
        );
        let ec = DecodingKey::from_ec_components(
            "f83OJ3D2xF1Bg8vub9tLe1gHMzV76e8Tus9uPHvRVEU",
            "x_FEzRu9m36HLN_tue659LNpXW6pCyStikYjKIWI5a0",
        );
        let of_2047_bits = DecodingKey::from_rsa_components(
            "W6PMp9NqCJ2LkcQmDXA9nN8idZ6hbEnPT5dEPiMIsGRVzWkZVfSHjW7_Hh-p58PW1FEyOU4HWYQVac4qEZWYrLHefzzwh11vEzbuguvX9V5eAkXVMUPTzBaLFUCyZgCCejQjLmUCWqU9tPGQl5gy0v-Bfh1HmI1hvv--OgcA2blUDMcuelx9FuGvX3d40yUHWfU5PHtrn5iOjJOT5rREhNXutpSwYiyKPt79WgvHsbLcbm_Xlv58lTkymphDc3D_wOm-wIi6MberJWl5fpncXZC2K0yWUwSmwQ8RM71VrWnAjWPyfzr5IZ3n-iNebxFuKaUy7hQ1FmE5ZTP4chj44w",
            "AQAB",
        );
        for (algorithm, key, header, signature) in [
            (
                Algorithm::RS256,
                of_2047_bits.unwrap(),
                "eyJhbGciOiJSUzI1NiJ9",
                "TyT3LPL8zkwJTVi--MNwFbIgeRBFt5T-gT5jSBE2OxrpE09eFkYmkKG6QntKu2Rm6nO1Ggtmn1VkQszZ0o73ejD0x34II-I_4QvJM9s_KlPNXJQyLfIhQnxgETu9A88cSzMRpyOzp0Z2bUuijdG2jq4OJSWIKmkfxMejFbAtKJKD7sp20hNfEBnKE41laXRHf5lCB-GVgrc9JDQAmsZ8LfSNQNarJ9h2xsgeEBGzgxsKr_AnxwkmNMxDR4Wsbm-o6yIuervnf_AerJqfwlew4wDkyH0wA4M7xJy7vMnRoePm-hU_m_1CSl4xani3LpptUOnKlseeWHVPf3NoFwYV8g",
            ),
            (
                Algorithm::RS256,
                rsa.unwrap(),
                "eyJhbGciOiJSUzI1NiJ9",
                "cC4hiUPoj9Eetdgtv3hF80EGrhuB__dzERat0XF9g2VtQgr9PJbu3XOiZj5RZmh7AAuHIm4Bh-0Qc_lF5YKt_O8W2Fp5jujGbds9uJdbF9CUAr7t1dnZcAcQjbKBYNX4BAynRFdiuB--f_nZLgrnbyTyWzO75vRK5h6xBArLIARNPvkSjtQBMHlb1L07Qe7K0GarZRmB_eSN9383LcOLn6_dO--xi12jzDwusC-eOkHWEsqtFZESc6BfI7noOPqvhJ1phCnvWh6IeYI2w9QOYEUipUTI8np6LbgGY9Fs98rqVt5AXLIhWkWywlVmtVrBp0igcN_IoypGlUPQGe77Rw",
            ),
            (
                Algorithm::ES256,
                ec.unwrap(),
                "eyJhbGciOiJFUzI1NiJ9",
                "DtEhU3ljbEg8L38VWAfUAqOyKAM6-Xx-F4GawxaepmXFCgfTjDxw5djxLa8ISlSApmWQxfKTUJqPP3-Kg6NU1Q",
            ),
        ] {
            let is_good = |message: &str| {
                let message = message.as_bytes();
                jsonwebtoken::crypto::verify(signature, message, &key, algorithm).unwrap()
            };
            assert!(is_good(&format!("{header}.{payload}")), "{algorithm:?}");
            assert!(!is_good(&format!("{header}.{payload}x")), "{algorithm:?}");
        }
    }
}
