//! The clock by which history expires. A node notices within a second that its wall clock has jumped, and is not ready then. This clock
//! gives no time until later than that: a fast clock would drop messages early, and with a slow one, a longer period would bring some back.

use std::time::Duration;

use tokio::time::Instant;

/// A reading is trusted at this age.
const TRUSTED_AFTER: Duration = Duration::from_secs(3);
/// The wall clock has jumped if it has gained or lost more than this on the monotonic one.
const SLACK_MS: u64 = 1000;

/// Two earlier readings of the wall clock in Unix milliseconds, the older one first.
#[derive(Default)]
pub(crate) struct ExpiryClock(Option<[(u64, Instant); 2]>);

impl ExpiryClock {
    /// Returns `wall_ms`, unless it has jumped recently.
    pub(super) fn now_ms(&mut self, wall_ms: u64, now: Instant) -> Option<u64> {
        let [trusted, recent] = self.0.get_or_insert([(wall_ms, now); 2]);
        if now - recent.1 >= TRUSTED_AFTER {
            *trusted = std::mem::replace(recent, (wall_ms, now));
        }
        let passed_ms = u64::try_from((now - trusted.1).as_millis()).unwrap_or(u64::MAX);
        magpie_failpoint::case!(
            "expiry meets a clock that was set back",
            wall_ms + SLACK_MS < trusted.0 + passed_ms
        );
        (wall_ms.abs_diff(trusted.0.saturating_add(passed_ms)) <= SLACK_MS).then_some(wall_ms)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_jump_counts_only_when_readiness_has_had_time_to_notice() {
        const DAY_MS: u64 = 86_400_000;
        for (jump_s, to_ms) in (1..8).flat_map(|s| [(s, 0), (s, 2 * DAY_MS)]) {
            let (mut clock, start) = (ExpiryClock::default(), Instant::now());
            for s in 0..20 {
                let wall_ms = s * 1000 + if s >= jump_s { to_ms } else { DAY_MS };
                let is_right = match clock.now_ms(wall_ms, start + Duration::from_secs(s)) {
                    Some(now_ms) => now_ms == wall_ms && !(jump_s..jump_s + 3).contains(&s),
                    None => (jump_s..jump_s + 6).contains(&s),
                };
                assert!(is_right, "at {s} s, with a jump to {to_ms} at {jump_s} s");
            }
        }
    }
}
