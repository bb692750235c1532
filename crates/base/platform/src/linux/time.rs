//! The monotonic clock that continues while the machine sleeps.

use std::time::Duration;

/// The time since the machine has started, including its sleep. It has the rate of
/// [`Instant`](std::time::Instant), which stops during a sleep.
pub fn since_boot() -> Duration {
    crate::clock::read(libc::CLOCK_BOOTTIME)
}
