//! `/status`: this node, and the cluster as it sees it.

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::net::SocketAddr;

use axum::Json;
use axum::extract::State;
use magpie_access::Scope::Read;
use magpie_broker::{Node, Totals};
use magpie_cluster::{ForeignSeed, GroupStatus, LogStatus, Readiness};
use serde::{Deserialize, Serialize};

use super::nodes;
use super::replication::Replication;
use super::target::{self, AMBIGUOUS, Targets, UNKNOWN};
use crate::error::ApiError;
use crate::extract::Query;
pub use crate::metrics::memory::MemoryUse;
use crate::peer_query::{self, MissingNode, PeerQuery};
use crate::route::Route;
use crate::state::{self, SharedState};

pub(super) fn routes() -> Vec<Route> {
    vec![
        Route::get("/status", show)
            .scopes(&[Read])
            .per_node()
            .doc(
                "getStatus",
                "Get the status of this node, and of the cluster as it sees it",
            )
            .response(200, "The status.")
            .response(404, UNKNOWN)
            .response(409, AMBIGUOUS),
    ]
}

/// A node, and the cluster as it sees it. With `nodes=all`, the fields `connections`, `clients`,
/// `subscriptions`, `awaits_history` and `groups` cover all nodes, each group as its leader sees it.
#[derive(Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub struct Status {
    /// The release that the node runs.
    pub version: String,
    /// Seconds since the process started.
    pub uptime_s: u64,
    /// Whether the node accepts clients, as `/readyz` reports.
    pub ready: bool,
    /// Why the node is not ready; empty if it is.
    pub not_ready: String,
    /// Whether the node is draining.
    pub draining: bool,
    /// Open client connections of this node, including those before CONNECT.
    pub connections: usize,
    /// Clients connected to this node.
    pub clients: usize,
    /// The subscriptions of those clients.
    pub subscriptions: usize,
    /// The distinct topic filters of those subscriptions.
    pub filters: usize,
    /// The WebSocket listener, the one without TLS if there are both; null if there is none.
    pub websocket: Option<WebSocket>,
    /// The WebSocket listener with TLS, which a page that uses HTTPS needs; null if there is none.
    pub websocket_tls: Option<WebSocket>,
    /// The id of the cluster, once it is formed.
    pub cluster_id: Option<String>,
    /// The id of this node, as 16 hexadecimal digits.
    pub node_id: String,
    /// The name of this node.
    pub node_name: String,
    /// All members, including this node and those that are down.
    pub members: Vec<nodes::Node>,
    /// The Raft groups that have a replica on this node.
    pub groups: Vec<GroupStatus>,
    /// Entries in the routing table for direct messages.
    pub routes: usize,
    /// When the newest stored backup of the cluster began, in milliseconds since the Unix epoch; null if none is recorded.
    pub last_backup_ms: Option<u64>,
    /// The memory of this node against its limit; null if it has none.
    pub memory: Option<MemoryUse>,
    /// The log on this node's disk.
    pub log: LogStatus,
    /// Seeds of this node that belong to another cluster. Any entry means that the cluster is split.
    pub foreign_seeds: Vec<ForeignSeed>,
    /// How many more nodes may fail before some Raft group loses its majority. It is 0 if one has lost it, and null until the cluster is formed.
    #[serde(default)]
    pub failures_tolerated: Option<u32>,
    /// The Raft groups that tolerate no more failures than that: `control`, or the numbers of partitions.
    #[serde(default)]
    pub weakest_groups: Vec<String>,
    /// The replication factor, and the progress of rebuilds; null until the cluster is formed.
    #[serde(default)]
    pub replication: Option<Replication>,
    /// The partitions with fewer replicas than the replication factor and the members allow. A replica counts once it has copied its history, and while its member is down.
    pub under_replicated_partitions: Vec<u16>,
    /// The partitions that have lost their majority. The requests that need them fail at once.
    #[serde(default)]
    pub unavailable_partitions: Vec<u16>,
    /// By node name, the partitions whose history that node is still copying.
    pub missing_history: BTreeMap<String, Vec<u16>>,
    /// Whether a replica on this node awaits history from a backup.
    pub awaits_history: bool,
    /// With `nodes=all`: nodes that did not respond.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub missing: Option<Vec<MissingNode>>,
}

/// A listener for MQTT over WebSocket.
#[derive(Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub struct WebSocket {
    /// `ADDRESS:PORT` as bound. The address may be a wildcard, and a load balancer may use another port.
    pub address: SocketAddr,
    /// The path of the URL.
    pub path: String,
    /// Whether the scheme is `wss`.
    pub tls: bool,
}

