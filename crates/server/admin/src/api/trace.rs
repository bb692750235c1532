//! `/trace`: streams the packets of a client, a user or a topic from all nodes, as lines of JSON.
//!
//! The node that serves the request polls all nodes, itself included, twice a second, and writes their events in order of time. When the polling stops,
//! because the time is up or the caller has disconnected, the nodes end the trace by themselves.

use std::convert::Infallible;
use std::time::Duration;

use axum::Extension;
use axum::body::{Body, Bytes};
use axum::extract::State;
use axum::http::StatusCode;
use axum::http::header::CONTENT_TYPE;
use axum::response::{IntoResponse, Response};
use futures::{StreamExt as _, stream};
use magpie_access::Scope::{Admin, Read};
pub use magpie_broker::TraceEvent;
use magpie_broker::{TraceWanted, Traced};
use magpie_codec::{Text, TopicFilter};
use magpie_state::ClientId;
use serde::{Deserialize, Serialize};
use serde_json::json;
use tokio::time::Instant;

use crate::access::Identity;
use crate::audit::Details;
use crate::error::ApiError;
use crate::extract::Query;
use crate::peer_query::{self, MissingNode, PeerQuery};
use crate::route::Route;
use crate::state::{self, SharedState};

/// The pause between two polls of the nodes.
const POLL_EVERY: Duration = Duration::from_millis(500);
pub(super) const SECONDS_DEFAULT: u64 = 120;
pub(super) const SECONDS_MAX: u64 = 3600;

pub(super) fn routes() -> Vec<Route> {
    vec![
        Route::get("/trace", follow)
            .scopes(&[Read])
            .with_query()
            .audited("trace")
            .doc(
                "trace",
                "Stream the packets of a client, a user or a topic from all nodes",
            )
            .lines_of::<TraceLine>("One line of JSON for each event, in order of time."),
    ]
}

/// The query of `GET /trace`.
#[derive(Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(deny_unknown_fields)]
pub struct Params {
    /// The client identifier to trace. This, `user` or `topic` is required, and all given must match.
    pub client: Option<String>,
    /// The user whose clients to trace.
    pub user: Option<String>,
    /// The topic filter to trace.
    pub topic: Option<String>,
    /// Whether to include the first 1,024 bytes of each payload. This needs the scope `admin`.
    #[serde(default)]
    pub payload: bool,
    /// The duration in seconds, by default 120. The trace also ends when the connection is closed.
    #[cfg_attr(test, schemars(range(min = 1, max = SECONDS_MAX)))]
    pub seconds: Option<u64>,
}

/// Requests the events of one node since the last poll.
#[derive(Serialize, Deserialize, Clone)]
#[serde(deny_unknown_fields)]
pub(crate) struct TraceQuery {
    id: u64,
    #[serde(skip_serializing_if = "Option::is_none")]
    client: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    user: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    topic: Option<String>,
    payload: bool,
    /// Ends the trace.
    ends: bool,
}

impl PeerQuery for TraceQuery {
    const KIND: &'static str = "trace";
    type Answer = Traced;

    async fn answer(self, state: &state::State) -> Result<Traced, ApiError> {
        let node = state.node()?;
        if self.ends {
            node.end_trace(self.id);
            return Ok(Traced::default());
        }
        let wanted = wanted(&self)?;
        node.trace(self.id, &wanted).ok_or_else(|| {
            let why = "too many traces are running; end one of them";
            ApiError::new(StatusCode::TOO_MANY_REQUESTS, why)
        })
    }
}

/// One line of a trace.
#[derive(Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(untagged)]
pub enum TraceLine {
    /// The set of unresponsive nodes has changed.
    Unresponsive {
        /// The nodes whose events are missing from now on; empty if all respond again.
        missing: Vec<MissingNode>,
    },
    /// A node has dropped events because there were too many.
    LeftOut {
        /// The name of the node.
        node: String,
        /// The number of dropped events.
        left_out: u64,
    },
    /// An event. Fields that do not apply are left out.
    // Last, because all its fields but `node` have defaults.
    Event {
        /// The name of the node.
        node: String,
        /// The event.
        #[serde(flatten)]
        #[cfg_attr(test, schemars(with = "schema::TraceEvent"))]
        event: Box<TraceEvent>,
    },
}

