//! `/users/{name}/chats`, `/users/{name}/timeline` and `/unread`: a user's chat list, timeline, read markers, mutes and private texts,
//! and the unread counts of many users.

use std::collections::BTreeMap;

use axum::Json;
use axum::extract::State;
use axum::response::{IntoResponse as _, Response};
use magpie_access::Scope::Backend;
pub use magpie_broker::chats::Chat;
use magpie_broker::chats::{ChatQuery, MarkerRequest, TimelineQuery, Unread, parse_filter};
use magpie_broker::history::Code;
use magpie_codec::{Text, TopicName};
use magpie_state::ClientId;
use serde::{Deserialize, Deserializer, Serialize};

use super::memberships::text_change;
use crate::error::ApiError;
use crate::extract::{Body, LIST_BYTES_MAX, Path, Query, nullable};
use crate::route::Route;
use crate::state::SharedState;

const UNREAD_USERS_MAX: usize = 1000;

const NAME: &str = "The user name.";
const NOT_ENABLED: &str =
    "Chats are off: no history rule has `chats`, and `cluster.chats` is not set.";

pub(super) fn routes() -> Vec<Route> {
    vec![
        Route::get("/users/{name}/chats", list)
            .scopes(&[Backend])
            .with_query()
            .doc("listChats", "List the chats of a user, each with its newest message and its unread count")
            .parameter("name", NAME)
            .response_of::<schema::ChatList>(200, "One page, the latest activity first.")
            .response(409, NOT_ENABLED),
        Route::get("/users/{name}/timeline", timeline)
            .scopes(&[Backend])
            .with_query()
            .doc("readTimeline", "Read the history of a user's chats, merged by time")
            .parameter("name", NAME)
            .response_of::<schema::Timeline>(200, "One page, the newest message first.")
            .response(409, NOT_ENABLED),
        Route::put("/users/{name}/chats/{topic}", mark)
            .scopes(&[Backend])
            .doc("markChat", "Move a user's markers in a chat forward, mute the chat, clear it for this user, or set the user's private text. The user's devices are notified.")
            .parameter("name", NAME)
            .parameter("topic", "The topic of the chat.")
            .response_of::<schema::ChatMarker>(200, "The marker as it is now.")
            .response(404, "The user is no member of this chat.")
            .response(409, NOT_ENABLED),
        Route::post("/unread", unread)
            .scopes(&[Backend])
            .body_bytes_max(LIST_BYTES_MAX)
            .doc("countUnread", "Count the unread messages of up to 1,000 users, as for badges. It changes nothing.")
            .response_of::<schema::UnreadCounts>(200, "The sums over each user's chat list.")
            .response(409, NOT_ENABLED),
    ]
}

/// The query of a user's chat list.
#[derive(Default, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(deny_unknown_fields)]
pub struct Params {
    /// The most chats to return: 1 to 1000, which is the default.
    pub limit: Option<u32>,
    /// The limit of each unread count: 1 to 1000, by default 100.
    pub count_max: Option<u32>,
    /// The `next` of the previous page.
    pub after: Option<String>,
    /// The `sync` of an earlier list. Only the chats that have changed since then get a row. Repeat it for each page.
    pub since: Option<String>,
    /// Only the chats whose topics match this topic filter. Repeat it for each page, and with `since`.
    pub filter: Option<String>,
}

/// The query of a user's timeline.
#[derive(Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(deny_unknown_fields)]
struct TimelineParams {
    /// Only the chats whose topics match this topic filter. Repeat it for each page.
    filter: Option<String>,
    /// The most messages to return: 1 to 1000, by default 50.
    limit: Option<u32>,
    /// The `next` of the previous page.
    before: Option<String>,
    /// Leaves out quiet messages, such as reactions, but no edits or deletes. Repeat it for each page.
    #[serde(default)]
    without_quiet: bool,
}

/// A change of a marker. It needs at least one field.
#[derive(Default, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(deny_unknown_fields)]
pub struct MarkerChange {
    /// The id of the newest message that the user has read. A lower id than the marker changes nothing.
    pub read: Option<String>,
    /// The id of the newest message that a device of the user has received. It is stored only if the membership has `receipts`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub delivered: Option<String>,
    /// The end of the mute, as Unix time in milliseconds; 0 or null unmutes.
    #[serde(
        default,
        deserialize_with = "null_as_zero",
        skip_serializing_if = "Option::is_none"
    )]
    pub muted_until_ms: Option<u64>,
    /// Hides the messages up to this id from the user, for as long as the membership lasts. A lower
    /// id than an earlier one changes nothing.
    pub clear: Option<String>,
    /// The user's own opaque text of up to 512 bytes, which appears in the user's chat list. Null
    /// clears it.
    #[serde(
        default,
        deserialize_with = "nullable",
        skip_serializing_if = "Option::is_none"
    )]
    pub private: Option<Option<String>>,
}

