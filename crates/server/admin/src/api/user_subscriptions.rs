//! `/users/{name}/subscriptions/{filter}`: changes a subscription in all sessions of a user, connected or offline.
//!
//! First every node changes it for its connected clients. Then the sessions of the user are listed, and those that no node has reported are changed one
//! by one; most of them are offline. Retrying a request is safe.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use axum::extract::State;
use axum::{Extension, Json};
use futures::stream::{self, StreamExt as _};
use magpie_access::Scope::Backend;
use magpie_broker::{Away, Outcome, SubscriptionChange, WantedOptions};
use magpie_codec::{QoS, ReasonCode, TopicFilter};
use serde::{Deserialize, Serialize};
use serde_json::json;

use super::clients::client_id;
use super::devices::SessionPage;
use crate::audit::Details;
use crate::error::{ApiError, CLUSTER_REFUSES};
use crate::extract::{OptionalBody, Path};
use crate::peer_query::{self, MissingNode, PeerQuery};
use crate::route::Route;
use crate::state::{self, SharedState};

/// Sessions that are settled at once.
const SETTLING: usize = 64;
/// A client that moves between nodes, or whose connection does not answer, is looked at again with this pause ...
const LOOK_AFTER: Duration = Duration::from_millis(100);
/// ... until then, counted from the request: the answer has to come before a request is given up.
const SETTLED_WITHIN: Duration = Duration::from_secs(8);

pub(super) fn routes() -> Vec<Route> {
    vec![
        Route::put("/users/{name}/subscriptions/{filter}", put)
            .scopes(&[Backend])
            .audited("user.subscribe")
            .doc("subscribeUser", "Subscribe all sessions of a user, including offline ones. Messages are queued for them from then on.")
            .parameter("name", "The user name.")
            .parameter("filter", "The topic filter. It cannot be a shared subscription. `$queue/FILTER` joins no share group here.")
            .response(200, "The result for each session. Retrying is safe.")
            .response(409, CLUSTER_REFUSES),
        Route::delete("/users/{name}/subscriptions/{filter}", end)
            .scopes(&[Backend])
            .audited("user.unsubscribe")
            .doc("unsubscribeUser", "Unsubscribe all sessions of a user")
            .parameter("name", "The user name.")
            .parameter("filter", "The topic filter. It cannot be a shared subscription. `$queue/FILTER` also leaves its share group.")
            .response(200, "The result for each session. Retrying is safe.")
            .response(409, CLUSTER_REFUSES),
    ]
}

/// Subscription options. One that is left out stays unchanged; a new subscription has QoS 1 and no flags.
#[derive(Default, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(deny_unknown_fields)]
pub struct SubscriptionOptions {
    /// The maximum QoS.
    #[cfg_attr(test, schemars(range(max = 2)))]
    pub qos: Option<u8>,
    /// The option No Local.
    pub no_local: Option<bool>,
    /// The option Retain As Published.
    pub retain_as_published: Option<bool>,
}

/// The result of changing a subscription in all sessions of a user.
#[derive(Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub struct ChangeReport {
    /// The clients whose session was changed.
    pub changed: Vec<String>,
    /// The clients whose session needed no change.
    pub unchanged: Vec<String>,
    /// The clients whose session could not be changed.
    pub refused: Vec<RefusedClient>,
    /// Nodes that did not respond. Their clients and sessions are in none of the lists.
    pub missing: Vec<MissingNode>,
}

/// A client whose session could not be changed.
#[derive(Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub struct RefusedClient {
    /// The client identifier.
    pub client: String,
    /// The reason.
    pub error: String,
}

/// Changes the subscription for the clients of a user on one node, or for one of them.
#[derive(Clone, Default, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct ChangeSubscriptionQuery {
    user: String,
    #[serde(skip_serializing_if = "Option::is_none")]
    client: Option<String>,
    filter: String,
    /// Unsubscribes.
    ends: bool,
    #[serde(skip_serializing_if = "Option::is_none")]
    qos: Option<u8>,
    #[serde(skip_serializing_if = "Option::is_none")]
    no_local: Option<bool>,
    #[serde(skip_serializing_if = "Option::is_none")]
    retain_as_published: Option<bool>,
}

