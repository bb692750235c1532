//! `/sessions`: the sessions of the cluster, connected or offline.

use axum::Json;
use axum::extract::State;
use axum::http::StatusCode;
use magpie_access::Scope::{Backend, Read};
use magpie_cluster::{Cluster, MemberStatus};
use magpie_codec::{MessageId, Text};
use magpie_state::partition::{SessionSummary, StoredSession};
use magpie_state::{ClientId, Epoch, NodeIncarnation, PartitionId, Position, Stage};
use serde::{Deserialize, Serialize};

use super::page::Page;
use super::subscriptions::{self, Subscription};
use crate::error::ApiError;
use crate::extract::{Path, Query};
use crate::peer_query::MissingNode;
use crate::route::Route;
use crate::state::SharedState;

/// The most entries on one page.
pub const LIMIT_MAX: usize = 1000;

pub(super) fn routes() -> Vec<Route> {
    vec![
        Route::get("/sessions", list)
            .scopes(&[Read])
            .with_query()
            .doc("listSessions", "List the sessions, connected or offline")
            .response(200, "One page."),
        Route::get("/sessions/{id}", show)
            .scopes(&[Read, Backend])
            .doc(
                "getSession",
                "Get a session with its subscriptions and the size of its queue",
            )
            .parameter("id", "The client identifier.")
            .response(200, "The session.")
            .response(404, "The client has no session."),
        Route::delete("/sessions/{id}", end)
            .scopes(&[Backend])
            .audited("session.end")
            .doc("deleteSession", "Delete a session and close its connection")
            .parameter("id", "The client identifier.")
            .response(204, "The session is deleted.")
            .response(404, "The client has no session."),
    ]
}

#[derive(Serialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
struct SessionList {
    /// Ordered by client identifier.
    sessions: Vec<Session>,
    /// The `after` for the next page; null on the last page.
    next: Option<String>,
    /// Nodes that did not report the subscriptions of their clients.
    missing: Vec<MissingNode>,
}

/// A session in a list.
#[derive(Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub struct Session {
    /// The client identifier.
    pub client: String,
    /// The name of the node that the client is connected to, or its id if it is not a member; null if the client is offline.
    pub node: Option<String>,
    /// The log position at which the connection began; null if the client is offline.
    pub epoch: Option<u64>,
    /// The log position at which the session began.
    pub incarnation: u64,
    /// The Session Expiry Interval in seconds. 0: the session ends with the connection; 4294967295: it never expires.
    pub expiry_s: u32,
    /// When the client was last seen, as Unix time in milliseconds; null if that is unknown. For a connected client, it is up to 10 s ago.
    pub last_seen_ms: Option<u64>,
    /// The number of subscriptions. For a session that ends with its connection, it is 0 while the client's node does not respond.
    pub subscriptions: usize,
}

/// A session with its subscriptions and its delivery state.
#[derive(Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub struct SessionDetails {
    /// The client identifier.
    pub client: String,
    /// The name of the node that the client is connected to, or its id if it is not a member; null if the client is offline.
    pub node: Option<String>,
    /// The log position at which the connection began; null if the client is offline.
    pub epoch: Option<u64>,
    /// The log position at which the session began.
    pub incarnation: u64,
    /// The Session Expiry Interval in seconds. 0: the session ends with the connection; 4294967295: it never expires.
    pub expiry_s: u32,
    /// When the client was last seen, as Unix time in milliseconds; null if that is unknown. It is about now for a connected client.
    pub last_seen_ms: Option<u64>,
    /// The subscriptions. For a session that ends with its connection, there are none while the client's node does not respond.
    pub subscriptions: Vec<Subscription>,
    /// The delivery progress in each partition that the session has read from.
    pub cursors: Vec<Cursor>,
    /// The unacknowledged deliveries that are stored, which those of QoS 1 are not. `inflight` of the connected client counts all.
    pub inflight: Vec<Inflight>,
    /// Queued messages that have not expired, and unacknowledged ones.
    pub waiting_messages: u64,
    /// The payload bytes of those messages.
    pub waiting_bytes: u64,
    /// False if there are more messages than were counted.
    pub waiting_complete: bool,
    /// Messages that limits have dropped from the queue since the session began.
    pub lost_messages: u64,
    /// Whether the session has lost queued messages, and its client is not known to have learned of
    /// that. The next CONNACK then has `magpie-lost`.
    #[serde(default)]
    pub messages_lost: bool,
    /// The client's node, if it did not report the subscriptions.
    #[serde(default)]
    pub missing: Vec<MissingNode>,
}

/// The delivery progress of a session in one partition.
#[derive(Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub struct Cursor {
    /// The number of the partition.
    pub partition: u16,
    /// The log index and ordinal up to which every message is acknowledged.
    pub floor: String,
    /// The floor as a message id, which need not belong to a message. Ids of this partition end in
    /// the same seven characters, and sort as text. Null at the start of the log.
    pub floor_id: Option<String>,
    /// The number of acknowledged messages above the floor.
    pub done: usize,
}

/// A delivery that is not fully acknowledged.
#[derive(Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub struct Inflight {
    /// The Packet Identifier.
    pub packet_id: u16,
    /// The partition that holds the message.
    pub partition: u16,
    /// The log index and ordinal of the message.
    pub position: String,
    /// The id of the message; null if it is not in a log.
    pub message_id: Option<String>,
    /// 1 or 2.
    pub qos: u8,
    /// `published`, or `released` after PUBREC.
    pub stage: String,
}

