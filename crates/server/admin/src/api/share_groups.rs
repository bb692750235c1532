//! `/share-groups`: the backlogs and the members of shared subscriptions.

use axum::Json;
use axum::extract::State;
use magpie_access::Scope::Read;
use magpie_cluster::ShareStatus;
use serde::{Deserialize, Serialize};

use super::page::limit;
use crate::error::ApiError;
use crate::extract::Query;
use crate::route::Route;
use crate::state::SharedState;

/// The most groups on a page.
pub const LIMIT_MAX: usize = 1000;

pub(super) fn routes() -> Vec<Route> {
    vec![
        Route::get("/share-groups", list)
            .scopes(&[Read])
            .with_query()
            .doc("listShareGroups", "List the shared subscriptions with their backlogs. QoS 0 and direct messages are never queued, and do not count.")
            .response(200, "One page, in the order of the subscriptions."),
    ]
}

/// Selects shared subscriptions.
#[derive(Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(deny_unknown_fields)]
pub struct Params {
    /// Only this subscription, `$share/GROUP/FILTER`, or those with exactly this topic filter.
    pub filter: Option<String>,
    /// The most groups to return: 1 to 1000, by default 100.
    pub limit: Option<usize>,
    /// The `next` of the previous page.
    pub after: Option<String>,
}

/// A page of shared subscriptions.
#[derive(Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub struct ShareGroupList {
    /// The subscriptions that have members or dead letters.
    pub groups: Vec<ShareGroup>,
    /// The `after` for the next page; null on the last page.
    pub next: Option<String>,
    /// False if a partition did not respond, so that subscriptions may be missing.
    pub complete: bool,
}

/// A shared subscription, over all partitions.
#[derive(Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub struct ShareGroup {
    /// `$share/GROUP/FILTER`.
    pub subscription: String,
    /// The messages that no member has acknowledged, including those in flight. Expired and erased ones may count until their turn.
    pub backlog: u64,
    /// The messages that are assigned to a member.
    pub in_flight: u64,
    /// The age of the oldest message of the backlog, in milliseconds; 0 without a backlog.
    pub oldest_ms: u64,
    /// The members, including offline persistent sessions. With 0, only dead letters remain.
    pub members: u64,
    /// The members that are connected.
    pub online: u64,
    /// The dead letters, which `GET /dead-letters` lists.
    pub dead_letters: u64,
    /// False if a partition did not respond, so that the figures may be too low.
    pub complete: bool,
}

async fn list(
    State(state): State<SharedState>,
    Query(params): Query<Params>,
) -> Result<Json<ShareGroupList>, ApiError> {
    let filter = params.filter.unwrap_or_default();
    let after = params.after.unwrap_or_default();
    let limit = limit(params.limit, LIMIT_MAX);
    let shares = &state.formed_cluster()?.shares;
    let page = shares.status(&filter, &after, limit).await;
    let last = page.groups.last().filter(|_| page.has_more);
    Ok(Json(ShareGroupList {
        next: last.map(|it| it.subscription.clone()),
        groups: page.groups.into_iter().map(describe).collect(),
        complete: page.is_complete,
    }))
}

fn describe(status: ShareStatus) -> ShareGroup {
    ShareGroup {
        subscription: status.subscription,
        backlog: status.backlog,
        in_flight: status.in_flight,
        oldest_ms: status.oldest_ms,
        members: status.members,
        online: status.online,
        dead_letters: status.dead_letters,
        complete: status.is_complete,
    }
}
