//! `/upgrade`: the data format that the cluster writes, and the upgrade to the next one.

use axum::Json;
use axum::extract::State;
use magpie_access::Scope::{Admin, Read};
pub use magpie_cluster::Upgrade;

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

async fn show(State(state): State<SharedState>) -> Result<Json<Upgrade>, ApiError> {
    Ok(Json(state.member_cluster()?.formats.upgrade_status()))
}

async fn begin(State(state): State<SharedState>) -> Result<Json<Upgrade>, ApiError> {
    Ok(Json(state.member_cluster()?.formats.upgrade().await?))
}

async fn cancel(State(state): State<SharedState>) -> Result<Json<Upgrade>, ApiError> {
    Ok(Json(
        state.member_cluster()?.formats.cancel_upgrade().await?,
    ))
}
