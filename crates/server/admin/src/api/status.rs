//! `/status`: this node, and the cluster as it sees it.

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::net::SocketAddr;

use axum::Json;
use axum::extract::State;
use magpie_access::Scope::Read;
use magpie_broker::{Node, Totals};
use magpie_cluster::{ForeignSeed, GroupStatus, Readiness};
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
    pub groups: Vec<Group>,
    /// Entries in the routing table for direct messages.
    pub routes: usize,
    /// When the newest stored backup of the cluster began, in milliseconds since the Unix epoch; null if none is recorded.
    pub last_backup_ms: Option<u64>,
    /// The memory of this node against its limit; null if it has none.
    pub memory: Option<MemoryUse>,
    /// The log on this node's disk.
    pub log: Log,
    /// Seeds of this node that belong to another cluster. Any entry means that the cluster is split.
    #[cfg_attr(test, schemars(with = "Vec<schema::ForeignSeed>"))]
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

/// A Raft group, as this node's replica sees it.
#[derive(Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub struct Group {
    /// `control`, or the number of the partition.
    pub group: String,
    /// The Raft term.
    pub term: u64,
    /// The node id of the leader, if one is known.
    pub leader: Option<String>,
    /// Whether a leader with a quorum has responded recently. If not, `leader` may still name the last leader.
    pub has_quorum: bool,
    /// Whether this node is the leader.
    pub leading: bool,
    /// The node ids of the voters.
    pub voters: Vec<String>,
    /// The index of the last entry in this replica's log.
    pub last_log: u64,
    /// The commit index.
    pub committed: u64,
    /// The index that this replica has applied.
    pub applied: u64,
    /// The index up to which messages were passed to this node's subscribers; partitions only.
    pub tail: Option<u64>,
    /// The contents of this replica; partitions only.
    pub holds: Option<PartitionContents>,
    /// The result of the last comparison with the other replicas; partitions only.
    pub compared: Option<Comparison>,
}

/// The contents of a replica of a partition, besides the messages in its log.
#[derive(Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub struct PartitionContents {
    /// Sessions with a connection.
    pub sessions_attached: usize,
    /// Offline sessions.
    pub sessions_detached: usize,
    /// The partition's share of `cluster.sessions_max`; null until its leader has set it.
    pub sessions_max: Option<u64>,
    /// Entries of session state that were not stored because they exceeded a safety limit. This should be 0.
    pub entries_cut: u64,
    /// Retained messages.
    pub retained: usize,
    /// The stored size of the retained messages.
    pub retained_bytes: u64,
    /// Messages that were not retained because of a limit, since the replica started.
    pub retained_not_kept: u64,
    /// Stored idempotency keys.
    pub keys: usize,
    /// Batches of wills, events and session ends that other partitions have not committed yet.
    pub outbox: usize,
    /// The size of those batches.
    pub outbox_bytes: u64,
}

/// The result of a consistency check between the replicas of a partition.
#[derive(Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[cfg_attr(test, schemars(rename = "ReplicaComparison"))]
pub struct Comparison {
    /// The log index at which they were compared.
    pub index: u64,
    /// Whether this replica agrees with the majority.
    pub equal: bool,
}

/// Statistics of the log since the process started.
#[derive(Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub struct Log {
    /// A cumulative histogram: pairs of seconds, ascending, and the number of fsyncs that took at most that long.
    #[cfg_attr(test, schemars(with = "Vec<[f64; 2]>"))]
    pub fsyncs_within_s: Vec<(f64, u64)>,
    /// The number of fsyncs.
    pub fsyncs: u64,
    /// Their total duration in seconds.
    pub fsyncs_s: f64,
    /// Bytes written.
    pub written_bytes: u64,
    /// Segment files in use.
    pub segments: u64,
    /// The free disk space: `ok`, `soft` (publishes are refused) or `hard` (the node is not ready).
    pub space: String,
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
            member.draining = other.draining;
        }
        self.groups.extend(other.groups);
        // The control group has no number, and comes first.
        self.groups.sort_by_key(|it| {
            let rank = (it.has_quorum, it.term, it.leading);
            (it.group.parse::<u16>().ok(), Reverse(rank))
        });
        self.groups.dedup_by(|dropped, kept| {
            let is_same = dropped.group == kept.group;
            if is_same && dropped.compared.as_ref().is_some_and(|it| !it.equal) {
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
        groups: status.groups.into_iter().map(Group::from).collect(),
        routes: status.routes,
        last_backup_ms: cluster.backups.status().last_ms,
        memory: MemoryUse::of(state),
        log: Log {
            fsyncs_within_s: status.log.fsyncs_within_s,
            fsyncs: status.log.fsyncs,
            fsyncs_s: status.log.fsyncs_s,
            written_bytes: status.log.written_bytes,
            segments: status.log.segments,
            space: status.log.space,
        },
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

impl From<GroupStatus> for Group {
    fn from(group: GroupStatus) -> Self {
        Self {
            group: group.group,
            term: group.term,
            leader: group.leader,
            has_quorum: group.has_quorum,
            leading: group.leading,
            voters: group.voters,
            last_log: group.last_log,
            committed: group.committed,
            applied: group.applied,
            tail: group.tail,
            holds: group.holds.map(|holds| PartitionContents {
                sessions_attached: holds.sessions_attached,
                sessions_detached: holds.sessions_detached,
                sessions_max: holds.sessions_max,
                entries_cut: holds.entries_cut,
                retained: holds.retained,
                retained_bytes: holds.retained_bytes,
                retained_not_kept: holds.retained_not_kept,
                keys: holds.keys,
                outbox: holds.outbox,
                outbox_bytes: holds.outbox_bytes,
            }),
            compared: group.compared.map(|compared| Comparison {
                index: compared.index,
                equal: compared.equal,
            }),
        }
    }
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

#[cfg(test)]
mod schema {
    /// A seed that belongs to another cluster.
    #[derive(schemars::JsonSchema)]
    #[expect(dead_code, reason = "the schema of `magpie_cluster::ForeignSeed`")]
    pub(super) struct ForeignSeed {
        /// `HOST:PORT`, as in the list of seeds.
        seed: String,
        /// The name of the node at that address.
        node_name: String,
        /// The id of its cluster.
        cluster_id: String,
        /// Whether that cluster has this cluster's id, because one of them began with a copy of a data directory.
        is_copy: bool,
    }
}
