//! Notices that the node has not run for a while, as when its process was stopped or swapped out.
//!
//! The kernel accepts connections and receives their bytes meanwhile. A CONNECT that the node reads afterwards looks new, although its client
//! may have given up and connected to another node.

use std::time::Duration;

use magpie_cluster::Attach;
use parking_lot::Mutex;
use tokio::time::Instant;

const LOOK_EVERY: Duration = Duration::from_millis(200);
/// The node has accepted the connections that arrived during a stall within this time after it.
const BACKLOG_WITHIN: Duration = Duration::from_secs(1);

pub(super) struct Stalls(Mutex<Times>);

struct Times {
    /// When the node was last seen running.
    running_at: Instant,
    /// The end of the last stall.
    resumed_at: Option<Instant>,
}

impl Stalls {
    pub(super) fn new() -> Self {
        Self(Mutex::new(Times {
            running_at: Instant::now(),
            resumed_at: None,
        }))
    }

    /// Records that the node is running. Never returns.
    pub(super) async fn watch(&self) {
        loop {
            magpie_task::tick(LOOK_EVERY).await;
            self.is_recent();
        }
    }

    /// Whether a stall has just ended that was long enough for a client to give up. A connection may ask before the timer has fired.
    pub(super) fn is_recent(&self) -> bool {
        let mut times = self.0.lock();
        let now = Instant::now();
        if now - std::mem::replace(&mut times.running_at, now) >= Attach::GIVES_UP_AFTER {
            times.resumed_at = Some(now);
        }
        times.resumed_at.is_some_and(|at| now - at < BACKLOG_WITHIN)
    }
}

#[cfg(test)]
mod tests {
    use tokio::time::{advance, timeout};

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn only_the_moment_after_a_stall_counts() {
        let stalls = Stalls::new();
        let run_for = |time| timeout(time, stalls.watch());
        assert!(run_for(Attach::GIVES_UP_AFTER * 10).await.is_err());
        assert!(!stalls.is_recent());

        for until_asked in [Duration::ZERO, BACKLOG_WITHIN / 2] {
            advance(Attach::GIVES_UP_AFTER).await;
            assert!(run_for(until_asked).await.is_err());
            assert!(stalls.is_recent());
            assert!(run_for(BACKLOG_WITHIN).await.is_err());
            assert!(!stalls.is_recent());
        }
    }
}
