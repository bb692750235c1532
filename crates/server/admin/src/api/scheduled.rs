//! `/delayed`: lists and cancels scheduled messages.

use axum::Json;
use axum::extract::State;
use axum::http::StatusCode;
use magpie_access::Scope::Backend;
use magpie_broker::history::PageMessage;
use magpie_cluster::{ScheduledAt, ScheduledQuery};
use magpie_codec::{MessageId, Text};
use magpie_state::{PartitionId, Position};
use serde::{Deserialize, Serialize};

use super::page;
use super::retained::topic_name;
use crate::error::ApiError;
use crate::extract::{Path, Query};
use crate::route::Route;
use crate::state::SharedState;

pub(super) fn routes() -> Vec<Route> {
    vec![
        Route::get("/delayed", list)
            .scopes(&[Backend])
            .with_query()
            .doc(
                "listDelayed",
                "List the scheduled messages that are not published yet",
            )
            .response(200, "One page, the earliest due time first."),
        Route::delete("/delayed/{id}", cancel)
            .scopes(&[Backend])
            .audited("delayed.cancel")
            .doc("cancelDelayed", "Cancel a scheduled message")
            .parameter(
                "id",
                "The id from the list, or from the acknowledgement of the message.",
            )
            .response(204, "The message will not be published.")
            .response(
                404,
                "No such message is waiting: it may have been published or cancelled.",
            ),
    ]
}

#[derive(Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(deny_unknown_fields)]
struct Params {
    /// Only the messages of this topic.
    topic: Option<String>,
    /// Only the messages of this user.
    sender: Option<String>,
    /// The most messages to return: 1 to 1000, by default 100.
    limit: Option<usize>,
    /// The `next` of the previous page.
    after: Option<String>,
}

/// A page of scheduled messages.
#[derive(Serialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
struct DelayedList {
    /// The messages. There may be fewer than the limit, or none, although more follow.
    messages: Vec<DelayedMessage>,
    /// The `after` for the next page; null on the last page.
    next: Option<String>,
}

/// A scheduled message. It gets a new id and time when it is published.
#[derive(Serialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
struct DelayedMessage {
    /// The topic that it will be published to.
    topic: String,
    /// When it is due, as Unix time in milliseconds.
    due_ms: u64,
    #[serde(flatten)]
    #[cfg_attr(test, schemars(with = "super::messages::schema::HistoryMessage"))]
    message: PageMessage,
}

async fn list(
    State(state): State<SharedState>,
    Query(params): Query<Params>,
) -> Result<Json<DelayedList>, ApiError> {
    let cluster = state.formed_cluster()?;
    let invalid = |field, what: &str| ApiError::bad_request(&what).field(field);
    let after = params.after.map(|it| {
        parse_cursor(&it).ok_or_else(|| invalid("after", "must be the next of the previous page"))
    });
    let query = ScheduledQuery {
        topic: params.topic.as_deref().map(topic_name).transpose()?,
        sender: params
            .sender
            .map(Text::try_from)
            .transpose()
            .map_err(|_| invalid("sender", "not a valid user name"))?,
        after: after.transpose()?.unwrap_or_default(),
        limit: page::limit(params.limit, 1000),
    };
    let page = cluster.scheduler.list(&query).await?;
    let messages = page
        .messages
        .iter()
        .map(|((due_ms, position, partition), it)| DelayedMessage {
            topic: it.message.topic.to_string(),
            due_ms: *due_ms,
            message: PageMessage::new(
                MessageId::new(partition.0, position.0, cluster.id_scheme()).to_string(),
                it,
            ),
        });
    let next = page
        .next
        .map(|(due_ms, position, partition)| format!("{due_ms}-{}-{}", position.0, partition.0));
    Ok(Json(DelayedList {
        messages: messages.collect(),
        next,
    }))
}

fn parse_cursor(text: &str) -> Option<ScheduledAt> {
    let (due_ms, rest) = text.split_once('-')?;
    let (position, partition) = rest.split_once('-')?;
    Some((
        due_ms.parse().ok()?,
        Position(position.parse().ok()?),
        PartitionId(partition.parse().ok()?),
    ))
}

async fn cancel(
    State(state): State<SharedState>,
    Path(id): Path<String>,
) -> Result<StatusCode, ApiError> {
    let id = id
        .parse::<MessageId>()
        .map_err(|error| ApiError::bad_request(&error).field("id"))?;
    match state.formed_cluster()?.scheduler.cancel(id).await? {
        true => Ok(StatusCode::NO_CONTENT),
        false => Err(ApiError::not_found(
            "no scheduled message has this id: it may have been published or cancelled",
        )),
    }
}
