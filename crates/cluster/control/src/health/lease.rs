//! This node's permission to serve clients, which ends unless it is renewed (ADR 52).
//!
//! A renewal applies a read index of the control group. So a node that serves knows every ban and
//! ACL rule that is older than the lease, and that it is neither down nor set aside. Connections
//! compare the lease with their own clock, so it also ends while every other task is stuck.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Instant;

use tokio::sync::watch;

/// Whether connections may deliver messages and take requests. Cheap to clone.
#[derive(Clone)]
pub struct Lease {
    origin: Instant,
    /// The end of the lease, in nanoseconds after `origin`.
    until_ns: Arc<AtomicU64>,
    is_isolated: watch::Sender<bool>,
}

impl Lease {
    pub(crate) fn new() -> Self {
        Self {
            origin: Instant::now(),
            until_ns: Arc::default(),
            is_isolated: watch::Sender::new(false),
        }
    }

    /// While this is false, the node is paused: it keeps its connections, and answers only pings.
    #[inline]
    pub fn is_valid(&self, now: Instant) -> bool {
        self.nanos(now) < self.until_ns.load(Ordering::Acquire)
    }

    /// Resolves when the lease is valid.
    pub async fn valid(&self) {
        // The sender is in `self`.
        let _ = self
            .changes()
            .wait_for(|_| self.is_valid(Instant::now()))
            .await;
    }

    /// Whether the pause may be long, so that a client with a request should try another node.
    pub fn is_isolated(&self) -> bool {
        *self.is_isolated.borrow()
    }

    /// Reports a change whenever a pause ends, or the node becomes isolated.
    pub fn changes(&self) -> watch::Receiver<bool> {
        self.is_isolated.subscribe()
    }

    /// Sets the end of the lease; `None` pauses the node at once.
    pub(super) fn set(&self, until: Option<Instant>, is_isolated: bool) {
        let until_ns = until.map_or(0, |until| self.nanos(until));
        let before_ns = self.until_ns.swap(until_ns, Ordering::AcqRel);
        // The clock is read after the swap, so no connection has seen a pause that this misses.
        let resumes = (before_ns..until_ns).contains(&self.nanos(Instant::now()));
        self.is_isolated.send_if_modified(|known| {
            let was_isolated = std::mem::replace(known, is_isolated);
            resumes || (is_isolated && !was_isolated)
        });
    }

    #[inline]
    fn nanos(&self, time: Instant) -> u64 {
        time.saturating_duration_since(self.origin).as_nanos() as u64
    }
}
