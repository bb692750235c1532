//! The protocol of `$history/`: parses a request, and encodes its answer so that it fits into one packet.

use std::cmp::Reverse;
use std::time::Duration;

use magpie_cluster::{HistoryWindow, MessageKinds};
use magpie_codec::{Message, TopicName};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use serde_json::{Map, Value};

use super::list::{Listed, Summary};
use super::{Code, Failure, Page, PageQuery, Reader};

/// The largest payload of a request.
const REQUEST_BYTES_MAX: usize = 64 << 10;
/// The longest `request_id`.
const ID_BYTES_MAX: usize = 128;
/// The most topics in a list.
const TOPICS_MAX: usize = 200;
/// This many topics of a list count as one request against the rate limit.
const TOPICS_PER_REQUEST: usize = 10;
pub(crate) const COUNT_DEFAULT: u32 = 100;
pub(crate) const COUNT_MAX: u32 = 1000;
/// A list may take several reads. It fails after this time.
const LIST_WITHIN: Duration = Duration::from_secs(30);

/// A valid request.
#[derive(Debug)]
pub(crate) struct Request {
    wanted: Wanted,
    /// The client's own limit on the answer's payload. MQTT 3 has no Maximum Packet Size.
    bytes_max: usize,
}

#[derive(Debug)]
enum Wanted {
    Page(TopicName, PageQuery),
    List { topics: Vec<Listed>, count_max: u32 },
}

/// An answer without its content.
pub(crate) struct Reply {
    pub(crate) message: Message,
    pub(crate) envelope: Envelope,
}

/// The part of an answer that does not depend on the result.
#[derive(Debug, Clone)]
pub(crate) struct Envelope {
    /// The request's `request_id`, or null.
    pub(crate) id: Value,
    /// The largest payload that fits into the client's Maximum Packet Size.
    pub(crate) bytes_max: usize,
}

#[derive(Serialize)]
pub(crate) struct Answer<'a, T> {
    request_id: &'a Value,
    #[serde(flatten)]
    body: &'a T,
}

#[derive(Serialize)]
struct List<'a> {
    topics: Vec<Row<'a>>,
}

#[derive(Serialize)]
struct Row<'a> {
    topic: &'a str,
    #[serde(flatten)]
    summary: Option<Summary>,
    #[serde(flatten)]
    failure: Option<Failure>,
}

impl Request {
    /// Parses the payload of a request. `topic` is what follows `$history/`, and is empty for a list.
    pub(crate) fn parse(topic: &str, payload: &[u8]) -> Result<Self, Failure> {
        let (mut fields, bytes_max) = common_fields(payload)?;
        let (wanted, known) = match topic {
            "" => (
                list(&mut fields)?,
                "a request to $history/ has topics and count_max",
            ),
            _ => (
                page(topic, &mut fields)?,
                "a request to $history/TOPIC has limit, before, after, from, amends_upto, without_quiet, without_superseded and property",
            ),
        };
        refuse_unknown(&fields, known)?;
        Ok(Self { wanted, bytes_max })
    }

    /// The topics whose history it reads.
    pub(crate) fn topics(&self) -> impl Iterator<Item = &TopicName> {
        let (plain, listed) = match &self.wanted {
            Wanted::Page(topic, _) => (std::slice::from_ref(topic), &[][..]),
            Wanted::List { topics, .. } => (&[][..], &topics[..]),
        };
        plain.iter().chain(listed.iter().map(|it| &it.topic))
    }

    /// Its label in `magpie_history_request_duration_seconds`.
    pub(crate) const fn kind(&self) -> &'static str {
        match self.wanted {
            Wanted::Page(..) => "page",
            Wanted::List { .. } => "counts",
        }
    }

    /// How many requests it counts as against the rate limit.
    pub(crate) fn cost(&self) -> u64 {
        self.topics().count().div_ceil(TOPICS_PER_REQUEST).max(1) as u64
    }

    /// Reads, and returns the answer. `windows` has the permission for each of the [topics](Self::topics). The answer exceeds
    /// `bytes_preferred` only if it cannot be made shorter.
    pub(crate) async fn answer(
        &self,
        reader: &Reader,
        mut windows: Vec<Vec<HistoryWindow>>,
        envelope: &Envelope,
        bytes_preferred: usize,
    ) -> Result<Vec<u8>, Failure> {
        let bytes_max = envelope.bytes_max.min(self.bytes_max);
        let bytes_preferred = bytes_preferred.min(bytes_max);
        let json = match &self.wanted {
            Wanted::Page(topic, query) => {
                let windows = windows.pop().unwrap_or_default();
                let page = reader.page_within(topic, query, windows).await?;
                envelope.page(page, bytes_preferred, bytes_max)
            }
            Wanted::List { topics, count_max } => {
                let reading = reader.list(topics, windows, *count_max);
                let results = tokio::time::timeout(LIST_WITHIN, reading).await;
                let error = "the list was not complete in time: retry later, or with fewer topics";
                let results = results.map_err(|_| Failure::new(Code::Unavailable, error))?;
                envelope.list(topics, results, bytes_preferred)
            }
        };
        require_fit(json, bytes_max)
    }
}