/// The users whose unread messages to count.
#[derive(Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(deny_unknown_fields)]
struct UnreadQuery {
    /// User names.
    #[cfg_attr(test, schemars(length(max = UNREAD_USERS_MAX)))]
    users: Vec<String>,
    /// Counts only in the chats whose topics match this topic filter.
    filter: Option<String>,
}

#[derive(Serialize)]
struct UnreadCounts<'a> {
    users: BTreeMap<&'a str, Unread>,
}

fn null_as_zero<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Option<u64>, D::Error> {
    Ok(Some(Option::deserialize(deserializer)?.unwrap_or(0)))
}

async fn list(
    State(state): State<SharedState>,
    Path(name): Path<String>,
    Query(params): Query<Params>,
) -> Result<Response, ApiError> {
    let Params {
        limit,
        count_max,
        after,
        since,
        filter,
    } = params;
    let query = ChatQuery {
        limit,
        count_max,
        after,
        since,
        filter: parse_filter(filter)?,
    };
    let chats = state.node()?.chats().list(&user(name)?, &query).await;
    Ok(Json(chats?).into_response())
}

async fn timeline(
    State(state): State<SharedState>,
    Path(name): Path<String>,
    Query(params): Query<TimelineParams>,
) -> Result<Response, ApiError> {
    let query = TimelineQuery {
        filter: parse_filter(params.filter)?,
        limit: params.limit,
        before: params.before,
        without_quiet: params.without_quiet,
    };
    let page = state.node()?.chats().timeline(&user(name)?, &query).await;
    Ok(Json(page?).into_response())
}

async fn mark(
    State(state): State<SharedState>,
    Path((name, topic)): Path<(String, String)>,
    Body(MarkerChange {
        read,
        delivered,
        muted_until_ms,
        clear,
        private,
    }): Body<MarkerChange>,
) -> Result<Response, ApiError> {
    let chat = TopicName::try_from(topic).map_err(|_| {
        ApiError::bad_request(&"a chat is a topic name, without wildcards").field("topic")
    })?;
    let (backend, request) = (
        ClientId(Text::default()),
        MarkerRequest {
            read,
            delivered,
            muted_until_ms,
            clear,
            private: text_change("private", private)?,
        },
    );
    match state
        .node()?
        .chats()
        .mark(user(name)?, chat, backend, request, None)
        .await
    {
        Ok(marked) => Ok(Json(marked).into_response()),
        Err(failure) if failure.code == Code::NotAuthorized => {
            Err(ApiError::not_found(failure.error))
        }
        Err(failure) => Err(failure.into()),
    }
}

async fn unread(
    State(state): State<SharedState>,
    Body(UnreadQuery { users, filter }): Body<UnreadQuery>,
) -> Result<Response, ApiError> {
    if users.len() > UNREAD_USERS_MAX {
        let error = format!("send at most {UNREAD_USERS_MAX} users in one request");
        return Err(ApiError::bad_request(&error).field("users"));
    }
    let users = users.into_iter().enumerate();
    let users = users.map(|(at, name)| user(name).map_err(|it| it.field(format!("users[{at}]"))));
    let users = users.collect::<Result<_, _>>()?;
    let sums = state
        .node()?
        .chats()
        .unread(users, parse_filter(filter)?)
        .await?;
    let users = sums.iter().map(|(user, sum)| (user.as_str(), *sum));
    let users = users.collect();
    Ok(Json(UnreadCounts { users }).into_response())
}

fn user(name: String) -> Result<Text, ApiError> {
    Text::try_from(name).map_err(|_| ApiError::bad_request(&"not a valid user name").field("name"))
}

#[expect(
    dead_code,
    reason = "the schemas of the types in `magpie_broker::chats`"
)]
mod schema {
    use std::collections::BTreeMap;

    use crate::api::messages::schema::HistoryMessage;

    /// A page of a user's chats.
    #[cfg_attr(test, derive(schemars::JsonSchema))]
    pub(super) struct ChatList {
        /// The chats, by the time of their newest messages, or else of the join.
        chats: Vec<Chat>,
        /// The `after` for the next page; null on the last page.
        next: Option<String>,
        /// The `since` for a later list: take that of the last page.
        sync: Option<String>,
        /// On the first page, if the user's chats may have changed since `since`: the chats that have no row on any page. All others were left.
        #[cfg_attr(test, schemars(default, skip_serializing_if = "Vec::is_empty"))]
        unchanged: Vec<String>,
        /// True on the first page if the changes since `since` are not known: all chats have a row, and copies of messages must be dropped.
        #[cfg_attr(test, schemars(default, skip_serializing_if = "std::ops::Not::not"))]
        reset: bool,
    }

