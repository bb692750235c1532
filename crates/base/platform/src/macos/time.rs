//! The monotonic clock that continues while the machine sleeps.

use std::time::Duration;

/// `Instant` reads `CLOCK_UPTIME_RAW`, which is this clock without the sleep.
pub fn since_boot() -> Duration {
    crate::clock::read(libc::CLOCK_MONOTONIC_RAW)
}