async fn follow(
    State(state): State<SharedState>,
    Extension(identity): Extension<Identity>,
    Query(params): Query<Params>,
) -> Result<Response, ApiError> {
    if params.payload {
        let allowed = identity.require(Admin, "a trace with payloads");
        allowed.map_err(|error| error.field("payload"))?;
    }
    state.formed_cluster()?;
    let query = TraceQuery {
        id: random_id()?,
        client: params.client,
        user: params.user,
        topic: params.topic,
        payload: params.payload,
        ends: false,
    };
    wanted(&query)?;
    let seconds = params.seconds.unwrap_or(SECONDS_DEFAULT);
    if !(1..=SECONDS_MAX).contains(&seconds) {
        let why = format!("a trace lasts 1 to {SECONDS_MAX} seconds");
        return Err(ApiError::bad_request(&why).field("seconds"));
    }
    let details = Details(json!({
        "client": &query.client,
        "user": &query.user,
        "topic": &query.topic,
        "payload": params.payload,
        "seconds": seconds,
    }));
    let trace = Trace {
        query,
        until: Instant::now() + Duration::from_secs(seconds),
        state,
        waiting: Vec::new(),
        missing: Vec::new(),
        lines: Vec::new(),
    };
    // The first poll comes before the response, so that its failure can still set the status.
    let trace = trace.begin().await?;
    let lines = stream::unfold(Some(trace), async |trace| trace?.next().await);
    let body = Body::from_stream(lines.map(Ok::<_, Infallible>));
    let content_type = [(CONTENT_TYPE, "application/x-ndjson")];
    Ok((Extension(details), content_type, body).into_response())
}

/// A trace of the cluster.
struct Trace {
    state: SharedState,
    query: TraceQuery,
    until: Instant,
    /// Events, with the names of their nodes, that are held back until every node has reported the earlier ones.
    waiting: Vec<(String, TraceEvent)>,
    missing: Vec<MissingNode>,
    lines: Vec<u8>,
}

impl Trace {
    /// Makes the nodes start recording.
    async fn begin(mut self) -> Result<Self, ApiError> {
        let answered = self.poll().await;
        match self.missing.first() {
            Some(MissingNode { node, error }) if !answered => {
                Err(ApiError::unavailable(&format!("{node} {error}")))
            }
            _ => Ok(self),
        }
    }

    /// The next lines, and the trace unless it has ended.
    async fn next(mut self) -> Option<(Bytes, Option<Self>)> {
        while self.lines.is_empty() {
            let now = Instant::now();
            if now >= self.until {
                return self.end().await;
            }
            tokio::time::sleep_until(self.until.min(now + POLL_EVERY)).await;
            self.poll().await;
        }
        let lines = std::mem::take(&mut self.lines);
        Some((lines.into(), Some(self)))
    }

    async fn end(mut self) -> Option<(Bytes, Option<Self>)> {
        self.write_upto(u64::MAX);
        self.query.ends = true;
        if let Ok(cluster) = self.state.formed_cluster() {
            peer_query::all(cluster, &self.query).await;
        }
        Some((self.lines.into(), None))
    }

    /// Whether any node has answered.
    async fn poll(&mut self) -> bool {
        let Ok(cluster) = self.state.formed_cluster() else {
            return false;
        };
        let gathered = peer_query::all(cluster, &self.query).await;
        let names =
            |missing: &[MissingNode]| missing.iter().map(|it| it.node.clone()).collect::<Vec<_>>();
        if names(&gathered.missing) != names(&self.missing) {
            self.missing = gathered.missing;
            let missing = self.missing.clone();
            self.write(&TraceLine::Unresponsive { missing });
        }
        let upto_ms = gathered.answers.iter().map(|(_, traced)| traced.upto_ms);
        let upto_ms = upto_ms.min();
        for (node, traced) in gathered.answers {
            if traced.left_out > 0 {
                self.write(&TraceLine::LeftOut {
                    node: node.clone(),
                    left_out: traced.left_out,
                });
            }
            let events = traced.events.into_iter();
            self.waiting
                .extend(events.map(|event| (node.clone(), event)));
        }
        self.write_upto(upto_ms.unwrap_or(0));
        upto_ms.is_some()
    }

