//! Keys that change while the node runs, and several issuers.

#![expect(clippy::unwrap_used, reason = "tests")]

use std::fs;

use jsonwebtoken::EncodingKey;
use jsonwebtoken::jwk::Jwk;
use serde_json::json;

use super::tests::{ec_key, file, hs256, jwt, now, rsa_key, show, token_of, with_secret};
use super::*;
use crate::chain::tests::request;
use crate::{AuthFile, Authenticator};

const OLD: &str = "the old secret, which is long enough";
const NEW: &str = "the new secret, which is long enough";

async fn log_in(
    authenticator: &Authenticator,
    algorithm: Algorithm,
    key: &EncodingKey,
) -> Result<(), Refusal> {
    let token = token_of(
        algorithm,
        Some("a"),
        key,
        &json!({"sub": "ann", "exp": now() + 600}),
    );
    let request = Request {
        password: Some(token.into()),
        ..request(None, None)
    };
    authenticator
        .authenticate_by_token(&request)
        .await
        .map(drop)
}

async fn with_hs256(authenticator: &Authenticator, secret: &str) -> Result<(), Refusal> {
    let key = EncodingKey::from_secret(secret.as_bytes()).unwrap();
    log_in(authenticator, Algorithm::HS256, &key).await
}

#[tokio::test]
async fn the_secret_is_rotated_through_a_second_file() {
    let dir = tempfile::tempdir().unwrap();
    let (first, second) = (file(&dir, OLD.as_bytes()), dir.path().join("second"));
    let config = AuthConfig {
        jwt_secret_file: Some(first.clone()),
        second_jwt_secret_file: Some(second.clone()),
        ..AuthConfig::default()
    };
    let node = Authenticator::new(&config, &Default::default()).unwrap();
    let accepted = async || {
        [
            with_hs256(&node, OLD).await.is_ok(),
            with_hs256(&node, NEW).await.is_ok(),
        ]
    };
    assert_eq!(accepted().await, [true, false]);

    // An unusable second file changes neither secret.
    fs::write(&first, NEW).unwrap();
    fs::write(&second, "short").unwrap();
    let problem = magpie_config::Problem::from(node.reload(AuthFile::JwtSecrets).unwrap_err());
    assert_eq!(problem.key, "auth.second_jwt_secret_file");
    assert_eq!(accepted().await, [true, false]);

    for (content, expected) in [
        (format!("\u{feff}{OLD}\r\n"), [true, true]),
        ("\n".to_owned(), [false, true]),
        (format!("{OLD}\n  \n"), [true, true]),
        ("  \n".to_owned(), [false, true]),
    ] {
        fs::write(&second, content).unwrap();
        assert_eq!(node.reload(AuthFile::JwtSecrets).unwrap(), []);
        assert_eq!(accepted().await, expected);
    }
}

#[tokio::test]
async fn a_secret_is_accepted_with_and_without_a_final_line_of_spaces() {
    let dir = tempfile::tempdir().unwrap();
    let config = AuthConfig {
        jwt_secret_file: Some(file(&dir, format!("{OLD}\r\n  \r\n").as_bytes())),
        ..AuthConfig::default()
    };
    let node = Authenticator::new(&config, &Default::default()).unwrap();
    for end in ["", "\r\n  ", "\r\n  \r"] {
        with_hs256(&node, &format!("{OLD}{end}")).await.unwrap();
    }
}

#[tokio::test]
async fn a_space_after_the_secret_stays_part_of_it_and_is_named() {
    let dir = tempfile::tempdir().unwrap();
    let config = AuthConfig {
        jwt_secret_file: Some(file(&dir, format!("{OLD} \r\n").as_bytes())),
        ..AuthConfig::default()
    };
    let node = Authenticator::new(&config, &Default::default()).unwrap();
    with_hs256(&node, &format!("{OLD} ")).await.unwrap();
    let refusal = with_hs256(&node, OLD).await.unwrap_err();
    assert!(
        matches!(refusal, Refusal::BadToken(why) if why.contains("whitespace")),
        "{refusal:?}"
    );
    let warnings = node.reload(AuthFile::JwtSecrets).unwrap();
    assert!(
        warnings[0]
            .to_string()
            .starts_with("auth.jwt_secret_file: the secret ends with a space")
    );
    assert_eq!(config.check_files(), (Vec::new(), warnings));
}

#[tokio::test]
async fn the_public_key_is_reloaded() {
    let dir = tempfile::tempdir().unwrap();
    let path = file(&dir, include_bytes!("test_rsa_public.pem"));
    let config = AuthConfig {
        jwt_public_key_file: Some(path.clone()),
        ..AuthConfig::default()
    };
    let node = Authenticator::new(&config, &Default::default()).unwrap();
    let ec = include_bytes!("test_ec_public.pem");
    fs::write(&path, &ec[..ec.len() / 2]).unwrap();
    node.reload(AuthFile::JwtPublicKey).unwrap_err();
    log_in(&node, Algorithm::RS256, &rsa_key()).await.unwrap();
    fs::write(&path, ec).unwrap();
    node.reload(AuthFile::JwtPublicKey).unwrap();
    log_in(&node, Algorithm::ES256, &ec_key()).await.unwrap();
    log_in(&node, Algorithm::RS256, &rsa_key())
        .await
        .unwrap_err();
}

#[tokio::test]
async fn a_reload_withdraws_a_key_of_the_key_set_at_once() {
    let dir = tempfile::tempdir().unwrap();
    let mut jwk = Jwk::from_encoding_key(&ec_key(), Algorithm::ES256).unwrap();
    jwk.common.key_id = Some("a".to_owned());
    let path = file(&dir, json!({ "keys": [jwk] }).to_string().as_bytes());
    let config = AuthConfig {
        jwks: Some(path.display().to_string()),
        ..AuthConfig::default()
    };
    let node = Authenticator::new(&config, &Default::default()).unwrap();
    fs::write(&path, "{\"keys\": [").unwrap();
    node.reload_key_set().await.unwrap_err();
    log_in(&node, Algorithm::ES256, &ec_key()).await.unwrap();
    fs::write(&path, "{\"keys\": []}").unwrap();
    node.reload_key_set().await.unwrap();
    log_in(&node, Algorithm::ES256, &ec_key())
        .await
        .unwrap_err();
}

#[tokio::test]
async fn each_listed_issuer_is_accepted_and_no_other() {
    let dir = tempfile::tempdir().unwrap();
    let jwt = jwt(&AuthConfig {
        jwt_issuer: vec!["one".to_owned(), "two".to_owned()],
        ..with_secret(&dir)
    });
    for (issuer, expected) in [
        (json!("one"), true),
        (json!("two"), true),
        (json!("one,two"), false),
        (Value::Null, false),
    ] {
        let token = hs256(&json!({"sub": "ann", "exp": now() + 600, "iss": issuer}));
        let is_accepted = matches!(show(&jwt, &token).await, Decision::Allow(_));
        assert_eq!(is_accepted, expected, "{issuer}");
    }
}