/// The result for one client.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(crate) struct ClientResult {
    client: String,
    changed: bool,
    /// Why the change failed.
    refused: Option<String>,
}

impl PeerQuery for ChangeSubscriptionQuery {
    const KIND: &'static str = "change-subscription";
    type Answer = Vec<ClientResult>;

    async fn answer(self, state: &state::State) -> Result<Vec<ClientResult>, ApiError> {
        let only = self.client.as_deref().map(client_id).transpose()?;
        let change = self.change()?;
        let node = state.node()?;
        let report = node
            .change_subscription(&self.user, only.as_ref(), &change)
            .await;
        let results = report.into_iter();
        Ok(results
            .map(|(client, outcome)| ClientResult::new(client.to_string(), outcome))
            .collect())
    }
}

async fn put(
    State(state): State<SharedState>,
    Path((name, filter)): Path<(String, String)>,
    OptionalBody(options): OptionalBody<SubscriptionOptions>,
) -> Result<(Extension<Details>, Json<ChangeReport>), ApiError> {
    let query = ChangeSubscriptionQuery {
        user: name,
        filter,
        qos: options.qos,
        no_local: options.no_local,
        retain_as_published: options.retain_as_published,
        ..ChangeSubscriptionQuery::default()
    };
    change_all(state, query).await
}

async fn end(
    State(state): State<SharedState>,
    Path((name, filter)): Path<(String, String)>,
) -> Result<(Extension<Details>, Json<ChangeReport>), ApiError> {
    let query = ChangeSubscriptionQuery {
        user: name,
        filter,
        ends: true,
        ..ChangeSubscriptionQuery::default()
    };
    change_all(state, query).await
}

async fn change_all(
    state: SharedState,
    query: ChangeSubscriptionQuery,
) -> Result<(Extension<Details>, Json<ChangeReport>), ApiError> {
    let change = query.change()?;
    // In a task of its own, so that it completes even if the caller disconnects.
    let settling = tokio::spawn(settle_all(Arc::clone(&state), query, change));
    let report = settling.await;
    let report = report.unwrap_or_else(|error| Err(ApiError::unavailable(&error)))?;
    let details = json!({ "changed": report.changed.len(), "refused": report.refused.len(), "missing": report.missing.len() });
    Ok((Extension(Details(details)), Json(report)))
}

async fn settle_all(
    state: SharedState,
    query: ChangeSubscriptionQuery,
    change: SubscriptionChange,
) -> Result<ChangeReport, ApiError> {
    let cluster = state.formed_cluster()?;
    let deadline = Instant::now() + SETTLED_WITHIN;
    let connected = peer_query::all(cluster, &query).await;
    let mut missing = connected.missing;
    let results = connected
        .answers
        .into_iter()
        .flat_map(|(_, results)| results);
    let mut results: BTreeMap<_, _> = results.map(|it| (it.client.clone(), it)).collect();
    let mut after: Option<String> = None;
    loop {
        let page = SessionPage::read(cluster, &query.user, after.as_deref()).await;
        peer_query::add_missing(&mut missing, page.missing);
        let clients = page
            .clients
            .iter()
            .filter(|client| page.next.as_ref().is_none_or(|next| *client <= next))
            .filter(|client| !results.contains_key(*client));
        let settling: Vec<_> = clients
            .map(|client| settle(&state, &query, &change, client.clone(), deadline))
            .collect();
        let settled: Vec<Settled> = stream::iter(settling)
            .buffer_unordered(SETTLING)
            .collect()
            .await;
        for settled in settled {
            match settled {
                Settled::Done(it) => drop(results.insert(it.client.clone(), it)),
                Settled::Gone => {}
                Settled::Silent(silent) => peer_query::add_missing(&mut missing, vec![silent]),
            }
        }
        match page.next {
            Some(next) => after = Some(next),
            None => break,
        }
    }
    Ok(ChangeReport::new(results.into_values(), missing))
}

