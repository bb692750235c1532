//! Signs the devices' tokens.

use aws_lc_rs::hmac;
use base64::prelude::{BASE64_URL_SAFE_NO_PAD as BASE64, Engine as _};
use serde_json::{Value, json};

use crate::machine::SECRET;
use crate::os::EPOCH_MS;
use crate::plan::{Plan, Right, Role};

pub(super) fn user_name(user: usize) -> String {
    format!("user{user}")
}

/// The name of a right in ACL rules.
pub(super) const fn action(right: Right) -> &'static str {
    match right {
        Right::Publish => "publish",
        Right::Subscribe => "subscribe",
        Right::History | Right::EarlierHistory => "history",
    }
}

/// `None` for an anonymous device.
pub(super) fn sign(plan: &Plan, device: usize, denies: Option<&(String, Right)>) -> Option<String> {
    let mut claims = match plan.profile(device).role {
        Role::Phone(_) => json!({"sub": user_name(plan.user(device)?)}),
        Role::Worker | Role::Observer => json!({"sub": "service", "root": true}),
    };
    if let Some((topic, right)) = denies {
        claims["acl"] = json!([{"permission": "deny", "action": action(*right), "topic": topic}]);
    }
    Some(sign_claims(claims))
}

pub(super) fn of_user(user: usize) -> String {
    sign_claims(json!({"sub": user_name(user)}))
}

pub(super) fn sign_claims(mut claims: Value) -> String {
    // It is valid for the whole run, but not by a wrong clock.
    claims["nbf"] = (EPOCH_MS / 1000 - 60).into();
    if claims["exp"].is_null() {
        claims["exp"] = (EPOCH_MS / 1000 + 7200).into();
    }
    let parts = [json!({"alg": "HS256"}), claims].map(|it| BASE64.encode(it.to_string()));
    let (text, key) = (
        parts.join("."),
        hmac::Key::new(hmac::HMAC_SHA256, SECRET.as_bytes()),
    );
    format!(
        "{text}.{}",
        BASE64.encode(hmac::sign(&key, text.as_bytes()))
    )
}
