//! The health checks and `/metrics`: for load balancers, container runtimes and scripts.

use axum::extract::State;
use axum::http::header::CONTENT_TYPE;
use axum::http::{HeaderName, StatusCode};
use magpie_broker::Node;
use magpie_cluster::Readiness;

use crate::api::rebalance;
use crate::metrics::memory::MemoryUse;
use crate::state::SharedState;

/// 200 as long as the process responds.
pub(crate) async fn livez() -> &'static str {
    "ok\n"
}

/// 200 while the node accepts clients, else 503 with the reason in one line.
pub(crate) async fn readyz(State(state): State<SharedState>) -> (StatusCode, String) {
    match state.readiness() {
        Readiness::Ready => verdict("ready", rebalance::objection(&state)),
        Readiness::NotReady(why) => verdict("ready", Some(why)),
    }
}

/// As [`readyz`], but after a start only once the node counts towards the majorities of its Raft groups. A standby can pass it.
pub(crate) async fn syncedz(State(state): State<SharedState>) -> (StatusCode, String) {
    let objection = match state.fitness() {
        Readiness::Ready => state
            .cluster()
            .ok()
            .and_then(|it| it.health.sync_objection())
            .or_else(|| rebalance::objection(&state)),
        Readiness::NotReady(why) => Some(why),
    };
    verdict("synced", objection)
}

/// 200 unless stopping the node now would cost a Raft group its majority, or another replica the source of its history.
pub(crate) async fn stoppablez(State(state): State<SharedState>) -> (StatusCode, String) {
    let objection = state
        .cluster()
        .ok()
        .and_then(|it| it.health.stop_objection());
    verdict("stoppable", objection)
}

fn verdict(passed: &str, objection: Option<String>) -> (StatusCode, String) {
    match objection {
        None => (StatusCode::OK, format!("{passed}\n")),
        Some(why) => (
            StatusCode::SERVICE_UNAVAILABLE,
            format!("{}\n", why.replace('\n', " ")),
        ),
    }
}

/// In the text format of Prometheus.
pub(crate) async fn metrics(
    State(state): State<SharedState>,
) -> ([(HeaderName, &'static str); 1], String) {
    if let Some(memory) = MemoryUse::of(&state) {
        memory.export();
    }
    if let Ok(cluster) = state.cluster() {
        let is_exposed = crate::protection::has_exposed_groups(&state, cluster);
        magpie_metrics::GROUPS_EXPOSED.set(f64::from(is_exposed));
    }
    let latencies = state.node().map(Node::latencies).unwrap_or_default();
    let text = state
        .metrics
        .scrape(&state.readiness(), state.cluster().ok(), &latencies);
    ([(CONTENT_TYPE, "text/plain; version=0.0.4")], text)
}
