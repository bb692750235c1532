//! `/backup`: streams a backup of the cluster, and records when one was stored.

use axum::Json;
use axum::body::{Body, Bytes};
use axum::extract::State;
use axum::http::StatusCode;
use axum::http::header::{CACHE_CONTROL, CONTENT_TYPE};
use axum::response::{IntoResponse as _, Response};
use futures::future::BoxFuture;
use futures::{StreamExt as _, stream};
use magpie_access::Scope::Backup;
use magpie_cluster::{BackupBase, BackupError, WantedPart};
use magpie_state::{ClusterId, PartitionId, Position};
use serde::{Deserialize, Serialize};
use tokio::sync::mpsc;

use crate::error::{ApiError, CLUSTER_REFUSES};
use crate::extract::{Body as JsonBody, OptionalBody, Query};
use crate::route::Route;
use crate::state::SharedState;

/// Chunks read ahead of the client.
const CHUNKS_AHEAD: usize = 4;
/// How far the clock of the node that took a backup may be ahead of this node's.
const CLOCK_SKEW_MS_MAX: u64 = 60_000;

pub(super) fn routes() -> Vec<Route> {
    vec![
        Route::post("/backup", take)
            .with_query()
            .scopes(&[Backup]).audited("backup")
            .doc("takeBackup", "Download a backup of the cluster. If it fails after the response has begun, the connection is aborted.")
            .file("The backup file, which `magpie inspect` verifies.")
            .response(409, "Another backup is running.")
            .response(507, "This node has too little free disk space to collect a backup."),
        Route::post("/backup/part", take_part)
            .scopes(&[Backup]).audited("backup.part")
            .doc("takeBackupPart", "Download one partition's history and sink backlogs, for a backup with `per_partition`. If it fails after the response has begun, the connection is aborted.")
            .file("The part, which belongs beside its backup.")
            .response(409, "The backup is of another cluster.")
            .response(503, "This node is sending too many parts."),
        Route::get("/backup/last", last)
            .scopes(&[Backup])
            .doc("getLastBackup", "Show the time of the newest recorded backup, and the cluster id, by which a job finds its own chain")
            .response(200, "The cluster id and the time."),
        Route::put("/backup/last", record)
            .scopes(&[Backup]).audited("backup.record")
            .doc("recordBackup", "Record that a backup was stored. This sets the metric and `last_backup_ms` in `/status`.")
            .response(204, "The time is recorded, unless a later one was.")
            .response(409, CLUSTER_REFUSES),
    ]
}

/// A backup that was verified and stored.
#[derive(Default, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(deny_unknown_fields)]
pub struct StoredBackup {
    /// When the backup began, in milliseconds since the Unix epoch. The default is now.
    pub started_ms: Option<u64>,
}

/// The cluster, as a backup job sees it.
#[derive(Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub struct LastBackup {
    /// The id that the cluster's backups have.
    pub cluster_id: String,
    /// When the newest recorded backup began, in milliseconds since the Unix epoch.
    pub started_ms: Option<u64>,
}

/// The request for a backup.
#[derive(Default, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(deny_unknown_fields)]
pub struct NewBackup {
    /// Asks for an incremental backup. The response is a full one if this chain cannot be continued.
    pub base: Option<BaseBackup>,
    /// Leaves history and sink backlogs to `POST /backup/part`. The backup is complete only with the part of each partition.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub per_partition: Option<bool>,
}

/// The request for a part. The values come from the header and the manifest of its backup.
#[derive(Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(deny_unknown_fields)]
pub struct NewBackupPart {
    /// The cluster that the backup is from.
    pub cluster_id: String,
    /// When it began, in milliseconds since the Unix epoch.
    pub started_ms: u64,
    /// Whether it leaves out message history.
    pub omits_history: bool,
    /// The number of the partition.
    pub partition: u16,
    /// The log index at which the backup's base ends in that partition; null for a full backup.
    pub base_index: Option<u64>,
    /// The log index at which the backup ends there.
    pub index: u64,
}

/// The newest backup of a chain. The file that `magpie ctl backup` writes beside it has these fields.
#[derive(Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(deny_unknown_fields)]
pub struct BaseBackup {
    /// Its file name, of up to 255 bytes.
    pub name: String,
    /// The cluster that it is from.
    pub cluster_id: String,
    /// Its id. Without one that the cluster knows, the new backup is a full one.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub id: Option<String>,
    /// For each partition, the log index at which it ends.
    pub indexes: Vec<u64>,
    /// The same for the chain's full backup. The node does not use it.
    pub full_indexes: Vec<u64>,
}

