//! Polling for a condition.

use std::time::{Duration, Instant};

/// The limit for one step of a running cluster, such as a delivery, on a busy machine.
pub const PATIENCE: Duration = Duration::from_secs(20);
/// The limit for a step that may include a start or a failover.
pub(crate) const LONG: Duration = Duration::from_secs(60);

/// Blocks until the condition holds, for at most a minute.
#[track_caller]
pub fn until(what: &str, holds: impl FnMut() -> bool) {
    within(LONG, what, holds);
}

/// Blocks until the condition holds, for at most `limit`.
#[track_caller]
pub fn within(limit: Duration, what: &str, mut holds: impl FnMut() -> bool) {
    let started = Instant::now();
    while !holds() {
        assert!(started.elapsed() < limit, "timed out: {what}");
        std::thread::sleep(pause(started));
    }
}

/// Like [`within`], but other tasks of the test's thread keep running.
pub async fn eventually(limit: Duration, what: &str, mut holds: impl AsyncFnMut() -> bool) {
    let started = Instant::now();
    let waiting = async {
        while !holds().await {
            tokio::time::sleep(pause(started)).await;
        }
    };
    tokio::time::timeout(limit, waiting).await.expect(what);
}

/// The pause grows with the wait, so that polling takes little CPU from the nodes.
fn pause(started: Instant) -> Duration {
    (started.elapsed() / 8).clamp(Duration::from_millis(10), Duration::from_millis(250))
}
