//! `DELETE /users/{name}/tokens`: revokes the tokens that a user has got so far. An admin can lift
//! a revocation again.

use std::time::Duration;

use axum::extract::State;
use axum::http::StatusCode;
use axum::{Extension, Json};
use magpie_access::Scope::{Admin, Backend};
use magpie_access::{Change, Revocation};
use magpie_cluster::Cluster;
use magpie_codec::Text;
use serde::{Deserialize, Serialize};
use serde_json::json;
use tokio::time::{Instant, sleep_until};

use crate::audit::Details;
use crate::error::ApiError;
use crate::extract::{Path, Query, RawBody};
use crate::peer_query::{self, PeerQuery};
use crate::route::Route;
use crate::state::{self, SharedState};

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
            .response(409, "The table of revocations is full.")
            .response(503, "The node is starting, the control group has no leader, the nodes' clocks disagree, or not all scheduled messages were cancelled. Retrying is safe."),
        Route::delete("/users/{name}/revocation", lift)
            .scopes(&[Admin])
            .audited("user.lift_revocation")
            .doc("liftRevocation", "Lift the revocation of a user's tokens. Those that have not expired are valid again.")
            .parameter("name", "The user name in the tokens.")
            .response(204, "The revocation is lifted.")
            .response(404, "The user has no revocation.")
            .response(409, "The cluster's data format is below 9."),
        Route::delete("/lowest-iat", lift_lowest_iat)
            .scopes(&[Admin])
            .audited("user.lift_lowest_iat")
            .doc("liftLowestIat", "Accept tokens again that are older than a revocation that has ended. Those that it had revoked are valid again, if `auth.jwt_lifetime_max` allows them.")
            .response(204, "The cluster has no lowest `iat`.")
            .response(409, "The cluster's data format is below 9."),
    ]
}

/// The query that revokes a user's tokens.
#[derive(Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(deny_unknown_fields)]
pub struct Params {
    /// How long the tokens are refused, in seconds, up to 100 years. Those that have not expired
    /// by then are valid again. By default, they are never valid again.
    pub for_s: Option<u64>,
    /// Also cancel all of the user's scheduled messages, which may be those of a thief.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    #[cfg_attr(test, schemars(!skip_serializing_if))]
    pub cancel_scheduled: bool,
}

/// The revocation of a user's tokens.
#[derive(Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub struct RevokedTokens {
    /// The user name.
    pub user: String,
    /// A token needs an `iat` of at least this Unix time, in seconds.
    pub valid_from_s: u64,
    /// When the revocation ends, as Unix time in milliseconds. Without `for_s`, that follows
    /// `auth.jwt_lifetime_max`, and is in 1,000 years if that is not set.
    pub until_ms: u64,
    /// The number of connections that were closed, on the nodes that have responded.
    pub closed: usize,
    /// The number of the user's scheduled messages. They stay, unless `cancel_scheduled` is true.
    /// Null if a partition has not responded.
    pub scheduled: Option<u64>,
}

/// Has a node apply a committed revocation, and returns the number of connections that it closed.
#[derive(Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct CloseRevokedQuery {
    user: String,
    /// Whether the node responds only when those connections can write nothing more.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    awaits_writes: bool,
}

impl PeerQuery for CloseRevokedQuery {
    const KIND: &'static str = "close-revoked";
    type Answer = usize;

    async fn answer(self, state: &state::State) -> Result<usize, ApiError> {
        state.current_cluster().await?;
        let node = state.node()?;
        let closed = node.close_revoked(&self.user);
        if self.awaits_writes {
            // The caller does not wait longer.
            let left = tokio::time::timeout(Self::WITHIN, node.await_evicted(&self.user)).await;
            left.map_err(|_| ApiError::unavailable(&"a revoked connection is still closing"))?;
        }
        Ok(closed)
    }
}

