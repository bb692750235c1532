//! The section `api_keys`. A key that has expired counts as removed.

use std::collections::{BTreeMap, BTreeSet, HashMap};

use magpie_access::{API_KEYS_MAX, ApiKey, Change, Scope, Snapshot};
use magpie_cluster::Clock;
use serde::Deserialize;
use serde_json::{Value, json};

use super::document::{HIDDEN, exported, missing_secret, parse, within};
use super::plan::{Plan, Step};
use super::{Difference, Section};
use crate::access::Identity;
use crate::api::api_keys::WITHOUT_KEYS;
use crate::error::ApiError;

/// An API key in a configuration.
#[derive(Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(deny_unknown_fields)]
pub(super) struct DeclaredKey {
    /// The secret: `magpie_` and 32 to 256 random ASCII characters.
    #[cfg_attr(test, schemars(extend("format" = "password")))]
    key: String,
    /// `read`, `publish`, `backend`, `backup` or `admin`.
    #[cfg_attr(test, schemars(with = "String"))]
    scope: Scope,
    /// For the scope `publish`: up to 32 topic filters that the key is limited to.
    #[serde(default)]
    topics: Vec<String>,
    /// When the key expires, as Unix time in milliseconds; by default never.
    expires_ms: Option<u64>,
}

pub(super) fn export(tables: &Snapshot, clock: &Clock) -> Section {
    let keys = valid_keys(tables, clock).into_iter();
    keys.map(|(name, key)| (name, exported(&entry_of(&key))))
        .collect()
}

pub(super) fn compare(
    plan: &mut Plan<'_>,
    wanted: &Section,
    caller: &Identity,
) -> Result<(), ApiError> {
    let clock = plan.cluster.clock.clone();
    let known = valid_keys(plan.policy.tables(), &clock);
    // A request presents only the secret, so two keys must never share one, even for a moment.
    let mut owners: HashMap<_, _> = known
        .values()
        .map(|it| (it.hash.clone(), &it.name))
        .collect();
    for (name, entry) in wanted {
        let path = format!("api_keys.{name}");
        let key =
            key_of(name, entry, known.get(name), &clock).map_err(|error| within(&path, error))?;
        if let Some(other) = owners
            .insert(key.hash.clone(), name)
            .filter(|it| *it != name)
        {
            let what = format!("the key \"{other}\" has the same secret: give each key its own");
            return Err(within(&path, ApiError::bad_request(&what).field("key")));
        }
        let before = known.get(name).map(entry_of).unwrap_or_default();
        if let Some(difference) = Difference::between("api_keys", name, &before, &entry_of(&key)) {
            plan.add(difference, Step::Access(Change::SetApiKey { key }));
        }
    }
    plan.check_capacity("api_keys", known.len(), API_KEYS_MAX)?;
    let opens = caller.keys_guard_loopback
        && wanted.is_empty()
        && plan.policy.tables().api_keys().count() == known.len();
    for name in known.into_keys().filter(|it| !wanted.contains_key(it)) {
        if plan.params.prune && caller.key_name() == Some(&name) {
            let what = format!(
                "this would revoke the key \"{name}\", which the request uses: add it to the configuration, or use another credential"
            );
            return Err(ApiError::bad_request(&what).field("api_keys"));
        }
        plan.add(
            plan.surplus("api_keys", &name)
                .risky_if(opens, WITHOUT_KEYS),
            Step::Access(Change::RemoveApiKey { name }),
        );
    }
    Ok(())
}

fn key_of(
    name: &str,
    entry: &Value,
    known: Option<&ApiKey>,
    clock: &Clock,
) -> Result<ApiKey, ApiError> {
    let declared: DeclaredKey = parse(entry)?;
    if declared.expires_ms.is_some_and(|end| end <= clock.now_ms()) {
        let what = "the key has expired: give it a later time, or delete its entry";
        return Err(ApiError::bad_request(&what).field("expires_ms"));
    }
    let hash = if declared.key == HIDDEN {
        let known = known.ok_or_else(|| missing_secret().field("key"))?;
        known.hash.clone()
    } else {
        // HTTP strips whitespace from a credential too.
        let secret = declared.key.trim_ascii();
        ApiKey::check_secret(secret).map_err(|error| ApiError::bad_request(&error).field("key"))?;
        ApiKey::hash_of(secret.as_bytes())
    };
    let key = ApiKey {
        name: name.to_owned(),
        // Adding a key deletes those that have expired by this time.
        created_ms: known
            .filter(|it| it.hash == hash)
            .map_or_else(|| clock.earlier().ms(), |it| it.created_ms),
        hash,
        scope: declared.scope,
        topics: declared.topics,
        expires_ms: declared.expires_ms,
    };
    match key.problem() {
        Some((field, what)) => Err(ApiError::bad_request(&what).field(field)),
        None => Ok(key),
    }
}

fn valid_keys(tables: &Snapshot, clock: &Clock) -> BTreeMap<String, ApiKey> {
    let keys = tables
        .api_keys()
        .filter(|key| !key.is_expired(clock.now_ms()));
    keys.map(|key| (key.name.clone(), ApiKey::clone(key)))
        .collect()
}

fn entry_of(key: &ApiKey) -> Value {
    let topics = BTreeSet::from_iter(&key.topics);
    json!({ "key": key.hash, "scope": key.scope, "topics": topics, "expires_ms": key.expires_ms })
}
