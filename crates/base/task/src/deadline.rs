//! Adds a configured or requested duration to a time.

use std::ops::Add;
use std::time::Duration;

/// No process runs for this long, and every clock can hold it.
const NEVER: Duration = Duration::from_secs(100 * 365 * 86_400);

/// The time `wait` after `start`. Unlike `+`, it does not panic for an absurd `wait`.
pub fn deadline<T: Add<Duration, Output = T>>(start: T, wait: Duration) -> T {
    start + wait.min(NEVER)
}
