//! `/dead-letters`: lists, retries and drops the messages that a sink or a share group has given up.

use axum::extract::State;
use axum::{Extension, Json};
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use magpie_access::Scope::Admin;
use magpie_cluster::{
    Cluster, LetterChoice, LetterCursor, LetterOrder, PAYLOAD_SHOWN_MAX, ShareLetter, SinkLetter,
};
use magpie_codec::{MessageId, TopicFilter};
use magpie_state::{PartitionId, Position};
use serde::{Deserialize, Serialize};
use serde_json::json;

use super::page::limit;
use super::sinks::refusal;
use crate::audit::Details;
use crate::error::ApiError;
use crate::extract::{NoBody, Query};
use crate::route::Route;
use crate::state::SharedState;

/// The most letters on a page.
pub const LIMIT_MAX: usize = 1000;
const ABSENT: &str = "There is no such sink, or no dead letter with this id.";

pub(super) fn routes() -> Vec<Route> {
    vec![
        Route::get("/dead-letters", list)
            .scopes(&[Admin])
            .audited("dead_letters.list")
            .with_query()
            .doc("listDeadLetters", "List the dead letters of a sink or of a shared subscription")
            .response(200, "One page: a sink's oldest first, and a subscription's by partition.")
            .response(404, "There is no such sink."),
        Route::post("/dead-letters/retry", retry)
            .scopes(&[Admin])
            .audited("dead_letters.retry")
            .with_query()
            .doc("retryDeadLetters", "Deliver dead letters again, with their ids, at QoS 1 and out of order. A request works for a few seconds; repeat it with `after` until `next` is null.")
            .response(200, "The letters are back in their group, or the sink's receiver has them.")
            .response(404, ABSENT)
            .response(409, "The subscription has no member, or 1,000 retried messages of a partition wait for one. Or the sink is paused, or `id` is not its oldest letter."),
        Route::post("/dead-letters/drop", drop_letters)
            .scopes(&[Admin])
            .audited("dead_letters.drop")
            .with_query()
            .doc("dropDeadLetters", "Delete dead letters. A request works for a few seconds; repeat it with `after` until `next` is null.")
            .response(200, "The letters are deleted.")
            .response(404, ABSENT)
            .response(409, "`id` is not the sink's oldest letter."),
    ]
}

/// Selects a page of dead letters.
#[derive(Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(deny_unknown_fields)]
pub struct ListParams {
    /// The name of a sink. Give this or `share`.
    pub sink: Option<String>,
    /// A shared subscription, `$share/GROUP/FILTER`.
    pub share: Option<String>,
    /// The most letters to return: 1 to 1000, by default 100.
    pub limit: Option<usize>,
    /// The `next` of the previous page.
    pub after: Option<String>,
}

/// Selects the dead letters to retry or to drop.
#[derive(Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(deny_unknown_fields)]
pub struct TakeParams {
    /// The name of a sink. Give this or `share`.
    pub sink: Option<String>,
    /// A shared subscription, `$share/GROUP/FILTER`.
    pub share: Option<String>,
    /// Only the letter of this message; by default all. For a sink, it must be the oldest.
    pub id: Option<String>,
    /// For the retry of a sink: deletes the letters that are rejected again, up to 100 in a row. By default, the retry stops at the first.
    pub drop_failed: Option<bool>,
    /// The `next` of the previous response.
    pub after: Option<String>,
}

/// A page of dead letters.
#[derive(Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub struct LetterList {
    /// The letters. There may be fewer than the limit, or none, although more follow.
    pub letters: Vec<Letter>,
    /// The `after` for the next page; null on the last page.
    pub next: Option<String>,
    /// Present if the shared subscription has neither a group nor dead letters.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub warning: Option<String>,
}

/// A message that its sink or share group has given up.
#[derive(Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub struct Letter {
    /// The id of the message.
    pub id: String,
    /// Its topic.
    pub topic: String,
    /// Why it is a dead letter.
    pub reason: String,
    /// When it was published, as Unix time in milliseconds.
    pub published_ms: u64,
    /// When it became a dead letter, likewise.
    pub failed_ms: u64,
    /// The first KiB of its payload, if that is UTF-8.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub payload: Option<String>,
    /// Otherwise the same in Base64.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub payload_base64: Option<String>,
    /// The size of the whole payload.
    pub payload_bytes: u64,
}

