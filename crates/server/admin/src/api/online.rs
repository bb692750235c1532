//! `/online`: which of many users have a connected client.

use std::collections::HashSet;

use axum::Json;
use axum::extract::State;
use magpie_access::Scope::{Backend, Read};
use serde::{Deserialize, Serialize};

use crate::error::ApiError;
use crate::extract::{Body, LIST_BYTES_MAX};
use crate::peer_query::{self, MissingNode, PeerQuery};
use crate::route::Route;
use crate::state::{self, SharedState};

const USERS_MAX: usize = 1000;

pub(super) fn routes() -> Vec<Route> {
    vec![
        Route::post("/online", list)
            .scopes(&[Read, Backend])
            .body_bytes_max(LIST_BYTES_MAX)
            .doc(
                "listOnlineUsers",
                "Check which of up to 1,000 users have a connected client",
            )
            .response(200, "The users that are online."),
    ]
}

/// The users to check.
// Both the body of the request and the query between nodes.
#[derive(Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(deny_unknown_fields)]
pub(crate) struct OnlineQuery {
    /// User names.
    #[cfg_attr(test, schemars(length(max = USERS_MAX)))]
    users: Vec<String>,
}

#[derive(Serialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
struct Online {
    /// The users with a connected client, in the order of the request.
    online: Vec<String>,
    /// Nodes that did not respond.
    missing: Vec<MissingNode>,
}

impl PeerQuery for OnlineQuery {
    const KIND: &'static str = "online";
    type Answer = Vec<String>;

    async fn answer(self, state: &state::State) -> Result<Vec<String>, ApiError> {
        Ok(state.node()?.online(self.users.into_iter().collect()).await)
    }
}

async fn list(
    State(state): State<SharedState>,
    Body(wanted): Body<OnlineQuery>,
) -> Result<Json<Online>, ApiError> {
    if wanted.users.len() > USERS_MAX {
        let what = format!(
            "{} users are too many for one request: the limit is {USERS_MAX}",
            wanted.users.len()
        );
        return Err(ApiError::bad_request(&what).field("users"));
    }
    let gathered = peer_query::all(state.formed_cluster()?, &wanted).await;
    let answers = gathered.answers.into_iter();
    let mut online: HashSet<String> = answers.flat_map(|(_, users)| users).collect();
    let users = wanted.users.into_iter();
    Ok(Json(Online {
        online: users.filter(|user| online.remove(user)).collect(),
        missing: gathered.missing,
    }))
}
