//! `/missing-files`: the history and payload files for which the nodes wait.

use axum::extract::State;
use axum::{Extension, Json};
use magpie_access::Scope::Admin;
use serde::{Deserialize, Serialize};
use serde_json::json;

use crate::audit::Details;
use crate::error::ApiError;
use crate::route::Route;
use crate::state::SharedState;

pub(super) fn routes() -> Vec<Route> {
    vec![
        Route::delete("/missing-files", give_up)
            .scopes(&[Admin])
            .audited("files.give_up")
            .doc(
                "giveUpMissingFiles",
                "Give up the missing files of queued messages and history",
            )
            .response(200, "The messages that no replica has will be dropped.")
            .response(503, "A node has not confirmed it. Retrying is safe."),
    ]
}

/// The result of giving up missing files.
#[derive(Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub struct GivenUpFiles {
    /// The numbers of the partitions that had such files.
    pub partitions: Vec<u32>,
}

async fn give_up(
    State(state): State<SharedState>,
) -> Result<(Extension<Details>, Json<GivenUpFiles>), ApiError> {
    let partitions = Vec::from_iter(state.formed_cluster()?.history.give_up_files().await?);
    let details = Details(json!({ "partitions": partitions }));
    Ok((Extension(details), Json(GivenUpFiles { partitions })))
}
