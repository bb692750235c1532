//! Keeps work for very many clients from delaying the node's other tasks, Raft's above all.

use magpie_failpoint::{Exempt, Size, exempt};
use tokio::runtime::{Handle, RuntimeFlavor};

/// A worker runs 61 tasks, or all that it has, before it returns to one that has yielded.
const YIELDS_MAX: usize = 64;
/// A visit of more clients than this would delay the other tasks of its worker by milliseconds.
const VISITED_ON_WORKER_MAX: Size<usize> = Size::new(4096, "queue page", 2);

/// The most tasks to wake between two calls of [`give_way`]. That call lets each of them run several times, so the run queue cannot grow.
pub const WAKES_PER_STEP: usize = 256;

/// Visits a large table in steps, and lets other tasks run between them. Each `step` gets a cursor
/// and returns the next one, or `None` if it was the last. A step cannot await, so it holds no lock
/// during a pause.
pub async fn scan<C>(mut cursor: C, mut step: impl FnMut(C) -> Option<C>) {
    while let Some(next) = step(cursor) {
        cursor = next;
        tokio::task::yield_now().await;
    }
}

/// Lets the tasks that are ready run first. A single yield would not wait for those that have overflowed into the runtime's global queue.
pub async fn give_way() {
    let metrics = Handle::current().metrics();
    for _ in 0..YIELDS_MAX {
        tokio::task::yield_now().await;
        if metrics.global_queue_depth() == 0 {
            return;
        }
    }
}

/// Runs `work` on this thread, while another thread takes over the worker's other tasks. A runtime with one thread cannot do that, and waits.
pub fn off_worker<T>(work: impl FnOnce() -> T) -> T {
    match Handle::try_current().map(|it| it.runtime_flavor()) {
        Ok(RuntimeFlavor::MultiThread) => tokio::task::block_in_place(work),
        // The simulation has one thread, but measures polls as they would be with several.
        _ => exempt(Exempt::FromPoll, work),
    }
}

/// Runs a visit of `count` clients, [off the worker](off_worker) if they are many.
pub fn visit_clients<T>(count: usize, visit: impl FnOnce() -> T) -> T {
    if count > VISITED_ON_WORKER_MAX.get() {
        off_worker(visit)
    } else {
        visit()
    }
}

#[cfg(test)]
mod tests {
    #![expect(clippy::unwrap_used, reason = "tests")]

    use std::sync::Arc;
    use std::sync::atomic::{AtomicUsize, Ordering};
    use std::time::Duration;

    use super::*;

    #[tokio::test(flavor = "multi_thread", worker_threads = 1)]
    async fn the_run_queue_does_not_grow_with_the_number_of_steps() {
        let steps = tokio::spawn(async {
            let waiting = Arc::new(AtomicUsize::new(0));
            for _ in 0..100 {
                for _ in 0..WAKES_PER_STEP {
                    let waiting = Arc::clone(&waiting);
                    waiting.fetch_add(1, Ordering::Relaxed);
                    tokio::spawn(async move { waiting.fetch_sub(1, Ordering::Relaxed) });
                }
                give_way().await;
                assert!(waiting.load(Ordering::Relaxed) <= WAKES_PER_STEP);
            }
        });
        steps.await.unwrap();
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 1)]
    async fn other_tasks_run_during_long_work() {
        let (sender, receiver) = std::sync::mpsc::sync_channel(1);
        let work = tokio::spawn(async move {
            tokio::spawn(async move { sender.send(()) });
            off_worker(|| receiver.recv_timeout(Duration::from_secs(60)))
        });
        assert_eq!(work.await.unwrap(), Ok(()));
    }
}