/// Returns the answer, unless it exceeds `bytes_max`.
pub(crate) fn require_fit(json: Vec<u8>, bytes_max: usize) -> Result<Vec<u8>, Failure> {
    if json.len() > bytes_max {
        let error = format!(
            "the shortest answer has {} bytes, and {bytes_max} fit",
            json.len()
        );
        return Err(Failure::new(Code::TooLarge, error));
    }
    Ok(json)
}

/// Parses a payload, and takes the fields that every request has. Returns the others, and `bytes_max`.
pub(crate) fn common_fields(payload: &[u8]) -> Result<(Map<String, Value>, usize), Failure> {
    if payload.len() > REQUEST_BYTES_MAX {
        let error = format!("a request may have at most {REQUEST_BYTES_MAX} bytes");
        return Err(Failure::new(Code::TooLarge, error));
    }
    let mut fields = match trimmed(payload) {
        [] => Map::new(),
        json => serde_json::from_slice(json).map_err(|error| {
            let (line, column) = (error.line(), error.column());
            let error = format!("the request is not a JSON object (line {line}, column {column})");
            Failure::new(Code::BadRequest, error)
        })?,
    };
    if fields.remove("request_id").is_some_and(|id| !is_id(&id)) {
        let error = format!("must be a number, or a string of at most {ID_BYTES_MAX} bytes");
        return Err(Failure::invalid("request_id", error));
    }
    let bytes_max = take(&mut fields, "bytes_max", "a number of bytes")?;
    Ok((fields, bytes_max.unwrap_or(usize::MAX)))
}

/// Fails if a field is left. `known` names those of the request.
pub(crate) fn refuse_unknown(fields: &Map<String, Value>, known: &str) -> Result<(), Failure> {
    fields.keys().next().map_or(Ok(()), |name| {
        let error =
            format!("unknown field `{name:.40}`: besides request_id and bytes_max, {known}");
        Err(Failure::new(Code::BadRequest, error))
    })
}

/// The `request_id` of a request, also of one that is refused; null if it has no valid one.
pub(crate) fn id_of(payload: &[u8]) -> Value {
    #[derive(Deserialize)]
    #[serde(untagged)]
    enum Id {
        Number(serde_json::Number),
        Text(String),
    }
    #[derive(Deserialize)]
    struct Head {
        request_id: Id,
    }
    let id = match serde_json::from_slice(trimmed(payload)).map(|head: Head| head.request_id) {
        Ok(Id::Number(number)) => number.into(),
        Ok(Id::Text(text)) => text.into(),
        Err(_) => Value::Null,
    };
    Some(id).filter(is_id).unwrap_or_default()
}

fn is_id(id: &Value) -> bool {
    id.is_null() || id.is_number() || id.as_str().is_some_and(|it| it.len() <= ID_BYTES_MAX)
}

/// The payload without a byte order mark and surrounding white space, as it may come from a file.
fn trimmed(payload: &[u8]) -> &[u8] {
    payload
        .strip_prefix(b"\xef\xbb\xbf")
        .unwrap_or(payload)
        .trim_ascii()
}

fn page(topic: &str, fields: &mut Map<String, Value>) -> Result<Wanted, Failure> {
    let from = fields.remove("from").filter(|it| !it.is_null());
    let query = PageQuery {
        limit: take(fields, "limit", "a number of messages")?,
        before: take(fields, "before", "a message id")?,
        after: take(fields, "after", "a message id")?,
        from: from.map(|it| it.as_str().map_or_else(|| it.to_string(), str::to_owned)),
        amends_upto: take(fields, "amends_upto", "a message id")?,
        kinds: MessageKinds {
            without_quiet: take(fields, "without_quiet", "true or false")?.unwrap_or(false),
            without_superseded: take(fields, "without_superseded", "true or false")? == Some(true),
            property: take(
                fields,
                "property",
                "a list of two strings: a name and a value",
            )?,
        },
    };
    Ok(Wanted::Page(topic_name(topic)?, query))
}

