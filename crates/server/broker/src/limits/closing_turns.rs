//! Paces the closing of connections with memberships or many subscriptions. When a load balancer
//! drops thousands at once, Raft's heartbeats would wait seconds behind their removal.

use tokio::sync::Semaphore;

/// The connections that close between two passes of the scheduler over the other ready tasks.
const TURNS: usize = 8;

pub(crate) struct ClosingTurns(Semaphore);

impl ClosingTurns {
    pub(crate) const fn new() -> Self {
        Self(Semaphore::const_new(TURNS))
    }

    /// First come, first served.
    pub(crate) async fn wait(&self) {
        let _turn = self.0.acquire().await;
        tokio::task::yield_now().await;
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;
    use std::sync::atomic::{AtomicUsize, Ordering::Relaxed};

    use super::*;

    #[tokio::test]
    async fn another_task_runs_after_a_few_of_many_closes() {
        let shared = Arc::new((ClosingTurns::new(), AtomicUsize::new(0)));
        for shared in std::iter::repeat_n(Arc::clone(&shared), 1000) {
            tokio::spawn(async move {
                shared.0.wait().await;
                shared.1.fetch_add(1, Relaxed)
            });
        }
        let watching = tokio::spawn(async move {
            let (mut seen, mut most) = (0, 0);
            while seen < 1000 {
                let before = std::mem::replace(&mut seen, shared.1.load(Relaxed));
                most = most.max(seen - before);
                tokio::task::yield_now().await;
            }
            most
        });
        assert!(watching.await.is_ok_and(|most| most < 200));
    }
}
