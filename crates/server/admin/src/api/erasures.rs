//! `DELETE /messages/...` and `/erasures`: erase messages, and follow their removal from the disks.

use std::collections::BTreeSet;
use std::time::Duration;

use axum::extract::State;
use axum::{Extension, Json};
use magpie_access::Scope::{Backend, Read};
use magpie_cluster::{Cluster, ErasureBacklog};
use magpie_codec::MessageId;
use magpie_state::Erasure;
use serde::{Deserialize, Serialize};
use serde_json::json;

use super::retained::topic_name;
use crate::audit::Details;
use crate::error::{ApiError, CLUSTER_REFUSES};
use crate::extract::{Path, Query};
use crate::route::Route;
use crate::state::SharedState;

/// The longest wait for the disks. It is below the timeout of these requests, so that the response can name the nodes.
const FLUSH_WITHIN: Duration = Duration::from_secs(540);

const UNFINISHED: &str = "A part of the cluster does not respond, too many erasures are pending, or a node has not cleared its disk. Retrying is safe.";

pub(super) fn routes() -> Vec<Route> {
    vec![
        Route::delete("/messages/{topic}/{id}", erase_message)
            .scopes(&[Backend])
            .with_query()
            .audited("message.erase")
            .doc("eraseMessage", "Erase a message and its edits from history, queues and retained messages")
            .parameter("topic", "The topic name.")
            .parameter("id", "The message id.")
            .response(200, "The message is hidden, or did not exist.")
            .response(409, CLUSTER_REFUSES)
            .response(503, UNFINISHED),
        Route::delete("/messages/{topic}", erase_topic)
            .scopes(&[Backend])
            .with_query()
            .audited("topic.erase")
            .doc("eraseTopic", "Erase all messages of a topic from history, queues and retained messages. Later messages are not affected.")
            .parameter("topic", "The topic name.")
            .response(200, "The messages are hidden.")
            .response(409, CLUSTER_REFUSES)
            .response(503, UNFINISHED),
        Route::get("/erasures", show)
            .scopes(&[Read, Backend])
            .doc("getErasures", "Show the erasures whose messages may still be on a disk")
            .response(200, "All disks are clear if `partitions` is empty."),
        Route::post("/erasures/flush", flush_all)
            .scopes(&[Backend])
            .audited("erasures.flush")
            .doc("flushErasures", "Remove all erased and expired messages from the disks now, and wait for it. Every node copies its log and its store.")
            .response(200, "No disk has a message that was erased or had expired before the request.")
            .response(409, CLUSTER_REFUSES)
            .response(503, UNFINISHED),
    ]
}

/// The query that erases a message or a topic.
#[derive(Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(deny_unknown_fields)]
pub struct Params {
    /// Also do what `POST /erasures/flush` does. That is too expensive for each single message.
    #[serde(default)]
    pub wait: bool,
}

/// The result of erasing messages.
#[derive(Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub struct ErasedMessages {
    /// Whether they may still be on a disk; false after `wait=true`.
    pub on_disk: bool,
    /// The time within which they leave the disks, in seconds: `cluster.erase_within`, or for a topic or a user `history.erase_old_within` if that is set.
    pub within_s: u64,
}

/// The erasures whose messages may still be on a disk.
#[derive(Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub struct ErasureStatus {
    /// Their number. That of a user counts once in each partition.
    pub pending: u64,
    /// Whether one has passed its deadline.
    pub overdue: bool,
    /// The time within which erased messages leave the disks, in seconds (`cluster.erase_within`).
    pub within_s: u64,
    /// The same for the old history of erased topics and users (`history.erase_old_within`).
    pub old_within_s: u64,
    /// The names of the nodes that have not finished the disk work, once it has begun. They include the nodes that have yet to scrub former replicas, even if
    /// no partition has work left.
    pub waiting_for: Vec<String>,
    /// The partitions that have work left.
    pub partitions: Vec<PartitionErasures>,
    /// Whether expired messages stay on the disks, also in a flush, because cluster time is held.
    #[serde(default)]
    pub keeps_expired: bool,
}

/// The pending erasures of one partition.
#[derive(Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub struct PartitionErasures {
    /// The number of the partition.
    pub partition: u16,
    /// The number of erasures; 0 if the partition only takes part in the disk work for others.
    pub pending: u64,
    /// When the oldest was requested, as Unix time in milliseconds.
    pub oldest_ms: u64,
    /// Whether only old history still has the messages.
    pub only_old_history: bool,
    /// The names of its replicas' nodes that have not finished the disk work.
    pub waiting_for: Vec<String>,
}

