//! The one timer of a connection.

pub(crate) mod coarse;

use std::future::Future;
use std::pin::{Pin, pin};
use std::task::{Context, Poll};
use std::time::{Duration, Instant};

use tokio::task::unconstrained;
use tokio::time::Sleep;

use coarse::{CoarseTimer, CoarseTimers};

/// A deadline that is further away than this gets a coarse timer, which wakes the task in time to arm the precise timer.
const NEAR: Duration = Duration::from_secs(12);

/// Wakes the task at a deadline that usually moves later with each packet. To save work, the timer is not reset each time: it fires early and is then
/// rearmed.
pub(super) struct Timer {
    /// Present for a near deadline.
    sleep: Option<Pin<Box<Sleep>>>,
    coarse: Option<CoarseTimer>,
}

impl Timer {
    pub(super) const fn new() -> Self {
        Self {
            sleep: None,
            coarse: None,
        }
    }

    /// Ensures that the task is woken at or soon after `at`; it may also be woken earlier. Returns true if `at` has passed.
    pub(super) fn poll(
        &mut self,
        cx: &mut Context<'_>,
        all: &CoarseTimers,
        at: Option<Instant>,
        now: Instant,
    ) -> bool {
        let Some(at) = at else {
            return false;
        };
        if at <= now {
            return true;
        }
        let armed = self.sleep.as_ref().map(|it| it.deadline().into_std());
        if armed.is_some_and(|armed| now < armed && armed <= at) {
            return false;
        }
        if at - now > NEAR {
            self.sleep = None;
            all.set(&mut self.coarse, cx.waker(), at);
            return false;
        }
        let sleep = match &mut self.sleep {
            Some(sleep) => {
                sleep.as_mut().reset(at.into());
                sleep
            }
            empty @ None => empty.insert(Box::pin(tokio::time::sleep_until(at.into()))),
        };
        // The poll bypasses tokio's cooperative budget. With the budget exhausted, the timer would not be registered, and nothing polls it again
        // before it is due. A newly spawned task may inherit the remaining budget of the previous task on its thread.
        pin!(unconstrained(sleep.as_mut())).poll(cx) == Poll::Ready(())
    }

    /// Call before dropping the timer.
    pub(super) fn cancel(&mut self, all: &CoarseTimers) {
        if let Some(entry) = self.coarse.take() {
            all.remove(entry);
        }
    }
}

#[cfg(test)]
mod tests {
    #![expect(clippy::unwrap_used, reason = "tests")]

    use std::future::poll_fn;
    use std::sync::Arc;
    use std::sync::atomic::{AtomicUsize, Ordering};
    use std::task::{Wake, Waker};

    use tokio::task::coop::{consume_budget, has_budget_remaining};

    use super::*;

    #[derive(Default)]
    struct Counter(AtomicUsize);

    impl Wake for Counter {
        fn wake(self: Arc<Self>) {
            self.0.fetch_add(1, Ordering::Relaxed);
        }
    }

    #[test]
    fn a_distant_deadline_wakes_the_task_once_and_only_when_it_is_near() {
        let began = Instant::now();
        let second = |it| began + Duration::from_secs(it);
        let (mut timer, all) = (Timer::new(), CoarseTimers::new(began));
        let counter = Arc::new(Counter::default());
        let waker = Waker::from(Arc::clone(&counter));
        let cx = &mut Context::from_waker(&waker);
        let wakes = |seconds: std::ops::Range<u64>| {
            seconds.for_each(|it| all.fire(second(it)));
            counter.0.swap(0, Ordering::Relaxed)
        };
        for ping in [0, 60, 120] {
            assert!(!timer.poll(cx, &all, Some(second(ping + 90)), second(ping)));
            assert_eq!(wakes(ping..ping + 60), 0);
        }
        assert_eq!(wakes(180..210 - NEAR.as_secs()), 0);
        // The last tick before the deadline may come two seconds earlier.
        assert_eq!(wakes(198..209), 1);
        assert!(!timer.poll(cx, &all, Some(second(400)), second(209)));
        assert!(!timer.poll(cx, &all, Some(second(300)), second(209)));
        assert_eq!(wakes(209..299), 1, "the deadline has moved closer");
        assert!(!timer.poll(cx, &all, Some(second(500)), second(299)));
        timer.cancel(&all);
        assert_eq!(wakes(299..600), 0);
    }

    #[tokio::test]
    async fn a_timer_fires_that_was_armed_when_the_task_had_used_up_its_budget() {
        let (mut timer, all) = (Timer::new(), CoarseTimers::new(Instant::now()));
        let at = Instant::now() + Duration::from_millis(50);
        let mut is_first = true;
        let fires = poll_fn(|cx| {
            if std::mem::take(&mut is_first) {
                while has_budget_remaining() {
                    let _ = pin!(consume_budget()).poll(cx);
                }
            }
            match timer.poll(cx, &all, Some(at), Instant::now()) {
                true => Poll::Ready(()),
                false => Poll::Pending,
            }
        });
        // The timeout also wakes the task, hence the check of the elapsed time.
        tokio::time::timeout(Duration::from_secs(5), fires)
            .await
            .unwrap();
        assert!(at.elapsed() < Duration::from_secs(4), "{:?}", at.elapsed());
    }
}
