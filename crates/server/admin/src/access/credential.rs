//! Checks the token or key of a request: before the handler runs, after a body has arrived, and for as long as a response streams.
//!
//! A key is looked up in the local copy of the control state, which must have been confirmed as current within [`POLICY_AGE_MAX`]. So a node that
//! is partitioned from the control group refuses keys rather than accept a revoked one.

use std::sync::Arc;
use std::time::Duration;

use axum::body::{Body, Bytes};
use axum::http::HeaderMap;
use axum::http::header::AUTHORIZATION;
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use futures::{StreamExt as _, stream};
use magpie_access::ApiKey;
use magpie_auth::Operator;
use tokio::time::timeout;

use super::{Access, Refusal, foreign_host};
use crate::error::ApiError;

/// Together with [`RECHECK_EVERY`], this keeps the delay of a revocation below a second.
const POLICY_AGE_MAX: Duration = Duration::from_millis(500);
/// How often the credential of an idle stream is checked.
const RECHECK_EVERY: Duration = Duration::from_millis(250);
/// How long a request waits for the control group. This outlasts an election.
const CONFIRM_WITHIN: Duration = Duration::from_secs(5);

/// The paths that operators need to diagnose a lost quorum. They change nothing and reveal little more than `/metrics`, so they fall back on the keys
/// that the node knew last.
const DIAGNOSTIC: [&str; 7] = [
    "/",
    "/api/v1/alarms",
    "/api/v1/history",
    "/api/v1/nodes",
    "/api/v1/resources",
    "/api/v1/status",
    "/api/v1/whoami",
];

/// A proxy that sets one of these reveals that its request is not from this machine.
const OF_PROXIES: [&str; 6] = [
    "forwarded",
    "via",
    "x-forwarded-for",
    "x-forwarded-host",
    "x-forwarded-proto",
    "x-real-ip",
];

/// A request extension with the token or key that the request presented.
#[derive(Clone)]
pub(crate) struct Credential {
    access: Access,
    /// Empty if there is none, or if its scheme is unknown.
    offered: Vec<u8>,
    is_anonymous: bool,
    is_forwarded: bool,
    /// The quoted `Host` header, unless it names this machine.
    foreign_host: Option<String>,
    is_diagnostic: bool,
}

impl Credential {
    pub(super) fn new(access: Access, path: &str, headers: &HeaderMap) -> Self {
        Self {
            access,
            offered: offered(headers).unwrap_or_default(),
            // A script sends the scheme alone if its variable for the key is empty.
            is_anonymous: (headers.get(AUTHORIZATION))
                .is_none_or(|it| it.as_bytes().eq_ignore_ascii_case(b"bearer")),
            is_forwarded: OF_PROXIES.iter().any(|it| headers.contains_key(*it)),
            foreign_host: foreign_host(headers),
            is_diagnostic: DIAGNOSTIC.contains(&path),
        }
    }

    /// Fails if the credential has been revoked or has expired since the request began.
    pub(crate) async fn recheck(&self) -> Result<(), ApiError> {
        self.check().await.map(drop).map_err(ApiError::from)
    }

    /// Aborts a streamed response when the credential stops being valid. The connection is closed without the final chunk, so that the client cannot
    /// take a partial response for a complete one.
    pub(super) fn watch(self, body: Body) -> Body {
        let start = (self, body.into_data_stream());
        Body::from_stream(stream::try_unfold(start, async |(this, mut chunks)| {
            loop {
                let next = timeout(RECHECK_EVERY, chunks.next()).await;
                if let Ok(None) = next {
                    return Ok(None);
                }
                if let Err(refusal) = this.check().await {
                    return Err(axum::Error::new(refusal.why()));
                }
                if let Ok(Some(chunk)) = next {
                    let chunk: Bytes = chunk?;
                    return Ok(Some((chunk, (this, chunks))));
                }
            }
        }))
    }

