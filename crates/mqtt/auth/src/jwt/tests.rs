//! Tokens that are good, and those that are not.

#![expect(clippy::unwrap_used, reason = "tests")]

use bytes::Bytes;
use jsonwebtoken::jwk::{Jwk, JwkSet};
use jsonwebtoken::{EncodingKey, encode};
use serde_json::json;

use super::*;
use crate::chain::tests::request;

/// Keys of nobody, for these tests only.
const RSA: &[u8] = include_bytes!("test_rsa.pem");
const RSA_PUBLIC: &[u8] = include_bytes!("test_rsa_public.pem");
const EC: &[u8] = include_bytes!("test_ec.pem");
const EC_PUBLIC: &[u8] = include_bytes!("test_ec_public.pem");
const SECRET: &[u8] = b"0123456789abcdef0123456789abcdef";

pub(super) fn file(dir: &tempfile::TempDir, content: &[u8]) -> std::path::PathBuf {
    let path = dir.path().join(format!("{}", content.len()));
    std::fs::write(&path, content).unwrap();
    path
}

pub(super) fn jwt(config: &AuthConfig) -> Jwt {
    let web = Web::new(None, &Default::default()).unwrap();
    Jwt::new(config, &web).unwrap().unwrap()
}

pub(super) fn now() -> u64 {
    jsonwebtoken::get_current_timestamp()
}

pub(super) fn rsa_key() -> EncodingKey {
    signature::install();
    EncodingKey::from_rsa_pem(RSA).unwrap()
}

pub(super) fn ec_key() -> EncodingKey {
    signature::install();
    EncodingKey::from_ec_pem(EC).unwrap()
}

pub(super) fn token_of(
    algorithm: Algorithm,
    kid: Option<&str>,
    key: &EncodingKey,
    claims: &Value,
) -> String {
    let header = Header {
        kid: kid.map(str::to_owned),
        ..Header::new(algorithm)
    };
    signature::install();
    encode(&header, claims, key).unwrap()
}

pub(super) fn hs256(claims: &Value) -> String {
    token_of(
        Algorithm::HS256,
        None,
        &EncodingKey::from_secret(SECRET).unwrap(),
        claims,
    )
}

pub(super) async fn show(jwt: &Jwt, token: &str) -> Decision {
    let request = Request {
        password: Some(Bytes::from(token.to_owned())),
        ..request(Some("whoever"), None)
    };
    jwt.decide(&request).await
}

pub(super) async fn identity(jwt: &Jwt, token: &str) -> Identity {
    match show(jwt, token).await {
        Decision::Allow(identity) => identity,
        other => panic!("{other:?}"),
    }
}

async fn is_refused(jwt: &Jwt, token: &str) -> bool {
    matches!(
        show(jwt, token).await,
        Decision::Refuse(Refusal::BadToken(_))
    )
}

pub(super) fn with_secret(dir: &tempfile::TempDir) -> AuthConfig {
    AuthConfig {
        jwt_secret_file: Some(file(dir, SECRET)),
        ..AuthConfig::default()
    }
}

#[tokio::test]
async fn each_algorithm_lets_its_tokens_in() {
    let dir = tempfile::tempdir().unwrap();
    let claims = json!({"sub": "ann", "exp": now() + 60});
    let rsa = AuthConfig {
        jwt_public_key_file: Some(file(&dir, RSA_PUBLIC)),
        ..AuthConfig::default()
    };
    let ec = AuthConfig {
        jwt_public_key_file: Some(file(&dir, EC_PUBLIC)),
        ..AuthConfig::default()
    };
    let rsa_key = rsa_key();
    let ec_key = ec_key();
    for (config, token) in [
        (with_secret(&dir), hs256(&claims)),
        (
            rsa,
            token_of(Algorithm::RS256, Some("any"), &rsa_key, &claims),
        ),
        (ec, token_of(Algorithm::ES256, None, &ec_key, &claims)),
    ] {
        let jwt = jwt(&config);
        let identity = identity(&jwt, &token).await;
        assert_eq!(identity.subject.username.as_deref(), Some("ann"));
        assert!(identity.expires_at.is_some());
        let mut damaged = token.clone();
        damaged.pop();
        damaged.push(if token.ends_with('A') { 'B' } else { 'A' });
        // The last character of a signature may say nothing; the one in the middle does.
        let middle = token.len() - 20;
        damaged.replace_range(
            middle..=middle,
            if &token[middle..=middle] == "A" {
                "B"
            } else {
                "A"
            },
        );
        assert!(is_refused(&jwt, &damaged).await);
    }
}

