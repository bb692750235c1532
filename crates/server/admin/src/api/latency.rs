//! `/latency`: how long the clients of each node waited for their acknowledgements in the last five minutes.

use axum::Json;
use axum::extract::State;
use magpie_access::Scope::Read;
use magpie_broker::Distribution;
use serde::{Deserialize, Serialize};

use crate::error::ApiError;
use crate::peer_query::{self, MissingNode, PeerQuery};
use crate::route::Route;
use crate::state::{self, SharedState};

pub(super) fn routes() -> Vec<Route> {
    vec![
        Route::get("/latency", list)
            .scopes(&[Read])
            .doc(
                "listLatencies",
                "Get the publish and connect latency of each node over the last five minutes",
            )
            .response(200, "The latencies of the nodes that responded."),
    ]
}

#[derive(Serialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
struct LatencyList {
    /// The nodes that responded, this one first.
    nodes: Vec<NodeLatency>,
    /// Nodes that did not respond.
    missing: Vec<MissingNode>,
}

/// The latency of one node's clients.
#[derive(Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub(crate) struct NodeLatency {
    /// The name of the node.
    name: String,
    /// From reading a PUBLISH to writing its PUBACK or PUBREC.
    publish: Percentiles,
    /// From reading a CONNECT to writing its successful CONNACK.
    connect: Percentiles,
}

/// A percentile is the upper bound of a histogram's bucket. It is null if `count` is 0, or if it exceeds 10 seconds.
#[derive(Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
struct Percentiles {
    /// The number of acknowledgements.
    count: u64,
    /// Half of them took at most this many seconds.
    p50_s: Option<f64>,
    /// 99 % of them took at most this many seconds.
    p99_s: Option<f64>,
}

impl Percentiles {
    fn of(durations: &Distribution) -> Self {
        let seconds = |percent| durations.percentile(percent).map(|it| it.as_secs_f64());
        Self {
            count: durations.count(),
            p50_s: seconds(50),
            p99_s: seconds(99),
        }
    }
}

/// Requests the recent latency of one node.
#[derive(Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct LatencyQuery {}

impl PeerQuery for LatencyQuery {
    const KIND: &'static str = "latency";
    const IS_ABOUT_NODE: bool = true;
    type Answer = NodeLatency;

    async fn answer(self, state: &state::State) -> Result<NodeLatency, ApiError> {
        let cluster = state.formed_cluster()?;
        let recent = state.latency.recent(&state.node()?.latencies());
        Ok(NodeLatency {
            name: cluster.name_of(cluster.node_id()),
            publish: Percentiles::of(&recent.publish),
            connect: Percentiles::of(&recent.connect),
        })
    }
}

async fn list(State(state): State<SharedState>) -> Result<Json<LatencyList>, ApiError> {
    let gathered = peer_query::all(state.formed_cluster()?, &LatencyQuery {}).await;
    Ok(Json(LatencyList {
        nodes: gathered.answers.into_iter().map(|(_, node)| node).collect(),
        missing: gathered.missing,
    }))
}
