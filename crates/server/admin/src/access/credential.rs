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

/// A request extension with the token or key that the request presented.
#[derive(Clone)]
pub(crate) struct Credential {
    access: Access,
    /// Empty if there is none.
    offered: Vec<u8>,
    /// The quoted `Host` header, unless it names this machine.
    foreign_host: Option<String>,
    is_diagnostic: bool,
}

impl Credential {
    pub(super) fn new(access: Access, path: &str, headers: &HeaderMap) -> Self {
        Self {
            access,
            offered: offered(headers).unwrap_or_default(),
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
        if access.tokens.matches(&self.offered) {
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
        if access.is_loopback {
            return match &self.foreign_host {
                Some(host) => Err(Refusal::OtherSite(format!(
                    "this request is for the host {host}, and without an API token only localhost is served: behind a proxy, start the node with \
                     --api-token-file or MAGPIE_API_TOKEN"
                ))),
                None => Ok(None),
            };
        }
        let has_keys = access.state.member_cluster().is_ok_and(|cluster| {
            let policy = Arc::clone(&cluster.access.policy().borrow());
            policy.tables().api_keys().next().is_some()
        });
        Err(if has_keys || access.sso.is_some() {
            Refusal::Token
        } else {
            Refusal::Closed
        })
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
