//! `/topic-tree`: streams the latest message and the message count of each topic of a filter, as lines of JSON.
//!
//! As for a trace, the node that serves the request polls all nodes. Each node reduces the messages
//! to one sample per topic, so the size of the stream does not depend on the message rate.

use std::collections::BTreeMap;
use std::convert::Infallible;
use std::time::Duration;

use axum::Extension;
use axum::body::{Body, Bytes};
use axum::extract::State;
use axum::http::StatusCode;
use axum::http::header::CONTENT_TYPE;
use axum::response::{IntoResponse, Response};
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use futures::{StreamExt as _, stream};
use magpie_access::Scope::Admin;
use magpie_broker::Sampled;
use magpie_cluster::Cluster;
use magpie_codec::{
    Amendment, AmendmentKind, Message, MessageProperties, Text, TopicFilter, TopicName,
};
use magpie_state::Position;
use serde::{Deserialize, Serialize};
use serde_json::json;
use tokio::time::Instant;

use super::trace::{SECONDS_DEFAULT, SECONDS_MAX, random_id};
use crate::audit::Details;
use crate::error::ApiError;
use crate::extract::Query;
use crate::peer_query::{self, Gathered, MissingNode, PeerQuery};
use crate::route::Route;
use crate::state::{self, SharedState};

/// The pause between two polls of the nodes.
const POLL_EVERY: Duration = Duration::from_secs(1);
/// The most topics in one line.
const TOPICS_MAX: usize = 2000;
/// The retained messages are read in small pages, because a page holds their whole payloads.
const RETAINED_PAGE: usize = 100;
const RETAINED_PAGES_MAX: usize = 10;
const RETAINED_WITHIN: Duration = Duration::from_secs(3);

pub(super) fn routes() -> Vec<Route> {
    vec![
        Route::get("/topic-tree", follow)
            .scopes(&[Admin])
            .with_query()
            .audited("topic_tree")
            .doc(
                "streamTopicTree",
                "Stream the latest message and the message count of each topic of a filter",
            )
            .lines_of::<TopicTreeLine>(
                "One line of JSON with the retained messages, and then about one line per second.",
            ),
    ]
}

#[derive(Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(deny_unknown_fields)]
struct Params {
    /// The topic filter.
    filter: String,
    /// The duration in seconds, by default 120. The stream also ends when the connection is closed.
    #[cfg_attr(test, schemars(range(min = 1, max = SECONDS_MAX)))]
    seconds: Option<u64>,
}

/// The messages of one interval. The first line has the retained messages instead.
#[derive(Serialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
struct TopicTreeLine {
    /// The length of the interval in milliseconds; 0 in the first line.
    interval_ms: u64,
    /// The topics that had a message, in order. A node reports up to 1,000 topics, and a line has up to 2,000.
    topics: Vec<TopicSample>,
    /// The number of messages whose topics were too many, or longer than 512 bytes. In the first line, a value above 0 is only a lower bound, and
    /// can also mean that the retained messages could not be read in time.
    omitted: u64,
    /// Nodes that did not respond. The line lacks the messages of the partitions that they lead, and the direct messages of their clients.
    missing: Vec<MissingNode>,
}

/// The latest message of a topic.
#[derive(Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
struct TopicSample {
    /// The topic name.
    topic: String,
    /// The number of the topic's messages in the interval; 0 in the first line.
    messages: u64,
    /// When the message was accepted, as Unix time in milliseconds.
    published_ms: u64,
    /// The QoS that it was published with.
    qos: u8,
    /// The RETAIN flag.
    retain: bool,
    /// The length of the payload.
    payload_bytes: usize,
    /// The first 512 bytes of the payload in Base64.
    payload_base64: String,
    /// Only nodes exchange it. A direct message has none.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[cfg_attr(test, schemars(skip))]
    origin: Option<Origin>,
}

/// The facts that decide whether an erasure covers a message.
#[derive(Serialize, Deserialize)]
struct Origin {
    position: u64,
    sender: String,
    edits: Option<u64>,
}

impl TopicSample {
    /// Empties the payload if this node knows that the message is erased. The counts stay.
    fn hide_if_erased(&mut self, cluster: &Cluster) {
        let (Some(origin), Ok(topic)) = (&self.origin, TopicName::try_from(self.topic.as_str()))
        else {
            return;
        };
        let partition = cluster.partition_of(&topic);
        let mut message = Message::new(topic, Bytes::new());
        message.sender = Text::try_from(origin.sender.as_str()).ok();
        message.properties = origin.edits.map(|original| {
            let kind = AmendmentKind::Edit;
            Box::new(MessageProperties {
                amendment: Some(Amendment { kind, original }),
                ..MessageProperties::default()
            })
        });
        let position = Position(origin.position);
        if cluster
            .erasures
            .erased_by(partition, position, &message)
            .is_some()
        {
            self.payload_bytes = 0;
            self.payload_base64.clear();
        }
    }
}