async fn revoke(
    State(state): State<SharedState>,
    Path(user): Path<String>,
    Query(params): Query<Params>,
    body: RawBody,
) -> Result<(Extension<Details>, Json<RevokedTokens>), ApiError> {
    // An ignored `for_s` would revoke for good, and an ignored `cancel_scheduled` cancel nothing.
    if !matches!(body.into_bytes().trim_ascii(), b"" | b"{}" | b"null") {
        let what =
            "this request takes no body: give its parameters in the query, as in ?for_s=3600";
        return Err(ApiError::bad_request(&what));
    }
    Revocation::check_user(&user).map_err(|error| ApiError::bad_request(&error).field("name"))?;
    let Params {
        for_s,
        cancel_scheduled,
    } = params;
    if for_s.is_some_and(|it| !(1..=Revocation::FOR_S_MAX).contains(&it)) {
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
    // Merging would give an open-ended revocation of release 0.7.0 an end.
    let known = state.policy()?.tables().revocation(&user);
    let is_open_ended = known.is_some_and(|it| it.is_open_ended());
    let revocation = Revocation::starting(now_ms, for_s.filter(|_| !is_open_ended));
    // A token that is issued after the response must not have the revoked second as its `iat`.
    let mut answer_at = Instant::now() + Duration::from_millis(1000 - now_ms % 1000);
    let change = Change::RevokeTokens {
        user: user.clone(),
        revocation,
    };
    state.change_access(change).await?;
    let committed_at = Instant::now();
    let query = CloseRevokedQuery {
        user,
        awaits_writes: cancel_scheduled,
    };
    let closed = peer_query::all(cluster, &query).await;
    if !closed.missing.is_empty() {
        magpie_failpoint::case!("a node does not confirm a revocation of tokens");
        answer_at = answer_at.max(committed_at + cluster.access.policy_age_max());
    }
    sleep_until(answer_at).await;
    let scheduled = if cancel_scheduled {
        let cancelled = cancel_all(cluster, &query.user).await;
        let what = "the tokens are revoked, but not all scheduled messages are cancelled";
        Some(cancelled.map_err(|error| error.context(what))?)
    } else {
        // A logout must also work while a partition is unavailable.
        cluster.scheduler.count_of(&query.user).await.ok()
    };
    let validity_s = cluster.access.token_validity_s();
    // An earlier revocation may last longer.
    let stored = state.policy()?.tables().revocation(&query.user);
    let revocation = stored.map_or(revocation, |it| it.merged(revocation));
    let revoked = RevokedTokens {
        user: query.user,
        valid_from_s: revocation.valid_from_s,
        until_ms: revocation.ends_ms(validity_s),
        closed: closed.answers.iter().map(|(_, count)| count).sum(),
        scheduled,
    };
    let details = json!({
        "for_s": for_s,
        "valid_from_s": revoked.valid_from_s,
        "closed": revoked.closed,
        "scheduled": scheduled,
        "cancel_scheduled": cancel_scheduled,
    });
    Ok((Extension(Details(details)), Json(revoked)))
}

/// Cancels the scheduled messages of a user, and returns their number.
async fn cancel_all(cluster: &Cluster, user: &str) -> Result<u64, ApiError> {
    let user = Text::try_from(user).map_err(|error| ApiError::bad_request(&error))?;
    let count = cluster.scheduler.count_of(&user).await?;
    cluster.scheduler.cancel_all_of(&user).await?;
    Ok(count)
}

async fn lift(
    State(state): State<SharedState>,
    Path(user): Path<String>,
) -> Result<StatusCode, ApiError> {
    let absent = format!("the tokens of \"{user}\" have no revocation");
    let lifted = state.change_access(Change::LiftRevocation { user }).await?;
    lifted
        .map(|_| StatusCode::NO_CONTENT)
        .ok_or_else(|| ApiError::not_found(absent))
}

async fn lift_lowest_iat(State(state): State<SharedState>) -> Result<StatusCode, ApiError> {
    state.change_access(Change::LiftLowestIat).await?;
    Ok(StatusCode::NO_CONTENT)
}

/// Keeps only a digest of the name in the revocation of an erased user, if there is one.
pub(super) async fn erase_name(state: &state::State, user: &str) -> Result<(), ApiError> {
    let is_revoked = state.policy()?.tables().revocation(user).is_some();
    if is_revoked {
        let user = user.to_owned();
        state
            .change_access(Change::EraseRevokedName { user })
            .await?;
    }
    Ok(())
}
