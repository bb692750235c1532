//! Keys and tokens in the shapes that identity providers publish and issue. All keys are test keys.

#![expect(clippy::unwrap_used, reason = "tests")]

use jsonwebtoken::jwk::Jwk;
use serde_json::json;
use tempfile::TempDir;

use super::tests::{ec_key, file, hs256, identity, jwt, now, rsa_key, show, token_of, with_secret};
use super::*;

/// A public key in several formats, and tokens that OpenSSL signed with it. The key `rsa` is that of [`rsa_key`].
fn openssl(name: &str) -> Value {
    let all: Value = serde_json::from_str(include_str!("test_openssl.json")).unwrap();
    all[name].clone()
}

fn tokens(key: &Value) -> Vec<String> {
    serde_json::from_value(key["tokens"].clone()).unwrap()
}

fn with_set(dir: &TempDir, set: &Value) -> AuthConfig {
    let path = dir.path().join("jwks");
    std::fs::write(&path, set.to_string()).unwrap();
    AuthConfig {
        jwks: Some(path.display().to_string()),
        ..AuthConfig::default()
    }
}

fn with_pem(dir: &TempDir, pem: &Value) -> AuthConfig {
    AuthConfig {
        jwt_public_key_file: Some(file(dir, pem.as_str().unwrap().as_bytes())),
        ..AuthConfig::default()
    }
}

/// Replaces the key set, and has the node load it.
async fn publish(jwt: &Jwt, dir: &TempDir, set: &Value) {
    with_set(dir, set);
    jwt.keys.forget_reading().await;
    show(
        jwt,
        &token_of(Algorithm::RS256, Some("unknown"), &rsa_key(), &json!({})),
    )
    .await;
}

#[track_caller]
fn assert_refused(decision: &Decision, reason: &str) {
    let has_reason =
        matches!(decision, Decision::Refuse(Refusal::BadToken(why)) if why.contains(reason));
    assert!(has_reason, "expected {reason:?}: {decision:?}");
}

fn startup_error(config: &AuthConfig) -> String {
    let error = Jwt::new(config, &Web::new(None, &Default::default()).unwrap()).unwrap_err();
    error.to_string()
}

