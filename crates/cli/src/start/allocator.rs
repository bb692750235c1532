//! Makes the allocator return free memory to the system when a node nears its limit.
//!
//! mimalloc keeps a block that another thread has freed until the thread that allocated it needs
//! that size again. After a burst of large messages or a checkpoint, each thread can keep tens of
//! MiB that way. Only the thread itself can release them.

use std::cell::Cell;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

/// From this part of the memory limit on, threads release their free memory.
const WANTED_FROM_PERCENT: u64 = 55;
/// A thread waits at least this long between two collections, and a hundred times as long as one took.
const PAUSE_MIN: Duration = Duration::from_millis(200);
const PAUSE_FACTOR: u32 = 100;
/// The intervals at which a blocking thread is visited, and at which the need for that is checked.
const VISIT_EVERY: Duration = Duration::from_millis(25);
const LOOK_EVERY: Duration = Duration::from_millis(500);

thread_local! {
    static NEXT_COLLECTION: Cell<Option<Instant>> = const { Cell::new(None) };
}

/// Cheap to clone.
#[derive(Clone, Default)]
pub(super) struct Collector {
    is_wanted: Arc<AtomicBool>,
}

impl Collector {
    pub(super) fn note_use(&self, used_bytes: u64, limit_bytes: u64) {
        let is_wanted = used_bytes >= limit_bytes / 100 * WANTED_FROM_PERCENT;
        self.is_wanted.store(is_wanted, Ordering::Relaxed);
    }

    /// Releases the free memory of this thread, if that is due. Workers call it before they sleep.
    pub(super) fn collect(&self) {
        if !self.is_wanted.load(Ordering::Relaxed) {
            return;
        }
        let began = Instant::now();
        if NEXT_COLLECTION.get().is_none_or(|due| due <= began) {
            mimalloc::collect(true);
            let pause = PAUSE_MIN.max(began.elapsed() * PAUSE_FACTOR);
            NEXT_COLLECTION.set(Some(began + pause));
        }
    }

    /// The idle threads of the blocking pool take tasks in turn, so a series of tasks reaches all.
    pub(super) async fn visit_blocking_threads(self) {
        loop {
            tokio::time::sleep(LOOK_EVERY).await;
            while self.is_wanted.load(Ordering::Relaxed) {
                let this = self.clone();
                // It fails only when the runtime is shutting down.
                let _ = tokio::task::spawn_blocking(move || this.collect()).await;
                tokio::time::sleep(VISIT_EVERY).await;
            }
        }
    }
}
