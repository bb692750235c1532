//! Lets a request see the changes that an earlier one has made through another node.
//!
//! Each node reads users, rules and members from its own copy of the control state, which lags.
//! Behind a load balancer, a script would otherwise not find the user that it has just added.

use std::time::Duration;

use axum::extract::Request;
use axum::http::Method;
use axum::middleware::Next;
use axum::response::Response;
use magpie_cluster::Readiness;

use crate::error::ApiError;
use crate::state::{SharedState, State};

/// The wait beyond the cluster's latency. It is well below the timeout of a query between nodes, which may include this wait.
const WITHIN: Duration = Duration::from_secs(1);

/// Waits until this node has applied what the control group has committed so far.
///
/// It never fails, because operators need the last known state when the quorum is lost. A node that
/// is not ready does not wait: load balancers use it only in that case.
pub(crate) async fn catch_up(state: &State) {
    if state.fitness() == Readiness::Ready
        && let Ok(cluster) = state.cluster()
    {
        let within = WITHIN + cluster.access.confirmation_latency();
        let _ = tokio::time::timeout(within, state.current_cluster()).await;
    }
}

/// Middleware that catches up before the handler runs.
pub(crate) async fn before(state: SharedState, request: Request, next: Next) -> Response {
    catch_up(&state).await;
    next.run(request).await
}

/// Middleware that refuses a backend's change while a starting node has only the settings of its own file. It would skip the cluster's publish
/// check, or deny that a feature is enabled.
pub(crate) async fn require_settings(
    state: SharedState,
    request: Request,
    next: Next,
) -> Result<Response, ApiError> {
    let cluster = state.formed_cluster();
    if request.method() != Method::GET && cluster.is_ok_and(|it| it.settings.is_provisional()) {
        magpie_failpoint::case!("a backend's change comes before the cluster's settings");
        let what = "the node is waiting for the cluster's settings: try again, or use a ready node";
        return Err(ApiError::unavailable(&what));
    }
    Ok(next.run(request).await)
}
