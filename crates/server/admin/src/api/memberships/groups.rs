//! The routes for all members of a group at once.

use axum::extract::State;
use axum::http::StatusCode;
use axum::{Extension, Json};
use serde::{Deserialize, Serialize};
use serde_json::json;

use super::{CONFIRMED_WITHIN, group_filter, journal, unconfirmed};
use crate::access::Identity;
use crate::audit::Details;
use crate::error::ApiError;
use crate::extract::Query;
use crate::state::SharedState;

/// Names a group.
#[derive(Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(deny_unknown_fields)]
pub struct GroupParams {
    /// The group's topic filter, exactly as in its memberships. A wildcard selects no other groups.
    pub filter: String,
}

/// The size of a group.
#[derive(Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub struct MemberCount {
    /// The number of memberships.
    pub members: u64,
}

/// The result of closing a group.
#[derive(Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub struct ClosedGroup {
    /// The number of memberships that the group had when the request arrived.
    pub members: u64,
    /// Whether they have all ended. Otherwise the cluster continues to end them.
    pub complete: bool,
}

pub(super) async fn count(
    State(state): State<SharedState>,
    Query(params): Query<GroupParams>,
) -> Result<Json<MemberCount>, ApiError> {
    let filter = group_filter(&params.filter)?;
    let members = state.formed_cluster()?.memberships.count(&filter).await?;
    Ok(Json(MemberCount { members }))
}

pub(super) async fn close(
    State(state): State<SharedState>,
    Extension(identity): Extension<Identity>,
    Query(params): Query<GroupParams>,
) -> Result<(StatusCode, Extension<Details>, Json<ClosedGroup>), ApiError> {
    let (filter, began) = (group_filter(&params.filter)?, tokio::time::Instant::now());
    let memberships = &state.formed_cluster()?.memberships;
    let members = memberships.count(&filter).await?;
    journal::record_closing(&identity, &filter);
    let closing = memberships.close(&filter, CONFIRMED_WITHIN.saturating_sub(began.elapsed()));
    let complete = closing.await.map_err(unconfirmed)?;
    let status = if complete {
        StatusCode::OK
    } else {
        StatusCode::ACCEPTED
    };
    let details = Details(json!({ "filter": params.filter, "members": members }));
    Ok((
        status,
        Extension(details),
        Json(ClosedGroup { members, complete }),
    ))
}
