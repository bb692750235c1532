//! `/api-keys` and `/whoami`: the API keys of the cluster, and the caller's own.

use std::net::SocketAddr;

use axum::extract::State;
use axum::http::header::CACHE_CONTROL;
use axum::http::{HeaderName, StatusCode};
use axum::{Extension, Json};
use magpie_access::Scope::{self, Admin};
use magpie_access::{API_KEYS_MAX, Change};
use magpie_cluster::Clock;
use serde::{Deserialize, Serialize};
use serde_json::json;

use super::confirmation::Confirmation;
use super::page::Page;
use crate::access::Identity;
use crate::audit::{Details, Target};
use crate::error::ApiError;
use crate::extract::{Body, Path, Query};
use crate::route::{Route, int64};
use crate::state::SharedState;

/// The risk of removing the last key.
pub(super) const WITHOUT_KEYS: &str = "without any API key, every request from the node's machine is that of an administrator, also one through a proxy";

pub(super) fn routes() -> Vec<Route> {
    vec![
        Route::get("/api-keys", list)
            .scopes(&[Admin])
            .with_query()
            .doc("listApiKeys", "List the API keys by name")
            .response(200, "One page."),
        Route::post("/api-keys", add)
            .scopes(&[Admin])
            .audited("api-key.add")
            .doc("addApiKey", "Add an API key. Its secret is in this response only. Adding a key deletes those that have expired.")
            .response(201, "The key is accepted by all nodes.")
            .response(409, "The name is taken, or the cluster has 1,000 keys."),
        Route::delete("/api-keys/{name}", remove)
            .scopes(&[Admin])
            .audited("api-key.remove")
            .with_query()
            .doc("removeApiKey", "Revoke an API key")
            .parameter("name", "The name of the key.")
            .response(204, "Within a second, all nodes refuse the key and abort its open streams.")
            .response(404, "There is no such key.")
            .response(409, "It is the last key, and the node would serve loopback without a credential, which needs `confirm`."),
        Route::get("/whoami", whoami)
            .scopes(&Scope::ALL)
            .doc("getCaller", "Get the name and the scope of the caller's key")
            .response(200, "The caller."),
    ]
}

/// An API key, without its secret.
#[derive(Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema), schemars(rename = "ApiKeyInfo"))]
pub struct ApiKey {
    /// The name, as it appears in the audit log.
    pub name: String,
    /// `read`, `publish`, `backend` or `admin`.
    pub scope: String,
    /// The topic filters that the key may publish to; empty means no limit.
    pub topics: Vec<String>,
    /// When it was added, as Unix time in milliseconds.
    pub created_ms: u64,
    /// When it expires, as Unix time in milliseconds; null: never.
    pub expires_ms: Option<u64>,
    /// Whether it has expired.
    pub expired: bool,
}

#[derive(Serialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
struct ApiKeyList {
    keys: Vec<ApiKey>,
    /// The `after` for the next page; null on the last page.
    next: Option<String>,
}

/// The request for an API key.
#[derive(Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema), schemars(description = ""))]
#[serde(deny_unknown_fields)]
pub struct NewApiKey {
    /// 1 to 64 ASCII letters, digits, dots, hyphens or underscores, beginning with a letter or digit.
    pub name: String,
    /// `read`, `publish`, `backend` or `admin`.
    pub scope: String,
    /// For the scope `publish`: up to 32 topic filters that the key is limited to.
    #[serde(default)]
    pub topics: Vec<String>,
    /// The lifetime in seconds. Without this and `expires_ms`, the key does not expire.
    pub for_s: Option<u64>,
    /// When the key expires, as Unix time in milliseconds, instead of `for_s`.
    pub expires_ms: Option<u64>,
}

/// A new API key with its secret.
#[derive(Serialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
struct AddedApiKey {
    /// The secret, to be sent as a bearer token. It cannot be shown again.
    key: String,
    #[serde(flatten)]
    stored: ApiKey,
}

/// The caller of a request.
#[derive(Serialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
struct Caller {
    /// The name of the API key; null for the API token, and on loopback without one.
    name: Option<String>,
    /// `read`, `publish`, `backend` or `admin`.
    scope: String,
    /// The topic filters that the caller may publish to; empty means no limit.
    topics: Vec<String>,
    /// When the key expires, as Unix time in milliseconds; null: never.
    expires_ms: Option<u64>,
    /// The caller's address, as the audit log records it.
    remote: SocketAddr,
    /// The node's address at which the request arrived. Behind a proxy, the caller used another.
    local: Option<SocketAddr>,
}

