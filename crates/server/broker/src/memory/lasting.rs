//! Finds the part of the measured memory that closing connections would not free. The cluster's
//! backstop compares it with the estimates of the replicated state (ADR 68).

use std::time::Duration;

use tokio::time::Instant;

use super::MemoryUsage;
use super::pressure::URGENT_PERCENT;

/// Backlogs can be reported as larger than they are, because a shared message counts for each
/// connection. If closing them has not ended an urgent shortage in this time, they no longer count.
const URGENT_FOR: Duration = Duration::from_secs(5);
/// The allocator returns the memory of closed connections to the system within this time.
const RETURNED_WITHIN: Duration = Duration::from_secs(30);

/// Follows the measurements of one node.
#[derive(Debug, Default)]
pub(super) struct Lasting {
    /// Since when the shortage has been urgent.
    urgent_since: Option<Instant>,
    /// The most that connections have taken lately, and when they last did.
    peak: Option<(u64, Instant)>,
}

impl Lasting {
    /// The census in `usage` must be as recent as its sample, or new connections would seem to last.
    pub(super) fn bytes(&mut self, usage: &MemoryUsage, now: Instant) -> u64 {
        let used = usage.sample.used_bytes;
        let is_urgent = used >= usage.limit_bytes / 100 * URGENT_PERCENT;
        self.urgent_since = is_urgent.then(|| self.urgent_since.unwrap_or(now));
        let is_stuck = self.urgent_since.is_some_and(|it| now - it >= URGENT_FOR);
        let backlogs = if is_stuck { 0 } else { usage.backlog_bytes };

        self.peak.take_if(|(bytes, at)| {
            *bytes <= usage.connection_bytes || now - *at >= RETURNED_WITHIN
        });
        let (connections, _) = *self.peak.get_or_insert((usage.connection_bytes, now));

        used.saturating_sub(
            usage.sample.kernel_bytes + connections + backlogs + usage.reserved_bytes,
        )
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::memory::Sample;

    /// Each step has the second, the use, the memory of connections, and the expected result.
    fn check(steps: &[(u64, u64, u64, u64)]) {
        let mut lasting = Lasting::default();
        let start = Instant::now();
        for &(second, used_bytes, connection_bytes, expected) in steps {
            let usage = MemoryUsage {
                limit_bytes: 1000,
                sample: Sample {
                    used_bytes,
                    kernel_bytes: 10,
                },
                connection_bytes,
                backlog_bytes: 30,
                reserved_bytes: 40,
            };
            let now = start + Duration::from_secs(second);
            assert_eq!(lasting.bytes(&usage, now), expected, "at {second} s");
        }
    }

    #[test]
    fn backlogs_are_subtracted_unless_the_shortage_stays_urgent() {
        check(&[
            (0, 50, 20, 0),
            (1, 950, 20, 850),
            (5, 940, 20, 840),
            (6, 950, 20, 850),
            (10, 950, 20, 850),
            (11, 950, 20, 880),
            (12, 940, 20, 840),
        ]);
    }

    #[test]
    fn a_crowd_of_idle_connections_never_lasts_even_when_it_leaves() {
        check(&[
            (0, 930, 700, 150),
            (60, 930, 700, 150),
            (61, 900, 0, 120),
            (89, 800, 0, 20),
            (90, 230, 0, 150),
        ]);
    }
}
