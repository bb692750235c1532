//! `/publish`: publishes messages for a backend that speaks HTTP.
//!
//! A batch is not atomic. Each of its messages is parsed, checked and published on its own, and gets the result that it would get alone.

use std::collections::BTreeMap;
use std::fmt;

use axum::body::Bytes;
use axum::extract::State;
use axum::http::{HeaderMap, StatusCode};
use axum::response::{IntoResponse, Response};
use axum::{Extension, Json};
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use magpie_access::Scope::{Backend, Publish};
use magpie_broker::{
    Accepted, Node, NotPublished, RefusalCause, is_request, is_reserved, is_scheduled,
};
use magpie_cluster::Cluster;
use magpie_codec::{
    AmendmentKind, Message, MessageProperties, ProtocolVersion, PublishHeader, QoS, Text,
    TopicName, publish_bytes,
};
use serde::de::{IgnoredAny, SeqAccess, Visitor};
use serde::{Deserialize, Deserializer, Serialize};
use serde_json::value::RawValue;

use crate::access::Identity;
use crate::error::{ApiError, ErrorBody};
use crate::extract::{RawBody, invalid_field};
use crate::route::Route;
use crate::state::SharedState;
use magpie_codec::{ERASED_PROPERTY, ID_PROPERTY, MENTION_PROPERTY, MENTIONS_MAX, TIME_PROPERTY};

/// The most messages in one batch.
const MESSAGES_MAX: usize = 1000;
const BODY_BYTES_MAX: usize = 16 << 20;
/// The longest idempotency key.
const KEY_BYTES_MAX: usize = 256;
/// The longest sender.
const SENDER_BYTES_MAX: usize = 1024;
/// The header with the idempotency key of a single message.
const KEY_HEADER: &str = "idempotency-key";

// Not audited: there are too many messages to record each.
pub(super) fn routes() -> Vec<Route> {
    vec![
        Route::post("/publish", publish)
            .scopes(&[Publish])
            .body_bytes_max(BODY_BYTES_MAX)
            .doc(
                "publish",
                "Publish a message, or a batch of up to 1,000. The response comes when an MQTT client would get its acknowledgement. A batch is not \
                 atomic: each message has its own result.",
            )
            .parameter("Idempotency-Key", "The `key` of a single message.")
            .request_of::<PublishRequest<'_>>()
            .response_of::<PublishResponse>(200, "The message is published, or all messages of the batch are.")
            .response_of::<BatchResults>(207, "Some messages of the batch are not published.")
            .response(404, "The original of an edit does not exist.")
            .response(409, "The idempotency key belongs to another message of the last ten minutes, or a field needs a setting or a history rule.")
            .response(413, "The message is too large, or the batch has too many messages.")
            .response(503, "The node is starting, or the partition of the topic does not respond. Retry with the same idempotency key.")
            .response(507, "The disk is nearly full, or a limit on retained or scheduled messages, idempotency keys or deletes is reached."),
    ]
}

/// One message, or a batch.
#[cfg_attr(test, derive(schemars::JsonSchema), schemars(untagged))]
#[cfg_attr(test, schemars(rename = "NewMessages"))]
enum PublishRequest<'a> {
    One(Box<NewMessage>),
    Batch(Batch<'a>),
}

#[derive(Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(deny_unknown_fields)]
struct Batch<'a> {
    /// The messages, which are published in this order.
    #[serde(borrow, deserialize_with = "bounded_list")]
    #[cfg_attr(test, schemars(with = "Vec<NewMessage>", length(max = MESSAGES_MAX)))]
    messages: Vec<&'a RawValue>,
}

/// Keeps at most one message more than allowed, so that a long list takes no memory.
fn bounded_list<'de, D: Deserializer<'de>>(from: D) -> Result<Vec<&'de RawValue>, D::Error> {
    struct Messages;

    impl<'de> Visitor<'de> for Messages {
        type Value = Vec<&'de RawValue>;

        fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
            f.write_str("a list of messages")
        }

        fn visit_seq<A: SeqAccess<'de>>(self, mut list: A) -> Result<Self::Value, A::Error> {
            let mut messages = Vec::new();
            while let Some(message) = list.next_element()? {
                if messages.len() <= MESSAGES_MAX {
                    messages.push(message);
                }
            }
            Ok(messages)
        }
    }

    from.deserialize_seq(Messages)
}