type Audited = (Extension<Details>, Json<ErasedMessages>);

async fn erase_message(
    State(state): State<SharedState>,
    Path((topic, id)): Path<(String, String)>,
    Query(params): Query<Params>,
) -> Result<Audited, ApiError> {
    let (cluster, topic) = (state.current_cluster().await?, topic_name(&topic)?);
    let id = id.parse::<MessageId>();
    let id = id.map_err(|error| ApiError::bad_request(&error).field("id"))?;
    let place = cluster.position_of(id, Some(cluster.partition_of(&topic)));
    let (_, position) = place.map_err(|error| ApiError::bad_request(&error).field("id"))?;
    erase(cluster, Erasure::Message(topic, position), params.wait).await
}

async fn erase_topic(
    State(state): State<SharedState>,
    Path(topic): Path<String>,
    Query(params): Query<Params>,
) -> Result<Audited, ApiError> {
    erase(
        state.current_cluster().await?,
        Erasure::Topic(topic_name(&topic)?),
        params.wait,
    )
    .await
}

async fn erase(cluster: &Cluster, erasure: Erasure, wait: bool) -> Result<Audited, ApiError> {
    let erased = erase_messages(cluster, erasure, wait).await?;
    Ok((Extension(Details(json!({ "wait": wait }))), Json(erased)))
}

/// Hides messages, and waits for their removal from the disks if `wait`.
pub(super) async fn erase_messages(
    cluster: &Cluster,
    erasure: Erasure,
    wait: bool,
) -> Result<ErasedMessages, ApiError> {
    let within = if erasure.is_deferrable() {
        cluster.erasures.erase_old_within()
    } else {
        cluster.erasures.erase_within()
    };
    // In a task of its own, so that all nodes learn of it even if the caller disconnects.
    let owned = cluster.clone();
    let erased = tokio::spawn(async move { owned.erasures.erase(erasure).await }).await;
    erased.map_err(|error| ApiError::unavailable(&error))??;
    if wait {
        flush(cluster)
            .await
            .map_err(|error| error.context("the messages are hidden"))?;
    }
    Ok(ErasedMessages {
        on_disk: !wait,
        within_s: within.as_secs(),
    })
}

/// Removes everything that is erased or deleted from the disks, and waits for that.
async fn flush(cluster: &Cluster) -> Result<(), ApiError> {
    let left = status(cluster, cluster.erasures.flush(FLUSH_WITHIN).await?);
    let why = match (&left.partitions[..], &left.waiting_for[..]) {
        ([], []) => return Ok(()),
        (_, []) => "the removal from the disks is not finished, and continues: follow it with `magpie ctl erasure status`".to_owned(),
        (_, nodes) => format!(
            "the removal from the disks still waits for {}: start a node that is down, or remove it and destroy its disk. The removal continues by itself; follow it with `magpie ctl erasure status`",
            nodes.join(", ")
        ),
    };
    Err(ApiError::unavailable(&why))
}

async fn flush_all(State(state): State<SharedState>) -> Result<Json<ErasureStatus>, ApiError> {
    flush(state.formed_cluster()?).await?;
    show(State(state)).await
}

async fn show(State(state): State<SharedState>) -> Result<Json<ErasureStatus>, ApiError> {
    let cluster = state.formed_cluster()?;
    Ok(Json(status(cluster, cluster.erasures.pending().await?)))
}

fn status(cluster: &Cluster, backlog: ErasureBacklog) -> ErasureStatus {
    let pending = backlog.partitions;
    let nodes: BTreeSet<_> = pending
        .iter()
        .flat_map(|it| it.waiting_for.clone())
        .chain(backlog.absent)
        .collect();
    let standing = cluster.health.time.standing();
    ErasureStatus {
        pending: pending.iter().map(|it| it.count).sum(),
        overdue: pending.iter().any(|it| it.is_overdue),
        within_s: cluster.erasures.erase_within().as_secs(),
        old_within_s: cluster.erasures.erase_old_within().as_secs(),
        waiting_for: nodes.into_iter().collect(),
        keeps_expired: standing.is_some_and(|it| !it.is_agreed || it.held_jump_ms > 0),
        partitions: Vec::from_iter(pending.into_iter().map(|it| PartitionErasures {
            partition: it.partition.0,
            pending: it.count,
            oldest_ms: it.oldest_ms,
            only_old_history: it.is_deferred,
            waiting_for: it.waiting_for,
        })),
    }
}
