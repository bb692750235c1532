//! `/history`: message and client counts of the cluster, per minute over the last day, and in more detail over the last five minutes.

use axum::Json;
use axum::extract::State;
use magpie_access::Scope::Read;
use serde::{Deserialize, Serialize};

use crate::error::ApiError;
use crate::peer_query::{MissingNode, PeerQuery};
use crate::route::Route;
use crate::state::{self, SharedState};
use crate::traffic::Minute;

pub(super) fn routes() -> Vec<Route> {
    vec![
        Route::get("/history", show)
            .scopes(&[Read])
            .doc(
                "getHistory",
                "Get message and client counts per minute for the last day",
            )
            .response(200, "The last day, as far as it is known."),
    ]
}

#[derive(Serialize)]
#[cfg_attr(test, derive(schemars::JsonSchema), schemars(rename = "History"))]
struct TrafficReport {
    /// The oldest first. Minutes that no running node has recorded are left out.
    minutes: Vec<Minute>,
    /// The last five minutes in intervals of ten seconds, the oldest first, as far as this node has recorded them.
    recent: Vec<Minute>,
    /// Nodes that are up but do not report their load.
    missing: Vec<MissingNode>,
}

/// Requests the traffic counts of one node, for a node that has just started.
#[derive(Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct TrafficQuery {}

impl PeerQuery for TrafficQuery {
    const KIND: &'static str = "history";
    const IS_ABOUT_NODE: bool = true;
    type Answer = Vec<Minute>;

    async fn answer(self, state: &state::State) -> Result<Vec<Minute>, ApiError> {
        Ok(state.traffic.minutes())
    }
}

async fn show(State(state): State<SharedState>) -> Result<Json<TrafficReport>, ApiError> {
    let cluster = state.formed_cluster()?;
    let loads = cluster.loads.all();
    let is_silent = |id: &str| loads.iter().all(|load| load.node.to_string() != id);
    let members = cluster.status().members.into_iter();
    let missing = members.filter(|member| member.state == "up" && is_silent(&member.id));
    let missing = missing.map(|member| MissingNode {
        node: member.name,
        error: "does not report its load".to_owned(),
    });
    Ok(Json(TrafficReport {
        minutes: state.traffic.minutes(),
        recent: state.recent.minutes(),
        missing: missing.collect(),
    }))
}
