//! Makes the allocator return free memory to the system when a node nears its limit, and sizes its
//! [pool of large blocks](crate::block_pool).
//!
//! mimalloc keeps a block that another thread has freed until the thread that allocated it needs
//! that size again. After a burst of large messages or a checkpoint, each thread can keep tens of
//! MiB that way. Only the thread itself can release them.

use std::cell::Cell;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use crate::ALLOCATOR;

/// From this part of the memory limit on, threads release their free memory.
const WANTED_FROM_PERCENT: u64 = 55;
/// A thread waits at least this long between two collections, and a hundred times as long as one took.
const PAUSE_MIN: Duration = Duration::from_millis(200);
const PAUSE_FACTOR: u32 = 100;
/// The intervals at which a blocking thread is visited, and at which the need for that is checked.
const VISIT_EVERY: Duration = Duration::from_millis(25);
const LOOK_EVERY: Duration = Duration::from_millis(400);
/// The pool takes at most this much, and at most this fraction of the memory limit.
const POOL_BYTES_MAX: u64 = 64 << 20;
const POOL_DIVISOR: u64 = 32;
/// The pool is empty from this part of the limit on, which is before any client notices a shortage.
const POOL_UNTIL_PERCENT: u64 = 65;

thread_local! {
    static NEXT_COLLECTION: Cell<Option<Instant>> = const { Cell::new(None) };
}

/// Cheap to clone.
#[derive(Clone)]
pub(super) struct Collector {
    is_wanted: Arc<AtomicBool>,
}

impl Collector {
    /// Also lets the pool keep blocks.
    pub(super) fn new(limit_bytes: Option<u64>) -> Self {
        ALLOCATOR.set_bytes_max(pool_bytes_max(0, limit_bytes.unwrap_or(u64::MAX)));
        Self {
            is_wanted: Arc::default(),
        }
    }

    pub(super) fn note_use(&self, used_bytes: u64, limit_bytes: u64) {
        let is_wanted = used_bytes >= limit_bytes / 100 * WANTED_FROM_PERCENT;
        self.is_wanted.store(is_wanted, Ordering::Relaxed);
        ALLOCATOR.set_bytes_max(pool_bytes_max(used_bytes, limit_bytes));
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

    /// Releases the unused blocks of the pool, and the free memory of the blocking threads.
    pub(super) async fn run(self) {
        let pool_bytes = magpie_metrics::MEMORY_POOL_BYTES.handle();
        loop {
            // An idle node wakes at these ticks anyway, for its pings.
            let next_look = magpie_task::tick(LOOK_EVERY).deadline();
            ALLOCATOR.release_unused();
            pool_bytes.set(ALLOCATOR.bytes() as f64);
            // The idle blocking threads take tasks in turn, so a series of tasks reaches all.
            while self.is_wanted.load(Ordering::Relaxed) && tokio::time::Instant::now() < next_look
            {
                let this = self.clone();
                // It fails only when the runtime is shutting down.
                let _ = tokio::task::spawn_blocking(move || this.collect()).await;
                tokio::time::sleep(VISIT_EVERY).await;
            }
            tokio::time::sleep_until(next_look).await;
        }
    }
}

fn pool_bytes_max(used_bytes: u64, limit_bytes: u64) -> usize {
    if used_bytes >= limit_bytes / 100 * POOL_UNTIL_PERCENT {
        return 0;
    }
    POOL_BYTES_MAX.min(limit_bytes / POOL_DIVISOR) as usize
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_pool_follows_the_limit_and_is_off_before_memory_is_short() {
        assert_eq!(pool_bytes_max(0, u64::MAX), 64 << 20);
        assert_eq!(pool_bytes_max(300 << 20, 512 << 20), 16 << 20);
        assert_eq!(pool_bytes_max(340 << 20, 512 << 20), 0);
    }
}
