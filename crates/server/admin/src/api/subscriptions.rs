//! `/clients/{id}/subscriptions`: the subscriptions of a client, connected to any node or offline.

use std::collections::{BTreeMap, HashMap};

use axum::Json;
use axum::extract::State;
use magpie_access::Scope::{Backend, Read};
use magpie_broker::SubscriptionInfo;
use magpie_cluster::Cluster;
use magpie_codec::SubscriptionOptions;
use magpie_state::partition::{SessionSummary, StoredSession};
use magpie_state::{ClientId, NodeId};
use serde::{Deserialize, Serialize};

use super::clients::client_id;
use super::page::Page;
use crate::error::ApiError;
use crate::extract::{Path, Query};
use crate::peer_query::{self, Gathered, MissingNode, PeerQuery};
use crate::route::Route;
use crate::state::{self, SharedState};

/// The most entries on one page.
pub const LIMIT_MAX: usize = 10_000;

pub(super) fn routes() -> Vec<Route> {
    vec![
        Route::get("/clients/{id}/subscriptions", list)
            .scopes(&[Read, Backend])
            .with_query()
            .doc(
                "listSubscriptions",
                "List the subscriptions of a client, connected or offline",
            )
            .parameter("id", "The client identifier.")
            .response(200, "One page.")
            .response(404, "The client is not connected and has no session."),
    ]
}

#[derive(Serialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
struct SubscriptionList {
    /// Ordered by filter.
    subscriptions: Vec<Subscription>,
    /// The `after` for the next page; null on the last page.
    next: Option<String>,
}

/// A subscription of a client.
#[derive(Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub struct Subscription {
    /// The topic filter, with `$share/NAME/` if it is shared.
    pub filter: String,
    /// The maximum QoS: 0, 1 or 2.
    pub qos: u8,
    /// Whether the subscription is suspended because the client has lost the permission for it. No messages are queued meanwhile.
    pub resting: bool,
    /// The Subscription Identifier.
    pub id: Option<u32>,
    /// The option No Local.
    pub no_local: bool,
    /// The option Retain As Published.
    pub retain_as_published: bool,
}

/// Requests the subscriptions of a client from its node; `None` if it is not connected there.
#[derive(Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct SubscriptionsQuery {
    client: String,
}

impl PeerQuery for SubscriptionsQuery {
    const KIND: &'static str = "subscriptions";
    type Answer = Option<Vec<Subscription>>;

    async fn answer(self, state: &state::State) -> Result<Self::Answer, ApiError> {
        let found = state.node()?.subscriptions(&client_id(&self.client)?);
        Ok(found.map(|all| all.into_iter().map(Subscription::from).collect()))
    }
}

/// Requests the number of subscriptions of each of these clients that is connected to a node.
#[derive(Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct SubscriptionCountsQuery {
    clients: Vec<String>,
}

impl PeerQuery for SubscriptionCountsQuery {
    const KIND: &'static str = "subscriptions.counts";
    type Answer = Vec<(String, usize)>;

    async fn answer(self, state: &state::State) -> Result<Self::Answer, ApiError> {
        let node = state.node()?;
        let counts = self.clients.into_iter().filter_map(|client| {
            let count = node.client(&client_id(&client).ok()?)?.subscriptions;
            Some((client, count))
        });
        Ok(counts.collect())
    }
}

/// Counts the subscriptions of those `sessions` that end with their connections, by client id. Also
/// returns the nodes that did not respond, whose clients are left out.
pub(super) async fn count_unstored(
    cluster: &Cluster,
    sessions: &[SessionSummary],
) -> (HashMap<String, usize>, Vec<MissingNode>) {
    let mut holders = BTreeMap::<NodeId, Vec<String>>::new();
    for session in sessions.iter().filter(|it| it.session_expiry_s == 0) {
        if let Some((_, holder)) = session.attached {
            let clients = holders.entry(holder.node).or_default();
            clients.push(session.client.to_string());
        }
    }
    let asked = holders.into_iter().map(|(node, clients)| async move {
        let counts = peer_query::one(cluster, node, &SubscriptionCountsQuery { clients }).await;
        (cluster.name_of(node), counts)
    });
    let gathered = Gathered::from_iter(futures::future::join_all(asked).await);
    let counts = gathered.answers.into_iter().flat_map(|(_, counts)| counts);
    (counts.collect(), gathered.missing)
}

async fn list(
    State(state): State<SharedState>,
    Path(id): Path<String>,
    Query(page): Query<Page<LIMIT_MAX>>,
) -> Result<Json<SubscriptionList>, ApiError> {
    let limit = page.limit();
    let mut all = find(&state, &client_id(&id)?).await?;
    all.sort_unstable_by(|a, b| a.filter.cmp(&b.filter));
    if let Some(after) = &page.after {
        all.retain(|it| it.filter > *after);
    }
    let has_more = all.len() > limit;
    all.truncate(limit);
    let last = all.last().filter(|_| has_more);
    Ok(Json(SubscriptionList {
        next: last.map(|last| last.filter.clone()),
        subscriptions: all,
    }))
}

async fn find(state: &SharedState, client: &ClientId) -> Result<Vec<Subscription>, ApiError> {
    let cluster = state.formed_cluster()?;
    let absent = || {
        ApiError::not_found(format!(
            "client \"{client}\" is not connected, and has no session"
        ))
    };
    let session = cluster
        .inspector
        .session(client)
        .await?
        .ok_or_else(absent)?;
    let found = of_session(cluster, client, &session).await;
    let unknown = |MissingNode { node, error }| {
        ApiError::unavailable(&format!("the client is connected to {node}, which {error}"))
    };
    found.map_err(unknown)?.ok_or_else(absent)
}

/// The subscriptions of a session; `None` if it has just ended with its connection.
pub(super) async fn of_session(
    cluster: &Cluster,
    client: &ClientId,
    session: &StoredSession,
) -> Result<Option<Vec<Subscription>>, MissingNode> {
    let holder = session.attached.map(|(_, holder)| holder.node);
    // A session that ends with its connection is stored without them: only the node of the connection knows.
    let Some(holder) = holder.filter(|_| session.session_expiry_s == 0) else {
        let stored = session.subscriptions.iter().map(Subscription::from);
        return Ok(Some(stored.collect()));
    };
    let wanted = SubscriptionsQuery {
        client: client.to_string(),
    };
    let answer = peer_query::one(cluster, holder, &wanted).await;
    answer.map_err(|error| MissingNode {
        node: cluster.name_of(holder),
        error: error.to_string(),
    })
}

impl Subscription {
    const fn new(filter: String, options: SubscriptionOptions, id: Option<u32>) -> Self {
        Self {
            filter,
            qos: options.qos as u8,
            resting: false,
            id,
            no_local: options.no_local,
            retain_as_published: options.retain_as_published,
        }
    }
}

impl From<SubscriptionInfo> for Subscription {
    fn from(info: SubscriptionInfo) -> Self {
        Self::new(info.filter, info.options, info.id)
    }
}

impl From<&magpie_state::StoredSubscription> for Subscription {
    fn from(stored: &magpie_state::StoredSubscription) -> Self {
        // A suspended subscription shows the QoS that it will have again.
        let suspended = stored.suspended_qos();
        Self {
            qos: suspended.unwrap_or(stored.options.qos) as u8,
            resting: suspended.is_some(),
            ..Self::new(stored.filter.to_string(), stored.options, stored.id)
        }
    }
}
