//! `/drain`: moves clients and leaderships off this node, unless another node is already out of service.
//!
//! Two drains may race. Each node first sets a claim and then queries all others, so at least one of them sees the other's claim or drain. The node with
//! the higher id gives up, and the one with the lower id waits for that. This needs no quorum and no data format.

use std::time::Duration;

use axum::extract::State;
use axum::http::StatusCode;
use axum::{Extension, Json};
use magpie_access::Scope::{Admin, Read};
use magpie_cluster::{MemberStatus, QueryError, Readiness};
use magpie_state::NodeId;
use serde::{Deserialize, Serialize};
use serde_json::json;
use tokio::time::Instant;

use crate::audit::Details;
use crate::error::ApiError;
use crate::extract::Query;
use crate::peer_query::{self, PeerQuery};
use crate::route::Route;
use crate::state::{self, SharedState};

/// A smaller cluster cannot spare a node anyway, so its drains are never refused.
const GUARDED_NODES_MIN: usize = 3;
/// How long a node waits for another to give up its claim, and how often it asks.
const CLAIM_WITHIN: Duration = Duration::from_secs(4);
const CLAIM_POLL: Duration = Duration::from_millis(50);

pub(super) fn routes() -> Vec<Route> {
    vec![
        Route::get("/drain", preview)
            .scopes(&[Read])
            .doc("previewDrain", "Show the effect of draining this node, and whether it would be refused")
            .response(200, "The effect of a drain."),
        Route::post("/drain", drain)
            .scopes(&[Admin])
            .with_query()
            .audited("node.drain")
            .doc(
                "drainNode",
                "Drain this node before stopping it. It becomes not ready, hands over its leaderships and disconnects its clients gradually. It accepts \
                 no clients until it is undrained or restarted.",
            )
            .response(202, "Draining has begun. `/status` shows the progress in `draining`, `clients` and `groups[].leading`.")
            .response(409, "The cluster has three or more nodes, and another one is down, draining or not ready."),
        Route::delete("/drain", undrain)
            .scopes(&[Admin])
            .audited("node.undrain")
            .doc("undrainNode", "End the drain of this node. It accepts clients and leaderships again.")
            .response(202, "The node is not draining. `/readyz` shows when it accepts clients.")
            .response(409, "The node is stopping."),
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

#[derive(Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(deny_unknown_fields)]
struct DrainOptions {
    /// Drain even if another node is down, draining or not ready.
    #[serde(default)]
    force: bool,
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
        let is_ready = state.readiness() == Readiness::Ready;
        Ok(match (state.is_draining(), is_ready, is_claimed) {
            (true, ..) => Service::Draining,
            (_, false, _) => Service::NotReady,
            (.., true) => Service::Claiming,
            _ => Service::Ready,
        })
    }
}

async fn preview(State(state): State<SharedState>) -> Result<Json<DrainPreview>, ApiError> {
    let others = others(&state).await?;
    let status = state.cluster()?.status();
    let ready = others.iter().filter(|(_, it)| *it == Service::Ready);
    Ok(Json(DrainPreview {
        node: status.node_name,
        draining: state.is_draining(),
        clients: state.node()?.totals().clients,
        leading: status.groups.iter().filter(|group| group.leading).count(),
        other_nodes_ready: ready.count(),
        refusal: refusal(&others).filter(|_| !state.is_draining()),
    }))
}

async fn drain(
    State(state): State<SharedState>,
    Query(DrainOptions { force }): Query<DrainOptions>,
) -> Result<(Extension<Details>, StatusCode), ApiError> {
    state.node()?;
    let _claim = state.drain.claim();
    if !force && !state.is_draining() {
        check(&state).await?;
    }
    state.drain.begin();
    let details = Details(json!({ "force": force }));
    Ok((Extension(details), StatusCode::ACCEPTED))
}

async fn undrain(State(state): State<SharedState>) -> Result<StatusCode, ApiError> {
    state.node()?;
    match state.drain.end() {
        true => Ok(StatusCode::ACCEPTED),
        false => Err(ApiError::new(
            StatusCode::CONFLICT,
            "the node is stopping; start it again when it has stopped",
        )),
    }
}

/// Fails unless all other nodes are in service. The caller holds a claim.
async fn check(state: &state::State) -> Result<(), ApiError> {
    let this = state.cluster()?.node_id().to_string();
    let deadline = Instant::now() + CLAIM_WITHIN;
    loop {
        let others = others(state).await?;
        let Some(why) = refusal(&others) else {
            return Ok(());
        };
        let will_be_ready = others.iter().all(|(member, service)| {
            *service == Service::Ready || (*service == Service::Claiming && member.id > this)
        });
        if !will_be_ready || Instant::now() >= deadline {
            return Err(ApiError::new(StatusCode::CONFLICT, why));
        }
        tokio::time::sleep(CLAIM_POLL).await;
    }
}

/// Queries all other members. That includes those recorded as down, because this node may not have learned of their return yet.
async fn others(state: &state::State) -> Result<Vec<(MemberStatus, Service)>, ApiError> {
    let cluster = state.formed_cluster()?;
    let members = cluster.status().members.into_iter();
    let asked = members
        .filter(|member| !member.this)
        .map(|member| async move {
            let node = NodeId(u64::from_str_radix(&member.id, 16).unwrap_or_default());
            let service = match peer_query::one(cluster, node, &DrainQuery {}).await {
                Ok(service) => service,
                // Release 0.2.0 reports a drain only in its ping replies.
                Err(QueryError::Unknown) if member.draining => Service::Draining,
                Err(QueryError::Unknown) => Service::Ready,
                Err(QueryError::Failed(_)) => Service::NotReady,
                Err(QueryError::Silent) => Service::Down,
            };
            (member, service)
        });
    Ok(futures::future::join_all(asked).await)
}

fn refusal(others: &[(MemberStatus, Service)]) -> Option<String> {
    let obstacles = others.iter().filter_map(|(member, service)| {
        let what = match service {
            Service::Ready => return None,
            Service::Claiming => "is about to drain",
            Service::Draining => "is draining",
            Service::NotReady => "is not ready",
            Service::Down => "is down or unreachable",
        };
        Some(format!("{} {what}", member.name))
    });
    let obstacles: Vec<String> = obstacles.collect();
    (others.len() + 1 >= GUARDED_NODES_MIN && !obstacles.is_empty()).then(|| {
        format!(
            "the drain is refused, because {}: bring every other node back into service first (restart it, or run magpie ctl undrain), or force the \
             drain with --force (API: force=true)",
            obstacles.join(" and ")
        )
    })
}