/// A message to publish.
#[derive(Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(deny_unknown_fields)]
struct NewMessage {
    /// The topic name.
    topic: String,
    /// The payload as UTF-8 text. Without this and `payload_base64`, the payload is empty.
    payload: Option<String>,
    /// A binary payload in Base64 with padding, instead of `payload`.
    payload_base64: Option<String>,
    /// The QoS.
    #[serde(default = "at_least_once")]
    #[cfg_attr(test, schemars(range(max = 2)))]
    qos: u8,
    /// Whether the message is retained.
    #[serde(default)]
    retain: bool,
    /// An idempotency key of 1 to 256 bytes. A retry within ten minutes returns the first id and publishes nothing.
    key: Option<String>,
    /// The user name that subscribers receive as the verified sender, 1 to 1,024 bytes. It needs no account. Only the scopes `backend` and `admin`
    /// may set it.
    sender: Option<String>,
    /// Schedules the message: it is published after this many seconds. Needs `cluster.delayed`.
    delay_s: Option<u64>,
    /// Asks for an event on `$events/receipts/CLIENT` whenever a subscriber acknowledges the message. It needs QoS 1 or 2, and no `retain`.
    #[serde(default)]
    receipt: bool,
    /// The id of the message that this one edits, as the user property `magpie-edits`. Needs the scope `backend` or `admin`, and a history rule
    /// with `edit_within_s`.
    edits: Option<String>,
    /// Likewise, the id of the message that this one deletes.
    deletes: Option<String>,
    /// The mentioned users. Each becomes a user property `magpie-mention`.
    #[serde(default)]
    #[cfg_attr(test, schemars(length(max = MENTIONS_MAX)))]
    mentions: Vec<String>,
    /// The Message Expiry Interval in seconds.
    expiry_s: Option<u32>,
    /// The Content Type.
    content_type: Option<String>,
    /// The Response Topic.
    response_topic: Option<String>,
    /// The Correlation Data, as text.
    correlation_data: Option<String>,
    /// The User Properties.
    #[serde(default)]
    user_properties: BTreeMap<String, String>,
}

const fn at_least_once() -> u8 {
    1
}

/// The result of one message, or those of a batch.
#[derive(Serialize)]
#[cfg_attr(test, derive(schemars::JsonSchema), schemars(rename = "Published"))]
#[serde(untagged)]
enum PublishResponse {
    /// The request was one message.
    One(Published),
    /// The request was a batch.
    Batch(BatchResults),
}

#[derive(Serialize)]
#[cfg_attr(test, derive(schemars::JsonSchema), schemars(inline))]
struct Published {
    /// The message id; later messages to a topic have higher ids. Null at QoS 0, for topics of the direct class,
    /// and for a delete of a message that is already gone. For a scheduled message, it is the id by which to cancel it.
    id: Option<String>,
    /// Present and true if the idempotency key was known, so that this request stored and delivered
    /// nothing. The id is that of the earlier message, which may have been erased or deleted since.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    duplicate: bool,
}

#[derive(Serialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
struct BatchResults {
    /// One result for each message, in the order of the request.
    results: Vec<MessageResult>,
}

/// The result of one message of a batch.
#[derive(Serialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(untagged)]
enum MessageResult {
    /// The message was published.
    Published(Published),
    /// The message was not published.
    Failed {
        #[serde(flatten)]
        body: ErrorBody,
        /// The HTTP status that the message would get on its own.
        status: u16,
    },
}

async fn publish(
    State(state): State<SharedState>,
    Extension(identity): Extension<Identity>,
    headers: HeaderMap,
    body: RawBody,
) -> Result<Response, ApiError> {
    let node = state.node()?;
    if node.cluster().health.is_split_off() {
        let why = "a seed of this node belongs to another cluster; /readyz says how to resolve it";
        return Err(ApiError::unavailable(&why));
    }
    let header = key_of(&headers)?;
    node.cluster().confirm_routes().await?;
    let (status, response) = match PublishRequest::parse(&body)? {
        PublishRequest::One(message) => {
            let published = publish_one(node, &identity, *message, header).await?;
            (StatusCode::OK, PublishResponse::One(published))
        }
        PublishRequest::Batch(_) if header.is_some() => {
            let error = "the header Idempotency-Key is for a single message: in a batch, use the field \"key\" of each";
            return Err(ApiError::bad_request(&error));
        }
        PublishRequest::Batch(batch) => {
            let (status, results) = publish_batch(node, &identity, batch).await?;
            (status, PublishResponse::Batch(results))
        }
    };
    Ok((status, Json(response)).into_response())
}

