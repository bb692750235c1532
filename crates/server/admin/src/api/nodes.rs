//! `/nodes`: the members of the cluster.

use std::ops::Deref;

use axum::extract::State;
use axum::http::StatusCode;
use axum::{Extension, Json};
use magpie_access::Scope::{Admin, Read};
use magpie_cluster::{Cluster, Load, MemberStatus};
use magpie_state::NodeId;
use serde::{Deserialize, Serialize};
use serde_json::json;

use crate::audit::Details;
use crate::error::ApiError;
use crate::extract::{Path, Query};
use crate::route::Route;
use crate::state::SharedState;

pub(super) fn routes() -> Vec<Route> {
    vec![
        Route::get("/nodes", list)
            .scopes(&[Read])
            .doc("listNodes", "List the members of the cluster")
            .response(200, "All members."),
        Route::delete("/nodes/{id}", remove)
            .scopes(&[Admin])
            .with_query()
            .audited("node.remove")
            .doc("removeNode", "Permanently remove a member that is down")
            .parameter("id", "The id of the node, or its name if that is unique.")
            .response(204, "The member is removed.")
            .response(404, "There is no such member.")
            .response(409, "The member is not down, the cluster may still need its data, its replicas fit on no other node, or the name is ambiguous.")
            .response(500, "The member has a malformed id.")
            .response(
                503,
                "The node is starting, or has no quorum. Retrying is safe.",
            ),
    ]
}

/// The members of the cluster.
#[derive(Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub struct NodeList {
    /// All members, including those that are down.
    pub nodes: Vec<Node>,
}

/// A member of the cluster, as the responding node sees it.
#[derive(Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub struct Node {
    /// The fields that the control plane fills in.
    #[serde(flatten)]
    pub status: MemberStatus,
    /// The load that it reported in the last seconds; null if it is down or unresponsive.
    pub load: Option<Load>,
}

impl Deref for Node {
    type Target = MemberStatus;

    fn deref(&self) -> &MemberStatus {
        &self.status
    }
}

/// The query that removes a member.
#[derive(Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(deny_unknown_fields)]
pub struct RemoveOptions {
    /// Remove the member even if it may have the only copy of some history or queued messages, which are then lost.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    #[cfg_attr(test, schemars(!skip_serializing_if))]
    pub force: bool,
    /// Remove the member even if some of its replicas fit on no other node. Those partitions then have fewer replicas.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    #[cfg_attr(test, schemars(!skip_serializing_if))]
    pub without_room: bool,
}

async fn list(State(state): State<SharedState>) -> Result<Json<NodeList>, ApiError> {
    let cluster = state.member_cluster()?;
    let nodes = with_loads(cluster, cluster.status().members);
    Ok(Json(NodeList { nodes }))
}

pub(super) fn with_loads(cluster: &Cluster, members: Vec<MemberStatus>) -> Vec<Node> {
    let loads = cluster.loads.all();
    let node = |status: MemberStatus| {
        let reported = loads.iter().find(|it| it.node.to_string() == status.id);
        let load = reported.map(|it| it.load);
        Node { status, load }
    };
    members.into_iter().map(node).collect()
}

async fn remove(
    State(state): State<SharedState>,
    Path(id): Path<String>,
    Query(RemoveOptions {
        force,
        without_room,
    }): Query<RemoveOptions>,
) -> Result<(Extension<Details>, StatusCode), ApiError> {
    let cluster = state.member_cluster()?;
    let member = find(cluster, &id)?;
    if member.state != "down" {
        let what = format!(
            "node {} is {}: only a node that is down can be removed. Stop it, and wait for cluster.down_after (10 seconds by default). \
             If it is still shown like this after that, the cluster has no quorum to declare it down: start it again",
            member.name, member.state
        );
        return Err(ApiError::new(StatusCode::CONFLICT, what));
    }
    cluster
        .removal
        .remove_member(id_of(&member)?, force, without_room)
        .await?;
    let details = Details(json!({ "force": force, "without_room": without_room }));
    Ok((Extension(details), StatusCode::NO_CONTENT))
}

/// The member with this id, or with this name if that is unique.
pub(super) fn find(cluster: &Cluster, id: &str) -> Result<MemberStatus, ApiError> {
    let members = cluster.status().members.into_iter();
    let mut matching = members.filter(|member| member.id == id || member.name == id);
    match (matching.next(), matching.next()) {
        (Some(member), None) => Ok(member),
        (None, _) => Err(ApiError::not_found(format!(
            "the cluster has no node \"{id}\""
        ))),
        (Some(_), Some(_)) => Err(ApiError::new(
            StatusCode::CONFLICT,
            format!("several nodes are called \"{id}\"; use the id"),
        )),
    }
}

pub(super) fn id_of(member: &MemberStatus) -> Result<NodeId, ApiError> {
    let id = u64::from_str_radix(&member.id, 16).map(NodeId);
    id.map_err(|_| ApiError::internal("the node's id is not a number"))
}
