//! Tunes how glibc frees memory.

use std::thread;
use std::time::{Duration, Instant};

const PAUSE_MIN: Duration = Duration::from_secs(2);
/// Allocations wait while their arena is trimmed. On a large heap, the pause grows so that this takes half a percent of the time at most.
const PAUSE_PER_TRIM: u32 = 200;

/// glibc's upper limit for blocks that it frees without a lock. Its default of 128 is just too small for a shared message.
const FAST_BLOCK_BYTES: libc::c_int = 160;

/// Larger blocks get a mapping of their own, and an arena keeps at most twice as much unused at its end. By default glibc raises both
/// limits to fit the largest block that was freed, and `malloc_trim` leaves the ends of threads' arenas alone.
const ARENA_BLOCK_BYTES: libc::c_int = 2 << 20;

/// Lets a subscriber's thread free a message cheaply, although another thread allocated it, and returns large buffers to the system at once.
pub(super) fn set_limits() {
    #[expect(unsafe_code, reason = "the standard library has no such call")]
    // SAFETY: it takes no pointer, and ignores a value that it does not support.
    unsafe {
        libc::mallopt(libc::M_MXFAST, FAST_BLOCK_BYTES);
        libc::mallopt(libc::M_MMAP_THRESHOLD, ARENA_BLOCK_BYTES);
        libc::mallopt(libc::M_TRIM_THRESHOLD, 2 * ARENA_BLOCK_BYTES);
    }
}

/// Starts a thread that returns freed memory to the system. glibc keeps it in one arena per thread, where other threads cannot use it, so a
/// node would stay at the sum of all its peaks.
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

#[cfg(test)]
mod tests {
    /// A larger message costs about a tenth more CPU per delivery.
    #[test]
    fn a_shared_message_is_a_fast_block() {
        let (counts, header) = (2 * size_of::<usize>(), size_of::<usize>());
        let bytes = size_of::<magpie_codec::Message>() + counts + header;
        assert!(bytes <= super::FAST_BLOCK_BYTES as usize, "{bytes}");
    }
}
