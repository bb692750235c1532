//! `/retained`: the retained messages of the cluster.

use axum::extract::State;
use axum::http::StatusCode;
use axum::response::{IntoResponse as _, Response};
use axum::{Extension, Json};
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use magpie_access::Scope::{Admin, Backend, Read};
use magpie_broker::{NewMessage, NotPublished};
use magpie_cluster::Retained;
use magpie_codec::{Message, QoS, TopicFilter, TopicName};
use magpie_state::LogMessage;
use serde::{Deserialize, Serialize};

use super::page::limit;
use crate::access::Identity;
use crate::error::ApiError;
use crate::extract::{Path, Query};
use crate::route::Route;
use crate::state::SharedState;

/// The most entries on one page.
pub const LIMIT_MAX: usize = 1000;
/// The most bytes of a payload that the API returns.
pub const PREVIEW_BYTES: usize = 4096;

/// The most bytes of messages on a page with payloads, unless its first message is larger.
const PAGE_BYTES_MAX: usize = 1 << 20;

pub(super) fn routes() -> Vec<Route> {
    vec![
        Route::get("/retained", list)
            .scopes(&[Read, Backend])
            .with_query()
            .doc("listRetained", "List the retained messages by topic, on request with their whole payloads")
            .response(200, "One page. With payloads, it ends after about 1 MiB."),
        Route::get("/retained/{topic}", show)
            .scopes(&[Admin])
            .doc("getRetained", "Get a retained message with the start of its payload")
            .parameter("topic", "The topic name.")
            .response(200, "The message.")
            .response(404, "The topic has no retained message."),
        Route::delete("/retained/{topic}", clear)
            .scopes(&[Admin])
            .audited("retained.clear")
            .doc("deleteRetained", "Delete a retained message. This also frees one that has expired but is still stored. If a sink takes the topic, this publishes an empty retained message, which the sink passes on.")
            .parameter("topic", "The topic name.")
            .response_of::<PartlyCleared>(200, "The message is deleted, but a limit has kept that from a sink.")
            .response(204, "The message is deleted.")
            .response(404, "The topic has no retained message."),
    ]
}

/// The query of `GET /retained`.
#[derive(Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(deny_unknown_fields)]
pub struct Params {
    /// Only topics that match this filter; by default `#`.
    pub filter: Option<String>,
    /// In place of `filter`: all topics, including those that begin with `$`, which `#` does not match.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub all: Option<bool>,
    /// The most entries to return.
    #[cfg_attr(test, schemars(description = format!("The most entries to return: 1 to {LIMIT_MAX}, by default 100.")))]
    pub limit: Option<usize>,
    /// The `next` of the previous page.
    pub after: Option<String>,
    /// Adds the whole payloads. That needs the scope `backend` or `admin`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub payloads: Option<bool>,
}

#[derive(Serialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
struct RetainedList {
    messages: Vec<ListedRetained>,
    /// The `after` for the next page; null on the last page.
    next: Option<String>,
}

/// A retained message. It has one of the two payloads if those were requested.
#[derive(Serialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
struct ListedRetained {
    #[serde(flatten)]
    message: RetainedMessage,
    /// The payload, if it is UTF-8.
    #[serde(skip_serializing_if = "Option::is_none")]
    payload: Option<String>,
    /// Any other payload, in Base64.
    #[serde(skip_serializing_if = "Option::is_none")]
    payload_base64: Option<String>,
}

impl ListedRetained {
    fn new(item: &LogMessage) -> Self {
        Self {
            message: item.into(),
            payload: None,
            payload_base64: None,
        }
    }

    fn with_payload(item: &LogMessage) -> Self {
        let payload = &item.message.payload;
        let text = std::str::from_utf8(payload).ok();
        Self {
            message: item.into(),
            payload: text.map(str::to_owned),
            payload_base64: text.is_none().then(|| STANDARD.encode(payload)),
        }
    }
}

/// A retained message, without its payload.
#[derive(Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub struct RetainedMessage {
    /// The topic name.
    pub topic: String,
    /// The client identifier of the publisher.
    pub publisher: String,
    /// The authenticated user name of the publisher; null if it had none.
    pub sender: Option<String>,
    /// The QoS that it was published with.
    pub qos: u8,
    /// When it was accepted, as Unix time in milliseconds.
    pub published_ms: u64,
    /// The Message Expiry Interval in seconds from then; null if it does not expire.
    pub expiry_s: Option<u32>,
    /// The length of the payload.
    pub payload_bytes: usize,
}

/// A retained message with the start of its payload.
#[derive(Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub struct RetainedDetails {
    /// The message.
    #[serde(flatten)]
    pub message: RetainedMessage,
    /// The first 4096 bytes of the payload as text; invalid UTF-8 is replaced.
    pub payload_text: String,
    /// The same bytes in Base64.
    pub payload_base64: String,
}

/// The result of deleting a retained message that a sink's receiver keeps.
#[derive(Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub struct PartlyCleared {
    /// The cause, and what to do.
    pub warning: String,
}

