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
        let found = found
            .map(|it| (it.name, it.scope))
            .map_err(|it| misfit(it).name);
        assert_eq!(found, expected.map_err(str::to_owned), "{claims:?}");
    }
}

fn misfit(refusal: SsoRefusal) -> Misfit {
    match refusal {
        SsoRefusal::Misfit(it) => *it,
        other => panic!("{other:?}"),
    }
}

#[test]
fn each_mistake_in_the_set_up_has_a_reason_of_its_own() {
    let config = config(json!({"client_id": "dashboard", "other_client_ids": ["scripts"]}));
    for (claims, expected) in [
        (json!({"groups": ["admins"], "azp": "dashboard"}), None),
        (json!({"groups": ["admins"], "azp": "scripts"}), None),
        (
            json!({"groups": ["admins"], "azp": "wiki"}),
            Some([
                "another application",
                r#"azp is "wiki", and sso.client_id is "dashboard""#,
            ]),
        ),
        (
            json!({"groups": ["admins"], "cid": "wiki"}),
            Some(["another application", "cid"]),
        ),
        (
            json!({"roles": ["admins"]}),
            Some(["lacks the claim", r#""roles""#]),
        ),
        (json!({"groups": []}), Some(["lists no group", "[]"])),
        (
            json!({"groups": {"admins": 1}}),
            Some(["neither a text nor a list", "groups"]),
        ),
        (
            json!({"groups": ["/admins"]}),
            Some(["no group that sso.scopes lists", r#"["/admins"]"#]),
        ),
    ] {
        let mut claims = claims.as_object().cloned().unwrap();
        claims.insert("sub".to_owned(), "7".into());
        match (operator(&config, &claims).map_err(misfit), expected) {
            (Ok(_), None) => {}
            (Err(it), Some([why, details]))
                if it.why.contains(why) && it.details.contains(details) => {}
            (found, _) => panic!("{claims:?} gives {found:?}"),
        }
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