/// The samples of one node.
#[derive(Serialize, Deserialize, Default)]
pub(crate) struct Samples {
    topics: Vec<TopicSample>,
    omitted: u64,
}

impl From<Sampled> for Samples {
    fn from(sampled: Sampled) -> Self {
        let topics = sampled.topics.into_iter().map(|(topic, it)| TopicSample {
            topic,
            messages: it.messages,
            published_ms: it.published_ms,
            qos: it.qos as u8,
            retain: it.retain,
            payload_bytes: it.payload_bytes,
            payload_base64: STANDARD.encode(it.payload),
            origin: it.position.map(|position| Origin {
                position: position.0,
                sender: it.sender,
                edits: it.edits,
            }),
        });
        Self {
            topics: topics.collect(),
            omitted: sampled.omitted,
        }
    }
}

/// Requests the samples of one node since the last poll.
#[derive(Serialize, Deserialize, Clone)]
#[serde(deny_unknown_fields)]
pub(crate) struct TopicTreeQuery {
    id: u64,
    filter: String,
    /// Ends the sampling.
    ends: bool,
}

impl PeerQuery for TopicTreeQuery {
    const KIND: &'static str = "topic_tree";
    type Answer = Samples;

    async fn answer(self, state: &state::State) -> Result<Samples, ApiError> {
        let node = state.node()?;
        if self.ends {
            node.end_sampling(self.id);
            return Ok(Samples::default());
        }
        let sampled = node.sample_topics(self.id, &parse(&self.filter)?);
        let mut samples = sampled.map(Samples::from).ok_or_else(|| {
            let why = "too many topic trees are open; close one of them";
            ApiError::new(StatusCode::TOO_MANY_REQUESTS, why)
        })?;
        // The leader learns of a client's delete before the node that serves the stream does.
        let cluster = state.formed_cluster()?;
        for sample in &mut samples.topics {
            sample.hide_if_erased(cluster);
        }
        Ok(samples)
    }
}

async fn follow(
    State(state): State<SharedState>,
    Query(params): Query<Params>,
) -> Result<Response, ApiError> {
    let cluster = state.formed_cluster()?.clone();
    let filter = parse(&params.filter)?;
    let seconds = params.seconds.unwrap_or(SECONDS_DEFAULT);
    if !(1..=SECONDS_MAX).contains(&seconds) {
        let why = format!("the stream lasts 1 to {SECONDS_MAX} seconds");
        return Err(ApiError::bad_request(&why).field("seconds"));
    }
    let details = Details(json!({ "filter": &params.filter, "seconds": seconds }));
    let sampling = Sampling {
        cluster,
        query: TopicTreeQuery {
            id: random_id()?,
            filter: params.filter,
            ends: false,
        },
        polled_at: Instant::now(),
        until: Instant::now() + Duration::from_secs(seconds),
    };
    // The sampling starts before the retained messages are read, so that no message falls between.
    let mut started = peer_query::all(&sampling.cluster, &sampling.query).await;
    if started.answers.is_empty()
        && let Some(MissingNode { node, error }) = started.missing.first()
    {
        return Err(ApiError::unavailable(&format!("{node} {error}")));
    }
    let retained = read_retained(&sampling.cluster, &filter).await;
    started.answers = vec![(String::new(), retained.into())];
    let first = stream::iter([encode(&sampling.cluster, merge(started, 0))]);
    let lines = first.chain(stream::unfold(sampling, Sampling::next));
    let body = Body::from_stream(lines.map(Ok::<_, Infallible>));
    let content_type = [(CONTENT_TYPE, "application/x-ndjson")];
    Ok((Extension(details), content_type, body).into_response())
}

/// The samplers of one request on all nodes. Dropping it stops them.
struct Sampling {
    cluster: Cluster,
    query: TopicTreeQuery,
    polled_at: Instant,
    until: Instant,
}

impl Sampling {
    /// The next line, unless the time is up. An interval without messages has a line too, because
    /// the rates depend on it.
    async fn next(mut self) -> Option<(Bytes, Self)> {
        if self.polled_at >= self.until {
            return None;
        }
        tokio::time::sleep_until(self.polled_at + POLL_EVERY).await;
        let previous = std::mem::replace(&mut self.polled_at, Instant::now());
        let interval_ms = (self.polled_at - previous).as_millis() as u64;
        let gathered = peer_query::all(&self.cluster, &self.query).await;
        Some((encode(&self.cluster, merge(gathered, interval_ms)), self))
    }
}

