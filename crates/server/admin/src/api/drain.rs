//! `/drain`: moves clients and leaderships off this node, unless another node is already out of service. A node that is down
//! is no obstacle if the cluster can spare both.
//!
//! Two drains may race. Each node first sets a claim and then queries all others, so at least one of them sees the other's claim or drain. The node with
//! the higher id gives up, and the one with the lower id waits for that. This needs no quorum.

use std::time::Duration;

use axum::extract::State;
use axum::http::StatusCode;
use axum::{Extension, Json};
use magpie_access::Scope::{Admin, Read};
use magpie_cluster::{Cluster, MemberStatus, QueryError, Readiness};
use magpie_state::NodeId;
use serde::{Deserialize, Serialize};
use serde_json::json;
use tokio::time::Instant;

use super::nodes;
use super::target::{self, AMBIGUOUS, Target, UNKNOWN};
use crate::audit::Details;
use crate::error::ApiError;
use crate::extract::Query;
use crate::peer_query::{self, PeerQuery};
use crate::route::Route;
use crate::state::{self, SharedState};

/// A smaller cluster cannot spare a node anyway, so its drains are never refused.
const GUARDED_NODES_MIN: usize = 3;
/// How long a node waits for another to give up its claim, and how often it asks.
const CLAIM_WITHIN: Duration = Duration::from_secs(2);
const CLAIM_POLL: Duration = Duration::from_millis(50);

pub(super) fn routes() -> Vec<Route> {
    vec![
        Route::get("/drain", preview)
            .scopes(&[Read])
            .per_node()
            .doc("previewDrain", "Show the effect of draining this node, and whether it would be refused")
            .response(200, "The effect of a drain.")
            .response(404, UNKNOWN)
            .response(409, AMBIGUOUS),
        Route::post("/drain", drain)
            .scopes(&[Admin])
            .per_node()
            .audited("node.drain")
            .doc(
                "drainNode",
                "Drain this node before stopping it. It becomes not ready, hands over its leaderships and disconnects its clients gradually. It accepts \
                 no clients until it is undrained or restarted.",
            )
            .response(202, "Draining has begun. `/status` shows the progress in `draining`, `clients` and `groups[].leading`.")
            .response(404, UNKNOWN)
            .response(409, "In a cluster of three or more, another node is draining or not ready, or is down and cannot be spared too; or the name is ambiguous."),
        Route::delete("/drain", undrain)
            .scopes(&[Admin])
            .per_node()
            .audited("node.undrain")
            .doc("undrainNode", "End the drain of this node. It accepts clients and leaderships again.")
            .response(202, "The node is not draining. `/readyz` shows when it accepts clients.")
            .response(404, UNKNOWN)
            .response(409, "The node is stopping, or is a standby that is not draining; or the name is ambiguous."),
    ]
}

/// The effect of draining a node.
#[derive(Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub struct DrainPreview {
    /// The name of the node.
    pub node: String,
    /// Whether it is draining already.
    pub draining: bool,
    /// The clients that it would disconnect.
    pub clients: usize,
    /// The Raft groups whose leadership it would transfer.
    pub leading: usize,
    /// The other nodes that accept clients.
    pub other_nodes_ready: usize,
    /// Why the drain would be refused without `force`; null if it would not.
    pub refusal: Option<String>,
}

/// The query that begins a drain.
#[derive(Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(deny_unknown_fields)]
pub struct DrainOptions {
    /// The name or id of the node; by default the responding one.
    pub node: Option<String>,
    /// Drain even if another node is down, draining or not ready.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    #[cfg_attr(test, schemars(!skip_serializing_if))]
    pub force: bool,
}

/// A request of the API, for the node that it concerns.
#[derive(Serialize, Deserialize)]
#[serde(rename_all = "snake_case", deny_unknown_fields)]
pub(crate) enum DrainCommand {
    Preview,
    Drain { force: bool },
    Undrain,
}

/// Asks a node whether it is in service.
#[derive(Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct DrainQuery {}

#[derive(Serialize, Deserialize, Clone, Copy, PartialEq, Eq)]
#[serde(rename_all = "snake_case")]
pub(crate) enum Service {
    Ready,
    /// It is checking whether it may drain.
    Claiming,
    Draining,
    NotReady,
    /// It does not answer.
    Down,
}

impl PeerQuery for DrainQuery {
    const KIND: &'static str = "drain";
    type Answer = Service;

    async fn answer(self, state: &state::State) -> Result<Service, ApiError> {
        // Read first: a node begins its drain before it drops its claim, so one of the two is always seen.
        let is_claimed = state.drain.is_claimed();
        let is_synced = || {
            state
                .cluster()
                .is_ok_and(|it| it.health.sync_objection().is_none())
        };
        let is_ready = state.fitness() == Readiness::Ready && (!state.is_standby() || is_synced());
        Ok(match (state.is_draining(), is_ready, is_claimed) {
            (true, ..) => Service::Draining,
            (_, false, _) => Service::NotReady,
            (.., true) => Service::Claiming,
            _ => Service::Ready,
        })
    }
}

async fn preview(
    State(state): State<SharedState>,
    Query(Target { node }): Query<Target>,
) -> Result<Json<DrainPreview>, ApiError> {
    let preview = run(&state, node, DrainCommand::Preview).await?;
    preview
        .map(Json)
        .ok_or_else(|| ApiError::unavailable(&"the node sent no preview"))
}

