//! Runs CPU-intensive work on blocking threads, with limits on concurrency and on the length of the queue.

use std::num::NonZeroUsize;
use std::sync::Arc;

use tokio::sync::Semaphore;

use crate::{AuthConfig, Refusal};

/// Work takes the place of one thread for each such amount of memory, so that costly imported
/// hashes do not run side by side.
const BYTES_PER_THREAD: u64 = 64 << 20;

/// Bounded by [`AuthConfig::password_threads`] and [`AuthConfig::password_queue`].
#[derive(Debug)]
pub(crate) struct Pool {
    threads: Arc<Semaphore>,
    threads_max: u64,
    /// One permit for each piece of work that waits or runs.
    turns: Semaphore,
}

impl Pool {
    pub(crate) fn new(config: &AuthConfig) -> Self {
        let processors = || std::thread::available_parallelism().map_or(1, NonZeroUsize::get);
        let threads = match config.password_threads {
            0 => processors(),
            threads => threads,
        };
        Self {
            threads: Arc::new(Semaphore::new(threads)),
            threads_max: threads as u64,
            turns: Semaphore::new(config.password_queue.min(Semaphore::MAX_PERMITS)),
        }
    }

    /// Waits for its turn, and for what comes of the work.
    ///
    /// # Errors
    /// [`Refusal::Busy`] when too many wait.
    pub(crate) async fn run<R: Send + 'static>(
        &self,
        work: impl FnOnce() -> R + Send + 'static,
    ) -> Result<R, Refusal> {
        self.run_with_memory(0, work).await
    }

    /// As [`run`](Self::run), for work that takes this much memory.
    pub(crate) async fn run_with_memory<R: Send + 'static>(
        &self,
        bytes: u64,
        work: impl FnOnce() -> R + Send + 'static,
    ) -> Result<R, Refusal> {
        let _turn = self.turns.try_acquire().map_err(|_| Refusal::Busy)?;
        let places = bytes.div_ceil(BYTES_PER_THREAD).clamp(1, self.threads_max);
        let permit = Arc::clone(&self.threads)
            .acquire_many_owned(places as u32)
            .await;
        let done = tokio::task::spawn_blocking(move || {
            let _permit = permit;
            work()
        });
        done.await.map_err(|_| Refusal::Unavailable)
    }

    /// As many turns as there are.
    #[cfg(test)]
    pub(crate) fn all_turns(&self) -> Vec<tokio::sync::SemaphorePermit<'_>> {
        std::iter::from_fn(|| self.turns.try_acquire().ok()).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn costly_work_takes_the_place_of_several_threads() {
        let pool = Pool::new(&AuthConfig {
            password_threads: 3,
            ..AuthConfig::default()
        });
        for (mib, left) in [(0, 2), (19, 2), (128, 1), (256, 0)] {
            let threads = Arc::clone(&pool.threads);
            let free = pool.run_with_memory(mib << 20, move || threads.available_permits());
            assert_eq!(free.await, Ok(left));
        }
    }
}