fn list(fields: &mut Map<String, Value>) -> Result<Wanted, Failure> {
    #[derive(Deserialize)]
    #[serde(deny_unknown_fields)]
    struct Entry {
        topic: String,
        after: Option<String>,
    }
    let form = r#"a list of {"topic": TOPIC, "after": ID}, where after is optional"#;
    let missing = || Failure::invalid("topics", format!("a request to $history/ needs {form}"));
    let entries: Vec<Entry> = take(fields, "topics", form)?.ok_or_else(missing)?;
    if entries.len() > TOPICS_MAX {
        let error = format!("more than {TOPICS_MAX} topics: send them in several requests");
        return Err(Failure::invalid("topics", error));
    }
    let listed = |Entry { topic, after }| topic_name(&topic).map(|topic| Listed { topic, after });
    let count_max = take(fields, "count_max", "a number of messages")?;
    Ok(Wanted::List {
        topics: entries.into_iter().map(listed).collect::<Result<_, _>>()?,
        count_max: count_max.unwrap_or(COUNT_DEFAULT).clamp(1, COUNT_MAX),
    })
}

pub(crate) fn topic_name(text: &str) -> Result<TopicName, Failure> {
    let error = |_| Failure::invalid("topics", format!("`{text:.100}` is not a topic name"));
    TopicName::try_from(text).map_err(error)
}

/// Removes and parses an optional field. Null is the same as no value.
pub(crate) fn take<T: DeserializeOwned>(
    fields: &mut Map<String, Value>,
    name: &'static str,
    expected: &str,
) -> Result<Option<T>, Failure> {
    let value = serde_json::from_value(fields.remove(name).unwrap_or_default());
    value.map_err(|_| Failure::invalid(name, format!("must be {expected}")))
}

impl Envelope {
    /// The answer to a request that failed, without the text if that does not fit.
    pub(crate) fn failure(&self, mut failure: Failure) -> Vec<u8> {
        if json_bytes(&self.around(&failure)) > self.bytes_max {
            failure.error.clear();
        }
        json(&self.around(&failure))
    }

    /// Ends the page before the first message that exceeds `bytes_preferred`. One message always stays, so that paging advances.
    fn page(&self, mut page: Page, bytes_preferred: usize, bytes_max: usize) -> Vec<u8> {
        let whole = json(&self.around(&page));
        let mut messages = std::mem::take(&mut page.messages);
        let Some(first) = messages.first().filter(|_| whole.len() > bytes_preferred) else {
            return whole;
        };
        // All ids have the same length.
        let last_next = page.next.replace(first.id.clone());
        let mut bytes = json_bytes(&self.around(&page));
        let fitting = messages.iter().take_while(|message| {
            bytes += json_bytes(message) + 1;
            bytes <= bytes_preferred
        });
        let count = fitting.count().max(1);
        page.next = match count < messages.len() {
            true => Some(messages[count - 1].id.clone()),
            false => last_next,
        };
        if page.is_forward && count < messages.len() {
            page.upto = None;
        }
        messages.truncate(count);
        page.messages = messages;
        if json_bytes(&self.around(&page)) > bytes_max {
            page.messages[0].omit_payload();
        }
        json(&self.around(&page))
    }

    /// Omits the largest payloads until the list fits into `bytes_preferred`.
    fn list(
        &self,
        topics: &[Listed],
        results: Vec<Result<Summary, Failure>>,
        bytes_preferred: usize,
    ) -> Vec<u8> {
        let rows = topics.iter().zip(results).map(|(listed, result)| Row {
            topic: listed.topic.as_str(),
            failure: result.as_ref().err().cloned(),
            summary: result.ok(),
        });
        let mut list = List {
            topics: rows.collect(),
        };
        let mut bytes = json_bytes(&self.around(&list));
        let newest = list
            .topics
            .iter_mut()
            .filter_map(|row| row.summary.as_mut()?.newest.as_mut());
        let mut newest: Vec<_> = newest.map(|it| (json_bytes(&*it), it)).collect();
        newest.sort_by_key(|(bytes, _)| Reverse(*bytes));
        for (before, message) in newest {
            if bytes <= bytes_preferred {
                break;
            }
            let mut shorter = message.clone();
            shorter.omit_payload();
            if let Some(saved) = before.checked_sub(json_bytes(&shorter)) {
                (*message, bytes) = (shorter, bytes - saved);
            }
        }
        json(&self.around(&list))
    }

    pub(crate) const fn around<'a, T>(&'a self, body: &'a T) -> Answer<'a, T> {
        Answer {
            request_id: &self.id,
            body,
        }
    }
}

pub(crate) fn json(value: &impl Serialize) -> Vec<u8> {
    serde_json::to_vec(value).expect("all keys are strings")
}

pub(crate) fn json_bytes(value: &impl Serialize) -> usize {
    json(value).len()
}
