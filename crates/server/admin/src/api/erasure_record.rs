//! `/erasures/record`: the erasures that a restore applies, which are also the evidence that they were carried out.

use axum::Json;
use axum::extract::State;
use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use magpie_access::Scope::{Backend, Backup};
use magpie_cluster::{Cluster, RecordCursor};
use magpie_codec::{MessageId, Text, TopicName};
use magpie_state::{Erasure, NAME_DIGEST_CHARS, PartitionId, Position, RecordedErasure};
use serde::{Deserialize, Serialize};

use crate::error::{ApiError, CLUSTER_REFUSES};
use crate::extract::Query;
use crate::route::Route;
use crate::state::SharedState;

pub(super) fn routes() -> Vec<Route> {
    vec![
        Route::get("/erasures/record", list)
            .scopes(&[Backend, Backup])
            .with_query()
            .doc("listErasures", "List the pending erasures, and those completed within `cluster.erasure_record_age`. An erasure may appear in both forms.")
            .response(200, "A page of the record.")
            .response(409, CLUSTER_REFUSES)
            .response(503, "A partition does not respond."),
    ]
}

/// The query of `GET /erasures/record`.
#[derive(Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(deny_unknown_fields)]
pub struct Params {
    /// The `next` of the previous page.
    pub after: Option<String>,
}

/// A page of the record of erasures.
#[derive(Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub struct ErasureRecord {
    /// The cluster's id.
    pub cluster_id: String,
    /// The number of its partitions.
    pub partitions: u16,
    /// The erasures, by partition.
    pub erasures: Vec<ErasureEntry>,
    /// The `after` for the next page; null on the last page.
    pub next: Option<String>,
}

/// An erasure in one partition. That of a user is in every partition.
#[derive(Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub struct ErasureEntry {
    /// The kind of erasure.
    pub kind: ErasureKind,
    /// The first 32 hexadecimal digits of the SHA-256 of the topic or the user name. Absent for `expired`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub name_sha256: Option<String>,
    /// For `message`: its id.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub id: Option<String>,
    /// For `expired`: the time by which the messages had expired, as Unix time in milliseconds.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub until_ms: Option<u64>,
    /// The number of the partition.
    pub partition: u16,
    /// Its place in the partition's log, in the form of a message id. It covers only earlier messages.
    pub position: String,
    /// When it was requested, as Unix time in milliseconds.
    pub requested_ms: u64,
    /// When the last replica had cleared its disk; null while it is pending.
    pub completed_ms: Option<u64>,
}

/// The messages that an erasure covers.
#[derive(Clone, Copy, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(rename_all = "lowercase")]
pub enum ErasureKind {
    /// One message and its edits.
    Message,
    /// The messages of a topic.
    Topic,
    /// The messages that a user sent.
    User,
    /// The messages that had expired.
    Expired,
}

impl ErasureEntry {
    fn new(cluster: &Cluster, partition: PartitionId, recorded: &RecordedErasure) -> Option<Self> {
        let id = |at: Position| MessageId::new(partition.0, at.0, cluster.id_scheme()).to_string();
        let (kind, name, message, until_ms) = match &recorded.erasure {
            Erasure::Message(topic, at) => (
                ErasureKind::Message,
                Some(topic.as_str()),
                Some(id(*at)),
                None,
            ),
            Erasure::Topic(topic) => (ErasureKind::Topic, Some(topic.as_str()), None, None),
            Erasure::Sender(user) => (ErasureKind::User, Some(user.as_str()), None, None),
            Erasure::Expired { until_ms } => (ErasureKind::Expired, None, None, Some(*until_ms)),
            Erasure::Leftovers { .. } | Erasure::FormerMembers | Erasure::Copies(..) => {
                return None;
            }
        };
        Some(Self {
            kind,
            name_sha256: name.map(str::to_owned),
            id: message,
            until_ms,
            partition: partition.0,
            position: id(recorded.at),
            requested_ms: recorded.requested_ms,
            completed_ms: recorded.completed_ms,
        })
    }

    /// Converts it back, for a restore.
    ///
    /// # Errors
    /// The name of a field that is missing or invalid.
    pub fn recorded(&self) -> Result<RecordedErasure, &'static str> {
        let position = |text: &str| {
            text.parse::<MessageId>()
                .ok()
                .map(|it| Position(it.parts().1))
        };
        let is_digest = |text: &&str| {
            text.len() == NAME_DIGEST_CHARS
                && text
                    .bytes()
                    .all(|it| matches!(it, b'0'..=b'9' | b'a'..=b'f'))
        };
        let name = self.name_sha256.as_deref().filter(is_digest);
        let topic = || {
            name.and_then(|it| TopicName::try_from(it).ok())
                .ok_or("name_sha256")
        };
        Ok(RecordedErasure {
            at: position(&self.position).ok_or("position")?,
            erasure: match self.kind {
                ErasureKind::Message => {
                    Erasure::Message(topic()?, self.id.as_deref().and_then(position).ok_or("id")?)
                }
                ErasureKind::Topic => Erasure::Topic(topic()?),
                ErasureKind::User => Erasure::Sender(
                    name.and_then(|it| Text::try_from(it).ok())
                        .ok_or("name_sha256")?,
                ),
                ErasureKind::Expired => Erasure::Expired {
                    until_ms: self.until_ms.ok_or("until_ms")?,
                },
            },
            requested_ms: self.requested_ms,
            completed_ms: self.completed_ms,
        })
    }
}

async fn list(
    State(state): State<SharedState>,
    Query(params): Query<Params>,
) -> Result<Json<ErasureRecord>, ApiError> {
    let cluster = state.formed_cluster()?;
    let cursor = params.after.map(|text| {
        let cursor = parse_cursor(&text).filter(|it| it.partition.0 < cluster.partitions());
        cursor.ok_or_else(|| {
            ApiError::bad_request(&"after must be the next of the previous page").field("after")
        })
    });
    let page = cluster
        .erasures
        .record(cursor.transpose()?.unwrap_or_default())
        .await?;
    let erasures = page
        .erasures
        .iter()
        .filter_map(|it| ErasureEntry::new(cluster, page.partition, it));
    Ok(Json(ErasureRecord {
        cluster_id: cluster.status().cluster_id.unwrap_or_default(),
        partitions: cluster.partitions(),
        erasures: erasures.collect(),
        next: page
            .next
            .map(|it| format!("{}.{}", it.partition, URL_SAFE_NO_PAD.encode(it.after))),
    }))
}

fn parse_cursor(text: &str) -> Option<RecordCursor> {
    let (partition, after) = text.split_once('.')?;
    let after = URL_SAFE_NO_PAD
        .decode(after)
        .ok()
        .filter(|it| it.len() <= 9)?;
    Some(RecordCursor {
        partition: PartitionId(partition.parse().ok()?),
        after: after.into(),
    })
}
