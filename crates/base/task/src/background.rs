//! Threads with a low priority, for CPU-bound work that must not delay the runtime's workers.

use std::num::NonZeroUsize;
use std::sync::LazyLock;
use std::{panic, thread};

use tokio::runtime::{Builder, Runtime};
use tokio::task::{JoinError, JoinHandle};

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
            .max_blocking_threads(thread::available_parallelism().map_or(1, NonZeroUsize::get))
            .on_thread_start(magpie_platform::process::lower_thread_priority)
            .build()
            .expect("a runtime without I/O needs no resources")
    });
    THREADS.spawn_blocking(work)
}

/// As [`spawn_blocking`](crate::spawn_blocking), but with a low priority, for long work on files
/// that no client waits for. It may block for long, so it does not share the threads above.
pub fn spawn_bulk<T: Send + 'static>(
    work: impl FnOnce() -> T + Send + 'static,
) -> impl Future<Output = Result<T, JoinError>> {
    crate::spawn_blocking(move || {
        let mut work = Some(work);
        let mut result = None;
        run_with_low_priority(&mut || result = work.take().map(|work| work()));
        result.expect("the work has run once")
    })
}

/// A thread cannot raise its priority again, so the work gets a new one.
fn run_with_low_priority(work: &mut (dyn FnMut() + Send)) {
    let outcome = thread::scope(|scope| {
        let lowered = || {
            magpie_platform::process::lower_thread_priority();
            work();
        };
        let builder = thread::Builder::new().name("bulk".to_owned());
        builder.spawn_scoped(scope, lowered).map(|it| it.join())
    });
    match outcome {
        Ok(joined) => joined.unwrap_or_else(|panic| panic::resume_unwind(panic)),
        // The process has reached its limit of threads.
        Err(_) => work(),
    }
}
