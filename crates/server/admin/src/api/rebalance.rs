//! `/rebalance`: spreads the clients over the nodes, in steps that the caller repeats.
//!
//! Any node runs a step from the current counts, so each request may reach another one. Nodes that
//! have their share fail their health checks, because a load balancer's own counts may be wrong.

mod plan;

use std::time::Duration;

use axum::extract::State;
use axum::http::StatusCode;
use axum::{Extension, Json};
use futures::future::try_join_all;
use magpie_access::Scope::{Admin, Read};
use magpie_broker::Intake;
use magpie_cluster::{Cluster, MemberStatus, Readiness};
use serde::{Deserialize, Serialize};
use serde_json::json;

use self::plan::{Load, Part};
use super::nodes;
use crate::audit::Details;
use crate::error::ApiError;
use crate::extract::Body;
use crate::peer_query::{self, PeerQuery};
use crate::route::Route;
use crate::state::{self, SharedState};

const REFUSED: &str = "A node is out of service.";

pub(super) fn routes() -> Vec<Route> {
    vec![
        Route::get("/rebalance", preview)
            .scopes(&[Read])
            .doc(
                "previewRebalance",
                "Show the effect of spreading the clients over the nodes",
            )
            .response(200, "The effect of a rebalance.")
            .response(409, REFUSED),
        Route::post("/rebalance", step)
            .scopes(&[Admin])
            .audited("cluster.rebalance")
            .doc(
                "rebalance",
                "Run one step of a rebalance. Repeat it every second until it is done. Nodes that \
                 have their share take no new clients for up to 5 s after a step.",
            )
            .response(200, "The step has begun.")
            .response(409, REFUSED),
    ]
}

/// How the clients are spread over the nodes.
#[derive(Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub struct Spread {
    /// The nodes, fullest first.
    pub nodes: Vec<NodeShare>,
    /// Whether all nodes are within a tenth of the mean, or as even as possible.
    pub balanced: bool,
    /// The clients above the shares of their nodes.
    pub excess: usize,
}

/// The clients of one node.
#[derive(Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub struct NodeShare {
    /// The name of the node.
    pub node: String,
    /// Its connected clients.
    pub clients: usize,
    /// The clients that it should have.
    pub share: usize,
}

/// The effect of a rebalance, which disconnects the excess unless the nodes are balanced.
#[derive(Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub struct RebalancePreview {
    /// The current spread.
    #[serde(flatten)]
    pub spread: Spread,
    /// The wills that disconnecting the excess would publish without a delay.
    pub wills: usize,
}

/// The parameters of a step.
#[derive(Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(default, deny_unknown_fields)]
pub struct RebalanceOptions {
    /// The number of all clients before the first step. Without it, clients that have not
    /// reconnected yet lower the shares.
    pub clients: usize,
    /// The clients to disconnect in this step. Each node's part is rounded up.
    pub rate: u16,
    /// The seconds for which a node fails its health checks before it refuses or disconnects anyone.
    pub wait_s: u16,
}

impl Default for RebalanceOptions {
    fn default() -> Self {
        Self {
            clients: 0,
            rate: 500,
            wait_s: 5,
        }
    }
}

/// The result of a step.
#[derive(Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub struct RebalanceStep {
    /// The spread before the step.
    #[serde(flatten)]
    pub spread: Spread,
    /// The clients that it disconnects.
    pub disconnected: usize,
    /// Whether the rebalance is over, and all nodes take new clients.
    pub done: bool,
}

async fn preview(State(state): State<SharedState>) -> Result<Json<RebalancePreview>, ApiError> {
    let cluster = state.formed_cluster()?;
    let parts = survey(cluster, 0).await?;
    let count = |it: &Part<_>| Some(RebalanceCommand::CountWills { share: it.share });
    Ok(Json(RebalancePreview {
        wills: command(cluster, &parts, count).await?,
        spread: spread(&parts),
    }))
}

async fn step(
    State(state): State<SharedState>,
    Body(options): Body<RebalanceOptions>,
) -> Result<(Extension<Details>, Json<RebalanceStep>), ApiError> {
    let cluster = state.formed_cluster()?;
    let parts = survey(cluster, options.clients).await?;
    let spread = spread(&parts);
    // A node that has begun sheds all its excess, so that the result is not just barely balanced.
    let is_shedding = |it: &Part<_>| it.load.intake == Intake::Closed && it.excess() > 0;
    let done = spread.balanced && !parts.iter().any(is_shedding);
    let open = |it: &Part<_>| (done || it.is_open).then_some(RebalanceCommand::Open);
    let shed = |it: &Part<_>| {
        (!done && !it.is_open).then(|| RebalanceCommand::Shed {
            share: it.share,
            max: (it.excess() * usize::from(options.rate)).div_ceil(spread.excess.max(1)),
            wait_s: options.wait_s,
        })
    };
    // In this order, some node takes clients at all times.
    command(cluster, &parts, open).await?;
    let disconnected = command(cluster, &parts, shed).await?;
    let details = Details(json!({ "disconnected": disconnected, "done": done }));
    let step = RebalanceStep {
        spread,
        disconnected,
        done,
    };
    Ok((Extension(details), Json(step)))
}

