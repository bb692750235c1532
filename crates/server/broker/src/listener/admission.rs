//! Admits new connections at the rate at which the cluster can finish them (ADR 38).
//!
//! A connection needs a turn before any work is spent on it. A used turn is given out again only after a round: the time in which the node's
//! pending writes commit, and its [start-ups](crate::limits::startups) end. Slow rounds also have fewer turns. So the rate falls as soon as acknowledgements get slower, and the other connections wait
//! here, where they delay nobody.
//!
//! Only the time beyond that of an idle cluster counts as slow, because distance is not overload.

use std::num::NonZeroUsize;
use std::sync::Arc;
use std::time::{Duration, Instant};

use tokio::sync::Semaphore;

/// The connections per CPU that begin in one round. Their work is what an established client may have to wait for.
const TURNS_MIN: usize = 4;
const TURNS_MAX: usize = 64;
/// A quicker round adds turns, and a slower one halves them.
const QUICK_ROUND: Duration = Duration::from_millis(10);
const SLOW_ROUND: Duration = Duration::from_millis(40);
/// With memberships, a round may take this many times as long. Its connections share their reads of each partition, so larger rounds cost much less.
const MEMBERSHIPS_FACTOR: u32 = 8;
/// A write may wait for the batch before its own.
const COMMITS_PER_ROUND: u32 = 2;
/// A partition without a leader slows admission down, but does not stop it.
const ROUND_MAX: Duration = Duration::from_millis(500);

/// The queue of one listener. Each has its own, so that a backend on plain TCP does not wait behind TLS handshakes.
pub(super) struct Admission {
    turns_min: usize,
    free: Semaphore,
    used: Semaphore,
}

/// The right to begin a connection. Drop it before waiting for the client.
pub(super) struct Turn(Arc<Admission>);

impl Admission {
    pub(super) fn new() -> Arc<Self> {
        let cpus = std::thread::available_parallelism().map_or(1, NonZeroUsize::get);
        let turns_min = cpus * TURNS_MIN;
        Arc::new(Self {
            turns_min,
            free: Semaphore::new(turns_min),
            used: Semaphore::new(0),
        })
    }

    /// Waits for a turn, first come, first served. `None` if there is none by `deadline`.
    pub(super) async fn turn(self: &Arc<Self>, deadline: Instant) -> Option<Turn> {
        let permit = tokio::time::timeout_at(deadline.into(), self.free.acquire()).await;
        permit.ok()?.ok()?.forget();
        Some(Turn(Arc::clone(self)))
    }

    /// Frees the used turns after each `round`, for ever. It waits for half of them, so that occasional connections cause few rounds. A round
    /// returns whether connections read memberships.
    pub(super) async fn renew<F: Future<Output = bool>>(
        &self,
        idle_commit: impl Fn() -> Duration,
        round: impl Fn() -> F,
    ) {
        let mut turns = self.turns_min;
        while let Ok(permits) = self.used.acquire_many(turns as u32 / 2).await {
            permits.forget();
            let used = turns / 2 + self.used.forget_permits(turns);
            debug_assert!(used <= turns, "only turns that were given out are used");
            let began = tokio::time::Instant::now();
            // The admitted connections get to run first.
            tokio::task::yield_now().await;
            let idle = idle_commit() * COMMITS_PER_ROUND;
            let factor = match tokio::time::timeout(ROUND_MAX + idle * 2, round()).await {
                Ok(true) => MEMBERSHIPS_FACTOR,
                Ok(false) | Err(_) => 1,
            };
            // The turns grow as much in a second as they do with short rounds.
            let steps = 1 + idle.div_duration_f32(QUICK_ROUND) as usize;
            let next = match (began.elapsed() / factor).saturating_sub(idle) {
                time if time < QUICK_ROUND => turns + self.turns_min * steps,
                time if time > SLOW_ROUND => turns.div_ceil(2),
                _ => turns,
            };
            let next = next.clamp(self.turns_min, self.turns_min * (TURNS_MAX / TURNS_MIN));
            // At least half of the turns were used, so this covers their loss.
            self.free.add_permits(used + next - turns);
            turns = next;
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
    use std::cell::{Cell, RefCell};

    use tokio::task::unconstrained;

    use super::*;

    /// Admits connections during rounds of these lengths, and returns how many began in each, per CPU.
    async fn admitted(idle_commit: Duration, rounds: &[Duration]) -> Vec<usize> {
        let admission = Admission::new();
        let never = Instant::now() + Duration::from_secs(3600);
        let count = Cell::new(0);
        let counts = RefCell::new(Vec::new());
        let next = Cell::new(0);
        let round = || async {
            let time = rounds[next.replace(next.get() + 1) % rounds.len()];
            counts
                .borrow_mut()
                .push(count.take() * TURNS_MIN / admission.turns_min);
            tokio::time::sleep(time).await;
            false
        };
        let connecting = async {
            while next.get() < rounds.len() {
                assert!(unconstrained(admission.turn(never)).await.is_some());
                count.set(count.get() + 1);
            }
        };
        tokio::select! {
            () = connecting => counts.take(),
            () = admission.renew(|| idle_commit, round) => panic!("it runs for ever"),
        }
    }

    #[tokio::test(start_paused = true)]
    async fn the_number_of_turns_follows_the_time_of_a_commit() {
        let quick = QUICK_ROUND / 2;
        let usual = QUICK_ROUND * 2;
        let stuck = ROUND_MAX * 1000;
        let rounds = [&[quick; 20][..], &[usual, SLOW_ROUND * 2], &[stuck; 5]].concat();
        let start = tokio::time::Instant::now();
        let admitted = admitted(Duration::ZERO, &rounds).await;
        assert_eq!(admitted[..3], [4, 8, 12]);
        assert_eq!(admitted[20..27], [64, 64, 32, 16, 8, 4, 4]);
        assert!(start.elapsed() < ROUND_MAX * 6, "{:?}", start.elapsed());
    }

    #[tokio::test(start_paused = true)]
    async fn latency_is_not_taken_for_overload() {
        let commit = Duration::from_millis(100);
        let rounds = [2, 2, 4, 4, 2].map(|commits| commit * commits);
        assert_eq!(admitted(commit, &rounds).await[..5], [4, 64, 64, 32, 16]);
    }

    #[tokio::test]
    async fn a_late_client_is_refused_only_if_it_would_have_to_wait() {
        let admission = Admission::new();
        let now = Instant::now();
        for _ in 0..admission.turns_min {
            assert!(unconstrained(admission.turn(now)).await.is_some());
        }
        assert!(admission.turn(now).await.is_none());
    }
}