    /// Writes the events before `upto_ms` in order.
    fn write_upto(&mut self, upto_ms: u64) {
        // Stable: what happened in one millisecond on one node stays in order.
        self.waiting.sort_by_key(|(_, event)| event.at_ms);
        let ready = self
            .waiting
            .partition_point(|(_, event)| event.at_ms < upto_ms);
        for (node, event) in self.waiting.drain(..ready).collect::<Vec<_>>() {
            self.write(&TraceLine::Event {
                node,
                event: Box::new(event),
            });
        }
    }

    fn write(&mut self, line: &TraceLine) {
        serde_json::to_writer(&mut self.lines, line).expect("structs with text keys");
        self.lines.push(b'\n');
    }
}

fn wanted(query: &TraceQuery) -> Result<TraceWanted, ApiError> {
    let client = query.client.as_deref();
    let topic = query.topic.as_deref();
    if client.is_none() && query.user.is_none() && topic.is_none() {
        return Err(ApiError::bad_request(
            &"give the `client`, the `user` or the `topic` to trace",
        ));
    }
    let client = client.map(|it| Text::try_from(it).map(ClientId));
    let topic = topic.map(TopicFilter::try_from);
    Ok(TraceWanted {
        client: client
            .transpose()
            .map_err(|error| ApiError::bad_request(&error).field("client"))?,
        topic: topic
            .transpose()
            .map_err(|error| ApiError::bad_request(&error).field("topic"))?
            .map(|topic| topic.unshared()),
        user: query.user.clone(),
        payload: query.payload,
    })
}

pub(super) fn random_id() -> Result<u64, ApiError> {
    let mut id = [0; 8];
    getrandom::fill(&mut id).map_err(|error| ApiError::unavailable(&error))?;
    Ok(u64::from_le_bytes(id))
}

#[cfg(test)]
mod schema {
    #[derive(schemars::JsonSchema)]
    #[expect(dead_code, reason = "the schema of `magpie_broker::TraceEvent`")]
    pub(super) struct TraceEvent {
        /// Unix time in milliseconds.
        at_ms: u64,
        /// The client identifier, if it is known yet.
        client: String,
        /// `received`: a packet from the client. `sent`: a packet to it. `refused`: one of its requests. `closed`: its connection.
        /// `discarded`: its queue, by a Clean Start.
        event: String,
        /// The packet type, such as `PUBLISH`.
        #[schemars(skip_serializing_if = "Option::is_none")]
        packet: Option<String>,
        /// The topic name.
        #[schemars(skip_serializing_if = "Option::is_none")]
        topic: Option<String>,
        /// The topic filters of a SUBSCRIBE or UNSUBSCRIBE.
        #[schemars(skip_serializing_if = "Option::is_none")]
        filters: Option<Vec<String>>,
        /// The QoS of a PUBLISH.
        #[schemars(skip_serializing_if = "Option::is_none")]
        qos: Option<u8>,
        /// The RETAIN flag.
        #[schemars(skip_serializing_if = "Option::is_none")]
        retain: Option<bool>,
        /// The DUP flag.
        #[schemars(skip_serializing_if = "Option::is_none")]
        dup: Option<bool>,
        /// The Packet Identifier.
        #[schemars(skip_serializing_if = "Option::is_none")]
        packet_id: Option<u16>,
        /// MQTT 5 reason codes.
        #[schemars(skip_serializing_if = "Option::is_none")]
        reasons: Option<Vec<u8>>,
        /// The length of the payload.
        #[schemars(skip_serializing_if = "Option::is_none")]
        bytes: Option<usize>,
        /// The start of the payload, if requested; invalid UTF-8 is replaced.
        #[schemars(skip_serializing_if = "Option::is_none")]
        payload: Option<String>,
        /// Details, for people to read.
        #[schemars(skip_serializing_if = "Option::is_none")]
        why: Option<String>,
        /// The client's address, with CONNECT and refusals.
        #[schemars(skip_serializing_if = "Option::is_none")]
        remote: Option<String>,
    }
}