async fn list(
    State(state): State<SharedState>,
    Query(page): Query<Page<LIMIT_MAX>>,
) -> Result<Json<SessionList>, ApiError> {
    let cluster = state.formed_cluster()?;
    let limit = page.limit();
    let after = page.after.as_deref().map(client_id).transpose()?;
    let sessions = cluster.inspector.sessions(after.as_ref(), limit).await?;
    let mut next = None;
    if let Some(last) = sessions.last().filter(|_| sessions.len() == limit) {
        let following = cluster.inspector.sessions(Some(&last.client), 1).await?;
        next = (!following.is_empty()).then(|| last.client.to_string());
    }
    let members = cluster.status().members;
    let (unstored, missing) = subscriptions::count_unstored(cluster, &sessions).await;
    let rows = sessions.iter().map(|session| {
        let mut row = Session::of(session, &members);
        row.subscriptions = unstored
            .get(&row.client)
            .map_or(row.subscriptions, |it| *it);
        row
    });
    Ok(Json(SessionList {
        sessions: rows.collect(),
        next,
        missing,
    }))
}

async fn show(
    State(state): State<SharedState>,
    Path(id): Path<String>,
) -> Result<Json<SessionDetails>, ApiError> {
    let cluster = state.formed_cluster()?;
    let client = client_id(&id)?;
    let session = cluster.inspector.session(&client).await?;
    let session = session.ok_or_else(|| absent(&id))?;
    SessionDetails::of(cluster, &client, &session)
        .await
        .map(Json)
}

async fn end(
    State(state): State<SharedState>,
    Path(id): Path<String>,
) -> Result<StatusCode, ApiError> {
    let cluster = state.formed_cluster()?;
    match cluster
        .inspector
        .end_session(&client_id(&id)?, None)
        .await?
    {
        true => Ok(StatusCode::NO_CONTENT),
        false => Err(absent(&id)),
    }
}

impl Session {
    fn of(session: &SessionSummary, members: &[MemberStatus]) -> Self {
        let (epoch, node) = attached(session.attached, members);
        Self {
            client: session.client.to_string(),
            node,
            epoch,
            incarnation: session.session.0,
            expiry_s: session.session_expiry_s,
            last_seen_ms: session.last_seen_ms,
            subscriptions: session.subscriptions,
        }
    }
}

impl SessionDetails {
    async fn of(
        cluster: &Cluster,
        client: &ClientId,
        session: &StoredSession,
    ) -> Result<Self, ApiError> {
        let waiting = cluster.inspector.waiting(session).await?;
        let (epoch, node) = attached(session.attached, &cluster.status().members);
        // The rest is of use also while the client's node does not respond.
        let subscriptions = subscriptions::of_session(cluster, client, session).await;
        let missing = Vec::from_iter(subscriptions.as_ref().err().cloned());
        let mut subscriptions = subscriptions.ok().flatten().unwrap_or_default();
        if session.session_expiry_s == 0 {
            subscriptions.sort_unstable_by(|one, other| one.filter.cmp(&other.filter));
        }
        let id = |partition: PartitionId, position: Position| {
            let is_logged = partition.0 < cluster.partitions() && position.index() > 0;
            is_logged
                .then(|| MessageId::new(partition.0, position.0, cluster.id_scheme()).to_string())
        };
        let cursors = session.cursors.iter().map(|cursor| Cursor {
            partition: cursor.partition.0,
            floor: cursor.floor.to_string(),
            floor_id: id(cursor.partition, cursor.floor),
            done: cursor.done.len(),
        });
        let inflight = session.inflight.iter().map(|it| Inflight {
            packet_id: it.packet_id.number(),
            partition: it.partition.0,
            position: it.position.to_string(),
            message_id: id(it.partition, it.position),
            qos: it.qos as u8,
            stage: match it.stage {
                Stage::Published => "published",
                Stage::Released => "released",
                Stage::Done => "done",
            }
            .to_owned(),
        });
        Ok(Self {
            client: client.to_string(),
            node,
            epoch,
            incarnation: session.session.0,
            expiry_s: session.session_expiry_s,
            last_seen_ms: session.last_seen_ms,
            subscriptions,
            cursors: cursors.collect(),
            inflight: inflight.collect(),
            waiting_messages: waiting.messages,
            waiting_bytes: waiting.bytes,
            waiting_complete: waiting.is_complete,
            lost_messages: session.lost,
            messages_lost: session.has_loss,
            missing,
        })
    }
}

/// Epoch of the connection, and the node that holds it.
fn attached(
    attached: Option<(Epoch, NodeIncarnation)>,
    members: &[MemberStatus],
) -> (Option<u64>, Option<String>) {
    let Some((epoch, holder)) = attached else {
        return (None, None);
    };
    let id = holder.node.to_string();
    let member = members.iter().find(|member| member.id == id);
    (
        Some(epoch.0),
        Some(member.map_or(id, |member| member.name.clone())),
    )
}

fn client_id(text: &str) -> Result<ClientId, ApiError> {
    Text::try_from(text).map(ClientId).map_err(|_| absent(text))
}

fn absent(id: &str) -> ApiError {
    ApiError::not_found(format!("client \"{id}\" has no session"))
}
