#![expect(clippy::unwrap_used, reason = "tests")]

use serde_json::json;

use super::*;

fn config(fields: Value) -> SsoConfig {
    let mut config = json!({
        "issuer": "https://id.example.com/realm",
        "client_id": "magpie",
        "scopes": "admins=admin, support=read,robots=backend,ann@example.com=admin",
    });
    let fields = fields.as_object().cloned().unwrap();
    config.as_object_mut().unwrap().extend(fields);
    serde_json::from_value(config).unwrap()
}

#[test]
fn a_claim_decides_the_scope_and_another_the_name() {
    let ann = "ann@example.com";
    for (claim, claims, expected) in [
        (
            "groups",
            json!({"groups": ["x", "support"], "email": ann}),
            Ok((ann, Scope::Read)),
        ),
        (
            "groups",
            json!({"groups": ["support", "admins"]}),
            Ok(("7", Scope::Admin)),
        ),
        (
            "groups",
            json!({"groups": "robots"}),
            Ok(("7", Scope::Backend)),
        ),
        ("groups", json!({"groups": "former admins"}), Err("7")),
        (
            "groups",
            json!({"roles": ["admins"], "email": ann}),
            Err(ann),
        ),
        (
            "scope",
            json!({"scope": "openid support"}),
            Ok(("7", Scope::Read)),
        ),
        (
            "realm.roles",
            json!({"realm": {"roles": ["admins"]}}),
            Ok(("7", Scope::Admin)),
        ),
        (
            "https://a.b/roles",
            json!({"https://a.b/roles": ["admins"]}),
            Ok(("7", Scope::Admin)),
        ),
        ("email", json!({"email": ann}), Ok((ann, Scope::Admin))),
        (
            "email",
            json!({"email": ann, "email_verified": false}),
            Err("7"),
        ),
    ] {
        let mut claims = claims.as_object().cloned().unwrap();
        claims.insert("sub".to_owned(), "7".into());
        let found = operator(&config(json!({"scopes_claim": claim})), &claims);
        let expected = expected.map(|(name, scope)| (name.to_owned(), scope));
        let expected = expected.map_err(|it| SsoRefusal::NoScope(it.to_owned()));
        assert_eq!(found.map(|it| (it.name, it.scope)), expected, "{claims:?}");
    }
}

#[test]
fn unsafe_and_incomplete_settings_are_refused() {
    let auth = AuthConfig {
        jwt_audience: vec!["chat".to_owned()],
        ..AuthConfig::default()
    };
    for (fields, expected) in [
        (json!({}), None),
        (json!({"issuer": "http://127.0.0.1:4593/oidc"}), None),
        (
            json!({"issuer": "http://id.example.com"}),
            Some("sso.issuer"),
        ),
        (json!({"issuer": null}), Some("sso.issuer")),
        (json!({"client_id": null}), Some("sso.client_id")),
        (json!({"client_id": "chat"}), Some("sso.audience")),
        (json!({"client_id": "chat", "audience": "api"}), None),
        (json!({"login_scope": "email"}), Some("sso.login_scope")),
        (json!({"scopes": {}}), Some("sso.scopes")),
    ] {
        let problems = config(fields.clone()).problems(&auth);
        let keys = Vec::from_iter(problems.iter().map(|it| it.key.as_str()));
        assert_eq!(keys, Vec::from_iter(expected), "{fields}");
    }
}
