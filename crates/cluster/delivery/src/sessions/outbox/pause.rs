//! Pauses the removal of batches from this node's outboxes while a backup pins checkpoints.
//!
//! Without the pause, a batch could be missing from its source's checkpoint and from the earlier one of its target. Batches are still sent,
//! so no will or event is delayed.

use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::time::Instant;

/// The end of the current pause. Cheap to clone.
#[derive(Clone, Default)]
pub struct OutboxPause(Arc<Mutex<Option<Instant>>>);

impl OutboxPause {
    /// Begins a pause that ends by itself after `length`.
    pub fn begin(&self, length: Duration) {
        *self.0.lock() = Some(Instant::now() + length);
    }

    /// Lets the outboxes remove batches again.
    pub fn end(&self) {
        *self.0.lock() = None;
    }

    pub(crate) fn is_on(&self) -> bool {
        self.0.lock().is_some_and(|end| Instant::now() < end)
    }
}