/// The result of a retry or a drop.
#[derive(Default, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub struct Taken {
    /// The letters that are back in their group. For a sink: those that its receiver has accepted, or that its condition now leaves out.
    pub retried: u64,
    /// The letters that were deleted.
    pub dropped: u64,
    /// The `after` for the next request; null at the end, and after a `failure`.
    pub next: Option<String>,
    /// Why the retry of a sink has stopped; null if it has not. The remaining letters stay.
    pub failure: Option<String>,
    /// Present if the shared subscription has neither a group nor dead letters.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub warning: Option<String>,
}

enum Owner<'a> {
    Sink(&'a str),
    Share(TopicFilter),
}

impl<'a> Owner<'a> {
    fn of(sink: Option<&'a str>, share: Option<&str>) -> Result<Self, ApiError> {
        match (sink, share) {
            (Some(name), None) => Ok(Self::Sink(name)),
            (None, Some(filter)) => {
                let filter = TopicFilter::try_from(filter)
                    .ok()
                    .filter(TopicFilter::is_shared);
                let what = "this is not a shared subscription: give $share/GROUP/FILTER as magpie ctl share list shows it, in single quotes in a shell";
                filter
                    .map(Self::Share)
                    .ok_or_else(|| ApiError::bad_request(&what).field("share"))
            }
            _ => Err(ApiError::bad_request(&"give either sink or share").field("sink")),
        }
    }
}

async fn list(
    State(state): State<SharedState>,
    Query(params): Query<ListParams>,
) -> Result<(Extension<Details>, Json<LetterList>), ApiError> {
    let owner = Owner::of(params.sink.as_deref(), params.share.as_deref())?;
    let cluster = state.formed_cluster()?;
    let limit = limit(params.limit, LIMIT_MAX);
    let after = params.after.as_deref();
    let list = match owner {
        Owner::Sink(name) => {
            let listing = cluster
                .sinks
                .letters(name, parse_number(after)?, limit as u32);
            let (letters, next) = listing.await.map_err(|error| refusal(name, error))?;
            LetterList {
                letters: letters.into_iter().map(describe).collect(),
                next: next.map(|it| it.to_string()),
                warning: None,
            }
        }
        Owner::Share(filter) => {
            let listing = cluster.shares.letters(&filter, parse_cursor(after)?, limit);
            let (letters, next) = listing.await?;
            LetterList {
                warning: warn_if_unknown(cluster, &filter, letters.is_empty() && after.is_none())
                    .await,
                letters: letters.into_iter().map(flatten).map(describe).collect(),
                next: next.map(cursor_text),
            }
        }
    };
    let details =
        json!({ "sink": params.sink, "share": params.share, "letters": list.letters.len() });
    Ok((Extension(Details(details)), Json(list)))
}

async fn retry(
    State(state): State<SharedState>,
    Query(params): Query<TakeParams>,
    _: NoBody,
) -> Result<(Extension<Details>, Json<Taken>), ApiError> {
    take(state.formed_cluster()?, &params, true).await
}

async fn drop_letters(
    State(state): State<SharedState>,
    Query(params): Query<TakeParams>,
    _: NoBody,
) -> Result<(Extension<Details>, Json<Taken>), ApiError> {
    take(state.formed_cluster()?, &params, false).await
}