async fn list(
    State(state): State<SharedState>,
    Query(page): Query<Page<API_KEYS_MAX>>,
) -> Result<Json<ApiKeyList>, ApiError> {
    let policy = state.policy()?;
    let keys = policy.tables().api_keys();
    let mut rest = keys.filter(|key| Some(&key.name) > page.after.as_ref());
    let now_ms = state.clock().now_ms();
    let keys = rest.by_ref().take(page.limit());
    let keys: Vec<_> = keys.map(|key| ApiKey::new(key, now_ms)).collect();
    let last = keys.last().filter(|_| rest.next().is_some());
    let next = last.map(|key| key.name.clone());
    Ok(Json(ApiKeyList { keys, next }))
}

/// Keeps the secret out of caches, and gives the audit log the rest.
type AddedParts = (
    [(HeaderName, &'static str); 1],
    Extension<Target>,
    Extension<Details>,
);

async fn add(
    State(state): State<SharedState>,
    Body(new): Body<NewApiKey>,
) -> Result<(StatusCode, AddedParts, Json<AddedApiKey>), ApiError> {
    let mut random = [0; 32];
    getrandom::fill(&mut random).map_err(|error| ApiError::unavailable(&error))?;
    let secret = magpie_access::ApiKey::secret_from(&random);
    let clock = state.clock();
    let key = new.check(&secret, &clock)?;
    let stored = ApiKey::new(&key, clock.now_ms());
    let cluster = state.formed_cluster()?;
    cluster.access.change(Change::AddApiKey { key }).await?;
    let details =
        json!({ "scope": stored.scope, "topics": stored.topics, "expires_ms": stored.expires_ms });
    let parts = (
        [(CACHE_CONTROL, "no-store")],
        Extension(Target(stored.name.clone())),
        Extension(Details(details)),
    );
    let added = AddedApiKey {
        key: secret,
        stored,
    };
    Ok((StatusCode::CREATED, parts, Json(added)))
}

async fn remove(
    State(state): State<SharedState>,
    Extension(identity): Extension<Identity>,
    Path(name): Path<String>,
    Query(Confirmation { confirm }): Query<Confirmation>,
) -> Result<StatusCode, ApiError> {
    if identity.keys_guard_loopback && !confirm {
        state.current_cluster().await?;
        if state
            .policy()?
            .tables()
            .api_keys()
            .map(|it| &it.name)
            .eq([&name])
        {
            return Err(ApiError::unconfirmed(WITHOUT_KEYS));
        }
    }
    let absent = ApiError::not_found(format!("there is no API key \"{name}\""));
    let removed = state.change_access(Change::RemoveApiKey { name }).await?;
    removed.ok_or(absent)?;
    Ok(StatusCode::NO_CONTENT)
}

async fn whoami(
    Extension(identity): Extension<Identity>,
    Extension(origin): Extension<crate::caller::Caller>,
) -> Json<Caller> {
    let key = identity.key.as_deref();
    Json(Caller {
        name: key.map(|key| key.name.clone()),
        scope: identity.scope().to_string(),
        topics: key.map(|key| key.topics.clone()).unwrap_or_default(),
        expires_ms: key.and_then(|key| key.expires_ms).map(int64),
        remote: origin.remote,
        local: origin.local,
    })
}

impl NewApiKey {
    fn check(self, secret: &str, clock: &Clock) -> Result<magpie_access::ApiKey, ApiError> {
        let invalid = |field: &str, what: &str| ApiError::bad_request(&what).field(field);
        let now_ms = clock.now_ms();
        let (field, expires_ms) = match (self.for_s, self.expires_ms) {
            (Some(_), Some(_)) => {
                let what = "give either for_s or expires_ms, not both";
                return Err(invalid("expires_ms", what));
            }
            (Some(for_s), None) => {
                let end = now_ms.saturating_add(for_s.saturating_mul(1000));
                ("for_s", Some(end))
            }
            (None, end) => ("expires_ms", end),
        };
        let key = magpie_access::ApiKey {
            name: self.name,
            hash: magpie_access::ApiKey::hash_of(secret.as_bytes()),
            scope: self.scope.parse().map_err(|what| invalid("scope", what))?,
            topics: self.topics,
            // Adding a key deletes those that have expired by this time.
            created_ms: clock.earlier().ms().min(now_ms),
            expires_ms,
        };
        match key.problem() {
            Some((field, what)) => Err(invalid(field, &what)),
            None if key.is_expired(now_ms) => {
                Err(invalid(field, "the key would be expired at once"))
            }
            None => Ok(key),
        }
    }
}

impl ApiKey {
    fn new(key: &magpie_access::ApiKey, now_ms: u64) -> Self {
        Self {
            name: key.name.clone(),
            scope: key.scope.to_string(),
            topics: key.topics.clone(),
            created_ms: key.created_ms,
            expires_ms: key.expires_ms.map(int64),
            expired: key.is_expired(now_ms),
        }
    }
}
