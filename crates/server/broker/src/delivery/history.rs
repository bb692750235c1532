//! Reads message history for clients and for the HTTP API. Both get the same pages, in the same JSON.
//!
//! | module | job |
//! |---|---|
//! | `page` | reads one page of a topic |
//! | `list` | reads the newest message and a count for many topics |
//! | `message` | a message as JSON |
//! | `request` | parses a request to `$history/`, and fits its answer into a packet |
//!
//! `connection::history` queues and authorizes the requests of a connection.

mod list;
mod message;
mod page;
pub(crate) mod request;

use magpie_cluster::{Cluster, History, HistoryPage, HistorySelection, HistoryWindow};
use magpie_codec::{MessageId, TopicName};
use magpie_metrics::Gauge;
use magpie_state::{PartitionId, Position};
use serde::Serialize;

use magpie_cluster::Error;

pub use message::PageMessage;
pub use page::{LIMIT_DEFAULT, LIMIT_MAX, Page, PageQuery};

/// Reads history, with a limit on the concurrent reads of a node.
pub struct Reader {
    cluster: Cluster,
    limited: History,
    /// The reads that are running or waiting.
    reads: Gauge,
}

/// Why a request has no result.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub struct Failure {
    /// The message for people, with the remedy.
    pub error: String,
    /// The kind of failure, for programs.
    pub code: Code,
    /// The field of the request that is wrong.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub field: Option<&'static str>,
    /// The unavailable partition, if that is the cause.
    #[serde(skip)]
    pub(crate) outage: Option<PartitionId>,
}

/// The kinds of [`Failure`].
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize)]
#[serde(into = "&str")]
pub enum Code {
    /// The request is invalid.
    BadRequest,
    /// The client may not read the topic's history.
    NotAuthorized,
    /// No history rule covers the topic.
    NoHistory,
    /// Chats are not enabled.
    NotEnabled,
    /// The client sends too many requests.
    RateLimited,
    /// The request, or the shortest answer to it, exceeds a size limit.
    TooLarge,
    /// A retry may succeed.
    Unavailable,
}

impl Reader {
    pub(crate) fn new(cluster: Cluster, concurrent_reads: usize) -> Self {
        Self {
            limited: cluster.history.limited_to(concurrent_reads),
            cluster,
            reads: magpie_metrics::HISTORY_READS.handle(),
        }
    }

    /// Selects everything of a topic that is in `windows`.
    pub(crate) fn select(
        &self,
        topic: &TopicName,
        windows: Vec<HistoryWindow>,
        limit: u32,
    ) -> Result<HistorySelection, Failure> {
        if windows.is_empty() {
            let error = "no ACL rule or membership allows reading the history of this topic";
            return Err(Failure::new(Code::NotAuthorized, error));
        }
        // No rule can cover `$share/`, and a replica would take such a topic for a shared subscription to another one.
        if topic.as_str().starts_with("$share/") {
            return Err(Failure::no_history());
        }
        Ok(HistorySelection {
            windows,
            ..HistorySelection::new(topic.clone().into(), limit)
        })
    }

    /// An index for [`read_upto`](Self::read_upto) that includes every message that was acknowledged before this call.
    pub(crate) async fn index(&self, partition: PartitionId) -> Result<u64, Failure> {
        self.cluster
            .history
            .index(partition)
            .await
            .map_err(unavailable)
    }

    pub(crate) async fn read(
        &self,
        partition: PartitionId,
        selections: &[HistorySelection],
    ) -> Result<Vec<HistoryPage>, Failure> {
        self.counted(self.limited.read(partition, selections)).await
    }

    pub(crate) async fn read_upto(
        &self,
        partition: PartitionId,
        index: u64,
        selections: &[HistorySelection],
    ) -> Result<Vec<HistoryPage>, Failure> {
        self.counted(self.limited.read_upto(partition, index, selections))
            .await
    }

    async fn counted<T>(&self, read: impl Future<Output = Result<T, Error>>) -> Result<T, Failure> {
        let _counted = Counted::new(&self.reads);
        read.await.map_err(unavailable)
    }

    /// The position of the id in a request's `field`.
    pub(crate) fn position(
        &self,
        id: &str,
        partition: PartitionId,
        field: &'static str,
    ) -> Result<Position, Failure> {
        let id = id.parse::<MessageId>();
        let id = id.map_err(|error| Failure::invalid(field, error.to_string()))?;
        let place = self.cluster.position_of(id, Some(partition));
        let (_, position) = place.map_err(|error| Failure::invalid(field, error.to_string()))?;
        Ok(position)
    }

    pub(crate) fn id(&self, partition: PartitionId, position: Position) -> String {
        MessageId::new(partition.0, position.0, self.cluster.id_scheme()).to_string()
    }
}

pub(crate) fn unavailable(error: Error) -> Failure {
    Failure {
        outage: error.outage(),
        ..Failure::new(Code::Unavailable, error.to_string())
    }
}

/// Parses Unix time in milliseconds, or an RFC 3339 time with any offset.
pub fn parse_time_ms(text: &str) -> Option<u64> {
    text.parse().ok().or_else(|| {
        let time: jiff::Timestamp = text.parse().ok()?;
        Some(u64::try_from(time.as_millisecond()).unwrap_or(0))
    })
}

/// Counts a finished request. `via` is `http` or `mqtt`.
pub(crate) fn count_request<T>(via: &'static str, result: &Result<T, Failure>) {
    let outcome = result.as_ref().map_or_else(|it| it.code.into(), |_| "ok");
    magpie_metrics::HISTORY_REQUESTS_TOTAL
        .with(via, outcome)
        .increment(1);
}

impl Failure {
    pub(crate) fn new(code: Code, error: impl Into<String>) -> Self {
        Self {
            error: error.into(),
            code,
            field: None,
            outage: None,
        }
    }

    pub(crate) fn invalid(field: &'static str, error: impl Into<String>) -> Self {
        Self {
            field: Some(field),
            ..Self::new(Code::BadRequest, error)
        }
    }

    fn no_history() -> Self {
        let error = "no history rule covers this topic; `magpie ctl history set` adds one";
        Self::new(Code::NoHistory, error)
    }
}

impl From<Code> for &'static str {
    fn from(code: Code) -> Self {
        match code {
            Code::BadRequest => "bad_request",
            Code::NotAuthorized => "not_authorized",
            Code::NoHistory => "no_history",
            Code::NotEnabled => "not_enabled",
            Code::RateLimited => "rate_limited",
            Code::TooLarge => "too_large",
            Code::Unavailable => "unavailable",
        }
    }
}

/// Raises a gauge until it is dropped, which also happens when its read is cancelled.
struct Counted<'a>(&'a Gauge);

impl<'a> Counted<'a> {
    fn new(gauge: &'a Gauge) -> Self {
        gauge.increment(1);
        Self(gauge)
    }
}

impl Drop for Counted<'_> {
    fn drop(&mut self) {
        self.0.decrement(1);
    }
}
