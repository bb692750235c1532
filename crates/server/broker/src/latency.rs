//! The latency that clients see: the time from reading a PUBLISH or CONNECT to writing its acknowledgement.
//!
//! Every acknowledgement is counted, but the work is per batch: packets that were read together and
//! are acknowledged together share one clock reading and one update of the histogram. The time
//! begins when a packet is decoded, and ends when its acknowledgement is passed to the socket. A
//! client therefore adds nothing to it by exceeding its rate limit, or by reading slowly.

use std::collections::VecDeque;
use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering};
use std::time::{Duration, Instant};

/// The upper bounds of the buckets in microseconds. One more bucket takes all longer durations.
const BOUNDS_US: [u64; 16] = [
    100, 250, 500, 1_000, 2_500, 5_000, 10_000, 25_000, 50_000, 100_000, 250_000, 500_000,
    1_000_000, 2_500_000, 5_000_000, 10_000_000,
];
const BUCKETS: usize = BOUNDS_US.len() + 1;

/// Threads share a shard only if there are more of them than this.
const SHARDS: usize = 64;

/// The latencies of a node's clients since its start.
#[derive(Debug, Clone, Default)]
pub struct Latencies {
    /// From PUBLISH to PUBACK or PUBREC.
    pub publish: Distribution,
    /// From CONNECT to a successful CONNACK.
    pub connect: Distribution,
}

/// The contents of a histogram of durations.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Distribution {
    counts: [u64; BUCKETS],
    sum_us: u64,
}

impl Distribution {
    /// The number of durations.
    pub fn count(&self) -> u64 {
        self.counts.iter().sum()
    }

    /// The sum of the durations.
    pub const fn sum(&self) -> Duration {
        Duration::from_micros(self.sum_us)
    }

    /// Each bucket's upper bound, with the number of durations that do not exceed it.
    pub fn cumulative(&self) -> impl Iterator<Item = (Duration, u64)> {
        let buckets = BOUNDS_US.into_iter().zip(self.counts);
        buckets.scan(0, |total, (bound_us, count)| {
            *total += count;
            Some((Duration::from_micros(bound_us), *total))
        })
    }

    /// The lowest bound that at least `percent` of the durations do not exceed. `None` means that
    /// there are no durations, or that too many of them exceed the last bound.
    pub fn percentile(&self, percent: u64) -> Option<Duration> {
        let needed = (self.count() * percent).div_ceil(100).max(1);
        let (bound, _) = self.cumulative().find(|(_, count)| *count >= needed)?;
        Some(bound)
    }

    /// The durations that were added after `earlier` was read from the same histogram.
    pub fn since(&self, earlier: &Self) -> Self {
        Self {
            counts: std::array::from_fn(|at| self.counts[at].saturating_sub(earlier.counts[at])),
            sum_us: self.sum_us.wrapping_sub(earlier.sum_us),
        }
    }
}

/// A histogram in which each thread has its own counters. The `metrics` crate is not used, because
/// its histograms store every single value until they are condensed.
pub(crate) struct Histogram(Box<[Shard]>);

/// The alignment keeps the shards of two threads out of one cache line.
#[derive(Default)]
#[repr(align(128))]
struct Shard {
    counts: [AtomicU64; BUCKETS],
    sum_us: AtomicU64,
}

impl Histogram {
    pub(crate) fn new() -> Self {
        Self((0..SHARDS).map(|_| Shard::default()).collect())
    }

    /// Adds `count` equal durations.
    pub(crate) fn record(&self, duration: Duration, count: u32) {
        static THREADS: AtomicUsize = AtomicUsize::new(0);
        thread_local! {
            static SHARD: usize = THREADS.fetch_add(1, Ordering::Relaxed) % SHARDS;
        }
        let shard = &self.0[SHARD.with(|it| *it)];
        let duration_us = u64::try_from(duration.as_micros()).unwrap_or(u64::MAX);
        let bucket = BOUNDS_US.partition_point(|bound_us| *bound_us < duration_us);
        shard.counts[bucket].fetch_add(count.into(), Ordering::Relaxed);
        let sum_us = duration_us.saturating_mul(count.into());
        shard.sum_us.fetch_add(sum_us, Ordering::Relaxed);
    }

    pub(crate) fn read(&self) -> Distribution {
        let mut all = Distribution::default();
        for shard in &self.0 {
            for (total, count) in all.counts.iter_mut().zip(&shard.counts) {
                *total += count.load(Ordering::Relaxed);
            }
            let sum_us = shard.sum_us.load(Ordering::Relaxed);
            all.sum_us = all.sum_us.wrapping_add(sum_us);
        }
        all
    }
}