async fn show(
    State(state): State<SharedState>,
    Query(targets): Query<Targets>,
) -> Result<Json<Status>, ApiError> {
    let mut status = target::ask(&state, targets.node.as_deref(), StatusQuery {}).await?;
    if targets.is_all() {
        let gathered = peer_query::all(state.member_cluster()?, &StatusQuery {}).await;
        status.missing = Some(gathered.missing);
        for (_, other) in gathered.answers {
            if other.node_id != status.node_id {
                status.include(other);
            }
        }
    }
    Ok(Json(status))
}

impl Status {
    /// Adds the status of another node.
    fn include(&mut self, other: Self) {
        self.connections = self.connections.saturating_add(other.connections);
        self.clients = self.clients.saturating_add(other.clients);
        self.subscriptions = self.subscriptions.saturating_add(other.subscriptions);
        self.awaits_history |= other.awaits_history;
        self.last_backup_ms = self.last_backup_ms.max(other.last_backup_ms);
        if let Some(member) = self.members.iter_mut().find(|it| it.id == other.node_id) {
            // This is newer than its last ping.
            member.status.draining = other.draining;
        }
        self.groups.extend(other.groups);
        // The control group has no number, and comes first.
        self.groups.sort_by_key(|it| {
            let rank = (it.has_quorum, it.term, it.leading);
            (it.group.parse::<u16>().ok(), Reverse(rank))
        });
        self.groups.dedup_by(|dropped, kept| {
            let is_same = dropped.group == kept.group;
            if is_same && dropped.compared.is_some_and(|it| !it.equal) {
                kept.compared = dropped.compared.take();
            }
            is_same
        });
    }
}

/// Requests the status of one node.
#[derive(Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct StatusQuery {}

impl PeerQuery for StatusQuery {
    const KIND: &'static str = "status";
    const IS_ABOUT_NODE: bool = true;
    type Answer = Status;

    async fn answer(self, state: &state::State) -> Result<Status, ApiError> {
        of_this_node(state)
    }
}

fn of_this_node(state: &state::State) -> Result<Status, ApiError> {
    let cluster = state.cluster()?;
    let status = cluster.status();
    let totals = state.node().ok().map(Node::totals);
    let count = |of: fn(&Totals) -> usize| totals.as_ref().map_or(0, of);
    // Not the readiness in `status`: a draining node is not ready, whatever the cluster reports.
    let readiness = state.readiness();
    let weakest = status.margin.iter().flat_map(|margin| {
        let control = margin.is_control_weakest.then(|| String::from("control"));
        control
            .into_iter()
            .chain(margin.weakest_partitions.iter().map(u16::to_string))
    });
    Ok(Status {
        version: env!("CARGO_PKG_VERSION").to_owned(),
        uptime_s: state.started.elapsed().as_secs(),
        ready: readiness == Readiness::Ready,
        not_ready: match readiness {
            Readiness::Ready => String::new(),
            Readiness::NotReady(why) => why,
        },
        draining: state.is_draining(),
        connections: count(|totals| totals.connections),
        clients: count(|totals| totals.clients),
        subscriptions: count(|totals| totals.subscriptions),
        filters: count(|totals| totals.filters),
        websocket: websocket(state, false).or_else(|| websocket(state, true)),
        websocket_tls: websocket(state, true),
        cluster_id: status.cluster_id,
        node_id: status.node_id,
        node_name: status.node_name,
        members: nodes::with_loads(cluster, status.members),
        groups: status.groups,
        routes: status.routes,
        last_backup_ms: cluster.backups.status().last_ms,
        memory: MemoryUse::of(state),
        log: status.log,
        foreign_seeds: status.foreign_seeds,
        failures_tolerated: status.margin.as_ref().map(|it| it.failures),
        weakest_groups: weakest.collect(),
        replication: status.margin.is_some().then(|| Replication::of(cluster)),
        under_replicated_partitions: status.under_replicated,
        unavailable_partitions: status.unavailable,
        missing_history: status.missing_history,
        awaits_history: cluster.history.is_awaited(),
        missing: None,
    })
}

fn websocket(state: &state::State, tls: bool) -> Option<WebSocket> {
    let node = state.node().ok()?;
    let address = node.websocket_address(tls)?;
    Some(WebSocket {
        address,
        path: node.config().websocket.path.clone(),
        tls,
    })
}
