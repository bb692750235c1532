//! `/reload`: reloads the certificates and secrets of one node.

use axum::extract::State;
use axum::http::StatusCode;
use axum::response::{IntoResponse as _, Response};
use axum::{Extension, Json};
use magpie_access::Scope::Admin;
use serde::Serialize;

use crate::error::Failed;
use crate::error::{ApiError, ErrorBody};
pub use crate::reload::{FileProblem, ReloadRequest, Reloaded};
use crate::route::Route;
use crate::state::SharedState;

pub(super) fn routes() -> Vec<Route> {
    vec![
        Route::post("/reload", reload)
            .scopes(&[Admin])
            .audited("node.reload")
            .doc("reload", "Reload the certificates and secrets of this node, and reopen its audit log. Other nodes are not affected.")
            .response_of::<Reloaded>(200, "Nothing has failed.")
            .response_of::<ReloadFailure>(409, "A file is unusable, and its previous value stays in use. The others were reloaded."),
    ]
}

/// An error, with the result of the reload.
#[derive(Serialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
struct ReloadFailure {
    #[serde(flatten)]
    error: ErrorBody,
    #[serde(flatten)]
    result: Reloaded,
}

async fn reload(State(state): State<SharedState>) -> Result<Response, ApiError> {
    let unavailable = || ApiError::unavailable(&"the node is starting or stopping");
    let requests = state.reloads.get().ok_or_else(unavailable)?;
    let result = Reloaded::request(requests).await.ok_or_else(unavailable)?;
    let Some(error) = result.error() else {
        return Ok(Json(result).into_response());
    };
    let failed = Extension(Failed(error.clone()));
    let field = result.failed.first().map(|it| it.setting.clone());
    let error = ErrorBody { error, field };
    Ok((
        StatusCode::CONFLICT,
        failed,
        Json(ReloadFailure { error, result }),
    )
        .into_response())
}
