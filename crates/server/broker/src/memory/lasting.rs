//! Finds the part of the measured memory that closing connections would not free. The cluster's
//! backstop compares it with the estimates of the replicated state (ADR 94).

use std::time::Duration;

use tokio::time::Instant;

use super::{Level, MemoryUsage};

/// Connections can report more than they hold, because a shared message counts for each. If closing
/// them has not ended a shortage in this time, their reports no longer count.
const FULL_FOR: Duration = Duration::from_secs(5);

/// Follows the measurements of one node.
#[derive(Debug, Default)]
pub(super) struct Lasting {
    /// Since when the memory has been [full](Level::Full).
    full_since: Option<Instant>,
}

impl Lasting {
    /// The census in `usage` must be as recent as its sample, or new connections would seem to last.
    pub(super) fn bytes(&mut self, usage: &MemoryUsage, now: Instant) -> u64 {
        let used = usage.sample.used_bytes;
        let is_full = used >= Level::Full.begins_at(usage.limit_bytes);
        self.full_since = is_full.then(|| self.full_since.unwrap_or(now));
        if self.full_since.is_some_and(|it| now - it >= FULL_FOR) {
            return used;
        }
        let reported = usage.connection_bytes + usage.backlog_bytes + usage.reserved_bytes;
        used.saturating_sub(usage.sample.kernel_bytes + reported)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::memory::Sample;

    #[test]
    fn reports_are_subtracted_unless_the_memory_stays_full() {
        let mut lasting = Lasting::default();
        let start = Instant::now();
        for (second, used_bytes, expected) in [
            (0, 50, 0),
            (1, 950, 850),
            (5, 890, 790),
            (6, 950, 850),
            (10, 950, 850),
            (11, 950, 950),
            (12, 890, 790),
        ] {
            let usage = MemoryUsage {
                limit_bytes: 1000,
                sample: Sample {
                    used_bytes,
                    kernel_bytes: 10,
                },
                connection_bytes: 20,
                backlog_bytes: 30,
                reserved_bytes: 40,
            };
            let now = start + Duration::from_secs(second);
            assert_eq!(lasting.bytes(&usage, now), expected, "at {second} s");
        }
    }
}
