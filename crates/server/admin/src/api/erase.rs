//! `/users/{name}/data`: erases a user's memberships, sessions, connections and retained messages, and on request all messages that
//! the user sent.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use axum::extract::State;
use axum::{Extension, Json};
use futures::stream::{self, StreamExt as _};
use magpie_access::Scope::Backend;
use magpie_codec::{Text, TopicFilter, TopicName};
use magpie_state::{Erasure, PartitionId};
use serde::{Deserialize, Serialize};
use serde_json::json;

use super::clients::client_id;
use super::devices::SessionPage;
use super::erasures::{self, ErasedMessages};
use super::memberships;
use crate::access::Identity;
use crate::audit::Details;
use crate::error::{ApiError, CLUSTER_REFUSES};
use crate::extract::{Path, Query};
use crate::peer_query::{self, MissingNode, PeerQuery};
use crate::route::Route;
use crate::state::{self, SharedState};

/// Sessions that are ended at once.
const ENDING: usize = 16;
/// Retained messages that are looked for at once, in each partition.
const RETAINED: usize = 64;
/// A will that became due with the last connection is retained by then, plus the cluster's latency.
const WILLS_WITHIN: Duration = Duration::from_secs(1);

pub(super) fn routes() -> Vec<Route> {
    vec![
        Route::delete("/users/{name}/data", erase)
            .scopes(&[Backend])
            .with_query()
            .audited("user.erase")
            .doc(
                "eraseUserData",
                "Erase a user's memberships, sessions, connections, and retained and scheduled messages. A user who can still authenticate can reconnect with a new session: first revoke \
                 the user's tokens, or remove or ban the user.",
            )
            .parameter("name", "The user name.")
            .response(200, "The data is erased.")
            .response(409, CLUSTER_REFUSES)
            .response(503, "The node is starting, or a part of the cluster does not respond. Retrying is safe."),
    ]
}

/// The query that erases a user's data.
#[derive(Clone, Copy, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(deny_unknown_fields)]
pub struct Params {
    /// Also erase all messages that the user sent, from history and from the queues of other users.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    #[cfg_attr(test, schemars(!skip_serializing_if))]
    pub messages: bool,
    /// With `messages`: also remove the data from all disks now, and wait for that, as `POST /erasures/flush` does.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    #[cfg_attr(test, schemars(!skip_serializing_if))]
    pub wait: bool,
}

/// The result of erasing a user's data.
#[derive(Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub struct Erased {
    /// The number of sessions that were deleted.
    pub sessions: usize,
    /// The number of connections that were closed.
    pub connections: usize,
    /// The number of retained messages that were deleted. Those stored in data format 1 have no owner, and stay.
    // The released schema allows null.
    #[cfg_attr(test, schemars(with = "Option<usize>"))]
    pub retained: usize,
    /// The number of group memberships that were removed.
    pub memberships: usize,
    /// Present if the messages that the user sent were erased.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub messages: Option<ErasedMessages>,
    /// Nodes that did not close their connections.
    pub missing: Vec<MissingNode>,
}

/// Closes the connections of a user on one node, and returns their client identifiers.
#[derive(Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct KickUserQuery {
    user: String,
}

impl PeerQuery for KickUserQuery {
    const KIND: &'static str = "kick-user";
    type Answer = Vec<String>;

    async fn answer(self, state: &state::State) -> Result<Vec<String>, ApiError> {
        let kicked = state.node()?.kick_user(self.user).await;
        Ok(kicked.iter().map(ToString::to_string).collect())
    }
}

/// Topics of retained messages that a user has published, in these partitions.
#[derive(Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct UserRetainedQuery {
    user: String,
    partitions: Vec<u16>,
}

impl PeerQuery for UserRetainedQuery {
    const KIND: &'static str = "retained-of-user";
    type Answer = Vec<String>;

    async fn answer(self, state: &state::State) -> Result<Vec<String>, ApiError> {
        let partitions: Vec<_> = self.partitions.into_iter().map(PartitionId).collect();
        let topics =
            state
                .formed_cluster()?
                .inspector
                .owned_retained(&partitions, &self.user, RETAINED);
        let topics = topics.await?.into_iter();
        Ok(topics.map(|topic| topic.as_str().to_owned()).collect())
    }
}

async fn erase(
    State(state): State<SharedState>,
    Extension(identity): Extension<Identity>,
    Path(name): Path<String>,
    Query(params): Query<Params>,
) -> Result<(Extension<Details>, Json<Erased>), ApiError> {
    let Params { messages, wait } = params;
    if wait && !messages {
        return Err(ApiError::bad_request(&"wait needs messages=true").field("wait"));
    }
    // In a task of its own, so that it completes even if the caller disconnects.
    let erasing = tokio::spawn(erase_all(Arc::clone(&state), identity, name, params));
    let erased = erasing.await;
    let erased = erased.unwrap_or_else(|error| Err(ApiError::unavailable(&error)))?;
    let details = json!({ "sessions": erased.sessions, "connections": erased.connections, "retained": erased.retained, "memberships": erased.memberships, "messages": messages, "wait": wait });
    Ok((Extension(Details(details)), Json(erased)))
}