impl<'a> PublishRequest<'a> {
    /// Not an untagged enum of serde, whose errors name no field.
    fn parse(body: &'a RawBody) -> Result<Self, ApiError> {
        #[derive(Deserialize)]
        struct Probe {
            messages: Option<IgnoredAny>,
        }
        match body.parse::<Probe>()?.messages {
            Some(_) => body.parse().map(Self::Batch),
            None => body.parse().map(Self::One),
        }
    }
}

async fn publish_one(
    node: &Node,
    identity: &Identity,
    mut message: NewMessage,
    header: Option<String>,
) -> Result<Published, ApiError> {
    if header.is_some() && message.key.is_some() && header != message.key {
        let error = "the header Idempotency-Key and the field \"key\" name different keys";
        return Err(ApiError::bad_request(&error).field("key"));
    }
    message.key = header.or(message.key);
    publish_all(node, identity, vec![Ok(message)])
        .await
        .remove(0)
        .map(Published::from)
}

async fn publish_batch(
    node: &Node,
    identity: &Identity,
    batch: Batch<'_>,
) -> Result<(StatusCode, BatchResults), ApiError> {
    if batch.messages.len() > MESSAGES_MAX {
        let error = format!("more than {MESSAGES_MAX} messages: send them in several requests");
        return Err(ApiError::new(StatusCode::PAYLOAD_TOO_LARGE, error).field("messages"));
    }
    let parse = |message: &RawValue| {
        serde_path_to_error::deserialize(message)
            .map_err(|error| invalid_field("the message", &error))
    };
    let results = publish_all(
        node,
        identity,
        batch.messages.into_iter().map(parse).collect(),
    )
    .await;
    let status = if results.iter().all(Result::is_ok) {
        StatusCode::OK
    } else {
        StatusCode::MULTI_STATUS
    };
    let results = results.into_iter().map(MessageResult::from).collect();
    Ok((status, BatchResults { results }))
}

fn key_of(headers: &HeaderMap) -> Result<Option<String>, ApiError> {
    let Some(value) = headers.get(KEY_HEADER) else {
        return Ok(None);
    };
    let text = value.to_str().map_err(|_| {
        ApiError::bad_request(&"the header Idempotency-Key has non-ASCII characters")
    })?;
    // Some write it as a string of HTTP's structured fields.
    let quoted = text.strip_prefix('"').and_then(|it| it.strip_suffix('"'));
    Ok(Some(quoted.unwrap_or(text).to_owned()))
}

/// Publishes the valid messages in their order.
async fn publish_all(
    node: &Node,
    identity: &Identity,
    messages: Vec<Result<NewMessage, ApiError>>,
) -> Vec<Result<Accepted, ApiError>> {
    let (mut new, mut checked) = (Vec::new(), Vec::new());
    for message in messages {
        let message = message.and_then(|message| message.check(node, identity));
        match message {
            Ok(message) => {
                new.push(message);
                checked.push(Ok(()));
            }
            Err(error) => checked.push(Err(error)),
        }
    }
    let mut published = node.publish(new).await.into_iter();
    let results = checked.into_iter().map(|checked| {
        checked?;
        let outcome = published.next().unwrap_or(Err(NotPublished::Unknown));
        outcome.map_err(ApiError::from)
    });
    results.collect()
}

