//! Reads a clock through the C library, as `Instant` does.

use std::time::Duration;

#[expect(
    unsafe_code,
    reason = "rustix bypasses the C library, where the simulation replaces the clocks"
)]
pub(crate) fn read(clock: libc::clockid_t) -> Duration {
    // SAFETY: the struct consists of integers.
    let mut time: libc::timespec = unsafe { std::mem::zeroed() };
    // SAFETY: the pointer is valid during the call.
    let result = unsafe { libc::clock_gettime(clock, &raw mut time) };
    assert_eq!(result, 0, "every supported system has this clock");
    Duration::new(
        time.tv_sec.try_into().unwrap_or(0),
        time.tv_nsec.try_into().unwrap_or(0),
    )
}