async fn list(
    State(state): State<SharedState>,
    Extension(identity): Extension<Identity>,
    Query(page): Query<Params>,
) -> Result<Json<RetainedList>, ApiError> {
    let cluster = state.formed_cluster()?;
    let limit = limit(page.limit, LIMIT_MAX);
    let filter = match (page.filter.as_deref(), page.all) {
        (None, Some(true)) => Retained::every_topic(),
        (Some(_), Some(true)) => {
            return Err(ApiError::bad_request(&"give either filter or all, not both").field("all"));
        }
        (filter, _) => TopicFilter::try_from(filter.unwrap_or("#"))
            .map_err(|_| ApiError::bad_request(&"not a topic filter").field("filter"))?,
    };
    let after = page.after.as_deref().map(topic_name).transpose();
    let after = after.map_err(|error| error.field("after"))?;
    let (retained, after) = (&cluster.retained, after.as_ref());
    let listed = if page.payloads == Some(true) {
        identity.require(Backend, "reading payloads")?;
        let keep = ListedRetained::with_payload;
        retained.list_within(&filter, after, limit, PAGE_BYTES_MAX, keep)
    } else {
        retained.list(&filter, after, limit, ListedRetained::new)
    };
    let (messages, has_more) = listed.await?;
    let next = messages
        .last()
        .filter(|_| has_more)
        .map(|it| it.message.topic.clone());
    Ok(Json(RetainedList { messages, next }))
}

async fn show(
    State(state): State<SharedState>,
    Path(topic): Path<String>,
) -> Result<Json<RetainedDetails>, ApiError> {
    let cluster = state.formed_cluster()?;
    let filter = exact(&topic)?;
    let (items, _) = cluster
        .retained
        .list(&filter, None, 1, Clone::clone)
        .await?;
    let item = items.first().ok_or_else(|| absent(&topic))?;
    let payload = &item.message.payload;
    let shown = &payload[..payload.len().min(PREVIEW_BYTES)];
    Ok(Json(RetainedDetails {
        message: RetainedMessage::from(item),
        payload_text: String::from_utf8_lossy(shown).into_owned(),
        payload_base64: STANDARD.encode(shown),
    }))
}

/// Removes the retained message; also one that has expired and is still stored.
async fn clear(
    State(state): State<SharedState>,
    Path(topic): Path<String>,
) -> Result<Response, ApiError> {
    let cluster = state.formed_cluster()?;
    let (filter, name) = (exact(&topic)?, topic_name(&topic)?);
    let (items, _) = cluster
        .retained
        .list(&filter, None, 1, Clone::clone)
        .await?;
    if items.is_empty() {
        let partition = cluster.partition_of(&name);
        let page = cluster.retained.page(partition, &filter, 0, None).await?;
        if !page.has_expired {
            return Err(absent(&topic));
        }
    }
    let mut sinks = cluster.sinks.all();
    sinks.retain(|sink| sink.topic_filters().any(|it| it.matches(&name)));
    let mut cause = None;
    if !sinks.is_empty() {
        cause = publish_clearing(&state, &name).await?;
    }
    if sinks.is_empty() || cause.is_some() {
        cluster.retained.clear(&name).await?;
    } else {
        sinks.retain(|it| it.is_suspended);
        cause = (!sinks.is_empty()).then(|| "the budget for the backlog is used up".to_owned());
    }
    let Some(cause) = cause else {
        return Ok(StatusCode::NO_CONTENT.into_response());
    };
    let names = Vec::from_iter(sinks.into_iter().map(|it| it.name)).join(", ");
    let warning = format!(
        "the retained message is removed from this cluster, but that does not reach the sink {names}, because {cause}. Once that is fixed, publish an empty retained message to the topic"
    );
    tracing::warn!(
        ?topic,
        warning,
        "a sink misses the clearing of a retained message"
    );
    Ok(Json(PartlyCleared { warning }).into_response())
}

/// Clears the topic as a client would, so that its sinks pass that on. Returns the cause if a limit
/// has refused it; an operator can clear the topic nonetheless.
async fn publish_clearing(
    state: &SharedState,
    topic: &TopicName,
) -> Result<Option<String>, ApiError> {
    let clearing = NewMessage {
        message: Message::new(topic.clone(), Default::default()),
        qos: QoS::AtLeastOnce,
        retain: true,
        key: None,
        delay_s: None,
    };
    match state.node()?.publish(vec![clearing]).await.pop() {
        Some(Err(
            error @ (NotPublished::NoLeader | NotPublished::Unavailable(_) | NotPublished::Unknown),
        )) => Err(ApiError::unavailable(&error)),
        Some(Err(error)) => Ok(Some(error.to_string())),
        _ => Ok(None),
    }
}

impl From<&LogMessage> for RetainedMessage {
    fn from(item: &LogMessage) -> Self {
        let properties = item.message.properties.as_ref();
        Self {
            topic: item.message.topic.to_string(),
            publisher: item.publisher.to_string(),
            sender: item.message.sender.as_deref().map(str::to_owned),
            qos: item.qos as u8,
            published_ms: item.published_ms,
            expiry_s: properties.and_then(|properties| properties.expiry_interval_s),
            payload_bytes: item.message.payload.len(),
        }
    }
}

/// The filter that matches one topic.
fn exact(topic: &str) -> Result<TopicFilter, ApiError> {
    topic_name(topic)?;
    TopicFilter::try_from(topic).map_err(|_| absent(topic))
}

pub(super) fn topic_name(text: &str) -> Result<TopicName, ApiError> {
    TopicName::try_from(text).map_err(|_| ApiError::bad_request(&"not a topic name").field("topic"))
}

fn absent(topic: &str) -> ApiError {
    ApiError::not_found(format!("there is no retained message of topic \"{topic}\""))
}
