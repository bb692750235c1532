//! Admits new connections at the rate at which the cluster can finish them (ADR 38).
//!
//! A connection needs a turn before any work is spent on it. A used turn is given out again only after a round: the time in which the node's
//! pending writes commit. So the rate falls as soon as acknowledgements get slower, and the other connections wait here, where they delay nobody.

use std::num::NonZeroUsize;
use std::sync::Arc;
use std::time::{Duration, Instant};

use tokio::sync::Semaphore;

/// The connections that begin in one round. Their work is what an established client may have to wait for.
const TURNS_PER_CPU: usize = 16;
/// A partition without a leader slows admission down, but does not stop it.
const ROUND_MAX: Duration = Duration::from_millis(500);

/// The queue of one listener. Each has its own, so that a backend on plain TCP does not wait behind TLS handshakes.
pub(super) struct Admission {
    turns: usize,
    free: Semaphore,
    used: Semaphore,
}

/// The right to begin a connection. Drop it before waiting for the client.
pub(super) struct Turn(Arc<Admission>);

impl Admission {
    pub(super) fn new() -> Arc<Self> {
        let cpus = std::thread::available_parallelism().map_or(1, NonZeroUsize::get);
        let turns = cpus * TURNS_PER_CPU;
        Arc::new(Self {
            turns,
            free: Semaphore::new(turns),
            used: Semaphore::new(0),
        })
    }

    /// Waits for a turn, first come, first served. `None` if there is none by `deadline`.
    pub(super) async fn turn(self: &Arc<Self>, deadline: Instant) -> Option<Turn> {
        let permit = tokio::time::timeout_at(deadline.into(), self.free.acquire()).await;
        permit.ok()?.ok()?.forget();
        Some(Turn(Arc::clone(self)))
    }

    /// Frees the used turns after each `round`, for ever. It waits for half of them, so that occasional connections cause few rounds.
    pub(super) async fn renew<F: Future<Output = ()>>(&self, round: impl Fn() -> F) {
        let half = self.turns / 2;
        while let Ok(permits) = self.used.acquire_many(half as u32).await {
            permits.forget();
            let used = half + self.used.forget_permits(self.turns);
            // The admitted connections get to run first.
            tokio::task::yield_now().await;
            let _ = tokio::time::timeout(ROUND_MAX, round()).await;
            self.free.add_permits(used);
        }
    }
}

impl Drop for Turn {
    fn drop(&mut self) {
        self.0.used.add_permits(1);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const ROUNDS: u32 = 10;

    /// How long it takes to admit the connections of [`ROUNDS`] rounds, after the first ones.
    async fn time_to_admit(round: Duration) -> Duration {
        let (admission, start) = (Admission::new(), tokio::time::Instant::now());
        let never = Instant::now() + Duration::from_secs(3600);
        let connecting = async {
            for _ in 0..admission.turns * (1 + ROUNDS as usize) {
                assert!(admission.turn(never).await.is_some());
            }
        };
        tokio::select! {
            () = connecting => start.elapsed(),
            () = admission.renew(|| tokio::time::sleep(round)) => panic!("it runs for ever"),
        }
    }

    #[tokio::test(start_paused = true)]
    async fn the_rate_follows_the_time_of_a_commit() {
        let (quick, slow) = (Duration::from_millis(2), Duration::from_millis(200));
        for (round, expected) in [(quick, quick), (slow, slow), (ROUND_MAX * 100, ROUND_MAX)] {
            let time = time_to_admit(round).await;
            // A round frees between half and all of the turns.
            assert!(
                (expected * ROUNDS..=expected * ROUNDS * 2).contains(&time),
                "{round:?}: {time:?}"
            );
        }
    }

    #[tokio::test]
    async fn a_late_client_is_refused_only_if_it_would_have_to_wait() {
        let (admission, now) = (Admission::new(), Instant::now());
        for _ in 0..admission.turns {
            assert!(
                tokio::task::unconstrained(admission.turn(now))
                    .await
                    .is_some()
            );
        }
        assert!(admission.turn(now).await.is_none());
    }
}
