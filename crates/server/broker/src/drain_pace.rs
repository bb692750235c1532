//! Paces a drain by the time that connections take to close, and the cluster to commit.
//!
//! Each close commits a detach, and perhaps a will. More than the cluster can commit would delay everybody else, and then Raft's heartbeats.

use std::pin::Pin;
use std::sync::Arc;
use std::time::Duration;

use magpie_cluster::Cluster;
use magpie_session::Eviction;
use magpie_task::WAKES_PER_STEP;
use tokio::time::Instant;

use crate::handle::Handle;

/// A step that takes longer than this is stuck, for example because a partition has no leader.
const STUCK_AFTER: Duration = Duration::from_secs(2);
/// The pause between steps while an earlier one is stuck. That slows a drain down, but does not stop it.
const STUCK_PAUSE: Duration = Duration::from_millis(100);
/// How often a closing connection is polled.
const POLL_EVERY: Duration = Duration::from_millis(1);

/// Evicts about `count` connections, spread `over` a time or as fast as the cluster allows.
pub(crate) async fn evict_paced(
    handles: impl IntoIterator<Item = Arc<Handle>>,
    count: usize,
    over: Duration,
    cluster: &Cluster,
) {
    let started = Instant::now();
    let mut pace = DrainPace::new();
    let mut step = Vec::new();
    for (closed, handle) in handles.into_iter().enumerate() {
        let due = started + over.mul_f32((closed as f32 / count.max(1) as f32).min(1.0));
        // Timers have millisecond resolution, so many clients are closed per tick.
        if due > Instant::now() + Duration::from_millis(1) {
            tokio::time::sleep_until(due).await;
        }
        handle.mailbox.evict(Eviction::ShuttingDown);
        step.push(handle);
        if step.len() == WAKES_PER_STEP {
            pace.wait(close_and_commit(std::mem::take(&mut step), cluster))
                .await;
        }
    }
}

/// Resolves when these evicted connections have closed, and the writes in flight by then have been answered.
///
/// Waiting for the writes alone would miss a backlog in the runtime: tasks that are woken by another thread than a worker go to its global queue,
/// and the network's tasks overtake them.
async fn close_and_commit(evicted: Vec<Arc<Handle>>, cluster: &Cluster) {
    for handle in evicted {
        while !handle.mailbox.is_closed() {
            tokio::time::sleep(POLL_EVERY).await;
        }
    }
    cluster.writes_in_flight().await;
}

/// The state of one drain. `F` resolves when a step is complete.
struct DrainPace<F> {
    stuck: Option<Pin<Box<F>>>,
}

impl<F: Future<Output = ()>> DrainPace<F> {
    const fn new() -> Self {
        Self { stuck: None }
    }

    /// Waits until the next step may begin, which is usually when `step` resolves.
    async fn wait(&mut self, step: F) {
        let (mut step, limit) = match self.stuck.take() {
            Some(stuck) => (stuck, STUCK_PAUSE),
            None => (Box::pin(step), STUCK_AFTER),
        };
        if tokio::time::timeout(limit, &mut step).await.is_err() {
            self.stuck = Some(step);
        }
    }
}

#[cfg(test)]
mod tests {
    use tokio::time::{Instant, sleep};

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn slow_steps_are_awaited_and_stuck_ones_only_once() {
        let (mut pace, mut waits) = (DrainPace::new(), Vec::new());
        for commit_ms in [5, 900, 2250, 9000, 9000, 9000, 900] {
            let began = Instant::now();
            pace.wait(sleep(Duration::from_millis(commit_ms))).await;
            waits.push(began.elapsed().as_millis());
        }
        assert_eq!(waits, [5, 900, 2000, 100, 100, 50, 900]);
    }
}
