//! `/restore/history`: the history that `magpie restore --state-only` has left in its backup.

use axum::extract::State;
use axum::http::header::CONTENT_TYPE;
use axum::response::{IntoResponse as _, Response};
use axum::{Extension, Json};
use magpie_access::Scope::{Admin, Read};
use magpie_cluster::AwaitedPartition;
use serde::{Deserialize, Serialize};
use serde_json::json;

use crate::audit::Details;
use crate::error::ApiError;
use crate::extract::RawBody;
use crate::route::Route;
use crate::state::SharedState;

/// A page of 1 MiB, and the largest message that nodes exchange.
const STEP_BYTES_MAX: usize = 64 << 20;
const NO_LEADER: &str = "A partition does not respond. Retrying is safe.";

pub(super) fn routes() -> Vec<Route> {
    vec![
        Route::get("/restore/history", show)
            .scopes(&[Read])
            .doc("getAwaitedHistory", "Show the partitions whose history is still to be restored from a backup")
            .response(200, "Nothing is awaited if `partitions` is empty.")
            .response(503, NO_LEADER),
        Route::post("/restore/history", fill)
            .scopes(&[Admin])
            .body_bytes_max(STEP_BYTES_MAX)
            .doc("restoreHistory", "Carry out one step of `magpie ctl restore-history`. Both bodies are internal to that command.")
            .file("The result of the step.")
            .response(409, "The body is not from that command.")
            .response(503, NO_LEADER),
        Route::delete("/restore/history", give_up)
            .scopes(&[Admin])
            .audited("restore.give_up")
            .doc("giveUpAwaitedHistory", "Give up the history that is not restored yet. It becomes a gap, and cannot be restored into this cluster later.")
            .response(200, "These partitions no longer wait.")
            .response(503, NO_LEADER),
    ]
}

/// The history that a cluster awaits from a backup.
#[derive(Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub struct AwaitedHistory {
    /// The numbers of the partitions that wait.
    pub partitions: Vec<u16>,
    /// The cluster that the backup is from; null if none waits.
    pub cluster_id: Option<String>,
    /// When the backup began, as Unix time in milliseconds; null likewise.
    pub started_ms: Option<u64>,
}

impl AwaitedHistory {
    fn of(partitions: &[AwaitedPartition]) -> Self {
        Self {
            partitions: partitions.iter().map(|it| it.partition.0).collect(),
            cluster_id: partitions.first().map(|it| it.cluster.clone()),
            started_ms: partitions.first().map(|it| it.started_ms),
        }
    }
}

async fn show(State(state): State<SharedState>) -> Result<Json<AwaitedHistory>, ApiError> {
    Ok(Json(AwaitedHistory::of(
        &state.formed_cluster()?.history.awaited().await?,
    )))
}

async fn fill(State(state): State<SharedState>, body: RawBody) -> Result<Response, ApiError> {
    let reply = state
        .formed_cluster()?
        .history
        .fill(body.into_bytes())
        .await?;
    Ok(([(CONTENT_TYPE, "application/octet-stream")], reply).into_response())
}

async fn give_up(
    State(state): State<SharedState>,
) -> Result<(Extension<Details>, Json<AwaitedHistory>), ApiError> {
    let history = &state.formed_cluster()?.history;
    let awaited = history.awaited().await?;
    for partition in &awaited {
        history.give_up(partition.clone()).await?;
    }
    let awaited = AwaitedHistory::of(&awaited);
    Ok((
        Extension(Details(json!({ "partitions": awaited.partitions }))),
        Json(awaited),
    ))
}
