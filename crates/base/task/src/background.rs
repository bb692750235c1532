//! Threads with a low priority, for CPU-bound work that must not delay the runtime's workers.

use std::num::NonZeroUsize;
use std::sync::LazyLock;

use tokio::runtime::{Builder, Runtime};
use tokio::task::JoinHandle;

/// Runs `work` on one of these threads, of which there is one per CPU. Further work is queued, so the caller must limit it.
///
/// # Panics
/// If the threads' runtime cannot be created.
pub fn spawn_background<T: Send + 'static>(
    work: impl FnOnce() -> T + Send + 'static,
) -> JoinHandle<T> {
    static THREADS: LazyLock<Runtime> = LazyLock::new(|| {
        Builder::new_current_thread()
            .thread_name("background")
            .max_blocking_threads(std::thread::available_parallelism().map_or(1, NonZeroUsize::get))
            .on_thread_start(magpie_platform::process::lower_thread_priority)
            .build()
            .expect("a runtime without I/O needs no resources")
    });
    THREADS.spawn_blocking(work)
}