impl NewMessage {
    fn check(
        self,
        node: &Node,
        identity: &Identity,
    ) -> Result<magpie_broker::NewMessage, ApiError> {
        let limits = &node.config().session;
        let topic = topic(self.topic, identity, limits.topic_levels.into())?;
        let payload = payload(self.payload, self.payload_base64)?;
        let qos = QoS::from_u8(self.qos)
            .ok_or_else(|| ApiError::bad_request(&"\"qos\" must be 0, 1 or 2").field("qos"))?;
        let key = self
            .key
            .map(|it| short_text(it, "key", "an idempotency key", KEY_BYTES_MAX));
        let key = key.transpose()?;
        if self.sender.is_some() {
            let allowed = identity.require(Backend, "the field \"sender\"");
            allowed.map_err(|error| error.field("sender"))?;
        }
        let sender = self
            .sender
            .map(|it| short_text(it, "sender", "a sender", SENDER_BYTES_MAX));
        let sender = sender.transpose()?;
        let response_topic = self.response_topic.map(TopicName::try_from).transpose();
        let amendments = [
            ("edits", AmendmentKind::Edit, self.edits),
            ("deletes", AmendmentKind::Delete, self.deletes),
        ];
        let field = amendments.iter().find(|it| it.2.is_some()).map(|it| it.0);
        let pairs = amendments
            .into_iter()
            .filter_map(|(_, kind, id)| Some((kind.property().to_owned(), id?)))
            .chain(self.user_properties);
        let pairs = pairs.map(|(name, value)| {
            if [ID_PROPERTY, TIME_PROPERTY, ERASED_PROPERTY].contains(&name.as_str()) {
                let error = format!("the user property {name} is reserved for the broker");
                return Err(ApiError::bad_request(&error).field("user_properties"));
            }
            Ok((
                text(name, "user_properties")?,
                text(value, "user_properties")?,
            ))
        });
        let properties = MessageProperties {
            payload_format: None,
            expiry_interval_s: self.expiry_s,
            content_type: self
                .content_type
                .map(|it| text(it, "content_type"))
                .transpose()?,
            response_topic: response_topic.map_err(|_| {
                ApiError::bad_request(&"\"response_topic\" is not a valid topic name")
                    .field("response_topic")
            })?,
            correlation_data: self.correlation_data.map(Bytes::from),
            user_properties: pairs
                .chain(mention_properties(self.mentions)?)
                .collect::<Result<_, ApiError>>()?,
            amendment: None,
            scheduled: None,
            wants_receipts: self.receipt,
        };
        let properties = (properties != MessageProperties::default()).then(|| Box::new(properties));
        let message = Message {
            topic,
            payload,
            properties,
            stamp: None,
            sender,
        };
        check_amendment(node.cluster(), identity, &message, field)?;
        // The limit of an MQTT publisher: a message that fits into no packet would block its subscribers.
        let bytes = publish_bytes(ProtocolVersion::V5, &PublishHeader::default(), &message);
        if bytes.map_or(true, |bytes| bytes as u64 > limits.max_packet_size.as_u64()) {
            let error = "the message is larger than session.max_packet_size, or one of its fields than 65,535 bytes";
            return Err(ApiError::new(StatusCode::PAYLOAD_TOO_LARGE, error));
        }
        Ok(magpie_broker::NewMessage {
            message,
            qos,
            retain: self.retain,
            key,
            delay_s: self.delay_s,
        })
    }
}

/// Parses a topic, and checks that the caller may publish to it.
fn topic(name: String, identity: &Identity, levels_max: usize) -> Result<TopicName, ApiError> {
    let topic = TopicName::try_from(name).map_err(|_| {
        ApiError::bad_request(&"\"topic\" is not a valid topic name").field("topic")
    })?;
    identity.require_topic(&topic)?;
    if is_reserved(&topic) {
        return Err(ApiError::bad_request(&"only nodes publish to that topic").field("topic"));
    }
    if is_request(topic.as_str()) {
        let error = "$history/ and $chats/ are for requests of MQTT clients: use GET /api/v1/messages/{topic}, or /api/v1/users/{name}/chats";
        return Err(ApiError::bad_request(&error).field("topic"));
    }
    if is_scheduled(&topic) {
        return Err(ApiError::bad_request(
            &"$delayed/ is for MQTT clients: give the real topic, and \"delay_s\"",
        )
        .field("topic"));
    }
    if topic.as_str().split('/').count() > levels_max {
        let error = format!("the topic has more than {levels_max} levels");
        return Err(ApiError::bad_request(&error).field("topic"));
    }
    Ok(topic)
}

