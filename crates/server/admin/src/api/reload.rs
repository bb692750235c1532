//! `/reload`: reloads the settings, certificates and secrets of one node, or of all.

use std::time::Duration;

use axum::extract::State;
use axum::http::StatusCode;
use axum::response::{IntoResponse as _, Response};
use axum::{Extension, Json};
use futures::future::join_all;
use magpie_access::Scope::Admin;
use serde::{Deserialize, Serialize};
use serde_json::json;

use super::nodes;
use super::target::{self, Targets, UNKNOWN};
use crate::audit::Details;
use crate::error::Failed;
use crate::error::{ApiError, ErrorBody};
use crate::extract::Query;
use crate::peer_query::{self, Gathered, MissingNode, PeerQuery};
pub use crate::reload::{FileProblem, ReloadRequest, Reloaded};
use crate::route::Route;
use crate::state::{self, SharedState};

pub(super) fn routes() -> Vec<Route> {
    vec![
        Route::post("/reload", reload)
            .scopes(&[Admin])
            .per_node()
            .audited("node.reload")
            .doc("reload", "Reload the settings, certificates and secrets of this node, and reopen its audit log. Each node reads its own files.")
            .response_of::<ReloadReport>(200, "Nothing has failed.")
            .response(404, UNKNOWN)
            .response_of::<ReloadFailure>(409, "A file is unusable, and its previous value stays in use; or with `nodes=all`, a node does not respond. The others were reloaded."),
    ]
}

/// The result of the named or the responding node, and on request that of each node.
#[derive(Default, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema), schemars(rename = "Reloaded"))]
pub struct ReloadReport {
    /// The result of one node.
    #[serde(flatten)]
    pub result: Reloaded,
    /// With `nodes=all`: the nodes that responded.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub nodes: Vec<ReloadedNode>,
    /// With `nodes=all`: the other nodes, which may still use their previous values.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub missing: Vec<MissingNode>,
}

/// The result of a reload on one of several nodes.
#[derive(Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub struct ReloadedNode {
    /// The name of the node.
    pub node: String,
    /// Its result.
    #[serde(flatten)]
    pub result: Reloaded,
}

impl ReloadReport {
    /// One sentence with all failures, if there are any.
    pub fn error(&self) -> Option<String> {
        let failed = |it: &ReloadedNode| Some(format!("{}: {}", it.node, it.result.error()?));
        let mut errors = Vec::from_iter(self.nodes.iter().filter_map(failed));
        for MissingNode { node, error } in &self.missing {
            errors.push(format!("{node} may not have reloaded, because it {error}"));
        }
        if errors.is_empty() {
            return self.result.error();
        }
        Some(errors.join("; "))
    }
}

impl From<Reloaded> for ReloadReport {
    fn from(result: Reloaded) -> Self {
        Self {
            result,
            ..Self::default()
        }
    }
}

/// An error, with the result of the reload.
#[derive(Serialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
struct ReloadFailure {
    #[serde(flatten)]
    error: ErrorBody,
    #[serde(flatten)]
    report: ReloadReport,
}

/// Makes one node reload.
#[derive(Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct ReloadCommand {}

impl PeerQuery for ReloadCommand {
    const KIND: &'static str = "reload";
    /// Just below the timeout of the HTTP request.
    const WITHIN: Duration = Duration::from_secs(40);
    type Answer = Reloaded;

    async fn answer(self, state: &state::State) -> Result<Reloaded, ApiError> {
        let unavailable = || ApiError::unavailable(&"the node is starting or stopping");
        let requests = state.reloads.get().ok_or_else(unavailable)?;
        Reloaded::request(requests).await.ok_or_else(unavailable)
    }
}

async fn reload(
    State(state): State<SharedState>,
    Query(targets): Query<Targets>,
) -> Result<Response, ApiError> {
    let report = if targets.is_all() {
        reload_all(&state).await?
    } else {
        target::ask(&state, targets.node.as_deref(), ReloadCommand {})
            .await?
            .into()
    };
    let details = json!({ "node": targets.node, "all_nodes": targets.is_all() });
    let details = Extension(Details(details));
    let Some(error) = report.error() else {
        return Ok((details, Json(report)).into_response());
    };
    let failed = Extension(Failed(error.clone()));
    let field = report.result.failed.first().map(|it| it.setting.clone());
    let error = ErrorBody { error, field };
    let body = Json(ReloadFailure { error, report });
    Ok((StatusCode::CONFLICT, details, failed, body).into_response())
}

/// Includes the members that are down: one that is only partitioned returns with its old secrets.
async fn reload_all(state: &state::State) -> Result<ReloadReport, ApiError> {
    let cluster = state.formed_cluster()?;
    let mut members = cluster.status().members;
    members.sort_by_key(|it| !it.this);
    let mut reloads = Vec::new();
    for member in members {
        let id = nodes::id_of(&member)?;
        reloads.push(async move {
            (
                member.name,
                peer_query::one(cluster, id, &ReloadCommand {}).await,
            )
        });
    }
    let Gathered { answers, missing } = join_all(reloads).await.into_iter().collect();
    let result = answers
        .first()
        .map(|(_, own)| own.clone())
        .unwrap_or_default();
    let nodes = answers
        .into_iter()
        .map(|(node, result)| ReloadedNode { node, result });
    Ok(ReloadReport {
        result,
        nodes: nodes.collect(),
        missing,
    })
}
