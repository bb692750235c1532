//! `/messages`: reads the history of a topic.

use axum::Json;
use axum::extract::State;
use axum::http::StatusCode;
use axum::response::{IntoResponse as _, Response};
use magpie_access::Scope::Backend;
use magpie_broker::history::{Code, Failure, PageQuery};
use magpie_cluster::MessageKinds;
use magpie_codec::TopicName;
use serde::{Deserialize, Serialize};

use crate::error::ApiError;
use crate::extract::{Path, Query};
use crate::route::Route;
use crate::state::SharedState;

// Not audited, like publishing. The scope `read` is for monitoring, and sees no payloads.
pub(super) fn routes() -> Vec<Route> {
    vec![
        Route::get("/messages/{topic}", list)
            .scopes(&[Backend])
            .with_query()
            .doc("listMessages", "Read a page of a topic's history. The newest message comes first, or with `after` or `from` the oldest.")
            .parameter("topic", "The topic name.")
            .response_of::<schema::HistoryPage>(200, "One page. It includes every message that was acknowledged before the request.")
            .response(404, "No history rule covers the topic."),
        Route::get("/messages/{topic}/{id}", show)
            .scopes(&[Backend])
            .doc("getMessage", "Get one message from a topic's history")
            .parameter("topic", "The topic name.")
            .parameter("id", "The message id.")
            .response_of::<schema::HistoryMessage>(200, "The message.")
            .response(404, "The topic's history has no such message, or no history rule covers the topic."),
    ]
}

/// The query of a topic's history.
#[derive(Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(deny_unknown_fields)]
pub struct Params {
    /// The most messages to return: 1 to 1000, by default 50.
    pub limit: Option<u32>,
    /// Only messages older than this id: the `next` of the previous page.
    pub before: Option<String>,
    /// Only messages newer than this id, oldest first: the `next` of the previous page.
    pub after: Option<String>,
    /// Only messages published at or after this time, oldest first: Unix time in milliseconds, or RFC 3339.
    pub from: Option<String>,
    /// Only notices of erasures, and the edits, deletes and quiet messages that name an id up to
    /// this one in a user property.
    pub amends_upto: Option<String>,
    /// Leaves out reactions and other quiet messages, but no edit, delete or notice of an erasure.
    pub without_quiet: Option<bool>,
    /// Leaves out an edit if the page has a newer edit of the same message.
    pub without_superseded: Option<bool>,
    /// Only messages with a user property of this name and `property_value`, and all edits, deletes
    /// and notices of erasures.
    pub property_name: Option<String>,
    /// The value of the user property `property_name`.
    pub property_value: Option<String>,
}

async fn list(
    State(state): State<SharedState>,
    Path(topic): Path<String>,
    Query(Params {
        limit,
        before,
        after,
        from,
        amends_upto,
        without_quiet,
        without_superseded,
        property_name,
        property_value,
    }): Query<Params>,
) -> Result<Response, ApiError> {
    // An unescaped `+` of a time's offset arrives as a space.
    let from = from.map(|it| {
        if it.contains('T') {
            it.replace(' ', "+")
        } else {
            it
        }
    });
    if property_name.is_some() != property_value.is_some() {
        let missing = match property_name {
            Some(_) => "property_value",
            None => "property_name",
        };
        let error = "property_name and property_value must be given together";
        return Err(ApiError::bad_request(&error).field(missing));
    }
    let query = PageQuery {
        limit,
        before,
        after,
        from,
        amends_upto,
        kinds: MessageKinds {
            without_quiet: without_quiet.unwrap_or(false),
            without_superseded: without_superseded.unwrap_or(false),
            property: property_name.zip(property_value),
        },
    };
    let page = state
        .node()?
        .history()
        .page(&topic_name(topic)?, &query)
        .await?;
    Ok(Json(page).into_response())
}

async fn show(
    State(state): State<SharedState>,
    Path((topic, id)): Path<(String, String)>,
) -> Result<Response, ApiError> {
    let found = state
        .node()?
        .history()
        .message(&topic_name(topic)?, &id)
        .await;
    let absent = || ApiError::not_found("the topic's history has no message with this id");
    // `/messages/chat/a` is more likely a topic than a topic and an id.
    let found = found.map_err(|mut failure| {
        if failure.field.is_some() && id.parse::<magpie_codec::MessageId>().is_err() {
            failure.error += "; in a topic, write / as %2F";
        }
        failure
    });
    Ok(Json(found?.ok_or_else(absent)?).into_response())
}

