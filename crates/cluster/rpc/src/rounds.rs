//! Lets concurrent callers share a call: the requests that arrive during one round form the next.

use std::collections::{HashMap, VecDeque};
use std::hash::Hash;
use std::sync::Arc;

use futures::future::BoxFuture;
use parking_lot::Mutex;
use tokio::sync::oneshot;

/// A request, and the sender of its reply. Dropping the sender fails the request.
pub type Waiter<Q, R> = (Q, oneshot::Sender<R>);

type Round<K, Q, R> = dyn Fn(K, Vec<Waiter<Q, R>>) -> BoxFuture<'static, ()> + Send + Sync;

/// Requests `Q` that wait for replies `R`, by their target `K`. Cheap to clone.
///
/// Each target has a task while it has requests, so an unresponsive one delays no other. A round
/// begins after all its requests were made, so its reply is never older than they are. The callers
/// bound the queues, because each round drops the requests whose callers have given up.
pub struct Rounds<K, Q, R>(Arc<Shared<K, Q, R>>);

struct Shared<K, Q, R> {
    queues: Mutex<HashMap<K, Queue<Q, R>>>,
    requests_max: usize,
    round: Box<Round<K, Q, R>>,
}

struct Queue<Q, R> {
    waiters: VecDeque<Waiter<Q, R>>,
    has_task: bool,
}

impl<K, Q, R> Rounds<K, Q, R>
where
    K: Copy + Eq + Hash + Send + 'static,
    Q: Send + 'static,
    R: Send + 'static,
{
    /// `round` serves up to `requests_max` requests, and must end in a bounded time.
    pub fn new(
        requests_max: usize,
        round: impl Fn(K, Vec<Waiter<Q, R>>) -> BoxFuture<'static, ()> + Send + Sync + 'static,
    ) -> Self {
        Self(Arc::new(Shared {
            queues: Mutex::default(),
            requests_max,
            round: Box::new(round),
        }))
    }

    /// Adds a request to the next round for `target`. Returns `None` if that round drops it.
    pub async fn ask(&self, target: K, request: Q) -> Option<R> {
        let (reply_to, reply) = oneshot::channel();
        self.enqueue(target, (request, reply_to));
        // The other requests that are ready get added first, above all those of the caller's task.
        tokio::task::yield_now().await;
        if self.needs_task(target) {
            magpie_task::spawn(self.clone().run(target));
        }
        reply.await.ok()
    }

    fn enqueue(&self, target: K, waiter: Waiter<Q, R>) {
        let mut queues = self.0.queues.lock();
        let queue = queues.entry(target).or_insert_with(|| Queue {
            waiters: VecDeque::new(),
            has_task: false,
        });
        queue.waiters.push_back(waiter);
    }

    fn needs_task(&self, target: K) -> bool {
        let mut queues = self.0.queues.lock();
        let queue = queues.get_mut(&target);
        queue.is_some_and(|queue| !std::mem::replace(&mut queue.has_task, true))
    }

    async fn run(self, target: K) {
        while let Some(waiters) = self.next_round(target) {
            (self.0.round)(target, waiters).await;
        }
    }

    /// Removes the queue when it is empty, so that the next request starts a task again.
    fn next_round(&self, target: K) -> Option<Vec<Waiter<Q, R>>> {
        let mut queues = self.0.queues.lock();
        let queue = queues.get_mut(&target)?;
        debug_assert!(queue.has_task, "only the task of a queue takes from it");
        queue.waiters.retain(|(_, reply_to)| !reply_to.is_closed());
        if queue.waiters.is_empty() {
            queues.remove(&target);
            return None;
        }
        let count = queue.waiters.len().min(self.0.requests_max);
        Some(queue.waiters.drain(..count).collect())
    }
}

impl<K, Q, R> Clone for Rounds<K, Q, R> {
    fn clone(&self) -> Self {
        Self(Arc::clone(&self.0))
    }
}

/// Gives all requests of a round the same reply.
pub fn reply_to_all<Q, R: Clone>(waiters: Vec<Waiter<Q, R>>, reply: &R) {
    for (_, reply_to) in waiters {
        // The caller may have timed out.
        let _ = reply_to.send(reply.clone());
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use futures::future::join_all;
    use tokio::time::{sleep, timeout};

    use super::*;

    const ROUND: Duration = Duration::from_secs(1);

    /// Each reply lists the requests of its round. Target 0 never replies.
    fn rounds() -> Rounds<u8, u32, Vec<u32>> {
        Rounds::new(3, |target, waiters| {
            Box::pin(async move {
                sleep(if target == 0 { Duration::MAX } else { ROUND }).await;
                let requests = waiters.iter().map(|it| it.0).collect();
                reply_to_all(waiters, &requests);
            })
        })
    }

    #[tokio::test(start_paused = true)]
    async fn requests_share_the_round_that_begins_after_them() {
        let rounds = rounds();
        let ask = async |(delay_ms, request)| {
            sleep(Duration::from_millis(delay_ms)).await;
            rounds.ask(1, request).await.expect("a reply")
        };
        let requests = [(0, 1), (0, 2), (10, 3), (20, 4), (30, 5), (40, 6)];
        let mut replies = join_all(requests.map(ask)).await;
        replies.dedup();
        assert_eq!(replies, [vec![1, 2], vec![3, 4, 5], vec![6]]);
        sleep(ROUND).await;
        assert!(rounds.0.queues.lock().is_empty());
    }

    #[tokio::test(start_paused = true)]
    async fn an_unresponsive_target_and_a_caller_that_gives_up_delay_no_request() {
        let rounds = rounds();
        assert!(timeout(ROUND, rounds.ask(0, 1)).await.is_err());
        assert!(timeout(ROUND / 4, rounds.ask(1, 2)).await.is_err());
        assert!(timeout(ROUND / 4, rounds.ask(1, 3)).await.is_err());
        assert_eq!(rounds.ask(1, 4).await, Some(vec![4]));
    }
}
