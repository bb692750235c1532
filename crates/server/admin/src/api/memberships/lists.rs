//! The groups of a user and the members of a group, page by page.

use axum::extract::State;
use axum::{Extension, Json};
use magpie_access::Scope;
use magpie_cluster::{Cluster, WantedTexts};
use magpie_state::TopicMembership;
use serde::{Deserialize, Serialize};

use super::{MEMBERSHIPS_MAX, Membership, group_filter, user_name};
use crate::access::Identity;
use crate::api::page::{self, Page};
use crate::error::ApiError;
use crate::extract::{Path, Query};
use crate::state::SharedState;

#[derive(Serialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub(super) struct MembershipList {
    /// The memberships of this page.
    memberships: Vec<Membership>,
    /// The `after` for the next page; null on the last page.
    next: Option<String>,
}

/// The query that lists a group's members.
#[derive(Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(deny_unknown_fields)]
pub struct MembersParams {
    /// The group's topic filter, exactly as in its memberships.
    pub filter: String,
    /// The most entries to return: 1 to 1000, by default 100.
    pub limit: Option<usize>,
    /// The `next` of the previous page.
    pub after: Option<String>,
}

pub(super) async fn of_user(
    State(state): State<SharedState>,
    Extension(identity): Extension<Identity>,
    Path(name): Path<String>,
    Query(page): Query<Page<MEMBERSHIPS_MAX>>,
) -> Result<Json<MembershipList>, ApiError> {
    let (cluster, user, limit) = (
        state.formed_cluster()?,
        user_name("name", &name)?,
        page.limit(),
    );
    let after = page.after.unwrap_or_default();
    let (_, found) = cluster
        .memberships
        .of_user_at(&user, &after, limit as u32 + 1, None, texts_for(&identity))
        .await?;
    Ok(Json(MembershipList::new(cluster, &found, limit, |it| {
        &it.filter
    })))
}

pub(super) async fn of_filter(
    State(state): State<SharedState>,
    Extension(identity): Extension<Identity>,
    Query(params): Query<MembersParams>,
) -> Result<Json<MembershipList>, ApiError> {
    let (cluster, filter) = (state.formed_cluster()?, group_filter(&params.filter)?);
    let (limit, after) = (
        page::limit(params.limit, MEMBERSHIPS_MAX),
        params.after.unwrap_or_default(),
    );
    let found = cluster
        .memberships
        .of_filter(&filter, &after, limit as u32 + 1, texts_for(&identity))
        .await?;
    Ok(Json(MembershipList::new(cluster, &found, limit, |it| {
        &it.user
    })))
}

fn texts_for(identity: &Identity) -> WantedTexts {
    match identity.scope() {
        Scope::Backend | Scope::Admin => WantedTexts::Both,
        Scope::Read | Scope::Publish | Scope::Backup => WantedTexts::None,
    }
}

impl MembershipList {
    /// `found` has one more than `limit` if another page follows.
    fn new(
        cluster: &Cluster,
        found: &[TopicMembership],
        limit: usize,
        key: fn(&Membership) -> &String,
    ) -> Self {
        let page = found.iter().take(limit);
        let memberships: Vec<_> = page.map(|it| Membership::new(cluster, it)).collect();
        let last = memberships.last().filter(|_| found.len() > limit);
        Self {
            next: last.map(key).cloned(),
            memberships,
        }
    }
}
