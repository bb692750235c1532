//! `/users/{name}/devices`: the clients of a user, connected or offline.

use std::collections::BTreeMap;
use std::time::Duration;

use axum::Json;
use axum::extract::State;
use futures::stream::{self, StreamExt as _};
use magpie_access::Scope::{Backend, Read};
use magpie_cluster::{Cluster, WaitingMessages};
use magpie_codec::Text;
use magpie_state::partition::SessionSummary;
use magpie_state::{ClientId, NodeId, PartitionId};
use serde::{Deserialize, Serialize};

use super::clients::{self, Client, client_id};
use super::page::Page;
use crate::error::ApiError;
use crate::extract::{Path, Query};
use crate::peer_query::{self, MissingNode, PeerQuery};
use crate::route::Route;
use crate::state::{self, SharedState};

/// The most entries on one page.
pub const LIMIT_MAX: usize = 1000;
/// Sessions whose messages are counted at once.
const COUNTING: usize = 8;
/// A count that takes longer is reported as unknown.
const COUNTED_WITHIN: Duration = Duration::from_secs(2);

pub(super) fn routes() -> Vec<Route> {
    vec![
        Route::get("/users/{name}/devices", list)
            .scopes(&[Read, Backend])
            .with_query()
            .doc(
                "listDevices",
                "List the clients of a user, connected or offline",
            )
            .parameter(
                "name",
                "The user name, also one that only a token or the HTTP authenticator knows.",
            )
            .response(200, "One page, which is empty if the user has no clients."),
    ]
}

#[derive(Serialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub(super) struct DeviceList {
    /// Ordered by client identifier.
    pub(super) devices: Vec<Device>,
    /// The `after` for the next page; null on the last page.
    next: Option<String>,
    /// Nodes that did not respond.
    missing: Vec<MissingNode>,
}

/// A client of a user that is connected or has a persistent session. Unknown values are null.
#[derive(Default, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub struct Device {
    /// The client identifier.
    pub client: String,
    /// Whether it is connected.
    pub connected: bool,
    /// The name of the node that it is connected to.
    pub node: Option<String>,
    /// The client's address and port.
    pub remote: Option<String>,
    /// When it connected, as Unix time in milliseconds.
    pub connected_at_ms: Option<u64>,
    /// When its last packet arrived, as Unix time in milliseconds. If its node died, when that node last reported the connection.
    pub last_seen_ms: Option<u64>,
    /// The number of subscriptions.
    pub subscriptions: Option<usize>,
    /// Queued and unacknowledged messages.
    pub waiting_messages: Option<u64>,
    /// The bytes of those messages.
    pub waiting_bytes: Option<u64>,
    /// False if there are more messages than were counted.
    pub waiting_complete: Option<bool>,
    /// Whether its persistent session has lost queued messages, which its next connection reports.
    pub messages_lost: Option<bool>,
    /// The session is persistent, so its queued messages are in the log.
    #[serde(skip)]
    is_persistent: bool,
}

/// Requests the sessions of a user in these partitions.
#[derive(Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct UserSessionsQuery {
    user: String,
    partitions: Vec<u16>,
    limit: usize,
    #[serde(skip_serializing_if = "Option::is_none")]
    after: Option<String>,
}

#[derive(Serialize, Deserialize)]
pub(crate) struct Session {
    client: String,
    /// Number of the node that holds the connection.
    node: Option<u64>,
    expiry_s: u32,
    subscriptions: usize,
    last_seen_ms: Option<u64>,
}

impl PeerQuery for UserSessionsQuery {
    const KIND: &'static str = "sessions-of-user";
    /// Ordered by client.
    type Answer = Vec<Session>;

    async fn answer(self, state: &state::State) -> Result<Vec<Session>, ApiError> {
        let partitions: Vec<_> = self.partitions.into_iter().map(PartitionId).collect();
        let after = self.after.as_deref().map(client_id).transpose()?;
        let limit = self.limit.min(LIMIT_MAX + 1);
        let cluster = state.formed_cluster()?;
        let owned =
            cluster
                .inspector
                .owned_sessions(&partitions, &self.user, after.as_ref(), limit);
        Ok(owned.await?.into_iter().map(Session::from).collect())
    }
}

async fn list(
    State(state): State<SharedState>,
    Path(name): Path<String>,
    Query(query): Query<Page<LIMIT_MAX>>,
) -> Result<Json<DeviceList>, ApiError> {
    let limit = query.limit();
    Ok(Json(
        page(state.formed_cluster()?, name, query.after, limit).await,
    ))
}

