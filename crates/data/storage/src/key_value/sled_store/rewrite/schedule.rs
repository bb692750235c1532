//! Decides when the store is rewritten. It knows neither the disk nor the clock.

use std::time::{Duration, Instant};

/// A fresh copy takes up to this many times the live bytes, plus [`ROW_BYTES`] for each row.
const COPY_FACTOR: u64 = 2;
const ROW_BYTES: u64 = 64;
/// A rewrite leaves this much of the disk to the log.
pub(super) const LEFT_BYTES: u64 = 32 << 20;
/// After a failure, the next attempt waits this long, and ten times as long as the failed one took.
const RETRY_AFTER: Duration = Duration::from_secs(30);

/// The size of the store at one time.
#[derive(Debug, Clone, Copy, Default)]
pub(in crate::key_value::sled_store) struct Size {
    pub(super) file_bytes: u64,
    pub(super) live_bytes: u64,
    pub(super) rows: u64,
}

impl Size {
    /// The disk space that a rewrite is expected to take at most.
    pub(super) const fn copy_bytes(self) -> u64 {
        self.least_copy_bytes() + ROW_BYTES * self.rows
    }

    /// A rewrite is not attempted without this much space.
    pub(super) const fn least_copy_bytes(self) -> u64 {
        COPY_FACTOR * self.live_bytes
    }

    const fn fits(self, free_bytes: u64) -> bool {
        free_bytes >= self.least_copy_bytes() + LEFT_BYTES
    }
}

/// The store and its disk at one time.
#[derive(Debug, Clone, Copy)]
pub(super) struct Observed {
    pub(super) at: Instant,
    pub(super) size: Size,
    pub(super) free_bytes: u64,
    /// Whether the node refuses messages for lack of space.
    pub(super) is_short: bool,
}

#[derive(Debug, Default)]
pub(super) struct Schedule {
    last_copy: Size,
    /// The state before the last attempt, if that has failed, and the time of the next one.
    failed: Option<(Observed, Instant)>,
}

impl Schedule {
    pub(super) fn is_due(&self, now: Observed) -> bool {
        let Some((then, retry_at)) = self.failed else {
            return now.size.file_bytes > self.limit(now.size, now.is_short);
        };
        // A failure may have left a directory behind, so there is a retry whatever the file's size.
        let has_better_chance =
            !then.size.fits(then.free_bytes) || now.size.live_bytes < then.size.live_bytes / 4 * 3;
        now.at >= retry_at || (has_better_chance && now.size.fits(now.free_bytes))
    }

    pub(super) const fn succeeded(&mut self, copy: Size) {
        self.last_copy = copy;
        self.failed = None;
    }

    pub(super) fn failed(&mut self, before: Observed, took: Duration) {
        self.failed = Some((before, before.at + took + RETRY_AFTER + took * 10));
    }

    /// The longest file that is not rewritten. While messages are refused, less garbage is worth a
    /// rewrite, because no further writes would bring the file to the usual limit.
    fn limit(&self, size: Size, is_short: bool) -> u64 {
        // If the last copy was longer than expected, so is the next, unless the live bytes have fallen.
        let left = (size.live_bytes as f64 / self.last_copy.live_bytes.max(1) as f64).min(1.0);
        let observed = (self.last_copy.file_bytes as f64 * left) as u64;
        let expected = size.copy_bytes();
        if is_short {
            (16 << 20) + observed.max(expected) / 8 * 9
        } else {
            (48 << 20) + (observed / 4 * 5).max(expected / 2 * 3)
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MIB: u64 = 1 << 20;
    /// Rows, live bytes and the length of their copy, as measured with keys and values of 8 and 0,
    /// 40 and 20, and 20 and 2,000 bytes.
    const COPIES: [(u64, u64, u64); 3] = [
        (600_000, 14_400_000, 58_720_256),
        (400_000, 30_400_000, 83_886_080),
        (40_000, 81_440_000, 159_383_551),
    ];

    fn observed(file_mib: u64, live_mib: u64, free_mib: u64) -> Observed {
        Observed {
            at: Instant::now(),
            size: Size {
                file_bytes: file_mib * MIB,
                live_bytes: live_mib * MIB,
                rows: 1,
            },
            free_bytes: free_mib * MIB,
            is_short: free_mib < 192,
        }
    }

    #[test]
    fn a_fresh_copy_fits_its_earmark_and_is_not_due_again_even_after_a_restart() {
        for (rows, live_bytes, file_bytes) in COPIES.map(|(a, b, c)| (a * 100, b * 100, c * 100)) {
            let copy = Size {
                file_bytes,
                live_bytes,
                rows,
            };
            assert!(file_bytes <= copy.copy_bytes(), "{copy:?}");
            let limit = |is_short| Schedule::default().limit(copy, is_short);
            assert!((file_bytes * 5 / 4..file_bytes * 2).contains(&limit(false)));
            assert!((file_bytes * 9 / 8..file_bytes * 4 / 3).contains(&limit(true)));
        }
    }

    #[test]
    fn a_copy_that_frees_nothing_is_not_repeated_until_rows_are_deleted() {
        for free_mib in [150, 1000] {
            let mut schedule = Schedule::default();
            schedule.succeeded(observed(1000, 50, free_mib).size);
            assert!(!schedule.is_due(observed(1000, 50, free_mib)));
            assert!(schedule.is_due(observed(250, 5, free_mib)));
        }
    }

    #[test]
    fn less_garbage_is_worth_a_rewrite_while_messages_are_refused() {
        assert!(!Schedule::default().is_due(observed(160, 50, 1000)));
        assert!(Schedule::default().is_due(observed(160, 50, 150)));
    }

    #[test]
    fn a_rewrite_that_did_not_fit_is_retried_as_soon_as_it_does() {
        let mut schedule = Schedule::default();
        let before = observed(500, 100, 60);
        schedule.failed(before, Duration::ZERO);
        let is_due = |live_mib, free_mib| {
            schedule.is_due(Observed {
                at: before.at,
                ..observed(500, live_mib, free_mib)
            })
        };
        assert!(!is_due(100, 60) && !is_due(15, 60) && !is_due(100, 231));
        assert!(is_due(14, 60) && is_due(100, 232));
    }

    #[test]
    fn another_failure_is_retried_after_a_pause_or_with_fewer_live_bytes() {
        let mut schedule = Schedule::default();
        let before = observed(500, 100, 1000);
        schedule.failed(before, Duration::from_secs(1));
        let is_due = |live_mib, seconds| {
            schedule.is_due(Observed {
                at: before.at + Duration::from_secs(seconds),
                ..observed(500, live_mib, 1000)
            })
        };
        assert!(!is_due(100, 40) && !is_due(75, 1));
        assert!(is_due(100, 41) && is_due(74, 1));
    }
}