async fn drain(
    State(state): State<SharedState>,
    Query(DrainOptions { node, force }): Query<DrainOptions>,
) -> Result<(Extension<Details>, StatusCode), ApiError> {
    let details = Details(json!({ "node": node, "force": force }));
    run(&state, node, DrainCommand::Drain { force }).await?;
    Ok((Extension(details), StatusCode::ACCEPTED))
}

async fn undrain(
    State(state): State<SharedState>,
    Query(Target { node }): Query<Target>,
) -> Result<(Extension<Details>, StatusCode), ApiError> {
    let details = Details(json!({ "node": node }));
    run(&state, node, DrainCommand::Undrain).await?;
    Ok((Extension(details), StatusCode::ACCEPTED))
}

/// Runs a command on the named node, or on this one.
async fn run(
    state: &state::State,
    node: Option<String>,
    command: DrainCommand,
) -> Result<Option<DrainPreview>, ApiError> {
    let outcome = target::ask(state, node.as_deref(), command).await?;
    outcome.map_err(|why| ApiError::new(StatusCode::CONFLICT, why))
}

impl PeerQuery for DrainCommand {
    const KIND: &'static str = "drain.command";
    /// The error is the reason for a refusal.
    type Answer = Result<Option<DrainPreview>, String>;

    async fn answer(self, state: &state::State) -> Result<Self::Answer, ApiError> {
        let (node, cluster) = (state.node()?, state.cluster()?);
        Ok(match self {
            Self::Preview => {
                let (others, status) = (others(cluster).await, cluster.status());
                let ready = others.iter().filter(|(member, it)| *it == Service::Ready && member.standby.is_none());
                Ok(Some(DrainPreview {
                    node: status.node_name.clone(),
                    draining: state.is_draining(),
                    clients: node.totals().clients,
                    leading: status.groups.iter().filter(|group| group.leading).count(),
                    other_nodes_ready: ready.count(),
                    refusal: refusal(&others, status.members.len())
                        .filter(|_| !state.is_draining()),
                }))
            }
            Self::Drain { force } => {
                let _claim = state.drain.claim();
                if !force
                    && !state.is_draining()
                    && let Err(why) = check(cluster).await
                {
                    return Ok(Err(why));
                }
                state.drain.begin();
                Ok(None)
            }
            Self::Undrain if state.is_standby() && !state.drain.is_on() => {
Err("the node is a standby, and accepts no clients; to change that, remove standby from its configuration and restart it".to_owned())
}
Self::Undrain if state.drain.end() => Ok(None),
            Self::Undrain => {
                Err("the node is stopping; start it again when it has stopped".to_owned())
            }
        })
    }
}

/// Fails unless all [`others`] are in service. The caller holds a claim.
async fn check(cluster: &Cluster) -> Result<(), String> {
    let this = cluster.node_id().to_string();
    let deadline = Instant::now() + CLAIM_WITHIN;
    loop {
        let others = others(cluster).await;
        let Some(why) = refusal(&others, cluster.status().members.len()) else {
            return Ok(());
        };
        let will_be_ready = others.iter().all(|(member, service)| {
            *service == Service::Ready || (*service == Service::Claiming && member.id > this)
        });
        if !will_be_ready || Instant::now() >= deadline {
            return Err(why);
        }
        tokio::time::sleep(CLAIM_POLL).await;
    }
}

/// Queries all other members. That includes those recorded as down, because this node may not have learned of their return yet.
/// Those that are in fact down are left out if all groups keep their majorities without them and this node.
async fn others(cluster: &Cluster) -> Vec<(MemberStatus, Service)> {
    let members = cluster.status().members.into_iter();
    let asked = members
        .filter(|member| !member.this)
        .map(|member| async move {
            let node = nodes::id_of(&member).unwrap_or(NodeId(0));
            let service = match peer_query::one(cluster, node, &DrainQuery {}).await {
                Ok(service) => service,
                Err(QueryError::Unknown | QueryError::Failed(_)) => Service::NotReady,
                Err(QueryError::Silent) => Service::Down,
            };
            (member, service)
        });
    let mut others = futures::future::join_all(asked).await;
    let is_absent = |(member, service): &(MemberStatus, Service)| {
        *service == Service::Down && member.state == "down"
    };
    let absent = others.iter().filter(|it| is_absent(it));
    let absent = Vec::from_iter(absent.filter_map(|(member, _)| nodes::id_of(member).ok()));
    if cluster.health.can_spare_beside(&absent) {
        others.retain(|it| !is_absent(it));
    }
    others
}

fn refusal(others: &[(MemberStatus, Service)], members: usize) -> Option<String> {
    let obstacles = others.iter().filter_map(|(member, service)| {
        let what = match service {
            _ if member.set_aside => "is slow and set aside",
            Service::Ready => return None,
            Service::Claiming => "is about to drain",
            Service::Draining => "is draining",
            Service::NotReady => "is not ready",
            Service::Down => "is down or unreachable",
        };
        Some(format!("{} {what}", member.name))
    });
    let obstacles: Vec<String> = obstacles.collect();
    (members >= GUARDED_NODES_MIN && !obstacles.is_empty()).then(|| {
        format!(
            "the drain is refused, because {}: bring every other node back into service first (restart it, or run magpie ctl undrain), or force the \
             drain with --force (API: force=true)",
            obstacles.join(" and ")
        )
    })
}
