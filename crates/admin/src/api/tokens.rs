//! `DELETE /users/{name}/tokens`: revokes the tokens that a user has got so far.

use std::time::Duration;

use axum::extract::State;
use axum::{Extension, Json};
use magpie_access::Scope::Backend;
use magpie_access::{Change, Revocation};
use serde::{Deserialize, Serialize};
use serde_json::json;
use tokio::time::{Instant, sleep_until};

use crate::audit::Details;
use crate::error::ApiError;
use crate::extract::{Path, Query, RawBody};
use crate::peer_query::{self, PeerQuery};
use crate::route::Route;
use crate::state::{self, SharedState};

const FOR_S_DEFAULT: u64 = 30 * 86_400;
const FOR_S_MAX: u64 = 36_500 * 86_400;

pub(super) fn routes() -> Vec<Route> {
    vec![
        Route::delete("/users/{name}/tokens", revoke)
            .scopes(&[Backend])
            .with_query()
            .audited("user.revoke_tokens")
            .doc(
                "revokeTokens",
                "Revoke the JSON Web Tokens that a user has got so far, and close their connections. Passwords, certificates and the HTTP authenticator are not affected.",
            )
            .parameter("name", "The user name in the tokens.")
            .response(200, "No node accepts these tokens any more, and all accept a token that is issued from now on.")
            .response(409, "100,000 other users have a revocation, or the cluster's data format is below 8.")
            .response(503, "The node is starting, the control group has no leader, or the nodes' clocks disagree. Retrying is safe."),
    ]
}

/// The query that revokes a user's tokens.
#[derive(Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(deny_unknown_fields)]
pub struct Params {
    /// How long the tokens are refused, in seconds: at least their lifetime plus `auth.jwt_leeway`.
    /// By default 30 days, and at most 100 years.
    pub for_s: Option<u64>,
}

/// The revocation of a user's tokens.
#[derive(Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub struct RevokedTokens {
    /// The user name.
    pub user: String,
    /// A token needs an `iat` of at least this Unix time, in seconds.
    pub valid_from_s: u64,
    /// When the revocation ends, as Unix time in milliseconds.
    pub until_ms: u64,
    /// The number of connections that were closed, on the nodes that have responded.
    pub closed: usize,
}

/// Has a node apply a committed revocation, and returns the number of connections that it closed.
#[derive(Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct CloseRevokedQuery {
    user: String,
}

impl PeerQuery for CloseRevokedQuery {
    const KIND: &'static str = "close-revoked";
    type Answer = usize;

    async fn answer(self, state: &state::State) -> Result<usize, ApiError> {
        state.current_cluster().await?;
        Ok(state.node()?.close_revoked(&self.user))
    }
}

async fn revoke(
    State(state): State<SharedState>,
    Path(user): Path<String>,
    Query(params): Query<Params>,
    body: RawBody,
) -> Result<(Extension<Details>, Json<RevokedTokens>), ApiError> {
    // An ignored `for_s` would revoke for the default duration, which cannot be shortened.
    if !matches!(body.into_bytes().trim_ascii(), b"" | b"{}" | b"null") {
        let what = "this request takes no body: give for_s in the query, as in ?for_s=3600";
        return Err(ApiError::bad_request(&what));
    }
    Revocation::check_user(&user).map_err(|error| ApiError::bad_request(&error).field("name"))?;
    let for_s = params.for_s.unwrap_or(FOR_S_DEFAULT);
    if !(1..=FOR_S_MAX).contains(&for_s) {
        let what = "the duration must be between 1 second and 100 years";
        return Err(ApiError::bad_request(&what).field("for_s"));
    }
    let cluster = state.formed_cluster()?;
    if !cluster.clock.is_agreed() {
        // By a clock that is behind, the revocation would miss the newest tokens.
        let what = "the nodes' clocks disagree: correct them, or retry on another node";
        return Err(ApiError::unavailable(&what));
    }
    let now_ms = cluster.clock.later_ms();
    let revocation = Revocation::new(now_ms, for_s);
    // A token that is issued after the response must not have the revoked second as its `iat`.
    let mut answer_at = Instant::now() + Duration::from_millis(1000 - now_ms % 1000);
    let change = Change::RevokeTokens {
        user: user.clone(),
        revocation,
    };
    state.change_access(change).await?;
    let committed_at = Instant::now();
    let query = CloseRevokedQuery { user };
    let closed = peer_query::all(cluster, &query).await;
    if !closed.missing.is_empty() {
        magpie_failpoint::case!("a node does not confirm a revocation of tokens");
        answer_at = answer_at.max(committed_at + cluster.access.policy_age_max());
    }
    sleep_until(answer_at).await;
    // An earlier revocation may last longer.
    let stored = state.policy()?.tables().revocation(&query.user);
    let revocation = stored.map_or(revocation, |it| it.merged(revocation));
    let revoked = RevokedTokens {
        user: query.user,
        valid_from_s: revocation.valid_from_s,
        until_ms: revocation.until_ms,
        closed: closed.answers.iter().map(|(_, count)| count).sum(),
    };
    let details =
        json!({ "for_s": for_s, "valid_from_s": revoked.valid_from_s, "closed": revoked.closed });
    Ok((Extension(Details(details)), Json(revoked)))
}