/// The algorithm follows from the key: a public key is no secret, whatever the token says.
#[tokio::test]
async fn no_token_chooses_its_algorithm() {
    let dir = tempfile::tempdir().unwrap();
    let claims = json!({"sub": "ann", "exp": now() + 60});
    let jwt = jwt(&AuthConfig {
        jwt_public_key_file: Some(file(&dir, RSA_PUBLIC)),
        ..AuthConfig::default()
    });
    let forged = EncodingKey::from_secret(RSA_PUBLIC).unwrap();
    for algorithm in [Algorithm::HS256, Algorithm::HS384, Algorithm::HS512] {
        assert!(is_refused(&jwt, &token_of(algorithm, None, &forged, &claims)).await);
    }
    assert!(is_refused(&jwt, &token_of(Algorithm::ES256, None, &ec_key(), &claims)).await);
    // {"alg":"none","typ":"JWT"}.{"sub":"ann"}.
    let none = "eyJhbGciOiJub25lIiwidHlwIjoiSldUIn0.eyJzdWIiOiJhbm4ifQ.";
    assert!(is_refused(&jwt, none).await);
}

#[tokio::test]
async fn claims_are_held_to() {
    let dir = tempfile::tempdir().unwrap();
    let jwt = jwt(&AuthConfig {
        jwt_issuer: vec!["us".to_owned()],
        jwt_audience: vec!["mqtt".to_owned(), "chat".to_owned()],
        jwt_client_id_claim: Some("client".to_owned()),
        jwt_superuser_claim: Some("root".to_owned()),
        ..with_secret(&dir)
    });
    let good =
        json!({"sub": "ann", "exp": now() + 60, "iss": "us", "aud": "chat", "client": "phone"});
    assert!(!identity(&jwt, &hs256(&good)).await.subject.is_superuser);
    let changes = [
        json!({"exp": now() - 60}),
        json!({"exp": null}),
        json!({"exp": "soon"}),
        json!({"nbf": now() + 60}),
        json!({"nbf": "soon"}),
        json!({"iss": "them"}),
        json!({"iss": null}),
        json!({"iss": 7}),
        json!({"aud": "other"}),
        json!({"aud": null}),
        json!({"aud": 7}),
        json!({"aud": ["chat", 7]}),
        json!({"sub": ""}),
        json!({"sub": 7}),
        json!({"sub": null}),
        json!({"client": "other"}),
        json!({"client": null}),
        json!({"acl": "everything"}),
    ];
    for change in changes {
        let mut claims = good.clone();
        for (claim, value) in change.as_object().unwrap() {
            match value {
                Value::Null => drop(claims.as_object_mut().unwrap().remove(claim)),
                value => claims[claim] = value.clone(),
            }
        }
        assert!(is_refused(&jwt, &hs256(&claims)).await, "{change}");
    }
    let mut root = good.clone();
    root["root"] = json!(true);
    root["acl"] = json!([{"action": "subscribe", "topic": "a/%u/#"}]);
    let identity = identity(&jwt, &hs256(&root)).await;
    assert!(identity.subject.is_superuser);
    assert_eq!(identity.subject.own_rules.unwrap().rules.len(), 1);
}

