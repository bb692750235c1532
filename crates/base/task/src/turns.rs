//! Spreads a kind of work that thousands of tasks can want to do at the same moment. Tokio would
//! otherwise run them all before it returns to any other task, such as Raft's.

use tokio::sync::Semaphore;

/// Lets a limited amount of work pass between two rounds of the scheduler over the other tasks.
#[derive(Debug)]
pub struct Turns(Semaphore);

impl Turns {
    /// Each round has this much capacity.
    pub const fn new(capacity: usize) -> Self {
        Self(Semaphore::const_new(capacity))
    }

    /// Waits until work of this weight may begin, in the order of the calls. The weight must not
    /// exceed the capacity. Nothing is held afterwards, so the work may wait for other nodes.
    pub async fn wait(&self, weight: u32) {
        let _turn = self.0.acquire_many(weight).await;
        tokio::task::yield_now().await;
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;
    use std::sync::atomic::{AtomicUsize, Ordering::Relaxed};

    use super::*;

    #[tokio::test]
    async fn another_task_runs_after_a_few_of_many_turns() {
        let shared = Arc::new((Turns::new(32), AtomicUsize::new(0)));
        for shared in std::iter::repeat_n(Arc::clone(&shared), 1000) {
            tokio::spawn(async move {
                shared.0.wait(4).await;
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