/// The outcome for a session that no node has reported.
enum Settled {
    Done(ClientResult),
    Gone,
    /// The node of its connection did not respond.
    Silent(MissingNode),
}

async fn settle(
    state: &SharedState,
    query: &ChangeSubscriptionQuery,
    change: &SubscriptionChange,
    client: String,
    deadline: Instant,
) -> Settled {
    let refused = |client, why: &dyn ToString| {
        let refused = Some(why.to_string());
        Settled::Done(ClientResult {
            client,
            changed: false,
            refused,
        })
    };
    let (Ok(cluster), Ok(node), Ok(id)) =
        (state.formed_cluster(), state.node(), client_id(&client))
    else {
        return Settled::Gone;
    };
    loop {
        match node
            .change_away_subscription(&query.user, &id, change)
            .await
        {
            Ok(Away::Settled(outcome)) => return Settled::Done(ClientResult::new(client, outcome)),
            Ok(Away::Gone) => return Settled::Gone,
            Ok(Away::Moved) => {}
            Ok(Away::Connected(holder)) => {
                let only = ChangeSubscriptionQuery {
                    client: Some(client.clone()),
                    ..query.clone()
                };
                match peer_query::one(cluster, holder, &only).await {
                    Ok(results) => {
                        if let Some(result) = results.into_iter().next() {
                            return Settled::Done(result);
                        }
                    }
                    Err(error) => {
                        return Settled::Silent(MissingNode {
                            node: cluster.name_of(holder),
                            error: error.to_string(),
                        });
                    }
                }
            }
            Err(error) => return refused(client, &format!("{error}: repeat the request")),
        }
        if Instant::now() + LOOK_AFTER > deadline {
            let why =
                "the client moved, or its connection did not respond in time: repeat the request";
            return refused(client, &why);
        }
        tokio::time::sleep(LOOK_AFTER).await;
    }
}

impl ChangeSubscriptionQuery {
    fn change(&self) -> Result<SubscriptionChange, ApiError> {
        let filter = TopicFilter::try_from(self.filter.as_str());
        let filter = filter.map_err(|error| ApiError::bad_request(&error).field("filter"))?;
        if filter.is_shared() {
            let what = "a shared subscription cannot be set for a user: each member has to subscribe itself";
            return Err(ApiError::bad_request(&what).field("filter"));
        }
        let qos = self.qos.map(|qos| QoS::from_u8(qos).ok_or(qos)).transpose();
        let qos = qos.map_err(|_| ApiError::bad_request(&"qos must be 0, 1 or 2").field("qos"))?;
        Ok(SubscriptionChange {
            filter,
            wanted: (!self.ends).then_some(WantedOptions {
                qos,
                no_local: self.no_local,
                retain_as_published: self.retain_as_published,
            }),
        })
    }
}

impl ClientResult {
    fn new(client: String, outcome: Outcome) -> Self {
        Self {
            client,
            changed: outcome == Ok(true),
            refused: outcome.err().map(|reason| why(reason).to_owned()),
        }
    }
}

impl ChangeReport {
    fn new(results: impl Iterator<Item = ClientResult>, missing: Vec<MissingNode>) -> Self {
        let mut report = Self {
            changed: Vec::new(),
            unchanged: Vec::new(),
            refused: Vec::new(),
            missing,
        };
        for ClientResult {
            client,
            changed,
            refused,
        } in results
        {
            match refused {
                Some(error) => report.refused.push(RefusedClient { client, error }),
                None if changed => report.changed.push(client),
                None => report.unchanged.push(client),
            }
        }
        report
    }
}

const fn why(reason: ReasonCode) -> &'static str {
    match reason {
        ReasonCode::NotAuthorized => {
            "the client has no permission for this filter, or it is that of a membership: magpie ctl explain says why"
        }
        ReasonCode::QuotaExceeded => {
            "session.max_subscriptions_per_client is reached, the cluster's routing table is full, or the nodes have no memory left (memory_max)"
        }
        ReasonCode::TopicFilterInvalid => "the filter has more levels than session.topic_levels",
        _ => "a partition does not answer: repeat the request",
    }
}