fn payload(text: Option<String>, base64: Option<String>) -> Result<Bytes, ApiError> {
    match (text, base64) {
        (Some(text), None) => Ok(Bytes::from(text)),
        (None, Some(encoded)) => STANDARD.decode(encoded).map(Bytes::from).map_err(|_| {
            ApiError::bad_request(&"\"payload_base64\" is not Base64 with padding")
                .field("payload_base64")
        }),
        (None, None) => Ok(Bytes::new()),
        (Some(_), Some(_)) => {
            let error = "give either \"payload\" or \"payload_base64\", not both";
            Err(ApiError::bad_request(&error).field("payload_base64"))
        }
    }
}

/// Checks that an edit or a delete is permitted. `field` is the field that asks for one, unless a
/// user property does.
fn check_amendment(
    cluster: &Cluster,
    identity: &Identity,
    message: &Message,
    field: Option<&str>,
) -> Result<(), ApiError> {
    let blamed = field.unwrap_or("user_properties");
    if cluster.history.edit_window_s(message).is_some() {
        let allowed = identity.require(Backend, "an edit or a delete");
        allowed.map_err(|error| error.field(blamed))?;
    } else if field.is_some() || cluster.history.has_false_claim(message) {
        let error = "no history rule enables edits for this topic; `magpie ctl history set --edit-within` does";
        return Err(ApiError::new(StatusCode::CONFLICT, error).field(blamed));
    }
    Ok(())
}

fn mention_properties(
    users: Vec<String>,
) -> Result<impl Iterator<Item = Result<(Text, Text), ApiError>>, ApiError> {
    if users.len() > MENTIONS_MAX {
        let error = format!("a message can mention at most {MENTIONS_MAX} users");
        return Err(ApiError::bad_request(&error).field("mentions"));
    }
    let property = |user| Ok((Text::from_static(MENTION_PROPERTY), text(user, "mentions")?));
    Ok(users.into_iter().map(property))
}

/// Parses a text of 1 to `bytes_max` bytes, which an error calls `what`.
fn short_text(value: String, field: &str, what: &str, bytes_max: usize) -> Result<Text, ApiError> {
    let text = text(value, field)?;
    if !(1..=bytes_max).contains(&text.len()) {
        let error = format!("{what} must have 1 to {bytes_max} bytes");
        return Err(ApiError::bad_request(&error).field(field));
    }
    Ok(text)
}

fn text(value: String, field: &str) -> Result<Text, ApiError> {
    let error =
        || format!("{field:?} is too long for MQTT, or has a character that it does not allow");
    Text::try_from(value).map_err(|_| ApiError::bad_request(&error()).field(field))
}

impl From<NotPublished> for ApiError {
    fn from(why: NotPublished) -> Self {
        let status = match why {
            NotPublished::NoLeader | NotPublished::Unavailable(_) | NotPublished::Unknown => {
                StatusCode::SERVICE_UNAVAILABLE
            }
            NotPublished::NoRoom | NotPublished::Full => StatusCode::INSUFFICIENT_STORAGE,
            NotPublished::KeyInUse => StatusCode::CONFLICT,
            NotPublished::KeyUnknown => StatusCode::BAD_REQUEST,
            NotPublished::Refused(refusal) => match refusal.cause {
                RefusalCause::InvalidDelay => return Self::bad_request(&why).field("delay_s"),
                RefusalCause::InvalidMessage => StatusCode::BAD_REQUEST,
                RefusalCause::Forbidden => StatusCode::FORBIDDEN,
                RefusalCause::Missing => StatusCode::NOT_FOUND,
                RefusalCause::NotEnabled => StatusCode::CONFLICT,
                RefusalCause::Full | RefusalCause::Quota => StatusCode::INSUFFICIENT_STORAGE,
                RefusalCause::Unavailable => StatusCode::SERVICE_UNAVAILABLE,
            },
        };
        Self::new(status, why.to_string())
    }
}

impl From<Accepted> for Published {
    fn from(accepted: Accepted) -> Self {
        Self {
            id: accepted.id.map(|id| id.to_string()),
            duplicate: accepted.is_duplicate,
        }
    }
}

impl From<Result<Accepted, ApiError>> for MessageResult {
    fn from(result: Result<Accepted, ApiError>) -> Self {
        match result {
            Ok(accepted) => Self::Published(accepted.into()),
            Err(ApiError { status, body }) => Self::Failed {
                body,
                status: status.as_u16(),
            },
        }
    }
}