pub(super) async fn page(
    cluster: &Cluster,
    name: String,
    after: Option<String>,
    limit: usize,
) -> DeviceList {
    // One more each, to know whether there are more.
    let connected = clients::ClientsQuery::of_user(&name, after.clone(), limit + 1);
    let owned = |partitions| UserSessionsQuery {
        user: name.clone(),
        partitions,
        limit: limit + 1,
        after: after.clone(),
    };
    let (connected, owned) = tokio::join!(
        peer_query::all(cluster, &connected),
        peer_query::of_sessions(cluster, owned)
    );
    let mut missing = connected.missing;
    let mut devices: BTreeMap<String, Device> = BTreeMap::new();
    for session in owned.answers.into_iter().flat_map(|(_, owned)| owned) {
        let device = Device::stored(cluster, session, &missing);
        // One that is neither connected nor kept has just gone.
        if device.connected || device.is_persistent {
            devices.insert(device.client.clone(), device);
        }
    }
    for client in clients::merge_by_id(connected.answers, limit + 1) {
        devices
            .entry(client.id.clone())
            .or_default()
            .set_connection(client);
    }
    peer_query::add_missing(&mut missing, owned.missing);
    let has_more = devices.len() > limit;
    let devices: Vec<Device> = devices.into_values().take(limit).collect();
    let counting = devices.into_iter().map(|device| device.counted(cluster));
    let counting = stream::iter(counting.collect::<Vec<_>>()).buffered(COUNTING);
    let devices: Vec<Device> = counting.collect().await;
    let last = devices.last().filter(|_| has_more);
    DeviceList {
        next: last.map(|last| last.client.clone()),
        devices,
        missing,
    }
}

/// A page of the clients that have a session of a user.
pub(super) struct SessionPage {
    /// May include clients after `next`, which a later page repeats.
    pub(super) clients: Vec<String>,
    /// The `after` for the next page; `None` on the last page.
    pub(super) next: Option<String>,
    pub(super) missing: Vec<MissingNode>,
}

impl SessionPage {
    pub(super) async fn read(cluster: &Cluster, user: &str, after: Option<&str>) -> Self {
        let owned = |partitions| UserSessionsQuery {
            user: user.to_owned(),
            partitions,
            limit: LIMIT_MAX,
            after: after.map(str::to_owned),
        };
        let page = peer_query::of_sessions(cluster, owned).await;
        let lists = || page.answers.iter().map(|(_, list)| list);
        // A full list may continue after its last entry.
        let full = lists().filter(|list| list.len() >= LIMIT_MAX);
        Self {
            clients: lists().flatten().map(|it| it.client.clone()).collect(),
            next: full
                .filter_map(|list| Some(&list.last()?.client))
                .min()
                .cloned(),
            missing: page.missing,
        }
    }
}

impl Device {
    /// As its partition knows it. That it has a connection counts only if the node of that connection does not answer.
    fn stored(cluster: &Cluster, session: Session, silent: &[MissingNode]) -> Self {
        let node = session.node.map(|node| cluster.name_of(NodeId(node)));
        let node = node.filter(|node| silent.iter().any(|it| it.node == *node));
        Self {
            client: session.client,
            connected: node.is_some(),
            node,
            subscriptions: (session.expiry_s > 0).then_some(session.subscriptions),
            last_seen_ms: session.last_seen_ms,
            is_persistent: session.expiry_s > 0,
            ..Self::default()
        }
    }

    fn set_connection(&mut self, client: Client) {
        *self = Self {
            connected: true,
            node: client.node,
            remote: Some(client.remote),
            connected_at_ms: Some(client.connected_at_ms),
            last_seen_ms: Some(client.last_seen_ms),
            subscriptions: Some(client.subscriptions),
            waiting_messages: Some(client.waiting as u64),
            waiting_bytes: Some(client.waiting_bytes),
            waiting_complete: Some(true),
            messages_lost: Some(false),
            is_persistent: self.is_persistent,
            client: client.id,
        };
    }

    /// Adds the messages queued in the log.
    async fn counted(mut self, cluster: &Cluster) -> Self {
        if self.is_persistent {
            let within = COUNTED_WITHIN + cluster.members.idle_commit_time();
            let counting = tokio::time::timeout(within, waiting(cluster, &self.client));
            let (waiting, has_loss) = counting.await.ok().flatten().unzip();
            self.messages_lost = has_loss;
            self.waiting_messages = waiting.map(|waiting| waiting.messages);
            self.waiting_bytes = waiting.map(|waiting| waiting.bytes);
            self.waiting_complete = waiting.map(|waiting| waiting.is_complete);
        }
        self
    }
}

/// Also returns whether the session has lost messages.
async fn waiting(cluster: &Cluster, client: &str) -> Option<(WaitingMessages, bool)> {
    let client = ClientId(Text::try_from(client).ok()?);
    let session = cluster.inspector.session(&client).await.ok()??;
    Some((
        cluster.inspector.waiting(&session).await.ok()?,
        session.has_loss,
    ))
}

impl From<SessionSummary> for Session {
    fn from(session: SessionSummary) -> Self {
        Self {
            client: session.client.to_string(),
            node: session.attached.map(|(_, holder)| holder.node.0),
            expiry_s: session.session_expiry_s,
            subscriptions: session.subscriptions,
            last_seen_ms: session.last_seen_ms,
        }
    }
}