/// Why load balancers should send this node no clients. If another node has failed, this one opens
/// at once, because it may be the only one left.
pub(crate) fn objection(state: &state::State) -> Option<String> {
    let node = state.node().ok()?;
    if node.shedding().intake() == Intake::Open {
        return None;
    }
    let serves = |it: &MemberStatus| it.reachable && !it.draining && !it.set_aside;
    if !members(node.cluster()).iter().all(serves) {
        node.shedding().open();
        return None;
    }
    Some("a rebalance sends new clients to other nodes".to_owned())
}

/// The members that should have clients. One that is down and has no replicas left is not expected back soon.
fn members(cluster: &Cluster) -> Vec<MemberStatus> {
    let mut members = cluster.status().members;
    members.retain(|it| it.standby.is_none());
    for down in cluster.members.healing().down {
        if down.partitions.is_empty() {
            members.retain(|member| member.id != down.node.to_string());
        }
    }
    members
}

async fn survey(cluster: &Cluster, expected: usize) -> Result<Vec<Part<MemberStatus>>, ApiError> {
    let loads = members(cluster).into_iter().map(|member| async move {
        let load = ask(cluster, &member, LoadQuery {}).await;
        load.map(|load| (member, load))
    });
    Ok(plan::divide(try_join_all(loads).await?, expected))
}

fn spread(parts: &[Part<MemberStatus>]) -> Spread {
    let nodes = parts.iter().map(|it| NodeShare {
        node: it.node.name.clone(),
        clients: it.load.clients,
        share: it.share,
    });
    Spread {
        nodes: nodes.collect(),
        balanced: plan::is_balanced(parts),
        excess: parts.iter().map(Part::excess).sum(),
    }
}

/// Sends each node its command, if it has one, and adds up the answers.
async fn command(
    cluster: &Cluster,
    parts: &[Part<MemberStatus>],
    command_of: impl Fn(&Part<MemberStatus>) -> Option<RebalanceCommand>,
) -> Result<usize, ApiError> {
    let mut answers = Vec::new();
    for part in parts {
        answers.extend(command_of(part).map(|it| ask(cluster, &part.node, it)));
    }
    Ok(try_join_all(answers).await?.into_iter().sum())
}

async fn ask<Q: PeerQuery>(
    cluster: &Cluster,
    member: &MemberStatus,
    query: Q,
) -> Result<Q::Answer, ApiError> {
    let answer = peer_query::one(cluster, nodes::id_of(member)?, &query).await;
    answer.map_err(|error| {
        let name = &member.name;
        let why = format!("{name} {error}; rebalance when all nodes are ready");
        ApiError::new(StatusCode::CONFLICT, why)
    })
}

/// Asks a node for its load. It fails unless the node is ready.
#[derive(Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct LoadQuery {}

impl PeerQuery for LoadQuery {
    const KIND: &'static str = "rebalance";
    type Answer = Load;

    async fn answer(self, state: &state::State) -> Result<Load, ApiError> {
        if let Readiness::NotReady(why) = state.readiness() {
            return Err(ApiError::unavailable(&why));
        }
        let node = state.node()?;
        Ok(Load {
            clients: node.totals().clients,
            intake: node.shedding().intake(),
        })
    }
}

/// A node's part of a request.
#[derive(Serialize, Deserialize)]
#[serde(rename_all = "snake_case", deny_unknown_fields)]
pub(crate) enum RebalanceCommand {
    CountWills {
        share: usize,
    },
    Open,
    Shed {
        share: usize,
        max: usize,
        wait_s: u16,
    },
}

impl PeerQuery for RebalanceCommand {
    const KIND: &'static str = "rebalance.command";
    /// The number of wills, or of disconnected clients.
    type Answer = usize;

    async fn answer(self, state: &state::State) -> Result<usize, ApiError> {
        let shedding = state.node()?.shedding();
        Ok(match self {
            Self::CountWills { share } => shedding.wills_above(share),
            Self::Open => {
                shedding.open();
                0
            }
            Self::Shed { share, max, wait_s } => {
                shedding.close(Duration::from_secs(wait_s.into()));
                shedding.shed(share, max)
            }
        })
    }
}
