//! `/nodes`: the members of the cluster.

use axum::extract::State;
use axum::http::StatusCode;
use axum::{Extension, Json};
use magpie_access::Scope::{Admin, Read};
use magpie_cluster::{Cluster, MemberStatus, SecretMatch};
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
    /// The id, as 16 hexadecimal digits.
    pub id: String,
    /// The name.
    pub name: String,
    /// `up` or `down`, as the control group has recorded it.
    pub state: String,
    /// Whether it has responded recently. Unlike `state`, this changes without a quorum too.
    pub reachable: bool,
    /// Whether it is draining or stopping, and so accepts no clients. Its `state` stays `up`.
    pub draining: bool,
    /// Why it is much slower than the others: `disk`, `network`, `cpu`, or `crashes` in a crash loop; null if it is not.
    pub slow: Option<String>,
    /// Whether the cluster has taken it out of service because it is slow. It returns by itself.
    pub set_aside: bool,
    /// Identifies the current run of its process.
    pub incarnation: String,
    /// `HOST:PORT` for other nodes.
    pub cluster_addr: String,
    /// `HOST:PORT` for MQTT clients.
    pub mqtt_addr: String,
    /// `HOST:PORT` of this API.
    pub http_addr: String,
    /// Its rack or availability zone; null if it has none.
    pub zone: Option<String>,
    /// Whether it is a voter of the control group.
    pub voter: bool,
    /// Whether it is the responding node.
    // Always present, but a Go client does not compile if a field of this name is required.
    #[cfg_attr(test, schemars(default, skip_serializing_if = "std::ops::Not::not"))]
    pub this: bool,
    /// The release that it last reported; null if it has not responded since this node started.
    pub version: Option<String>,
    /// The newest data format that it supports; null likewise.
    pub newest_format: Option<u32>,
    /// How its cluster secrets compare with the responding node's: `same` (the first secrets are equal), `different` (the two depend on a second
    /// secret) or `refused` (they have none in common); null if there was no contact in the last seconds.
    #[cfg_attr(test, schemars(with = "Option<String>"))]
    pub cluster_secret: Option<SecretMatch>,
    /// Whether it has a second cluster secret; null if that is unknown.
    pub has_second_secret: Option<bool>,
    /// The load that it reported in the last seconds; null if it is down or unresponsive.
    pub load: Option<Load>,
}

/// The load of a node. Messages are counted since it started.
#[derive(Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub struct Load {
    /// Seconds since it started.
    pub uptime_s: u64,
    /// Connected clients.
    pub clients: u64,
    /// The subscriptions of those clients.
    pub subscriptions: u64,
    /// PUBLISH packets from clients.
    pub messages_received: u64,
    /// PUBLISH packets to clients.
    pub messages_sent: u64,
    /// Dropped deliveries.
    pub messages_dropped: u64,
    /// Offline sessions in the partitions that it leads.
    pub sessions_waiting: u64,
    /// Retained messages in the partitions that it leads.
    pub retained: u64,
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
    let node = |member: MemberStatus| Node {
        load: loads
            .iter()
            .find(|load| load.node.to_string() == member.id)
            .map(|load| Load::from(&load.load)),
        id: member.id,
        name: member.name,
        state: member.state,
        reachable: member.reachable,
        draining: member.draining,
        slow: member.slow.map(|cause| cause.to_string()),
        set_aside: member.set_aside,
        incarnation: member.incarnation,
        cluster_addr: member.cluster_addr,
        mqtt_addr: member.mqtt_addr,
        http_addr: member.http_addr,
        zone: member.zone,
        voter: member.voter,
        this: member.this,
        version: member.version,
        newest_format: member.newest_format,
        cluster_secret: member.cluster_secret,
        has_second_secret: member.has_second_secret,
    };
    members.into_iter().map(node).collect()
}

impl From<&magpie_cluster::Load> for Load {
    fn from(load: &magpie_cluster::Load) -> Self {
        Self {
            uptime_s: load.uptime_s,
            clients: load.clients,
            subscriptions: load.subscriptions,
            messages_received: load.messages_received,
            messages_sent: load.messages_sent,
            messages_dropped: load.messages_dropped,
            sessions_waiting: load.sessions_waiting,
            retained: load.retained,
        }
    }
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