#[tokio::test]
async fn a_token_may_last_for_ever_where_that_is_allowed() {
    let dir = tempfile::tempdir().unwrap();
    let jwt = jwt(&AuthConfig {
        jwt_require_expiry: false,
        ..with_secret(&dir)
    });
    assert_eq!(
        identity(&jwt, &hs256(&json!({"sub": "ann"})))
            .await
            .expires_at,
        None
    );
    let far = hs256(&json!({"sub": "ann", "exp": u64::MAX}));
    assert_eq!(identity(&jwt, &far).await.expires_at, None);
}

#[tokio::test]
async fn tokens_that_wait_are_bounded() {
    let dir = tempfile::tempdir().unwrap();
    let jwt = jwt(&with_secret(&dir));
    let token = hs256(&json!({"sub": "ann", "exp": now() + 60}));
    let turns = jwt.pool.all_turns();
    let answer = show(&jwt, &token).await;
    assert!(matches!(answer, Decision::Refuse(Refusal::Busy)));
    drop(turns);
    identity(&jwt, &token).await;
}

/// RFC 7515, 4.1.11: an extension that must be understood may change what the token means.
#[tokio::test]
async fn a_token_with_an_extension_is_refused() {
    let dir = tempfile::tempdir().unwrap();
    let jwt = jwt(&with_secret(&dir));
    let claims = json!({"sub": "ann", "exp": now() + 60});
    let key = EncodingKey::from_secret(SECRET).unwrap();
    for extensions in [vec!["b64".to_owned()], Vec::new()] {
        let header = Header {
            crit: Some(extensions),
            ..Header::new(Algorithm::HS256)
        };
        let token = encode(&header, &claims, &key).unwrap();
        let Decision::Refuse(Refusal::BadToken(why)) = show(&jwt, &token).await else {
            panic!("taken");
        };
        assert!(why.contains("crit"), "{why}");
    }
}

/// RFC 7797: with `b64` set to false, the payload is not base64.
#[tokio::test]
async fn a_token_with_an_unencoded_payload_is_refused() {
    let dir = tempfile::tempdir().unwrap();
    let jwt = jwt(&with_secret(&dir));
    let claims = json!({"sub": "ann", "exp": now() + 60});
    let key = EncodingKey::from_secret(SECRET).unwrap();
    for b64 in [true, false] {
        let header: Header = serde_json::from_value(json!({"alg": "HS256", "b64": b64})).unwrap();
        let token = encode(&header, &claims, &key).unwrap();
        assert_eq!(is_refused(&jwt, &token).await, !b64);
    }
}

#[tokio::test]
async fn without_settings_any_issuer_is_accepted_and_no_audience() {
    let dir = tempfile::tempdir().unwrap();
    let jwt = jwt(&with_secret(&dir));
    for (mut claims, is_expected) in [
        (json!({"iss": 7}), false),
        (json!({"aud": null, "client_id": "app"}), false),
        (json!({"aud": "shop"}), true),
        (json!({"aud": ["shop"]}), true),
        (json!({"aud": []}), true),
        (json!({"aud": 7}), true),
        (json!({"token_use": "access", "client_id": "shop"}), true),
    ] {
        claims["sub"] = "ann".into();
        claims["exp"] = (now() + 60).into();
        assert_eq!(
            is_refused(&jwt, &hs256(&claims)).await,
            is_expected,
            "{claims}"
        );
    }
}

#[tokio::test]
async fn a_limit_on_the_lifetime_counts_from_iat_to_exp() {
    let dir = tempfile::tempdir().unwrap();
    let unlimited = AuthConfig {
        jwt_require_expiry: false,
        ..with_secret(&dir)
    };
    let limited = AuthConfig {
        jwt_lifetime_max: Duration::from_secs(3600),
        ..unlimited.clone()
    };
    let jwt = jwt(&limited);
    let now = now();
    for (mut claims, is_expected) in [
        (json!({"iat": now, "exp": now + 3600}), false),
        (json!({"iat": now, "exp": now + 3601}), true),
        (json!({"iat": now - 7200, "exp": now + 600}), true),
        (json!({"iat": now + 7200, "exp": now + 7260}), true),
        (json!({"exp": now + 600}), true),
        (json!({"iat": now}), true),
    ] {
        claims["sub"] = "ann".into();
        let token = hs256(&claims);
        assert_eq!(is_refused(&jwt, &token).await, is_expected, "{claims}");
        jwt.reconfigure(&unlimited);
        identity(&jwt, &token).await;
        jwt.reconfigure(&limited);
    }
}