impl BaseBackup {
    fn check(self) -> Result<BackupBase, ApiError> {
        let Self {
            name,
            cluster_id,
            id,
            indexes,
            full_indexes: _,
        } = self;
        if name.len() > 255 {
            return Err(
                ApiError::bad_request(&"the name is longer than 255 bytes").field("base.name")
            );
        }
        Ok(BackupBase {
            cluster: parse_cluster(&cluster_id, "base.cluster_id")?,
            name,
            id,
            indexes,
        })
    }
}

/// The options of a backup.
#[derive(Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(deny_unknown_fields)]
pub struct BackupQuery {
    /// `false` leaves out message history. The backlogs of sinks are always included.
    pub history: Option<bool>,
}

async fn take(
    State(state): State<SharedState>,
    Query(query): Query<BackupQuery>,
    OptionalBody(new): OptionalBody<NewBackup>,
) -> Result<Response, ApiError> {
    let base = new.base.map(BaseBackup::check).transpose()?;
    let backup = state
        .formed_cluster()?
        .backups
        .begin()
        .await
        .map_err(refusal)?;
    let mut backup = backup
        .omitting_history(query.history == Some(false))
        .continuing(base);
    if new.per_partition == Some(true) {
        backup = backup.per_partition();
    }
    Ok(streamed(|output| backup.run(output)))
}

async fn take_part(
    State(state): State<SharedState>,
    JsonBody(new): JsonBody<NewBackupPart>,
) -> Result<Response, ApiError> {
    let part = state.formed_cluster()?.backups.part(WantedPart {
        cluster: parse_cluster(&new.cluster_id, "cluster_id")?,
        started_ms: new.started_ms,
        omits_history: new.omits_history,
        partition: PartitionId(new.partition),
        base_index: new.base_index,
        index: Some(new.index)
            .filter(|it| *it <= Position(u64::MAX).index())
            .ok_or_else(|| ApiError::bad_request(&"no log has this index").field("index"))?,
    });
    let part = part.map_err(refusal)?;
    Ok(streamed(|output| part.run(output)))
}

fn parse_cluster(text: &str, field: &str) -> Result<ClusterId, ApiError> {
    ClusterId::parse(text).ok_or_else(|| {
        ApiError::bad_request(&"a cluster id has 32 hexadecimal digits").field(field)
    })
}

fn refusal(error: BackupError) -> ApiError {
    let status = match error {
        BackupError::Busy(_) | BackupError::Refused(_) => StatusCode::CONFLICT,
        BackupError::Disk(_) => StatusCode::INSUFFICIENT_STORAGE,
        _ => StatusCode::SERVICE_UNAVAILABLE,
    };
    ApiError::new(status, error.to_string())
}

/// A response with the file that `run` sends.
fn streamed(
    run: impl FnOnce(mpsc::Sender<Bytes>) -> BoxFuture<'static, Result<(), BackupError>>,
) -> Response {
    // The task ends when the body is dropped, which closes the channel.
    let (output, mut chunks) = mpsc::channel(CHUNKS_AHEAD);
    let task = tokio::spawn(run(output));
    let chunks = stream::poll_fn(move |context| chunks.poll_recv(context)).map(Ok);
    // An error aborts the response, so that no HTTP client takes a failed backup for a complete one.
    let outcome = stream::once(async {
        let outcome = task.await;
        // Let the server flush the note with the reason first.
        tokio::task::yield_now().await;
        match outcome {
            Ok(Ok(())) => Ok(Bytes::new()),
            _ => Err(std::io::Error::other("the backup failed")),
        }
    });
    let headers = [
        (CONTENT_TYPE, "application/octet-stream"),
        (CACHE_CONTROL, "no-store"),
    ];
    (headers, Body::from_stream(chunks.chain(outcome))).into_response()
}

async fn last(State(state): State<SharedState>) -> Result<Json<LastBackup>, ApiError> {
    let cluster = state.formed_cluster()?;
    Ok(Json(LastBackup {
        cluster_id: cluster.status().cluster_id.unwrap_or_default(),
        started_ms: cluster.backups.status().last_ms,
    }))
}

async fn record(
    State(state): State<SharedState>,
    OptionalBody(stored): OptionalBody<StoredBackup>,
) -> Result<StatusCode, ApiError> {
    let now_ms = state.clock().now_ms();
    let started_ms = stored.started_ms.unwrap_or(now_ms);
    if started_ms > now_ms + CLOCK_SKEW_MS_MAX {
        return Err(ApiError::bad_request(&"started_ms is in the future").field("started_ms"));
    }
    state.formed_cluster()?.backups.record(started_ms).await?;
    Ok(StatusCode::NO_CONTENT)
}
