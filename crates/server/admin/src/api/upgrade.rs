//! `/upgrade`: the data format that the cluster writes, and the upgrade to the next one.

use axum::Json;
use axum::extract::State;
use magpie_access::Scope::{Admin, Read};
use serde::{Deserialize, Serialize};

use crate::error::ApiError;
use crate::route::Route;
use crate::state::SharedState;

pub(super) fn routes() -> Vec<Route> {
    vec![
        Route::get("/upgrade", show)
            .scopes(&[Read])
            .doc("getUpgrade", "Get the data format of the cluster, and what blocks the next one")
            .response(200, "The state of the upgrade."),
        Route::post("/upgrade", begin)
            .scopes(&[Admin])
            .audited("cluster.upgrade")
            .doc("beginUpgrade", "Upgrade to the newest data format that all nodes support. Afterwards, older releases cannot start on the data.")
            .response(200, "The upgrade is done, or it is prepared and waits for nodes to confirm.")
            .response(409, "A node is older or does not respond, or there is no newer format."),
        Route::delete("/upgrade", cancel)
            .scopes(&[Admin])
            .audited("cluster.upgrade.cancel")
            .doc("cancelUpgrade", "Cancel an upgrade that is prepared but not done")
            .response(200, "The upgrade is cancelled.")
            .response(409, "No upgrade is prepared."),
    ]
}

/// The state of the upgrade of the data format.
#[derive(Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub struct Upgrade {
    /// The data format that the cluster writes.
    pub format: u32,
    /// A newer format that some node supports; null if there is none.
    pub to: Option<u32>,
    /// Whether the upgrade is prepared: older releases cannot start on the data of the nodes that have confirmed it.
    pub prepared: bool,
    /// The nodes that block the upgrade.
    pub waits_for: Vec<BlockingNode>,
}

/// A node that blocks an upgrade.
#[derive(Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub struct BlockingNode {
    /// The id of the node.
    pub id: String,
    /// The name of the node.
    pub name: String,
    /// The reason, phrased to follow the name.
    pub why: String,
}

async fn show(State(state): State<SharedState>) -> Result<Json<Upgrade>, ApiError> {
    Ok(Json(
        state.member_cluster()?.formats.upgrade_status().into(),
    ))
}

async fn begin(State(state): State<SharedState>) -> Result<Json<Upgrade>, ApiError> {
    Ok(Json(
        state.member_cluster()?.formats.upgrade().await?.into(),
    ))
}

async fn cancel(State(state): State<SharedState>) -> Result<Json<Upgrade>, ApiError> {
    Ok(Json(
        state
            .member_cluster()?
            .formats
            .cancel_upgrade()
            .await?
            .into(),
    ))
}

impl From<magpie_cluster::Upgrade> for Upgrade {
    fn from(upgrade: magpie_cluster::Upgrade) -> Self {
        let waits_for = upgrade.waits_for.into_iter().map(|node| BlockingNode {
            id: node.id,
            name: node.name,
            why: node.why,
        });
        Self {
            format: upgrade.format,
            to: upgrade.to,
            prepared: upgrade.prepared,
            waits_for: waits_for.collect(),
        }
    }
}
