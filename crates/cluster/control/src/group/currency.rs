//! Establishes that the local control state is current as of a given time.
//!
//! One loop takes the read indexes for all callers, and no caller can cancel it. So a caller with
//! a short timeout still succeeds at a later attempt, however long a read index takes.

use tokio::sync::watch;
use tokio::time::Instant;

/// How recently the local state was known to be current. Cheap to clone.
#[derive(Clone, Default)]
pub(crate) struct Currency {
    /// The latest time that a caller has requested.
    wanted: watch::Sender<Option<Instant>>,
    /// The local state has everything that was committed before this time.
    as_of: watch::Sender<Option<Instant>>,
}

impl Currency {
    /// Resolves when the local state has everything that was committed before `time`, which must
    /// not be in the future.
    pub(crate) async fn reach(&self, time: Instant) {
        let time = Some(time);
        if *self.as_of.borrow() >= time {
            return;
        }
        self.wanted
            .send_modify(|wanted| *wanted = time.max(*wanted));
        // The sender is in `self`.
        let _ = self.as_of.subscribe().wait_for(|it| *it >= time).await;
    }

    /// Serves the callers until it is dropped. `catch_up` must resolve when the local state has
    /// everything that was committed before its call.
    pub(crate) async fn run<F: Future<Output = ()>>(&self, catch_up: impl Fn() -> F) {
        let mut wanted = self.wanted.subscribe();
        let mut as_of = None;
        while wanted.wait_for(|it| *it > as_of).await.is_ok() {
            as_of = Some(Instant::now());
            catch_up().await;
            self.as_of.send_replace(as_of);
        }
    }
}

#[cfg(test)]
mod tests {
    use std::cell::Cell;
    use std::time::Duration;

    use tokio::time::{sleep, timeout};

    use super::*;

    const READ: Duration = Duration::from_millis(900);

    /// Runs `callers`, and returns the number of reads that they have caused.
    async fn reads(callers: impl AsyncFnOnce(&Currency)) -> u32 {
        let (currency, reads) = (Currency::default(), Cell::new(0));
        let catch_up = || {
            reads.set(reads.get() + 1);
            sleep(READ)
        };
        tokio::select! {
            () = currency.run(catch_up) => unreachable!("it runs until it is dropped"),
            () = callers(&currency) => sleep(READ).await,
        }
        reads.get()
    }

    #[tokio::test(start_paused = true)]
    async fn a_caller_that_times_out_does_not_cancel_the_read() {
        let caller = async |currency: &Currency| {
            let time = Instant::now();
            let attempt = || timeout(READ * 2 / 3, currency.reach(time));
            assert!(attempt().await.is_err());
            assert!(attempt().await.is_ok());
            sleep(READ * 10).await;
            assert!(attempt().await.is_ok());
        };
        assert_eq!(reads(caller).await, 1);
    }

    #[tokio::test(start_paused = true)]
    async fn callers_share_the_first_read_that_begins_after_their_time() {
        let callers = async |currency: &Currency| {
            let start = Instant::now();
            let caller = async |tenths| {
                sleep(READ * tenths / 10).await;
                currency.reach(Instant::now()).await;
                start.elapsed()
            };
            let ends = tokio::join!(caller(0), caller(1), caller(9));
            assert_eq!(ends, (READ, READ * 2, READ * 2));
        };
        assert_eq!(reads(callers).await, 2);
    }
}