    /// Returns the key, which stands for a person after a single sign-on, or `None` if the request needs no key to be `admin`.
    pub(super) async fn check(&self) -> Result<Option<Arc<ApiKey>>, Refusal> {
        let access = &self.access;
        if access.tokens.matches(&self.offered) || access.local_token.matches(&self.offered) {
            return Ok(None);
        }
        if ApiKey::is_secret(&self.offered) {
            let key = self.find_key().await?;
            return match key.is_expired(access.state.clock().now_ms()) {
                true => Err(Refusal::ExpiredKey(key.name.clone())),
                false => Ok(Some(key)),
            };
        }
        if let Some(sso) = &access.sso
            && let Some(operator) = sso.verify(&self.offered, &access.state.clock()).await
        {
            return operator.map(key_of).map(Some).map_err(Refusal::Sso);
        }
        if access.tokens.is_set() {
            return Err(Refusal::Token);
        }
        let has_keys = self.has_keys();
        let is_guarded = has_keys == Some(true) || access.sso.is_some();
        if !access.is_loopback && !is_guarded {
            return Err(Refusal::Closed);
        }
        if !self.is_anonymous {
            return Err(Refusal::Token);
        }
        if is_guarded && !(access.is_loopback && access.trusts_loopback) {
            return Err(Refusal::Anonymous);
        }
        if self.is_forwarded {
            return Err(Refusal::Forwarded);
        }
        if let Some(host) = &self.foreign_host {
            return Err(Refusal::OtherSite(format!(
                "this request is for the host {host}, and without a credential only localhost is served: behind a proxy, add an API key, or start the \
                 node with --api-token-file or MAGPIE_API_TOKEN"
            )));
        }
        if has_keys.is_none() && !access.trusts_loopback && !self.is_diagnostic {
            return Err(Refusal::Starting);
        }
        Ok(None)
    }

    /// Whether the cluster has an API key, which may have expired; `None` until the node knows.
    fn has_keys(&self) -> Option<bool> {
        let cluster = self.access.state.cluster().ok()?;
        let has_any = cluster
            .access
            .policy()
            .borrow()
            .tables()
            .api_keys()
            .next()
            .is_some();
        (has_any || cluster.access.is_policy_known() || !cluster.is_member()).then_some(has_any)
    }

    async fn find_key(&self) -> Result<Arc<ApiKey>, Refusal> {
        let Ok(cluster) = self.access.state.cluster() else {
            return Err(Refusal::Unconfirmed);
        };
        let hash = ApiKey::hash_of(&self.offered);
        let find = || {
            let policy = Arc::clone(&cluster.access.policy().borrow());
            let mut keys = policy.tables().api_keys();
            keys.find(|key| key.hash == hash).cloned()
        };
        // An unknown key may have been added at another node a moment ago.
        let age_max = find().map_or(Duration::ZERO, |_| POLICY_AGE_MAX);
        let within = match self.is_diagnostic && !age_max.is_zero() {
            true => RECHECK_EVERY,
            false => CONFIRM_WITHIN + cluster.access.confirmation_latency(),
        };
        let confirmed = timeout(within, cluster.access.confirm_policy(age_max)).await;
        match (find(), confirmed.is_ok()) {
            (Some(key), true) => Ok(key),
            (Some(key), false) if self.is_diagnostic => Ok(key),
            (None, true) => Err(Refusal::UnknownKey),
            (_, false) => Err(Refusal::Unconfirmed),
        }
    }
}

/// No stored key can have a colon in its name.
fn key_of(operator: Operator) -> Arc<ApiKey> {
    Arc::new(ApiKey {
        name: format!("sso:{}", operator.name),
        hash: String::new(),
        scope: operator.scope,
        topics: Vec::new(),
        created_ms: 0,
        expires_ms: operator.expires_ms,
    })
}

/// The bearer token, or the password of basic authentication.
fn offered(headers: &HeaderMap) -> Option<Vec<u8>> {
    let (scheme, value) = headers.get(AUTHORIZATION)?.to_str().ok()?.split_once(' ')?;
    if scheme.eq_ignore_ascii_case("bearer") {
        return Some(value.trim().as_bytes().to_vec());
    }
    if !scheme.eq_ignore_ascii_case("basic") {
        return None;
    }
    let decoded = STANDARD.decode(value.trim()).ok()?;
    let colon = decoded.iter().position(|byte| *byte == b':')?;
    Some(decoded[colon + 1..].trim_ascii().to_vec())
}
