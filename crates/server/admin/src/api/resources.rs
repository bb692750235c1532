//! `/resources`: the CPU, memory and disk usage of each node.

use axum::Json;
use axum::extract::State;
use magpie_access::Scope::Read;
use serde::{Deserialize, Serialize};

use crate::error::ApiError;
use crate::metrics::memory::MemoryUse;
use crate::metrics::resources::Resources;
use crate::peer_query::{self, MissingNode, PeerQuery};
use crate::route::Route;
use crate::state::{self, SharedState};

pub(super) fn routes() -> Vec<Route> {
    vec![
        Route::get("/resources", list)
            .scopes(&[Read])
            .doc(
                "listResources",
                "Get the CPU, memory and disk usage of each node. Nodes measure it every five seconds.",
            )
            .response(200, "The usage of the nodes that responded."),
    ]
}

#[derive(Serialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
struct ResourceList {
    /// The nodes that responded, this one first.
    nodes: Vec<NodeResources>,
    /// Nodes that did not respond.
    missing: Vec<MissingNode>,
}

/// The resource usage of a node. A value is null if the node cannot measure it.
#[derive(Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub(crate) struct NodeResources {
    /// The id of the node, as 16 hexadecimal digits.
    id: String,
    /// The name of the node.
    name: String,
    #[serde(flatten)]
    resources: Resources,
    /// The memory of the node against `memory_max`, by its main parts.
    memory: Option<MemoryUse>,
}

/// Requests the latest measurement of one node.
#[derive(Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct ResourcesQuery {}

impl PeerQuery for ResourcesQuery {
    const KIND: &'static str = "resources";
    const IS_ABOUT_NODE: bool = true;
    type Answer = NodeResources;

    async fn answer(self, state: &state::State) -> Result<NodeResources, ApiError> {
        let cluster = state.cluster()?;
        Ok(NodeResources {
            id: cluster.node_id().to_string(),
            name: cluster.name_of(cluster.node_id()),
            memory: MemoryUse::of(state),
            resources: *state.resources.lock(),
        })
    }
}

async fn list(State(state): State<SharedState>) -> Result<Json<ResourceList>, ApiError> {
    let gathered = peer_query::all(state.formed_cluster()?, &ResourcesQuery {}).await;
    Ok(Json(ResourceList {
        nodes: gathered.answers.into_iter().map(|(_, node)| node).collect(),
        missing: gathered.missing,
    }))
}
