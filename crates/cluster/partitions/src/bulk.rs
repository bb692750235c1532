//! Lets a node commit changes to very many sessions one step at a time.
//!
//! A heartbeat passes through the run queues of two nodes several times. If every partition applied a large command in each pass, it would take
//! seconds, and the nodes would report a lost quorum.

use std::pin::pin;
use std::time::Duration;

use tokio::sync::Mutex;

/// A step that takes longer, because its partition has no leader, no longer delays the others.
const TURN_MAX: Duration = Duration::from_millis(250);

/// The right to take a step, which a node's partitions get in order of arrival.
#[derive(Debug, Default)]
pub struct BulkTurn(Mutex<()>);

impl BulkTurn {
    /// Runs `step` when the earlier ones are done.
    pub async fn run<T>(&self, step: impl Future<Output = T>) -> T {
        let (turn, mut step) = (self.0.lock().await, pin!(step));
        if let Ok(result) = tokio::time::timeout(TURN_MAX, &mut step).await {
            return result;
        }
        drop(turn);
        step.await
    }
}

#[cfg(test)]
mod tests {
    use tokio::time::{Instant, sleep};

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn steps_run_one_at_a_time_but_a_stuck_one_is_passed() {
        let (turn, start) = (BulkTurn::default(), Instant::now());
        let step = |time| {
            turn.run(async move {
                sleep(time).await;
                start.elapsed()
            })
        };
        let (quick, stuck) = (TURN_MAX / 5, TURN_MAX * 100);
        let ends = tokio::join!(biased; step(quick), step(stuck), step(quick));
        assert_eq!(ends, (quick, quick + stuck, quick * 2 + TURN_MAX));
    }
}
