//! The callback that answers operator queries on this node. The cluster only transports queries; it does not interpret them.

use std::collections::BTreeMap;
use std::sync::Arc;

use bytes::Bytes;
use futures::future::BoxFuture;
use parking_lot::Mutex;
use tokio::sync::Semaphore;

/// Maximum number of queries that a node handles concurrently; further ones wait.
const ANSWERING_MAX: usize = 4;

/// Answers a query on this node, given its kind and body.
pub type QueryHandler =
    Arc<dyn Fn(String, Bytes) -> BoxFuture<'static, Result<Bytes, QueryError>> + Send + Sync>;

/// Why a member did not answer. The message completes a sentence that begins with the member's name.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum QueryError {
    /// The member's release does not support the query.
    #[error("is of an older version, which does not answer this; upgrade it")]
    Unknown,
    /// The query failed, for the given reason.
    #[error("could not run the query: {0}")]
    Failed(String),
    /// The member timed out or is unreachable.
    #[error("does not answer")]
    Silent,
}

/// This node's query handlers and their concurrency limit.
pub(crate) struct QueryHandlerSlot {
    /// By the prefix of the kinds that they answer.
    pub(crate) handlers: Mutex<BTreeMap<&'static str, QueryHandler>>,
    pub(crate) seats: Semaphore,
}

impl Default for QueryHandlerSlot {
    fn default() -> Self {
        Self {
            handlers: Mutex::default(),
            seats: Semaphore::new(ANSWERING_MAX),
        }
    }
}