async fn erase_all(
    state: SharedState,
    identity: Identity,
    user: String,
    params: Params,
) -> Result<Erased, ApiError> {
    state.formed_cluster()?.outages.check_all()?;
    // Before connections are closed: with some of them their session ends, too.
    let mut clients = sessions(&state, &user).await?;
    if let (true, Ok(user)) = (params.messages, Text::try_from(user.as_str())) {
        state
            .current_cluster()
            .await?
            .erasures
            .remember_chats(&user)
            .await?;
    }
    let memberships = memberships::remove_all(state.formed_cluster()?, &identity, &user).await;
    let memberships = memberships
        .map_err(|error| error.context("not all memberships were removed, repeat the request"))?;
    let kick = KickUserQuery { user: user.clone() };
    let kicked = peer_query::all(state.formed_cluster()?, &kick).await;
    let mut connections = 0;
    for client in kicked.answers.into_iter().flat_map(|(_, kicked)| kicked) {
        connections += 1;
        clients.insert(client);
    }
    let all = clients.len();
    let ending = clients.into_iter().map(|client| {
        let (state, user) = (Arc::clone(&state), user.clone());
        async move {
            // Another user may have taken the client id since.
            state
                .formed_cluster()?
                .inspector
                .end_session(&client_id(&client)?, Some(&user))
                .await
                .map_err(ApiError::from)
        }
    });
    let ended: Vec<Result<bool, ApiError>> = stream::iter(ending)
        .buffer_unordered(ENDING)
        .collect()
        .await;
    let failed = ended.iter().filter(|ended| ended.is_err()).count();
    if let Some(error) = ended.into_iter().find_map(Result::err) {
        return Err(error.context(&format!(
            "{failed} of {all} sessions were not deleted, repeat the request"
        )));
    }
    // Last: an end may have published a will.
    let retained = clear_retained(&state, &user).await?;
    let (cluster, mut messages) = (state.formed_cluster()?, None);
    if let Ok(user) = Text::try_from(user.as_str()) {
        cluster.scheduler.cancel_all_of(&user).await?;
    }
    super::tokens::erase_name(&state, &user).await?;
    if params.messages {
        let sender = Text::try_from(user.as_str());
        let sender = sender.map_err(|_| ApiError::bad_request(&"not a user name").field("name"))?;
        messages =
            Some(erasures::erase_messages(cluster, Erasure::Sender(sender), params.wait).await?);
    }
    Ok(Erased {
        messages,
        sessions: all,
        connections,
        retained,
        memberships,
        missing: kicked.missing,
    })
}

/// Removes the retained messages that a user has published, and counts them.
async fn clear_retained(state: &SharedState, user: &str) -> Result<usize, ApiError> {
    let cluster = state.formed_cluster()?;
    let Ok(owner) = Text::try_from(user) else {
        // No client can have this name.
        return Ok(0);
    };
    // Those of QoS 0 may be on their way.
    cluster
        .retained
        .settle(&[TopicFilter::from_static("#")])
        .await;
    let (mut cleared, mut has_waited) = (0, false);
    loop {
        let wanted = |partitions| UserRetainedQuery {
            user: user.to_owned(),
            partitions,
        };
        let page = peer_query::of_sessions(cluster, wanted).await;
        if let Some(missing) = page.missing.first() {
            let what = format!(
                "the sessions are deleted, but not all retained messages, repeat the request: {} {}",
                missing.node, missing.error
            );
            return Err(ApiError::unavailable(&what));
        }
        let topics = page.answers.into_iter().flat_map(|(_, topics)| topics);
        let topics: Result<Vec<_>, _> = topics.map(TopicName::try_from).collect();
        let topics = topics.map_err(|error| ApiError::unavailable(&error))?;
        if topics.is_empty() {
            if has_waited {
                return Ok(cleared);
            }
            has_waited = true;
            // A will needs a confirmation of the policy, reads of memberships, and a commit.
            let latency =
                cluster.access.confirmation_latency() + cluster.members.idle_commit_time() * 3;
            tokio::time::sleep(WILLS_WITHIN + latency).await;
            continue;
        }
        let clearing = topics
            .iter()
            .map(|topic| cluster.retained.erase(topic, &owner));
        let clearing = stream::iter(clearing.collect::<Vec<_>>()).buffer_unordered(ENDING);
        let done: Vec<_> = clearing.collect().await;
        for is_erased in done {
            cleared += usize::from(is_erased?);
        }
    }
}

/// The clients that have a session of the user.
async fn sessions(state: &SharedState, user: &str) -> Result<BTreeSet<String>, ApiError> {
    let cluster = state.formed_cluster()?;
    let mut clients = BTreeSet::new();
    let mut after: Option<String> = None;
    loop {
        let page = SessionPage::read(cluster, user, after.as_deref()).await;
        if let Some(missing) = page.missing.first() {
            let what = format!("nothing was changed: {} {}", missing.node, missing.error);
            return Err(ApiError::unavailable(&what));
        }
        clients.extend(page.clients);
        match page.next {
            Some(next) => after = Some(next),
            None => return Ok(clients),
        }
    }
}