/// A user in 200 groups, with rules for each.
#[tokio::test]
async fn a_token_may_be_as_long_as_a_password() {
    let dir = tempfile::tempdir().unwrap();
    let jwt = jwt(&with_secret(&dir));
    let with_rules = |count| {
        let rules = (0..count).map(|group| json!({"topic": format!("groups/{group}/#")}));
        hs256(&json!({"sub": "ann", "exp": now() + 60, "acl": rules.collect::<Vec<_>>()}))
    };
    let long = with_rules(1000);
    assert!(long.len() > 32 << 10);
    let identity = identity(&jwt, &long).await;
    assert_eq!(identity.subject.own_rules.unwrap().rules.len(), 1000);
    let Decision::Refuse(Refusal::BadToken(why)) = show(&jwt, &with_rules(2049)).await else {
        panic!("taken");
    };
    assert!(why.contains("2048 rules"), "{why}");
}

/// Whoever reads the set holds a lock; here it is never given back.
#[tokio::test]
async fn a_key_set_that_hangs_delays_only_who_needs_it() {
    let dir = tempfile::tempdir().unwrap();
    let rsa = rsa_key();
    let mut jwk = Jwk::from_encoding_key(&rsa, Algorithm::RS256).unwrap();
    jwk.common.key_id = Some("known".to_owned());
    let set = serde_json::to_vec(&JwkSet { keys: vec![jwk] }).unwrap();
    std::fs::write(dir.path().join("jwks"), set).unwrap();
    let jwt = jwt(&AuthConfig {
        jwks: Some(dir.path().join("jwks").display().to_string()),
        ..with_secret(&dir)
    });
    let _reading = jwt.keys.read_for_ever().await;
    let claims = json!({"sub": "ann", "exp": now() + 60});
    let by_secret = hs256(&claims);
    let by_known = token_of(Algorithm::RS256, Some("known"), &rsa, &claims);
    for token in [by_secret, by_known] {
        let deadline = Duration::from_secs(60);
        let shown = tokio::time::timeout(deadline, identity(&jwt, &token)).await;
        assert!(shown.is_ok(), "it waits for the set");
    }
}

/// As editors and shells of Windows save them.
#[tokio::test]
async fn keys_are_read_from_files_with_marks() {
    let dir = tempfile::tempdir().unwrap();
    let claims = json!({"sub": "ann", "exp": now() + 60});
    let utf_16 = |text: &[u8]| -> Vec<u8> {
        let text = format!("\u{feff}{}\r\n", std::str::from_utf8(text).unwrap());
        text.encode_utf16().flat_map(u16::to_le_bytes).collect()
    };
    let marked = [b"\xEF\xBB\xBF", SECRET, b"\r\n"].concat();
    for secret in [utf_16(SECRET), marked] {
        let jwt = jwt(&AuthConfig {
            jwt_secret_file: Some(file(&dir, &secret)),
            ..AuthConfig::default()
        });
        identity(&jwt, &hs256(&claims)).await;
        // Who signs may read the same file as it stands.
        let key = EncodingKey::from_secret(secret.strip_suffix(b"\n").unwrap_or(&secret)).unwrap();
        identity(&jwt, &token_of(Algorithm::HS256, None, &key, &claims)).await;
    }
    let rsa = rsa_key();
    let token = token_of(Algorithm::RS256, None, &rsa, &claims);
    let jwk = Jwk::from_encoding_key(&rsa, Algorithm::RS256).unwrap();
    let set = serde_json::to_vec(&JwkSet { keys: vec![jwk] }).unwrap();
    let by_pem = AuthConfig {
        jwt_public_key_file: Some(file(&dir, &utf_16(RSA_PUBLIC))),
        ..AuthConfig::default()
    };
    let by_set = AuthConfig {
        jwks: Some(file(&dir, &utf_16(&set)).display().to_string()),
        ..AuthConfig::default()
    };
    for config in [by_pem, by_set] {
        identity(&jwt(&config), &token).await;
    }
}

