//! Wakes the tasks of many connections without flooding the runtime.
//!
//! tokio runs tasks in order of arrival. Behind a million of them, Raft's heartbeats would wait for seconds, and the node would be declared down.

use std::task::Waker;

use magpie_failpoint::Size;
use magpie_inbox::Compactor;
use magpie_task::{WAKES_PER_STEP, give_way};

use crate::task;

/// Up to this many tasks are woken at once. A task wakes the others step by step.
const AT_ONCE_MAX: Size<usize> = Size::new(4096, "cache", 2);

/// Collects the tasks to wake at the end of a burst, so that each finds all its messages at once.
#[derive(Debug, Default)]
pub(crate) struct Wakes {
    wakers: Vec<Waker>,
    pub(super) compactor: Compactor,
    /// The wake-up may take seconds, so a mailbox keeps its waker. Otherwise a PUBACK for that client would wait as long.
    pub(crate) is_for_many: bool,
}

impl Wakes {
    #[inline]
    pub(crate) fn add(&mut self, waker: Option<Waker>) {
        self.wakers.extend(waker);
    }

    pub(crate) fn flush(&mut self) {
        self.compactor = Compactor::default();
        self.is_for_many = false;
        if self.wakers.len() > AT_ONCE_MAX.get() && tokio::runtime::Handle::try_current().is_ok() {
            task::spawn(wake_in_steps(std::mem::take(&mut self.wakers)));
        }
        self.wakers.drain(..).for_each(Waker::wake);
        self.wakers.shrink_to(64);
    }
}

impl Drop for Wakes {
    fn drop(&mut self) {
        self.flush();
    }
}

async fn wake_in_steps(wakers: Vec<Waker>) {
    let mut wakers = wakers.into_iter();
    while wakers.len() > 0 {
        wakers.by_ref().take(WAKES_PER_STEP).for_each(Waker::wake);
        give_way().await;
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;
    use std::sync::atomic::{AtomicUsize, Ordering};
    use std::task::Wake;

    use super::*;

    #[derive(Default)]
    struct Counter(AtomicUsize);

    impl Wake for Counter {
        fn wake(self: Arc<Self>) {
            self.0.fetch_add(1, Ordering::Relaxed);
        }
    }

    #[tokio::test]
    async fn other_tasks_run_while_very_many_are_woken() {
        const ALL: usize = 100_000;
        let (counter, mut wakes) = (Arc::new(Counter::default()), Wakes::default());
        (0..ALL).for_each(|_| wakes.add(Some(Arc::clone(&counter).into())));
        wakes.flush();
        let mut seen = 0;
        for _ in 0..ALL {
            let before = std::mem::replace(&mut seen, counter.0.load(Ordering::Relaxed));
            assert!(seen - before <= 2 * WAKES_PER_STEP, "{before} to {seen}");
            tokio::task::yield_now().await;
        }
        assert_eq!(seen, ALL);
    }
}