/// Times the QoS 1 and 2 messages of one connection. MQTT acknowledges them in order, so it is
/// enough to know how many were read in each round of the connection task.
#[derive(Debug, Default)]
pub(crate) struct PublishTimer {
    /// The rounds that have unacknowledged messages, oldest first: the time, and how many.
    reads: VecDeque<(Instant, u32)>,
    /// The sum of the counts in `reads`.
    pending: u32,
    /// The acknowledgements of the current round.
    acknowledged: u32,
}

impl PublishTimer {
    /// Counts a PUBACK or PUBREC.
    pub(crate) const fn handle_acknowledgement(&mut self) {
        self.acknowledged += 1;
    }

    /// Ends the round that began at `began_at`, after which `pending` messages are unacknowledged.
    /// It calls `now` only if the round has acknowledgements to write.
    pub(crate) fn end_round(
        &mut self,
        began_at: Instant,
        pending: u32,
        now: impl FnOnce() -> Instant,
        histogram: &Histogram,
    ) {
        // A connection that has closed reports no pending messages.
        let read = (pending + self.acknowledged).saturating_sub(self.pending);
        if read > 0 {
            self.reads.push_back((began_at, read));
            self.pending += read;
        }
        if self.acknowledged == 0 {
            return;
        }
        let now = now();
        while self.acknowledged > 0
            && let Some((read_at, waiting)) = self.reads.front_mut()
        {
            let count = self.acknowledged.min(*waiting);
            histogram.record(now.saturating_duration_since(*read_at), count);
            self.acknowledged -= count;
            self.pending -= count;
            *waiting -= count;
            if *waiting == 0 {
                self.reads.pop_front();
            }
        }
    }

    /// Whether no message is being timed.
    pub(crate) fn is_idle(&self) -> bool {
        self.reads.is_empty() && self.acknowledged == 0
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    const fn ms(milliseconds: u64) -> Duration {
        Duration::from_millis(milliseconds)
    }

    proptest! {
        /// A round waits for some time, reads some messages, and acknowledges some.
        #[test]
        fn batches_give_the_same_histogram_as_a_timestamp_for_each_message(
            rounds in prop::collection::vec((0..3000_u64, 0..5_usize, 0..7_usize), 0..60),
        ) {
            let (batched, single) = (Histogram::new(), Histogram::new());
            let mut timer = PublishTimer::default();
            let mut open = VecDeque::new();
            let mut began_at = Instant::now();
            for (waited_ms, read, acknowledged) in rounds {
                began_at += ms(waited_ms);
                let written_at = began_at + Duration::from_micros(150);
                open.extend(std::iter::repeat_n(began_at, read));
                let acknowledged = acknowledged.min(open.len());
                for read_at in open.drain(..acknowledged) {
                    timer.handle_acknowledgement();
                    single.record(written_at - read_at, 1);
                }
                let now = || {
                    assert!(acknowledged > 0, "the clock is read without need");
                    written_at
                };
                timer.end_round(began_at, open.len() as u32, now, &batched);
                prop_assert_eq!(batched.read(), single.read());
                prop_assert_eq!(timer.is_idle(), open.is_empty());
            }
        }
    }

    #[test]
    fn the_last_acknowledgements_of_a_closed_connection_count() {
        let histogram = Histogram::new();
        let mut timer = PublishTimer::default();
        let start = Instant::now();
        timer.end_round(start, 3, || start, &histogram);
        timer.handle_acknowledgement();
        timer.end_round(start + ms(7), 0, || start + ms(8), &histogram);
        let found = histogram.read();
        assert_eq!((found.count(), found.sum()), (1, ms(8)));
    }

    #[test]
    fn more_threads_than_shards_lose_no_count() {
        let histogram = Histogram::new();
        std::thread::scope(|scope| {
            for _ in 0..SHARDS + 6 {
                scope.spawn(|| (0..100).for_each(|_| histogram.record(ms(1), 2)));
            }
        });
        let found = histogram.read();
        assert_eq!((found.count(), found.sum()), (14_000, ms(14_000)));
    }

    #[test]
    fn a_percentile_is_the_bound_of_its_bucket() {
        let histogram = Histogram::new();
        assert_eq!(histogram.read().percentile(50), None);
        histogram.record(ms(1), 99);
        histogram.record(ms(11), 1);
        let earlier = histogram.read();
        assert_eq!(earlier.percentile(99), Some(ms(1)));
        assert_eq!(earlier.percentile(100), Some(ms(25)));
        histogram.record(ms(600), 1);
        histogram.record(ms(10_001), 1);
        let later = histogram.read().since(&earlier);
        assert_eq!((later.count(), later.sum()), (2, ms(10_601)));
        assert_eq!(later.percentile(50), Some(ms(1000)));
        assert_eq!(later.percentile(99), None);
    }
}
