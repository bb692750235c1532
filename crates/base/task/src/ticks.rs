//! Timers for periodic work. They fire at multiples of their period, so the tasks of all partitions share one wake-up of the runtime.

use std::sync::LazyLock;
use std::time::Duration;

use tokio::time::{Instant, Interval, MissedTickBehavior, Sleep};

/// Sleeps until the next multiple of `period` that is at least half a period away.
pub fn tick(period: Duration) -> Sleep {
    tick_after(crate::deadline(Instant::now(), period / 2), period)
}

/// Sleeps until the first multiple of `period` after `earliest`.
pub fn tick_after(earliest: Instant, period: Duration) -> Sleep {
    tokio::time::sleep_until(next_multiple(earliest, period))
}

/// Ticks at every multiple of `period`, from the first [`tick`] on. Missed ticks are skipped.
pub fn ticks(period: Duration) -> Interval {
    let mut ticks = tokio::time::interval_at(tick(period).deadline(), period);
    ticks.set_missed_tick_behavior(MissedTickBehavior::Skip);
    ticks
}

fn next_multiple(earliest: Instant, period: Duration) -> Instant {
    static ORIGIN: LazyLock<Instant> = LazyLock::new(Instant::now);
    let past = (earliest - *ORIGIN).as_nanos() % period.as_nanos().max(1);
    crate::deadline(
        earliest,
        period.saturating_sub(Duration::from_nanos(past as u64)),
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn tasks_that_begin_at_different_times_wake_together() {
        let period = Duration::from_millis(200);
        tick(period).await;
        let first = tick(period).deadline();
        tokio::time::advance(period / 4).await;
        assert_eq!(tick(period).deadline(), first);
        tokio::time::advance(period / 2).await;
        assert_eq!(tick(period).deadline(), first + period);
    }
}