#[tokio::test]
async fn every_supported_algorithm_verifies_by_pem_and_by_key_set() {
    let dir = tempfile::tempdir().unwrap();
    for key in ["rsa", "p384", "ed25519"].map(openssl) {
        for config in [
            with_pem(&dir, &key["pem"]),
            with_set(&dir, &json!({"keys": [key["jwk"]]})),
        ] {
            let jwt = jwt(&config);
            for token in tokens(&key) {
                identity(&jwt, &token).await;
                let mut parts: Vec<_> = token.split('.').collect();
                let other = URL_SAFE_NO_PAD.encode(r#"{"sub":"bob","exp":32503680000}"#);
                parts[1] = &other;
                assert_refused(
                    &show(&jwt, &parts.join(".")).await,
                    "no known key has signed",
                );
            }
        }
    }
}

#[tokio::test]
async fn an_rsa_key_of_1024_bits_is_refused() {
    let dir = tempfile::tempdir().unwrap();
    let weak = openssl("rsa1024");
    assert!(startup_error(&with_pem(&dir, &weak["pem"])).contains("2048"));
    assert!(startup_error(&with_set(&dir, &json!({"keys": [weak["jwk"]]}))).contains("2048"));
    let jwt = jwt(&with_set(
        &dir,
        &json!({"keys": [weak["jwk"], openssl("rsa")["jwk"]]}),
    ));
    assert_refused(&show(&jwt, &tokens(&weak)[0]).await, "2048");
}

#[tokio::test]
async fn a_private_key_is_refused_at_startup() {
    let dir = tempfile::tempdir().unwrap();
    let config = with_pem(&dir, &json!(include_str!("test_rsa.pem")));
    assert!(startup_error(&config).contains("public key"));
}

#[tokio::test]
async fn a_withdrawn_key_is_no_longer_trusted() {
    let dir = tempfile::tempdir().unwrap();
    let key = openssl("rsa");
    let (old, token) = (json!({"keys": [key["jwk"]]}), &tokens(&key)[0]);
    let jwt = jwt(&with_set(&dir, &old));
    for new in [
        json!({"keys": []}),
        json!({"keys": null}),
        json!({}),
        json!({"keys": [{"kty": "EC", "crv": "P-521", "kid": "new", "x": "AA", "y": "AA"}]}),
        json!({"keys": [{"kty": "oct", "k": "AA"}, {"kty": 7}, null]}),
        json!({"keys": [openssl("rsa1024")["jwk"]]}),
    ] {
        publish(&jwt, &dir, &old).await;
        identity(&jwt, token).await;
        publish(&jwt, &dir, &new).await;
        assert_refused(&show(&jwt, token).await, "no usable key");
    }
}

#[tokio::test]
async fn a_refusal_names_its_reason() {
    let dir = tempfile::tempdir().unwrap();
    let mut rsa = openssl("rsa")["jwk"].clone();
    rsa["alg"] = json!("RS256");
    let jwt = jwt(&AuthConfig {
        jwt_issuer: vec!["us".to_owned()],
        jwt_audience: vec!["mqtt".to_owned()],
        ..with_set(&dir, &json!({"keys": [rsa]}))
    });
    let signed = |algorithm, kid, claims| token_of(algorithm, Some(kid), &rsa_key(), &claims);
    let good = |claims| signed(Algorithm::RS256, "rsa", claims);
    let unsigned = |alg| {
        format!(
            "{}.e30.AA",
            URL_SAFE_NO_PAD.encode(json!({"alg": alg}).to_string())
        )
    };
    let exp = now() + 600;
    for (token, reason) in [
        (unsigned("none"), "(alg) is not supported"),
        (unsigned("ES512"), "(alg) is not supported"),
        (unsigned("HS512"), "(alg) is not supported"),
        (unsigned("HS256"), "(alg) does not match"),
        (
            signed(Algorithm::PS256, "rsa", json!({})),
            "(alg) does not match",
        ),
        (signed(Algorithm::RS256, "other", json!({})), "(kid)"),
        (good(json!({"iss": "us", "aud": "mqtt"})), "(exp)"),
        (good(json!({"exp": exp, "aud": "mqtt"})), "(iss)"),
        (good(json!({"exp": exp, "iss": "us"})), "(aud)"),
    ] {
        assert_refused(&show(&jwt, &token).await, reason);
    }
}

#[tokio::test]
async fn null_claims_count_as_absent() {
    let dir = tempfile::tempdir().unwrap();
    let claims = json!({"sub": "ann", "exp": now() + 600, "acl": null, "subscriptions": null, "limits": null});
    let identity = identity(&jwt(&with_secret(&dir)), &hs256(&claims)).await;
    assert_eq!(identity.subject.own_rules, None);
    assert_eq!(identity.extras, Extras::default());
}

#[tokio::test]
async fn a_cognito_access_token_names_its_audience_in_client_id() {
    let dir = tempfile::tempdir().unwrap();
    let issuer = "https://cognito-idp.example/pool";
    let jwt = jwt(&AuthConfig {
        jwt_issuer: vec![issuer.to_owned()],
        jwt_audience: vec!["app".to_owned()],
        ..with_set(&dir, &json!({"keys": [openssl("rsa")["jwk"]]}))
    });
    let token = |mut claims: Value| {
        (claims["sub"], claims["iss"], claims["exp"]) =
            (json!("ann"), json!(issuer), json!(now() + 600));
        token_of(Algorithm::RS256, Some("rsa"), &rsa_key(), &claims)
    };
    identity(
        &jwt,
        &token(json!({"token_use": "access", "client_id": "app"})),
    )
    .await;
    identity(&jwt, &token(json!({"token_use": "id", "aud": "app"}))).await;
    for (claims, reason) in [
        (
            json!({"token_use": "access", "client_id": "shop"}),
            "(client_id)",
        ),
        (
            json!({"token_use": "access", "client_id": "app", "aud": "shop"}),
            "(aud)",
        ),
        (json!({"client_id": "app"}), "(aud)"),
    ] {
        assert_refused(&show(&jwt, &token(claims)).await, reason);
    }
}

#[tokio::test]
async fn firebase_certificates_accept_only_the_configured_project() {
    let dir = tempfile::tempdir().unwrap();
    let certificates = json!({"rsa": openssl("rsa")["certificate"]});
    let issuer = |project: &str| format!("https://securetoken.example/{project}");
    let token = |issued_by, audience: &str| {
        let claims =
            json!({"sub": "ann", "exp": now() + 600, "iss": issuer(issued_by), "aud": audience});
        token_of(Algorithm::RS256, Some("rsa"), &rsa_key(), &claims)
    };
    let config = AuthConfig {
        jwt_issuer: vec![issuer("ours")],
        jwt_audience: vec!["ours".to_owned()],
        ..with_set(&dir, &certificates)
    };
    let ours = jwt(&config);
    identity(&ours, &token("ours", "ours")).await;
    assert_refused(&show(&ours, &token("theirs", "ours")).await, "(iss)");
    assert_refused(&show(&ours, &token("ours", "theirs")).await, "(aud)");
    let (mut any_issuer, mut any_audience) = (config.clone(), config);
    any_issuer.jwt_issuer.clear();
    any_audience.jwt_audience.clear();
    for config in [any_issuer, any_audience] {
        assert!(startup_error(&config).contains("auth.jwt_issuer and auth.jwt_audience"));
        // The format behind a URL is known only after startup.
        with_set(&dir, &json!({"keys": [openssl("p384")["jwk"]]}));
        let open = jwt(&config);
        publish(&open, &dir, &certificates).await;
        assert_refused(
            &show(&open, &token("ours", "ours")).await,
            "auth.jwt_issuer",
        );
    }
}

/// Keycloak lists an encryption key, Auth0 needs namespaced claims, and Supabase signs with P-256.
#[tokio::test]
async fn keycloak_auth0_and_supabase_tokens_are_accepted() {
    let dir = tempfile::tempdir().unwrap();
    let (rsa, ec) = (rsa_key(), ec_key());
    let with = |mut object: Value, more: Value| {
        object
            .as_object_mut()
            .unwrap()
            .extend(more.as_object().unwrap().clone());
        object
    };
    let p256 = json!(Jwk::from_encoding_key(&ec, Algorithm::ES256).unwrap());
    let keys = [
        with(
            openssl("rsa")["jwk"].clone(),
            json!({"kid": "enc", "use": "enc", "alg": "RSA-OAEP"}),
        ),
        with(
            openssl("rsa")["jwk"].clone(),
            json!({"use": "sig", "alg": "PS256", "x5c": ["AA"], "x5t": "AA"}),
        ),
        with(
            p256,
            json!({"kid": "ec", "ext": true, "key_ops": ["verify"], "use": "sig"}),
        ),
    ];
    let jwt = jwt(&AuthConfig {
        jwt_audience: vec!["mqtt".to_owned(), "authenticated".to_owned()],
        jwt_acl_claim: "https://example.com/acl".to_owned(),
        ..with_set(&dir, &json!({"keys": keys}))
    });
    let claims = |more| with(json!({"sub": "auth0|ann", "exp": now() + 600}), more);
    let keycloak = claims(json!({"aud": ["mqtt", "account"], "azp": "app", "typ": "Bearer"}));
    identity(
        &jwt,
        &token_of(Algorithm::PS256, Some("rsa"), &rsa, &keycloak),
    )
    .await;
    let by_encryption_key = token_of(Algorithm::RS256, Some("enc"), &rsa, &keycloak);
    assert_refused(&show(&jwt, &by_encryption_key).await, "(use)");
    let auth0 = claims(json!({"aud": "mqtt", "https://example.com/acl": [{"topic": "a"}]}));
    let auth0 = identity(&jwt, &token_of(Algorithm::PS256, Some("rsa"), &rsa, &auth0)).await;
    assert_eq!(auth0.subject.own_rules.unwrap().rules.len(), 1);
    let supabase =
        claims(json!({"aud": "authenticated", "role": "authenticated", "is_anonymous": false}));
    identity(
        &jwt,
        &token_of(Algorithm::ES256, Some("ec"), &ec, &supabase),
    )
    .await;
}
