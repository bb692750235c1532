//! `/missing-files`: the history and payload files for which the nodes wait.

use axum::extract::State;
use axum::{Extension, Json};
use magpie_access::Scope::Admin;
use magpie_cluster::QueryError;
use serde::{Deserialize, Serialize};
use serde_json::json;

use crate::audit::Details;
use crate::error::ApiError;
use crate::peer_query::MissingNode;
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
    /// Nodes that could not be reached, and may still wait for files.
    pub missing: Vec<MissingNode>,
}

async fn give_up(
    State(state): State<SharedState>,
) -> Result<(Extension<Details>, Json<GivenUpFiles>), ApiError> {
    let cluster = state.formed_cluster()?;
    let mut unreachable = cluster.status().members;
    unreachable.retain(|it| !it.this && !it.reachable);
    let missing = Vec::from_iter(unreachable.into_iter().map(|it| MissingNode {
        node: it.name,
        error: QueryError::Silent.to_string(),
    }));
    let partitions = Vec::from_iter(cluster.history.give_up_files().await?);
    let details = Details(json!({ "partitions": partitions }));
    Ok((
        Extension(details),
        Json(GivenUpFiles {
            partitions,
            missing,
        }),
    ))
}