impl Drop for Sampling {
    /// If the query is lost, the samplers expire by themselves.
    fn drop(&mut self) {
        let cluster = self.cluster.clone();
        let query = TopicTreeQuery {
            ends: true,
            ..self.query.clone()
        };
        if let Ok(runtime) = tokio::runtime::Handle::try_current() {
            runtime.spawn(async move { peer_query::all(&cluster, &query).await });
        }
    }
}

/// Reads the first retained messages of the filter. A partition without a leader must not keep the
/// operator from the live messages, so a failure only counts as an omission.
async fn read_retained(cluster: &Cluster, filter: &TopicFilter) -> Sampled {
    let deadline = Instant::now() + RETAINED_WITHIN;
    let mut sampled = Sampled::default();
    let mut after = None;
    for _ in 0..RETAINED_PAGES_MAX {
        // Only the start of each payload stays in memory.
        let reading = cluster
            .retained
            .list(filter, after.as_ref(), RETAINED_PAGE, |it| {
                let mut one = Sampled::default();
                one.add_retained(it);
                (it.message.topic.compact(), one)
            });
        let Ok(Ok((page, has_more))) = tokio::time::timeout_at(deadline, reading).await else {
            break;
        };
        for (topic, one) in page {
            sampled.topics.extend(one.topics);
            sampled.omitted += one.omitted;
            after = Some(topic);
        }
        if !has_more {
            return sampled;
        }
    }
    sampled.omitted += 1;
    sampled
}

/// Adds up the nodes' counts, and keeps the latest message of each topic.
fn merge(gathered: Gathered<Samples>, interval_ms: u64) -> TopicTreeLine {
    let mut topics = BTreeMap::<String, TopicSample>::new();
    let mut omitted = 0_u64;
    for (_, samples) in gathered.answers {
        omitted = omitted.saturating_add(samples.omitted);
        for sample in samples.topics {
            if let Some(known) = topics.get_mut(&sample.topic) {
                let messages = known.messages.saturating_add(sample.messages);
                if sample.published_ms > known.published_ms {
                    *known = sample;
                }
                known.messages = messages;
            } else if topics.len() < TOPICS_MAX {
                topics.insert(sample.topic.clone(), sample);
            } else {
                omitted = omitted.saturating_add(sample.messages);
            }
        }
    }
    TopicTreeLine {
        interval_ms,
        topics: topics.into_values().collect(),
        omitted,
        missing: gathered.missing,
    }
}

/// Erasures are checked last, because one may have been answered while a slow node delayed the line.
fn encode(cluster: &Cluster, mut line: TopicTreeLine) -> Bytes {
    for sample in &mut line.topics {
        sample.hide_if_erased(cluster);
        sample.origin = None;
    }
    let mut bytes = peer_query::encode(&line);
    bytes.push(b'\n');
    bytes.into()
}

fn parse(filter: &str) -> Result<TopicFilter, ApiError> {
    let filter = TopicFilter::try_from(filter).map(|it| it.unshared());
    filter.map_err(|error| ApiError::bad_request(&error).field("filter"))
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A node that had two messages on each topic, and omitted one more.
    fn node(topics: std::ops::Range<usize>, published_ms: u64) -> (String, Samples) {
        let topics = topics.map(|number| TopicSample {
            topic: format!("{number:04}"),
            messages: 2,
            published_ms,
            qos: 0,
            retain: false,
            payload_bytes: 0,
            payload_base64: String::new(),
            origin: None,
        });
        let topics = topics.collect();
        (String::new(), Samples { topics, omitted: 1 })
    }

    #[test]
    fn a_line_is_bounded_has_the_latest_messages_and_loses_no_count() {
        let answers = vec![
            node(0..1000, 7),
            node(1000..2005, 1),
            node(0..1, 9),
            node(0..2, 8),
        ];
        let missing = Vec::new();
        let line = merge(Gathered { answers, missing }, 1000);
        assert_eq!((line.topics.len(), line.omitted), (TOPICS_MAX, 4 + 5 * 2));
        let first = line.topics.iter().take(3);
        let first = Vec::from_iter(first.map(|it| (it.messages, it.published_ms)));
        assert_eq!(first, [(6, 9), (4, 8), (2, 7)]);
    }
}
