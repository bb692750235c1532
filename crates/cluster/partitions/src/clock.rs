//! The logical clock of a partition, which drives session expiry and Will delays.
//!
//! The leader measures elapsed time and proposes it as ticks, so that the replicated state never reads a clock. Timers may fire late, but
//! never early.

use std::time::Duration;

use magpie_state::PartitionId;
use magpie_state::partition::{PartitionCommand, PartitionState, TICK_MS_MAX};
use tokio::time::Instant;

use crate::replica_task::{Partition, propose};

const TICK_EVERY: Duration = Duration::from_secs(1);
/// How late a wake-up may be. A first tick that fell short of a second by this much would delay timers by a whole further tick.
const JITTER: Duration = Duration::from_millis(25);
/// After a longer gap, the clock does not catch up: while nothing could be committed, no client could reconnect either.
const MADE_UP_MAX: Duration = Duration::from_secs(3);

/// Time that has elapsed in this term and has not been proposed yet. Earlier time does not count: other leaders may have proposed it.
#[derive(Debug, Clone, Copy)]
struct Measured {
    since: Instant,
}

/// Proposes ticks during one term, while the partition has timers.
pub async fn keep_time((): (), _: PartitionId, group: Partition) {
    let since = Instant::now();
    let mut measured = Measured { since };
    loop {
        measured = match group.with_state(PartitionState::has_timers) {
            true => tick(&group, measured).await,
            false => Measured::without_timers(),
        };
        // All partitions that a node leads tick at the same time, so their entries share the wake-ups and a write to disk.
        magpie_task::tick_after(measured.since + 2 * JITTER, TICK_EVERY).await;
    }
}

/// Proposes the time that has elapsed.
async fn tick(group: &Partition, measured: Measured) -> Measured {
    let now = Instant::now();
    let (mut measured, elapsed_ms) = measured.take(now);
    let command = PartitionCommand::Tick { elapsed_ms };
    if elapsed_ms > 0 && propose(group, &command).await.is_none() {
        // The tick may have committed, so its time is not proposed again: timers must not fire early.
        measured.since = measured.since.max(now);
    }
    measured
}

impl Measured {
    /// No timer is running, so the time until now must not count towards a later one.
    fn without_timers() -> Self {
        let since = Instant::now() - JITTER;
        Self { since }
    }

    /// Takes the milliseconds for one tick, at most `TICK_MS_MAX`.
    fn take(self, now: Instant) -> (Self, u32) {
        let elapsed = now.saturating_duration_since(self.since);
        let told_ms =
            u32::try_from(elapsed.as_millis()).map_or(TICK_MS_MAX, |ms| ms.min(TICK_MS_MAX));
        let since = if elapsed > MADE_UP_MAX {
            now
        } else {
            self.since + Duration::from_millis(u64::from(told_ms))
        };
        (Self { since }, told_ms)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn the_first_tick_is_a_whole_second_although_the_wake_up_before_it_was_late() {
        let next_tick = Instant::now() + TICK_EVERY;
        tokio::time::advance(JITTER / 2).await;
        let measured = Measured::without_timers();
        assert_eq!(measured.take(next_tick).1, 1000);
    }

    #[test]
    fn what_one_tick_cannot_tell_the_next_one_does_within_bounds() {
        let start = Instant::now();
        let measured = Measured { since: start };
        let after = |ms| start + Duration::from_millis(ms);
        let (measured, told) = measured.take(after(1300));
        assert_eq!((told, measured.since), (1000, after(1000)));
        let (measured, told) = measured.take(after(1700));
        assert_eq!((told, measured.since), (700, after(1700)));
        // A long standstill counts as one tick.
        let (measured, told) = measured.take(after(60_000));
        assert_eq!((told, measured.since), (1000, after(60_000)));
    }
}