/// What has no mark is a secret as it stands, also if it is no text.
#[tokio::test]
async fn a_secret_may_be_of_any_bytes() {
    let dir = tempfile::tempdir().unwrap();
    let claims = json!({"sub": "ann", "exp": now() + 60});
    let mut bytes: Vec<u8> = (0..40_u8)
        .map(|at| at.wrapping_mul(37).wrapping_add(200))
        .collect();
    for start in [[0, 0], [0xFF, 0xFE]] {
        bytes[..2].copy_from_slice(&start);
        let jwt = jwt(&AuthConfig {
            jwt_secret_file: Some(file(&dir, &[&bytes[..], b"\n"].concat())),
            ..AuthConfig::default()
        });
        let key = EncodingKey::from_secret(&bytes).unwrap();
        identity(&jwt, &token_of(Algorithm::HS256, None, &key, &claims)).await;
    }
}

#[tokio::test]
async fn what_is_no_token_is_somebody_elses_affair() {
    let dir = tempfile::tempdir().unwrap();
    let jwt = jwt(&with_secret(&dir));
    for password in ["secret", "a.b", "a.b.c", ""] {
        assert!(
            matches!(show(&jwt, password).await, Decision::Ignore),
            "{password}"
        );
    }
    let without = jwt.decide(&request(Some("ann"), None)).await;
    assert!(matches!(without, Decision::Ignore));
}