async fn take(
    cluster: &Cluster,
    params: &TakeParams,
    is_retry: bool,
) -> Result<(Extension<Details>, Json<Taken>), ApiError> {
    let owner = Owner::of(params.sink.as_deref(), params.share.as_deref())?;
    let id = params
        .id
        .as_deref()
        .map(|it| it.trim().parse::<MessageId>());
    let id = id
        .transpose()
        .map_err(|error| ApiError::bad_request(&error).field("id"))?;
    let drops_failed = params.drop_failed == Some(true);
    if drops_failed && !(is_retry && matches!(owner, Owner::Sink(_))) {
        let what = "only the retry of a sink can drop the letters that fail again";
        return Err(ApiError::bad_request(&what).field("drop_failed"));
    }
    let after = params.after.as_deref();
    let mut taken = Taken::default();
    match owner {
        Owner::Sink(name) => {
            // A sink always continues at its oldest letter, so `after` carries only this count.
            let failures_in_a_row = parse_number(after)?;
            let order = match (is_retry, drops_failed) {
                (true, true) => LetterOrder::RetryOrDrop { failures_in_a_row },
                (true, false) => LetterOrder::Retry,
                (false, _) => LetterOrder::Drop,
            };
            let result = cluster.sinks.take_letters(name, order, id).await;
            let result = result.map_err(|error| refusal(name, error))?;
            taken = Taken {
                retried: result.retried,
                dropped: result.dropped,
                next: result
                    .has_more
                    .then(|| result.failures_in_a_row.to_string()),
                failure: result.failure,
                warning: None,
            };
        }
        Owner::Share(filter) => {
            let choice = id.map_or(
                LetterChoice::After(parse_cursor(after)?),
                LetterChoice::Only,
            );
            let result = cluster
                .shares
                .take_letters(&filter, choice, is_retry)
                .await?;
            taken.next = result.next.map(cursor_text);
            taken.warning =
                warn_if_unknown(cluster, &filter, result.count == 0 && after.is_none()).await;
            if is_retry {
                taken.retried = result.count;
            } else {
                taken.dropped = result.count;
            }
        }
    }
    if let Some(id) = id.filter(|_| taken.retried + taken.dropped == 0 && taken.failure.is_none()) {
        return Err(ApiError::not_found(format!(
            "there is no dead letter with the id {id}"
        )));
    }
    let details = json!({
        "sink": params.sink, "share": params.share, "id": params.id, "retried": taken.retried, "dropped": taken.dropped,
    });
    Ok((Extension(Details(details)), Json(taken)))
}

/// A mistyped subscription must not look like one without dead letters.
async fn warn_if_unknown(
    cluster: &Cluster,
    filter: &TopicFilter,
    is_empty: bool,
) -> Option<String> {
    if !is_empty {
        return None;
    }
    let page = cluster.shares.status(filter.as_str(), "", 1).await;
    (page.groups.is_empty() && page.is_complete).then(|| {
format!("there is no shared subscription {:?}: magpie ctl share list shows all. In a URL, write + as %2B and # as %23", filter.as_str())
})
}

fn invalid_cursor() -> ApiError {
    ApiError::bad_request(&"must be the next of the previous response").field("after")
}

fn parse_number<T: std::str::FromStr>(after: Option<&str>) -> Result<T, ApiError> {
    after.unwrap_or("0").parse().map_err(|_| invalid_cursor())
}

fn parse_cursor(after: Option<&str>) -> Result<LetterCursor, ApiError> {
    let parts = after.unwrap_or("0-0").split_once('-');
    let (partition, position) = parts.ok_or_else(invalid_cursor)?;
    Ok((
        PartitionId(parse_number(Some(partition))?),
        Position(parse_number(Some(position))?),
    ))
}

fn cursor_text((partition, position): LetterCursor) -> String {
    format!("{}-{}", partition.0, position.0)
}

/// Gives a share group's letter the form of a sink's.
fn flatten(letter: ShareLetter) -> SinkLetter {
    let message = &letter.item.message;
    let shown = message.payload.len().min(PAYLOAD_SHOWN_MAX);
    SinkLetter {
        id: letter.id.to_string(),
        topic: message.topic.as_str().to_owned(),
        reason: letter.reason,
        published_ms: letter.item.published_ms,
        failed_ms: letter.failed_ms,
        payload: message.payload.slice(..shown),
        payload_bytes: message.payload.len() as u64,
    }
}

fn describe(letter: SinkLetter) -> Letter {
    let is_cut = letter.payload_bytes > letter.payload.len() as u64;
    let text = match std::str::from_utf8(&letter.payload) {
        // The cut has divided the last character.
        Err(error) if is_cut && error.error_len().is_none() => {
            std::str::from_utf8(&letter.payload[..error.valid_up_to()])
        }
        text => text,
    };
    Letter {
        payload: text.ok().map(str::to_owned),
        payload_base64: text.err().map(|_| STANDARD.encode(&letter.payload)),
        id: letter.id,
        topic: letter.topic,
        reason: letter.reason,
        published_ms: letter.published_ms,
        failed_ms: letter.failed_ms,
        payload_bytes: letter.payload_bytes,
    }
}
