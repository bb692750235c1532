//! `/drain`: moves clients and leaderships off this node before it is stopped.

use axum::extract::State;
use axum::http::StatusCode;
use magpie_access::Scope::Admin;

use crate::error::ApiError;
use crate::route::Route;
use crate::state::SharedState;

pub(super) fn routes() -> Vec<Route> {
    vec![
        Route::post("/drain", drain)
            .scopes(&[Admin])
            .audited("node.drain")
            .doc(
                "drainNode",
                "Drain this node before stopping it. It becomes not ready, hands over its leaderships and disconnects its clients gradually. It accepts \
                 no clients until it is restarted.",
            )
            .response(202, "Draining has begun. `/status` shows the progress in `draining`, `clients` and `groups[].leading`."),
    ]
}

async fn drain(State(state): State<SharedState>) -> Result<StatusCode, ApiError> {
    state.node()?;
    // The next request must already see the node as draining.
    state.stop();
    state.drain_asked.notify_one();
    Ok(StatusCode::ACCEPTED)
}