#[tokio::test]
async fn a_key_set_is_found_by_key_id_and_read_again() {
    let dir = tempfile::tempdir().unwrap();
    let rsa = rsa_key();
    let ec = ec_key();
    let key_of = |key: &EncodingKey, algorithm, id: &str| {
        let mut jwk = Jwk::from_encoding_key(key, algorithm).unwrap();
        jwk.common.key_id = Some(id.to_owned());
        jwk
    };
    let write = |keys: Vec<Jwk>| {
        // The task that refreshes the set must not read half a file.
        let set = serde_json::to_vec(&JwkSet { keys }).unwrap();
        std::fs::write(dir.path().join("next"), set).unwrap();
        std::fs::rename(dir.path().join("next"), dir.path().join("jwks")).unwrap();
    };
    write(vec![key_of(&rsa, Algorithm::RS256, "old")]);
    let jwt = jwt(&AuthConfig {
        jwks: Some(dir.path().join("jwks").display().to_string()),
        ..AuthConfig::default()
    });
    let claims = json!({"sub": "ann", "exp": now() + 60});
    let old = token_of(Algorithm::RS256, Some("old"), &rsa, &claims);
    let new = token_of(Algorithm::ES256, Some("new"), &ec, &claims);
    identity(&jwt, &old).await;
    write(vec![key_of(&ec, Algorithm::ES256, "new")]);
    // Within the pause after the last reading, which the task has done or this does.
    let first = is_refused(&jwt, &new).await;
    if first {
        jwt.keys.forget_reading().await;
    }
    identity(&jwt, &new).await;
    assert!(
        is_refused(&jwt, &old).await,
        "it is not in the set any more"
    );
    // A document that is no key set leaves the previous keys in use. An unknown key may be in the real set.
    std::fs::write(dir.path().join("jwks"), br#"{"error":"busy"}"#).unwrap();
    jwt.keys.forget_reading().await;
    let shown = show(&jwt, &old).await;
    assert!(
        matches!(shown, Decision::Refuse(Refusal::Unavailable)),
        "{shown:?}"
    );
    identity(&jwt, &new).await;
}

#[tokio::test]
async fn what_cannot_be_a_key_is_told_at_the_start() {
    let dir = tempfile::tempdir().unwrap();
    let web = Web::new(None, &Default::default()).unwrap();
    let short = AuthConfig {
        jwt_secret_file: Some(file(&dir, b"short")),
        ..AuthConfig::default()
    };
    let nonsense = AuthConfig {
        jwt_public_key_file: Some(file(&dir, b"nonsense")),
        ..AuthConfig::default()
    };
    let absent = AuthConfig {
        jwks: Some("/nowhere/at/all".to_owned()),
        ..AuthConfig::default()
    };
    for config in [short, nonsense, absent] {
        assert!(Jwt::new(&config, &web).is_err());
    }
}

/// Some issuers write a modulus with a zero in front.
#[tokio::test]
async fn a_key_with_leading_zeros_is_taken() {
    let dir = tempfile::tempdir().unwrap();
    let key = rsa_key();
    let jwk = Jwk::from_encoding_key(&key, Algorithm::RS256).unwrap();
    let mut jwk = serde_json::to_value(jwk).unwrap();
    let modulus = URL_SAFE_NO_PAD.decode(jwk["n"].as_str().unwrap()).unwrap();
    jwk["n"] = URL_SAFE_NO_PAD.encode([&[0], &modulus[..]].concat()).into();
    let set = json!({ "keys": [jwk] }).to_string();
    let jwt = jwt(&AuthConfig {
        jwks: Some(file(&dir, set.as_bytes()).display().to_string()),
        ..AuthConfig::default()
    });
    let claims = json!({"sub": "ann", "exp": now() + 60});
    identity(&jwt, &token_of(Algorithm::RS256, None, &key, &claims)).await;
}

/// Signatures cannot be checked with it: that is told at the start, not to each client.
#[tokio::test]
async fn a_key_with_a_compressed_point_is_refused_at_the_start() {
    const COMPRESSED: &[u8] = b"\
-----BEGIN PUBLIC KEY-----
MDkwEwYHKoZIzj0CAQYIKoZIzj0DAQcDIgACN3lba6EnNyAOoyUzxlnf75WEX2Qw
WveEbHX+hj6Iy1A=
-----END PUBLIC KEY-----
";
    let dir = tempfile::tempdir().unwrap();
    let config = AuthConfig {
        jwt_public_key_file: Some(file(&dir, COMPRESSED)),
        ..AuthConfig::default()
    };
    let error = Jwt::new(&config, &Web::new(None, &Default::default()).unwrap()).unwrap_err();
    assert!(error.to_string().contains("uncompressed"), "{error}");
}

#[tokio::test]
async fn a_token_is_judged_by_the_first_reading_of_cluster_time() {
    const NOW_S: i64 = 1_000_000_000;
    let dir = tempfile::tempdir().unwrap();
    let clock = Clock::default();
    clock.set(magpie_clock::Readings {
        first: NOW_S * 1_000_000,
        second: 0,
        is_agreed: true,
        held_since_us: None,
    });
    let config = AuthConfig {
        jwt_leeway: Duration::from_secs(1000),
        ..with_secret(&dir)
    };
    let jwt = Jwt::new(&config, &Web::new(None, &clock).unwrap())
        .unwrap()
        .unwrap();
    for (nbf, exp, is_valid) in [
        (0, 9000, true),
        (-9000, -500, true),
        (500, 9000, true),
        (-9000, -1500, false),
        (1500, 9000, false),
    ] {
        let token = hs256(&json!({"sub": "ann", "nbf": NOW_S + nbf, "exp": NOW_S + exp}));
        assert_eq!(!is_refused(&jwt, &token).await, is_valid, "{nbf} {exp}");
    }
}