fn topic_name(text: String) -> Result<TopicName, ApiError> {
    let error = "not a topic name: history is read by topic, without wildcards";
    TopicName::try_from(text).map_err(|_| ApiError::bad_request(&error).field("topic"))
}

impl From<Failure> for ApiError {
    fn from(failure: Failure) -> Self {
        let status = match failure.code {
            Code::BadRequest | Code::TooLarge => StatusCode::BAD_REQUEST,
            Code::NotAuthorized => StatusCode::FORBIDDEN,
            Code::NoHistory => StatusCode::NOT_FOUND,
            Code::NotEnabled => StatusCode::CONFLICT,
            Code::RateLimited | Code::Unavailable => StatusCode::SERVICE_UNAVAILABLE,
        };
        Self::new(status, failure.error).field_if_known(failure.field.map(str::to_owned))
    }
}

#[expect(
    dead_code,
    reason = "the schemas of the types in `magpie_broker::history`"
)]
pub(super) mod schema {
    /// A page of a topic's history.
    #[cfg_attr(test, derive(schemars::JsonSchema))]
    pub(super) struct HistoryPage {
        /// The messages. A page ends at about 2 MiB, and one with a filter after it has examined 10,000 messages. So there may be fewer than the limit, or none, although more follow.
        messages: Vec<HistoryMessage>,
        /// The `before` for the next page, or its `after` if the request had `after` or `from`; null on the last page.
        next: Option<String>,
        /// History is complete from this time on, as Unix time in milliseconds.
        complete_from_ms: u64,
        /// Whether messages may be missing: the starting point is older than what is kept, or the page crosses a range that a restore or damage has lost.
        gap: bool,
        /// An id from which to resume the topic without a false gap; null unless the page reaches the newest message.
        upto: Option<String>,
    }

    /// A message from history. Absent properties are left out.
    #[cfg_attr(test, derive(schemars::JsonSchema))]
    pub(in crate::api) struct HistoryMessage {
        /// The message id.
        id: String,
        /// When it was accepted, as Unix time in milliseconds.
        published_ms: u64,
        /// The authenticated user name of the publisher; null if it had none.
        sender: Option<String>,
        /// The QoS that it was published with.
        qos: u8,
        /// Its RETAIN flag.
        retain: bool,
        /// For a verified edit: the id of the original.
        #[cfg_attr(test, serde(skip_serializing_if = "Option::is_none"))]
        edits: Option<String>,
        /// For a verified delete: the id of the original.
        #[cfg_attr(test, serde(skip_serializing_if = "Option::is_none"))]
        deletes: Option<String>,
        /// The payload, if it is valid UTF-8.
        #[cfg_attr(test, serde(skip_serializing_if = "Option::is_none"))]
        payload: Option<String>,
        /// Any other payload, in Base64.
        #[cfg_attr(test, serde(skip_serializing_if = "Option::is_none"))]
        payload_base64: Option<String>,
        /// True if the payload and the properties are left out, as in a chat's row if the payload is above 16 KiB.
        #[cfg_attr(test, serde(skip_serializing_if = "std::ops::Not::not"))]
        payload_omitted: bool,
        /// The Message Expiry Interval in seconds from `published_ms`.
        #[cfg_attr(test, serde(skip_serializing_if = "Option::is_none"))]
        expiry_s: Option<u32>,
        /// The Content Type.
        #[cfg_attr(test, serde(skip_serializing_if = "Option::is_none"))]
        content_type: Option<String>,
        /// The Response Topic.
        #[cfg_attr(test, serde(skip_serializing_if = "Option::is_none"))]
        response_topic: Option<String>,
        /// The Correlation Data, if it is valid UTF-8.
        #[cfg_attr(test, serde(skip_serializing_if = "Option::is_none"))]
        correlation_data: Option<String>,
        /// Any other Correlation Data, in Base64.
        #[cfg_attr(test, serde(skip_serializing_if = "Option::is_none"))]
        correlation_data_base64: Option<String>,
        /// The User Properties in their order, each a name and a value.
        #[cfg_attr(test, serde(skip_serializing_if = "Vec::is_empty"))]
        user_properties: Vec<Vec<String>>,
    }
}