    /// One chat of a user.
    #[cfg_attr(test, derive(schemars::JsonSchema))]
    struct Chat {
        /// The topic.
        topic: String,
        /// The id up to which the user has read. It starts at the join.
        read: String,
        /// The end of the mute, as Unix time in milliseconds; null if the chat is not muted.
        muted_until_ms: Option<u64>,
        /// The id up to which the user has cleared the chat; absent if never.
        #[cfg_attr(test, schemars(default, skip_serializing_if = "String::is_empty"))]
        cleared: String,
        /// The user's own text; absent if it is unset.
        #[cfg_attr(test, schemars(default, skip_serializing_if = "String::is_empty"))]
        private: String,
        /// The id at which the membership began.
        joined: String,
        /// When the membership began, as Unix time in milliseconds.
        joined_at_ms: u64,
        /// Whether the membership lets the user publish, and no ACL rule denies that.
        publish: bool,
        /// The backend's text; absent if it is unset.
        #[cfg_attr(test, schemars(default, skip_serializing_if = "String::is_empty"))]
        data: String,
        /// Changes with the part of the history that the user may read.
        scope: String,
        /// The id of the newest message of any kind, including edits, deletes and quiet ones; null if there is none.
        latest: Option<String>,
        /// The messages of others after `read`, without quiet ones.
        unread: u32,
        /// How many of those mention the user.
        mentions: u32,
        /// Whether there may be more than `unread`.
        more: bool,
        /// The newest message that is not quiet; null if history has none that the user may read.
        newest: Option<HistoryMessage>,
        /// The latest edit of `newest`; null if it has none.
        newest_edit: Option<HistoryMessage>,
        /// An id to resume the topic from, which precedes all edits, deletes and quiet messages after `newest`; null without history, or if the search for `newest` has stopped early.
        upto: Option<String>,
        /// True if `newest` and `unread` may lack older messages, which are still being restored or lie behind too many quiet ones. Otherwise absent.
        #[cfg_attr(test, schemars(default, skip_serializing_if = "std::ops::Not::not"))]
        incomplete: bool,
        /// True if history may lack a message of this chat after `since`: drop your copy of it.
        /// `latest` is then the id of no message, and `upto` is null. Otherwise absent.
        #[cfg_attr(test, schemars(default, skip_serializing_if = "std::ops::Not::not"))]
        gap: bool,
    }

    /// A page of a user's timeline.
    #[cfg_attr(test, derive(schemars::JsonSchema))]
    pub(super) struct Timeline {
        /// The messages, the newest first. A page ends at about 1 MiB, or after many messages that are left out. So there may be fewer than the limit, or none, although more follow.
        messages: Vec<TimelineMessage>,
        /// The `before` for the next page; null on the last page.
        next: Option<String>,
        /// The history of all its topics is complete from this time on, as Unix time in milliseconds.
        complete_from_ms: u64,
        /// Whether messages may be missing, because the page crosses a range that a restore or damage has lost.
        gap: bool,
        /// Up to ten memberships that overlap the filter, but are not included because they have a wildcard. It is absent if there are none.
        #[cfg_attr(test, schemars(default, skip_serializing_if = "Vec::is_empty"))]
        left_out: Vec<String>,
    }

    /// A message from history, with its topic.
    #[cfg_attr(test, derive(schemars::JsonSchema))]
    struct TimelineMessage {
        /// The topic.
        topic: String,
        #[cfg_attr(test, schemars(flatten))]
        message: HistoryMessage,
    }

    /// The unread messages of users.
    #[cfg_attr(test, derive(schemars::JsonSchema))]
    pub(super) struct UnreadCounts {
        /// One entry for each user of the request, also for a user without chats.
        users: BTreeMap<String, Unread>,
    }

    /// The unread messages in all chats of one user. At most 100 of each chat are counted.
    #[cfg_attr(test, derive(schemars::JsonSchema))]
    struct Unread {
        /// The unread messages in the chats that are not muted.
        unread: u32,
        /// The number of those chats that have any.
        chats: u32,
        /// The unread mentions of the user, also in muted chats.
        mentions: u32,
        /// True if these numbers are only lower bounds. Otherwise absent.
        #[cfg_attr(test, schemars(default, skip_serializing_if = "std::ops::Not::not"))]
        more: bool,
    }

    /// A user's marker in a chat.
    #[cfg_attr(test, derive(schemars::JsonSchema))]
    pub(super) struct ChatMarker {
        /// The topic.
        topic: String,
        /// The id up to which the user has read.
        read: String,
        /// The end of the mute, as Unix time in milliseconds; null if the chat is not muted.
        muted_until_ms: Option<u64>,
        /// The id up to which the user has cleared the chat; absent if never.
        #[cfg_attr(test, schemars(default, skip_serializing_if = "String::is_empty"))]
        cleared: String,
        /// The id up to which the user's devices have received the chat; absent unless it exceeds the read receipt.
        #[cfg_attr(test, schemars(default, skip_serializing_if = "String::is_empty"))]
        delivered: String,
        /// The user's own text; absent if it is unset.
        #[cfg_attr(test, schemars(default, skip_serializing_if = "String::is_empty"))]
        private: String,
    }
}
