//! Counts and logs what a node does for lack of memory.

use std::sync::atomic::{AtomicU64, Ordering};

use magpie_metrics::Counter;
use tracing::warn;

/// One measure against a shortage of memory.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Action {
    /// A replicated message is left in the log.
    Defer,
    /// A QoS 0 message is dropped.
    Drop,
    /// A new connection is refused.
    RefuseConnection,
    /// A SUBSCRIBE is refused.
    RefuseSubscription,
    /// An HTTP request is refused, or its unread response is discarded.
    RefuseRequest,
    /// A connection is closed.
    Close,
    /// Reading from a publisher pauses.
    Pause,
}

/// The label and the log line of each action, in the order of [`Action`].
const TEXTS: [(&str, &str); 7] = [
    ("defer", "messages for slow clients were left in the log"),
    ("drop", "QoS 0 messages for slow clients were dropped"),
    ("refuse_connection", "connections were refused"),
    ("refuse_subscription", "subscriptions were refused"),
    ("refuse_request", "large HTTP requests were refused"),
    ("close", "connections with a backlog were closed"),
    ("pause", "heavy publishers were paused"),
];

/// For each action, its metric and its count since the last log line.
pub(super) struct Actions([(Counter, AtomicU64); TEXTS.len()]);

impl Actions {
    pub(super) fn register() -> Self {
        Self(TEXTS.map(|(action, _)| {
            let counter = magpie_metrics::MEMORY_ACTIONS_TOTAL.with(action);
            (counter, AtomicU64::new(0))
        }))
    }

    pub(super) fn note(&self, action: Action, count: u64) {
        let (counter, unlogged) = &self.0[action as usize];
        counter.increment(count);
        unlogged.fetch_add(count, Ordering::Relaxed);
    }

    /// Logs the actions since the last call, and returns whether there were any.
    pub(super) fn log(&self) -> bool {
        let mut has_any = false;
        for ((_, unlogged), (_, text)) in self.0.iter().zip(TEXTS) {
            if let count @ 1.. = unlogged.swap(0, Ordering::Relaxed) {
                warn!(count, "memory was short: {text}");
                has_any = true;
            }
        }
        has_any
    }
}
