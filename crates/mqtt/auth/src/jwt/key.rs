//! One verification key, and the formats that keys are published in: PEM, JSON Web Key Sets, and maps of certificates.
//!
//! A key determines its algorithms, so a token cannot have a public key used as an HMAC secret.

use std::sync::Arc;

use jsonwebtoken::{Algorithm, DecodingKey, DecodingKeyKind, Header};
use serde::Deserialize;
use serde_json::{Map, Value};
use x509_parser::prelude::FromDer as _;
use x509_parser::public_key::RSAPublicKey;

/// The most entries of a key set that are kept, of the usable ones and of the others.
const KEYS_MAX: usize = 64;

const RSA: &[Algorithm] = &[
    Algorithm::RS256,
    Algorithm::RS384,
    Algorithm::RS512,
    Algorithm::PS256,
    Algorithm::PS384,
    Algorithm::PS512,
];

// Why a key is not usable. A token that names the key is refused with the same text.
const RSA_SIZE: &str = "the signing key is an RSA key outside 2048 to 8192 bits";
const CURVE: &str = "the signing key is not on P-256, P-384 or Ed25519";
const COMPRESSED: &str = "the signing key has a compressed point; convert it with openssl ec -pubin -pubout -conv_form uncompressed";
const KEY_TYPE: &str = "the signing key is not an RSA, EC or Ed25519 public key";
const KEY_ALGORITHM: &str =
    "the signing key names an algorithm (alg) that is not supported for its type";
const KEY_USE: &str = "the key is not for signatures (use)";
const MALFORMED: &str = "the signing key is malformed";
const TOO_MANY: &str = "the signing key is not among the first 64 of the key set";
const SHARED: &str = "a map of certificates may be shared by all of a provider's customers, so auth.jwt_issuer and auth.jwt_audience must be set";

/// A key that verifies signatures.
pub(crate) struct Key {
    id: Option<String>,
    algorithms: &'static [Algorithm],
    pub(super) key: DecodingKey,
}

/// The content of a key set.
#[derive(Debug, Default)]
pub(crate) struct Published {
    pub(super) keys: Vec<Arc<Key>>,
    /// The entries that are not usable: their key id and the reason.
    pub(super) ignored: Vec<(Option<String>, &'static str)>,
}

/// The members of a JSON Web Key (RFC 7517) that verification needs.
#[derive(Default, Deserialize)]
#[serde(default)]
struct Jwk {
    kty: String,
    r#use: Option<String>,
    alg: Option<String>,
    crv: Option<String>,
    n: Option<String>,
    e: Option<String>,
    x: Option<String>,
    y: Option<String>,
}

impl Published {
    /// Parses a JSON Web Key Set, or a map from key ids to PEM certificates as Firebase publishes it. A set without usable keys is valid:
    /// that is how an issuer withdraws its keys.
    ///
    /// # Errors
    /// The document is neither.
    pub(super) fn parse(bytes: Vec<u8>, checks_issuer_and_audience: bool) -> Result<Self, String> {
        let text = magpie_config::text(bytes)?;
        let document: Map<String, Value> =
            serde_json::from_str(&text).map_err(|error| format!("not a key set: {error}"))?;
        let is_pem = |value: &Value| value.as_str().is_some_and(|it| it.contains("-----BEGIN "));
        let mut set = Self::default();
        match document.get("keys") {
            Some(Value::Array(keys)) => {
                for jwk in keys {
                    set.add(jwk["kid"].as_str(), Key::from_jwk(jwk));
                }
            }
            // Go writes an empty list as `null`.
            Some(Value::Null) => {}
            None if document.is_empty() || document.values().any(is_pem) => {
                for (id, pem) in &document {
                    let pem = pem.as_str().unwrap_or_default().as_bytes();
                    let key = checks_issuer_and_audience.then(|| Key::from_pem(pem));
                    set.add(Some(id), key.unwrap_or(Err(SHARED)));
                }
            }
            _ => return Err("neither a JSON Web Key Set nor a map of certificates".to_owned()),
        }
        Ok(set)
    }

    fn add(&mut self, id: Option<&str>, key: Result<Key, &'static str>) {
        let id = id.map(str::to_owned);
        match key {
            Ok(key) if self.keys.len() < KEYS_MAX => self.keys.push(Arc::new(Key { id, ..key })),
            _ if self.ignored.len() == KEYS_MAX => {}
            Ok(_) => self.ignored.push((id, TOO_MANY)),
            Err(why) => self.ignored.push((id, why)),
        }
    }
}

impl Key {
    /// An HS256 secret.
    pub(super) fn from_secret(secret: &[u8]) -> Option<Self> {
        Some(Self {
            id: None,
            algorithms: &[Algorithm::HS256],
            key: DecodingKey::from_secret(secret).ok()?,
        })
    }

