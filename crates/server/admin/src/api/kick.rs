//! `DELETE /clients/{id}`: closes a client's connection.

use axum::Json;
use axum::extract::State;
use axum::http::StatusCode;
use axum::response::{IntoResponse as _, Response};
use magpie_access::Scope::Backend;
use magpie_codec::Text;
use magpie_state::ClientId;
use serde::{Deserialize, Serialize};

use super::target::Targets;
use crate::error::ApiError;
use crate::extract::{Path, Query};
use crate::peer_query::PeerQuery;
use crate::route::Route;
use crate::state::{self, SharedState};

pub(super) fn routes() -> Vec<Route> {
    vec![
        Route::delete("/clients/{id}", kick)
            .scopes(&[Backend])
            .per_node()
            .audited("client.kick")
            .doc("kickClient", "Disconnect a client of this node, or of any. An MQTT 5 client gets reason code 0x98. It may reconnect at once.")
            .parameter("id", "The client identifier.")
            .response_of::<Kicked>(200, "With `node` or `nodes=all`: the connection is closing.")
            .response(204, "Without either: the connection is closing.")
            .response(404, "The client is not connected to a selected node.")
            .response(503, "The node is starting, or the client may be on a node that does not respond."),
    ]
}

/// Disconnects a client of one node, and returns whether it was connected.
#[derive(Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct KickQuery {
    client: String,
}

impl PeerQuery for KickQuery {
    const KIND: &'static str = "clients.kick";
    type Answer = bool;

    async fn answer(self, state: &state::State) -> Result<bool, ApiError> {
        let node = state.node()?;
        let client = Text::try_from(self.client.as_str()).map(ClientId);
        Ok(client.is_ok_and(|client| node.kick(&client)))
    }
}

/// A client that was disconnected.
#[derive(Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub struct Kicked {
    /// The name of the node that it was connected to.
    pub node: String,
}

async fn kick(
    State(state): State<SharedState>,
    Path(client): Path<String>,
    Query(targets): Query<Targets>,
) -> Result<Response, ApiError> {
    let kick = KickQuery {
        client: client.clone(),
    };
    let kicked = targets.find_client(&state, &client, kick, |was_there| was_there.then_some(0));
    let (node, _) = kicked.await?;
    if targets.is_default() {
        return Ok(StatusCode::NO_CONTENT.into_response());
    }
    Ok(Json(Kicked { node }).into_response())
}
