//! A limit on concurrent requests, at which the waiting users take turns.
//!
//! Only one request of each user waits for a place; the user's others queue behind it. A burst thus
//! delays another user by one request, and a user who is alone still gets every place.

use std::collections::HashMap;
use std::sync::{Arc, Weak};

use parking_lot::Mutex;
use tokio::sync::{Semaphore, SemaphorePermit};

type Queue = tokio::sync::Mutex<()>;

#[derive(Debug)]
pub(super) struct Turns {
    places: Semaphore,
    /// A user's queue lives as long as a request waits in it.
    queues: Mutex<HashMap<String, Weak<Queue>>>,
}

impl Turns {
    pub(super) fn new(places: usize) -> Self {
        Self {
            places: Semaphore::new(places.min(Semaphore::MAX_PERMITS)),
            queues: Mutex::default(),
        }
    }

    pub(super) async fn wait(&self, user: &str) -> SemaphorePermit<'_> {
        if let Ok(place) = self.places.try_acquire() {
            return place;
        }
        let queue = self.queue_of(user);
        let _first = queue.lock().await;
        let place = self.places.acquire().await;
        place.expect("the semaphore is never closed")
    }

    fn queue_of(&self, user: &str) -> Arc<Queue> {
        let mut queues = self.queues.lock();
        if let Some(queue) = queues.get(user).and_then(Weak::upgrade) {
            return queue;
        }
        if queues.len() == queues.capacity() {
            queues.retain(|_, queue| queue.strong_count() > 0);
            // This spreads the cost of the next sweep over as many insertions.
            let live = queues.len();
            queues.reserve(live);
        }
        let queue = Arc::default();
        queues.insert(user.to_owned(), Arc::downgrade(&queue));
        queue
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn a_user_does_not_wait_for_the_burst_of_another() {
        let turns = Arc::new(Turns::new(1));
        let served = Arc::new(Mutex::new(Vec::new()));
        let taken = turns.wait("eve").await;
        let mut requests = tokio::task::JoinSet::new();
        for user in ["eve", "eve", "eve", "ann"] {
            let turns = Arc::clone(&turns);
            let served = Arc::clone(&served);
            requests.spawn(async move {
                let _place = turns.wait(user).await;
                served.lock().push(user);
            });
            tokio::task::yield_now().await;
        }
        drop(taken);
        requests.join_all().await;
        assert_eq!(*served.lock(), ["eve", "ann", "eve", "eve"]);
    }

    #[test]
    fn users_who_no_longer_wait_are_forgotten() {
        let turns = Turns::new(1);
        let waiting = turns.queue_of("ann");
        for user in 0..1000 {
            drop(turns.queue_of(&user.to_string()));
        }
        assert!(turns.queues.lock().len() < 16);
        assert!(Arc::ptr_eq(&waiting, &turns.queue_of("ann")));
    }
}
