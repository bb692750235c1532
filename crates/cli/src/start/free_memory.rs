//! Returns freed memory to the system. glibc keeps it in one arena per thread, where other threads cannot use it, so a node would stay at the
//! sum of all its peaks.

use std::thread;
use std::time::{Duration, Instant};

const PAUSE_MIN: Duration = Duration::from_secs(2);
/// Allocations wait while their arena is trimmed. On a large heap, the pause grows so that this takes half a percent of the time at most.
const PAUSE_PER_TRIM: u32 = 200;

/// Starts a thread that runs until the process ends.
pub(super) fn return_periodically() {
    let trim_for_ever = || {
        loop {
            let began = Instant::now();
            #[expect(unsafe_code, reason = "the standard library has no such call")]
            // SAFETY: it takes no pointer, and any thread may call it at any time.
            unsafe {
                libc::malloc_trim(0);
            }
            thread::sleep(PAUSE_MIN.max(began.elapsed() * PAUSE_PER_TRIM));
        }
    };
    let thread = thread::Builder::new().name("free-memory".into());
    if let Err(error) = thread.spawn(trim_for_ever) {
        tracing::warn!(%error, "freed memory is not returned to the system");
    }
}
