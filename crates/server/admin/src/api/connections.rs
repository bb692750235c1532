//! `/clients/{id}/connections`: a client's recent connections, from the history of their events.

use std::cmp::Reverse;

use axum::Json;
use axum::extract::State;
use magpie_access::Scope::{Backend, Read};
use magpie_broker::history::{Code, PageQuery};
use magpie_state::partition::connection_topic;
use serde::{Deserialize, Serialize};

use super::clients::client_id;
use crate::error::ApiError;
use crate::extract::{Path, Query};
use crate::route::Route;
use crate::state::SharedState;

const LIMIT_DEFAULT: u32 = 20;

pub(super) fn routes() -> Vec<Route> {
    vec![
        Route::get("/clients/{id}/connections", list)
            .scopes(&[Read, Backend])
            .with_query()
            .doc(
                "listConnections",
                "List the ended connections of a client, newest first. It needs `cluster.connection_events`, and a history rule on `$events/connections/+`.",
            )
            .parameter("id", "The client identifier.")
            .response(200, "One page. It is empty for an unknown client."),
    ]
}

/// The query of a client's connections.
#[derive(Default, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(deny_unknown_fields)]
pub struct Params {
    /// The most connections to return: 1 to 1000, by default 20.
    pub limit: Option<u32>,
    /// The `next` of the previous page.
    pub before: Option<String>,
}

/// A page of a client's ended connections.
#[derive(Default, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub struct ConnectionList {
    /// The connections, newest first.
    pub connections: Vec<EndedConnection>,
    /// The `before` for the next page; null on the last page.
    pub next: Option<String>,
    /// Whether further connections are recorded: the events are on, and a history rule covers them.
    pub recorded: bool,
}

/// A connection that has ended.
#[derive(Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub struct EndedConnection {
    /// The authenticated user name; null if it had none.
    pub user: Option<String>,
    /// When it was opened, as Unix time in milliseconds.
    pub connected_ms: u64,
    /// When it ended, as Unix time in milliseconds.
    pub time_ms: u64,
    /// The name of its node.
    pub node: String,
    /// The client's IP address and port.
    pub address: String,
    /// Why it ended, such as `keep_alive_timeout` or `node_lost`. Later releases add causes.
    pub cause: String,
}

async fn list(
    State(state): State<SharedState>,
    Path(client): Path<String>,
    Query(params): Query<Params>,
) -> Result<Json<ConnectionList>, ApiError> {
    let node = state.node()?;
    let Some(topic) = connection_topic(&client_id(&client)?) else {
        return Ok(Json(ConnectionList::default()));
    };
    let query = PageQuery {
        limit: params.limit.or(Some(LIMIT_DEFAULT)),
        before: params.before,
        ..PageQuery::default()
    };
    let page = match node.history().page(&topic, &query).await {
        Err(failure) if matches!(failure.code, Code::NoHistory | Code::NotEnabled) => {
            return Ok(Json(ConnectionList::default()));
        }
        page => page?,
    };
    // The topic may also have notices of erasures.
    let payloads = page.messages.iter().filter_map(|it| it.payload.as_deref());
    let mut connections: Vec<EndedConnection> = payloads.flat_map(serde_json::from_str).collect();
    // The event of a connection on a dead node may follow those of later connections.
    connections.sort_by_key(|it| Reverse(it.connected_ms));
    Ok(Json(ConnectionList {
        connections,
        next: page.next,
        recorded: node.cluster().sessions.has_connection_events(),
    }))
}