    /// The public key in a PEM public key or certificate. A certificate is only a container: its issuer and dates are not checked.
    pub(super) fn from_pem(pem: &[u8]) -> Result<Self, &'static str> {
        let text = String::from_utf8_lossy(pem);
        let label = text
            .split("-----BEGIN ")
            .nth(1)
            .and_then(|it| it.split('-').next());
        if label.is_some_and(|label| label.ends_with("PRIVATE KEY")) {
            return Err(KEY_TYPE);
        }
        let rsa = DecodingKey::from_rsa_pem(pem).map(Self::rsa);
        rsa.or_else(|_| DecodingKey::from_ec_pem(pem).map(Self::elliptic))
            .or_else(|_| DecodingKey::from_ed_pem(pem).map(Self::edwards))
            .unwrap_or(Err(KEY_TYPE))
    }

    /// Refuses secrets (`oct`): anyone who can read the key set could sign tokens with them.
    fn from_jwk(jwk: &Value) -> Result<Self, &'static str> {
        let jwk = Jwk::deserialize(jwk).map_err(|_| MALFORMED)?;
        if jwk.r#use.is_some_and(|it| it != "sig") {
            return Err(KEY_USE);
        }
        let [n, e, x, y] = [jwk.n, jwk.e, jwk.x, jwk.y].map(Option::unwrap_or_default);
        let key = match (jwk.kty.as_str(), jwk.crv.as_deref()) {
            ("RSA", _) => DecodingKey::from_rsa_components(&n, &e).map(Self::rsa),
            ("EC", Some("P-256" | "P-384")) => {
                DecodingKey::from_ec_components(&x, &y).map(Self::elliptic)
            }
            ("OKP", Some("Ed25519")) => DecodingKey::from_ed_components(&x).map(Self::edwards),
            ("EC" | "OKP", _) => return Err(CURVE),
            _ => return Err(KEY_TYPE),
        };
        let mut key = key.unwrap_or(Err(MALFORMED))?;
        if let Some(named) = jwk.alg {
            let named = named.parse::<Algorithm>().ok();
            let algorithm = key.algorithms.iter().find(|it| Some(**it) == named);
            key.algorithms = std::slice::from_ref(algorithm.ok_or(KEY_ALGORITHM)?);
        }
        Ok(key)
    }

    fn rsa(key: DecodingKey) -> Result<Self, &'static str> {
        let (n, e) = match key.kind() {
            DecodingKeyKind::RsaModulusExponent { n, e } => (n.as_slice(), e.as_slice()),
            DecodingKeyKind::SecretOrDer(der) => {
                let (_, key) = RSAPublicKey::from_der(der).map_err(|_| MALFORMED)?;
                (key.modulus, key.exponent)
            }
        };
        let (n, e) = (without_zeros(n), without_zeros(e));
        // RFC 7518, section 3.3 sets the minimum, and `aws-lc-rs` the maximum.
        if !(2048..=8192).contains(&(n.len() * 8)) {
            return Err(RSA_SIZE);
        }
        Ok(Self::new(RSA, DecodingKey::from_rsa_raw_components(n, e)))
    }

    fn elliptic(key: DecodingKey) -> Result<Self, &'static str> {
        match key.try_get_as_bytes().unwrap_or_default() {
            [4, point @ ..] if point.len() == 64 => Ok(Self::new(&[Algorithm::ES256], key)),
            [4, point @ ..] if point.len() == 96 => Ok(Self::new(&[Algorithm::ES384], key)),
            [2 | 3, ..] => Err(COMPRESSED),
            _ => Err(CURVE),
        }
    }

    fn edwards(key: DecodingKey) -> Result<Self, &'static str> {
        match key.try_get_as_bytes().unwrap_or_default().len() {
            32 => Ok(Self::new(&[Algorithm::EdDSA], key)),
            _ => Err(MALFORMED),
        }
    }

    const fn new(algorithms: &'static [Algorithm], key: DecodingKey) -> Self {
        Self {
            id: None,
            algorithms,
            key,
        }
    }

    /// Whether the token names this key. A key or a token without a key id matches any.
    pub(super) fn is_named_by(&self, header: &Header) -> bool {
        header.kid.is_none() || self.id.is_none() || header.kid == self.id
    }

    /// Whether this key may have signed the token.
    pub(super) fn fits(&self, header: &Header) -> bool {
        self.is_named_by(header) && self.algorithms.contains(&header.alg)
    }
}

/// Strips leading zeros, which DER and some issuers write.
fn without_zeros(number: &[u8]) -> &[u8] {
    let first = number.iter().position(|byte| *byte != 0);
    &number[first.unwrap_or(number.len())..]
}

impl std::fmt::Debug for Key {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Key")
            .field("id", &self.id)
            .field("algorithms", &self.algorithms)
            .finish_non_exhaustive()
    }
}
